//! The composition of a node: its services, and what it announces.

use crate::access::authorization::{Authorization, Invitation, MODELS_MAX};
use crate::access::invited::Invited;
use crate::blobs::{BlobError, Blobs};
use crate::consensus::{CreateError, GROUPS_PER_INVITER_MAX, GroupConfig, Groups, MemberError, ProposeError};
use crate::disk_health::WatchedStore;
use crate::feedback::Feedback;
use crate::hosting::Hosting;
use crate::leader::{Clock, Judges, Leader, LeaderContext};
use crate::maintenance::{DrainError, Maintenance, MaintenanceConfig};
use crate::membership::{Membership, MembershipConfig};
use crate::models::{LeaderError, Models};
use crate::rollouts::Rollouts;
use crate::runtime::spawn;
use crate::services::Services;
use crate::{FailedTransfers, TransferError, watch};
use futures::future::OptionFuture;
use parking_lot::Mutex;
use starling_compute::Compute;
use starling_protocol::codec::encode;
use starling_protocol::control::{ControlEntry, ModelState};
use starling_protocol::manifest::Manifest;
use starling_protocol::node_status::DrainReport;
use starling_protocol::permission::Unauthorized;
use starling_protocol::record::{DeviceRecord, Fitness, Intake, NodeRecord, Role};
use starling_protocol::resume::ModelSeed;
use starling_protocol::roster::{Credential, Level, Roster, Strangers};
use starling_protocol::signed::{Signer, Verifier};
use starling_protocol::wire::{Ask, Gossip, LeaderReply, ModelAnnouncement, Topic};
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use starling_storage::SharedStore;
use starling_transport::SharedTransport;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// The pause before a node that has just started asks the peers again that refused its files.
const PLACE_AGAIN: Duration = Duration::from_millis(250);
/// For so long a holder that does not answer may be dead and still count as alive.
const DEATH_KNOWN_WITHIN: Duration = Duration::from_secs(15);

/// Of two simultaneous creations of one name, the one that is refused waits so long for the other.
const OTHER_CREATION_WITHIN: Duration = Duration::from_secs(5);

/// Slow beat of announcements; changes are announced at once.
const ANNOUNCE_BEAT: Duration = Duration::from_secs(2);
/// Pause before the changes are announced that joining and leaving members cause: in a crowd that joins, each node
/// would else publish at each newcomer, n² messages to n nodes.
const CROWD_PAUSE: Duration = Duration::from_millis(250);
/// A node that is shut out keeps its connections for this long: it hears that it was, and by whom.
const LAST_WORDS: Duration = Duration::from_secs(2);
/// Most voters of a group.
const VOTERS_MAX: usize = 5;

/// A model was not created, or not completely. Trying again is safe.
#[derive(Debug, thiserror::Error)]
pub enum CreateModelError {
    /// A node that is not a server needs one to create the model for it.
    #[error("this node is not a server, and no invited server is online to create the model")]
    NoServer,
    /// The server that was asked has refused or failed.
    #[error("the server {} did not create the model: {why}", .server.short())]
    AtServer { server: NodeId, why: String },
    /// Only invited nodes create models.
    #[error(transparent)]
    Unauthorized(#[from] Unauthorized),
    /// The name belongs to a model that was dropped; permanent.
    #[error("model {0} was dropped, and its name stays taken: use another one")]
    Dropped(ModelName),
    /// The name belongs to a model that exists.
    #[error("model {0} exists already")]
    Exists(ModelName),
    /// The mesh or this server has reached its limit; permanent.
    #[error(
        "model {0} is one too many: a mesh holds {MODELS_MAX} models and each server creates {GROUPS_PER_INVITER_MAX} of them, \
         dropped ones included; train an existing model, or use another server or a new mesh"
    )]
    TooMany(ModelName),
    /// The weights or files were not stored here.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// No other node took the weights and files.
    #[error(transparent)]
    NoSecondHolder(#[from] NoSecondHolder),
    /// The model's group was not created.
    #[error(transparent)]
    Group(#[from] CreateError),
}

/// There are other holders, and none took a copy. Retryable.
#[derive(Debug, thiserror::Error)]
pub enum NoSecondHolder {
    #[error("no second holder: {0}")]
    Failed(FailedTransfers),
    #[error(transparent)]
    NoQuorum(ProposeError),
}

/// Parts and settings of a node.
pub struct CoreConfig {
    /// Roles of the node.
    pub roles: Vec<Role>,
    /// Static part of the node's record: device, memory, cores, version.
    pub record: NodeRecord,
    /// Who brought the node, and whom it believes.
    pub invitation: Invitation,
    pub membership: MembershipConfig,
    pub groups: GroupConfig,
    /// Copies on other nodes, and deletion.
    pub maintenance: MaintenanceConfig,
    /// Engines and trainers.
    pub compute: Arc<dyn Compute>,
    /// Whether this server gives and takes parts of steps.
    pub shares_steps: bool,
    /// Seeds election timeouts and SWIM; from the OS in a node, from the scenario in the simulator.
    pub seed: u64,
    pub clock: Clock,
    /// A source of models' base weights outside the mesh, if the operator allows one.
    pub mirror: Option<Arc<dyn crate::blobs::Mirror>>,
}

impl std::fmt::Debug for CoreConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CoreConfig").field("roles", &self.roles).finish_non_exhaustive()
    }
}

/// A node above the wire.
pub struct NodeCore {
    roles: Vec<Role>,
    record: Mutex<NodeRecord>,
    /// What the node was given to come in.
    invitation: Option<Credential>,
    had_models: bool,
    signer: Arc<dyn Signer>,
    verifier: Arc<dyn Verifier>,
    services: Services,
    disk: WatchedStore,
    hosting: Arc<Hosting>,
    maintenance: Arc<Maintenance>,
    context: LeaderContext,
    leaders: Mutex<BTreeMap<ModelName, Arc<Leader>>>,
    /// The models for which [`Hosting::serve`] runs.
    followed: Mutex<BTreeSet<ModelName>>,
    /// Grows whenever a connection opens or the last one to a peer closes.
    connections: watch::Sender<u64>,
    pub(crate) feedback: OnceLock<Weak<Feedback>>,
    shutdown: CancellationToken,
}

starling_send_sync::checked_send_sync!(
    NodeCore: roles, record, invitation, had_models, signer, verifier, services, disk, hosting, maintenance, context,
    leaders, followed, connections, feedback, shutdown
);

impl std::fmt::Debug for NodeCore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeCore").field("node", &self.services.transport.local()).finish_non_exhaustive()
    }
}

impl NodeCore {
    /// Starts every service and reopens the groups that the store knows.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn start(
        config: CoreConfig,
        transport: SharedTransport,
        store: SharedStore,
        signer: Arc<dyn Signer>,
        verifier: Arc<dyn Verifier>,
        shutdown: CancellationToken,
    ) -> Result<Arc<Self>, crate::consensus::GroupError> {
        let watched = WatchedStore::new(store);
        let store: SharedStore = Arc::new(watched.clone());
        let disk = watched.clone();
        let membership = Membership::start(
            transport.clone(),
            verifier.clone(),
            config.membership,
            config.seed,
            (config.clock)(),
            shutdown.clone(),
        );
        let authorization = Authorization::new(transport.local(), &config.invitation);
        membership.reserve_room_for(authorization.clone());
        let models = Models::new(transport.clone(), membership.clone(), authorization.clone());
        let blobs = Blobs::new(store.clone(), transport.clone());
        let members = (membership.clone(), authorization.clone());
        let groups = Groups::start(
            transport.clone(),
            (watched, blobs.clone()),
            members,
            config.groups,
            config.seed,
            shutdown.clone(),
        );
        let invited = groups.invited().clone();
        let rollouts = Rollouts::start(
            store.clone(),
            transport.clone(),
            (membership.clone(), invited.clone()),
            models.clone(),
            verifier.clone(),
            shutdown.clone(),
        );
        let clock = config.clock;
        let pause = watch::channel(None).0;
        let services = Services {
            transport,
            store,
            membership,
            groups,
            authorization,
            invited,
            models,
            rollouts,
            blobs,
            clock,
            pause,
        };
        let maintenance = Maintenance::start(services.clone(), config.maintenance, shutdown.clone());
        let (compute, trainers) = (config.compute.clone(), Arc::default());
        let hosting = Hosting::start(
            services.clone(),
            signer.clone(),
            compute,
            Arc::clone(&trainers),
            config.mirror,
            shutdown.clone(),
        );
        let context = LeaderContext {
            services: services.clone(),
            compute: config.compute,
            shares_steps: config.shares_steps,
            hosting: hosting.clone(),
            trainers,
            judges: Arc::default(),
            client: Arc::default(),
            shutdown: shutdown.clone(),
        };
        let core = Arc::new(Self {
            roles: config.roles,
            record: Mutex::new(config.record),
            invitation: config.invitation.credential,
            had_models: config.invitation.had_models,
            signer,
            verifier,
            services,
            disk,
            hosting,
            maintenance,
            context,
            leaders: Mutex::new(BTreeMap::new()),
            followed: Mutex::default(),
            connections: watch::channel(0).0,
            feedback: OnceLock::new(),
            shutdown,
        });
        core.services.transport.subscribe(Topic::Nodes);
        core.services.transport.subscribe(Topic::Models);
        for model in core.services.groups.open_existing().await? {
            core.adopt_group(&model);
        }
        spawn(core.clone().announce());
        spawn(core.clone().keep_out());
        Ok(core)
    }

    pub(crate) fn services(&self) -> &Services {
        &self.services
    }
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.services.transport.local()
    }
    /// Verifies any node's signature.
    #[must_use]
    pub fn verifier(&self) -> &Arc<dyn Verifier> {
        &self.verifier
    }
    /// Signals when a connection opened or the last one to a peer closed; see
    /// [`starling_transport::Transport::connected`].
    #[must_use]
    pub fn connections(&self) -> watch::Receiver<u64> {
        self.connections.receiver()
    }
    #[must_use]
    pub fn transport(&self) -> &SharedTransport {
        &self.services.transport
    }
    #[must_use]
    pub fn store(&self) -> &SharedStore {
        &self.services.store
    }
    /// Waits until the store takes no more writes until it is opened again, and returns the reason. The node must be
    /// restarted then.
    pub async fn store_lost(&self) -> String {
        self.disk.lost().await
    }
    /// The invitation by which this node came.
    pub(crate) fn invitation(&self) -> Option<&Credential> {
        self.invitation.as_ref()
    }
    /// Whether the mesh has a model, as far as this node knows now or knew when it last ran.
    #[must_use]
    pub fn has_models(&self) -> bool {
        self.services.models.has_any().unwrap_or(self.had_models)
    }
    /// Signs as this node.
    #[must_use]
    pub fn signer(&self) -> &Arc<dyn Signer> {
        &self.signer
    }
    #[must_use]
    pub fn membership(&self) -> &Arc<Membership> {
        &self.services.membership
    }
    /// Who has a say, and what was refused to others.
    #[must_use]
    pub fn authorization(&self) -> &Arc<Authorization> {
        &self.services.authorization
    }
    /// Who counts as a holder.
    #[must_use]
    pub fn invited(&self) -> &Invited {
        &self.services.invited
    }
    /// The directory of models.
    #[must_use]
    pub fn models(&self) -> &Arc<Models> {
        &self.services.models
    }
    #[must_use]
    pub fn blobs(&self) -> &Blobs {
        &self.services.blobs
    }
    #[must_use]
    pub fn rollouts(&self) -> &Arc<Rollouts> {
        &self.services.rollouts
    }
    #[must_use]
    pub fn groups(&self) -> &Arc<Groups> {
        &self.services.groups
    }
    #[must_use]
    pub fn hosting(&self) -> &Arc<Hosting> {
        &self.hosting
    }
    #[must_use]
    pub fn maintenance(&self) -> &Arc<Maintenance> {
        &self.maintenance
    }

    /// Begins to leave the mesh in order: the node takes nothing new, and hands its copies and seats to others. See
    /// [`NodeCore::drain_report`].
    ///
    /// # Errors
    /// [`DrainError`] when no node is left to take over.
    pub fn drain(&self) -> Result<(), DrainError> {
        self.maintenance.begin_drain()?;
        self.publish_record();
        Ok(())
    }

    /// Progress of a drain. `busy` is the node's remaining work that the caller knows of, in words.
    #[must_use]
    pub fn drain_report(&self, mut busy: Vec<String>) -> DrainReport {
        for hosted in self.hosting.list().into_iter().filter(|h| h.queue > 0) {
            busy.push(format!("model {}: {} generations run here", hosted.model, hosted.queue));
        }
        self.maintenance.drain_report(busy)
    }

    /// Whether a trainer has memory here.
    #[must_use]
    pub fn is_training(&self) -> bool {
        self.context.trainers.try_write().is_err()
    }

    /// This node's client, if it has one.
    pub(crate) fn client(&self) -> Option<crate::client::Client> {
        self.context.client.get()?.upgrade()
    }

    /// Sets the client through which leaders ask servers for log-probabilities; later calls have no effect.
    pub(crate) fn scored_by(&self, client: crate::client::WeakClient) {
        let _ = self.context.client.set(client);
    }

    /// Sets the judges of jobs; later calls have no effect.
    pub fn judged_by(&self, judges: Arc<dyn Judges>) {
        let _ = self.context.judges.set(judges);
    }

    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.services.clock
    }
    /// Whether this node has `role`.
    #[must_use]
    pub fn has(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    /// The leader of a model whose group this node is in.
    #[must_use]
    pub fn leader(&self, model: &ModelName) -> Option<Arc<Leader>> {
        self.leaders.lock().get(model).cloned()
    }

    /// Checks that this node may create a model of this name.
    ///
    /// # Errors
    /// [`CreateModelError`]
    pub async fn check_new_model(self: &Arc<Self>, model: &ModelName) -> Result<(), CreateModelError> {
        self.welcome();
        let level = self.level_once_admitted().await;
        if level < Level::Invited {
            return Err(Unauthorized::not_a_member(self.node(), level).into());
        }
        if self.services.models.is_dropped(model) {
            return Err(CreateModelError::Dropped(model.clone()));
        }
        if self.services.models.get(model).is_some() || self.services.groups.has_replica(model) {
            return Err(CreateModelError::Exists(model.clone()));
        }
        if self.services.models.matching(|_| true).len() >= MODELS_MAX || self.services.groups.has_created_too_many() {
            return Err(CreateModelError::TooMany(model.clone()));
        }
        Ok(())
    }

    /// Starts the group of a new model, whose files are durable. Its first entry is the whole model. `creator` has
    /// asked for the model, and becomes one of its owners.
    pub(crate) async fn found_model(
        self: &Arc<Self>,
        seed: ModelSeed,
        creator: NodeId,
    ) -> Result<(), CreateModelError> {
        let ModelSeed { ref model, weights, files, fork, .. } = seed;
        let live = self.services.membership.live();
        let roster = self.services.authorization.found(model, creator, (self.services.clock)(), &live);
        let (founded, is_copy) = (roster.clone(), fork.is_some());
        let entry = ControlEntry::ModelCreated { model: model.clone(), weights: weights.clone(), files, roster, fork };
        for tries_left in (0..VOTERS_MAX).rev() {
            match Box::pin(self.services.groups.create(model, &self.voters(&founded), entry.clone())).await {
                Ok(()) => break,
                // It was dead already, and still counted as alive.
                Err(CreateError::Voter { node, .. }) if tries_left > 0 && !self.services.membership.is_live(node) => {}
                Err(
                    error @ (CreateError::Reserved(_)
                    | CreateError::Voter {
                        reason: MemberError::Refused { .. } | MemberError::OtherModel, ..
                    }),
                ) => match self.created_by_another(model).await {
                    Some(other) if !is_copy && other.source() == Some(&weights) => break,
                    Some(_) => return Err(CreateModelError::Exists(model.clone())),
                    None => return Err(error.into()),
                },
                Err(error) => return Err(error.into()),
            }
        }
        self.adopt_group(model);
        Ok(())
    }

    /// The state of the model that another server was creating at the same time, once this node has it.
    async fn created_by_another(&self, model: &ModelName) -> Option<Arc<ModelState>> {
        let mut state = self.services.groups.state(model)?;
        timeout(OTHER_CREATION_WITHIN, state.wait_for(|state| state.model.is_some())).await.ok()?.ok()?;
        Some(state.get())
    }

    /// The voters of a new group, who all have a say: servers first, this one among them, then witnesses up to an odd
    /// number.
    fn voters(&self, roster: &Roster) -> Vec<NodeId> {
        let mut live = self.services.membership.live();
        live.retain(|n| roster.has(*n));
        let has = |n: &NodeId, role| self.services.membership.of_record(*n, |r| r.has(role)) == Some(true);
        let mut voters = vec![self.node()];
        voters.extend(live.iter().copied().filter(|n| *n != self.node() && has(n, Role::Server)));
        voters.truncate(VOTERS_MAX);
        if voters.len() % 2 == 0 {
            voters.extend(live.iter().copied().find(|n| !voters.contains(n) && has(n, Role::Witness)));
        }
        voters.sort_unstable();
        voters
    }

    /// Places manifests of `model` on the best live holder other than this node, if there is one.
    ///
    /// # Errors
    /// When there are other holders and none takes them.
    pub async fn place_on_second(
        &self,
        model: &ModelName,
        key: starling_protocol::Hash,
        manifests: Vec<Manifest>,
    ) -> Result<Vec<NodeId>, NoSecondHolder> {
        let mut first_failure = None;
        loop {
            let order = match self.services.second_holders(model, key) {
                Ok(order) if order.is_empty() => return Ok(vec![self.node()]),
                Err(_) if first_failure.get_or_insert_with(Instant::now).elapsed() < DEATH_KNOWN_WITHIN => {
                    self.services.groups.note_work(model);
                    sleep(PLACE_AGAIN).await;
                    continue;
                }
                order => order.map_err(NoSecondHolder::NoQuorum)?,
            };
            // Peers refuse a node whose record, with its invitation, has not reached them yet.
            let may_be_unknown = self.services.invited.has_just_started();
            let mut tried = FailedTransfers::default();
            for peer in &order {
                match self.services.blobs.place(*peer, manifests.clone(), None).await {
                    Ok(()) => return Ok(vec![self.node(), *peer]),
                    Err(why) => tried.0.push((*peer, why)),
                }
            }
            let may_be_dead = first_failure.get_or_insert_with(Instant::now).elapsed() < DEATH_KNOWN_WITHIN;
            let may_pass = |why: &TransferError| match why {
                TransferError::Refused { .. } => may_be_unknown,
                TransferError::Call(_) => may_be_dead,
                _ => false,
            };
            if !tried.0.iter().any(|(_, why)| may_pass(why)) {
                return Err(NoSecondHolder::Failed(tried));
            }
            sleep(PLACE_AGAIN).await;
        }
    }

    /// Starts a member's part in `model`'s group: the leader, and serving on a server.
    pub(crate) fn adopt_group(self: &Arc<Self>, model: &ModelName) {
        let mut leaders = self.leaders.lock();
        if leaders.contains_key(model) {
            return;
        }
        leaders.insert(model.clone(), Leader::start(model.clone(), self.context.clone()));
        spawn(self.clone().announce_model(model.clone()));
        self.serve(model);
        if !self.has(Role::Server) {
            let witness = self.hosting.clone().witness(model.clone());
            drop(spawn(self.shutdown.clone().run_until_cancelled_owned(witness)));
        }
    }

    /// Has a server follow `model` from now on, as far as its permissions let it.
    fn serve(&self, model: &ModelName) {
        if self.has(Role::Server) && self.followed.lock().insert(model.clone()) {
            let serve = self.hosting.clone().serve(model.clone());
            drop(spawn(self.shutdown.clone().run_until_cancelled_owned(serve)));
        }
    }

    /// Publishes the node's record, on change and at a slow beat.
    async fn announce(self: Arc<Self>) {
        let mut beat = tokio::time::interval(ANNOUNCE_BEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut hosted = self.hosting.watch();
        let mut members = self.services.membership.watch();
        loop {
            let held_back_until = self.publish_record();
            self.welcome();
            self.services.models.ask_if_unheard();
            let quiet = self.services.models.matching(|a| a.quiet);
            self.services.models.publish_digest(&quiet);
            quiet.iter().for_each(|a| self.services.groups.on_announcement(a));
            self.keep_voters();
            self.services
                .models
                .running()
                .iter()
                .filter(|a| a.strangers().may_serve())
                .for_each(|a| self.serve(&a.model));
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                _ = beat.tick() => {}
                Some(()) = OptionFuture::from(held_back_until.map(sleep_until)) => {}
                r = hosted.changed() => if r.is_err() { return },
                r = crowd_changed(&mut members) => if r.is_err() { return },
            }
        }
    }

    /// Before there is a model, whose log says it: lets in whoever shows an invitation.
    pub(crate) fn welcome(&self) {
        if self.services.authorization.knows_no_model() {
            let (records, now) = (self.services.membership.live_records(), (self.services.clock)());
            self.services.authorization.welcome(&records, now, &*self.verifier);
        }
    }

    /// The voters of this node's groups stay connected: when a leader is lost, the next election waits for no dial. So
    /// do members that probe each other.
    fn keep_voters(&self) {
        let groups = &self.services.groups;
        let voters = groups.models().into_iter().flat_map(|model| groups.voters(&model));
        let kept = voters.chain(self.services.membership.neighbours());
        self.services.transport.keep(kept.filter(|n| *n != self.node()).collect());
    }

    /// Keeps nodes that were shut out away from this one. A voter keeps its connections until another has its seat.
    async fn keep_out(self: Arc<Self>) {
        let mut changes = self.services.authorization.watch();
        let mut reported = BTreeSet::new();
        loop {
            let mut out = self.services.authorization.shut_out();
            let is_any = !out.is_empty();
            if is_any {
                let groups = &self.services.groups;
                let is_live = |model: &&ModelName| !self.services.models.is_dropped(model);
                let voters: BTreeSet<_> =
                    groups.models().iter().filter(is_live).flat_map(|model| groups.voters(model)).collect();
                out.retain(|node| !voters.contains(node));
            }
            let is_news = out != reported;
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                () = sleep(LAST_WORDS), if is_news => {
                    self.services.transport.shut_out(out.clone());
                    reported = out;
                }
                r = changes.changed(), if !is_news => if r.is_err() { return },
                () = sleep(ANNOUNCE_BEAT), if is_any && !is_news => {}
            }
        }
    }

    pub(crate) fn publish_record(&self) -> Option<Instant> {
        self.services.membership.set_clock((self.services.clock)());
        let record = {
            let mut record = self.record.lock();
            record.intake = self.maintenance.intake();
            record.paused = self.paused();
            if let Some(bytes) = self.maintenance.headroom_bytes() {
                record.storage_free_bytes = bytes;
            }
            let hosted = self.hosting.list();
            record.unserved = self.hosting.unserved();
            let unfit = record.unserved.iter().filter(|unserved| !unserved.restarts);
            let unfit = unfit.map(|unserved| (unserved.model.clone(), Fitness::TooSmall));
            self.services.groups.set_fitness(hosted.iter().map(|h| (h.model.clone(), h.fitness)).chain(unfit));
            // Gateways send turns to whom says that it serves.
            let draining = record.intake == Intake::Draining;
            record.models = if draining { Vec::new() } else { hosted };
            record.addresses = self.services.transport.addresses();
            record.public_addresses = self.services.transport.public_addresses();
            record.store = self.services.groups.store_id();
            record.credential = self.shown_invitation();
            record.sequence = record.sequence.max((self.services.clock)().0) + 1;
            record.shorten();
            record.clone()
        };
        self.services.membership.publish_record(record, &*self.signer)
    }

    /// The announcement of a model by this member of its group; `None` while the group is being made and has no voters.
    fn announcement(&self, model: &ModelName) -> Option<ModelAnnouncement> {
        let (view, state) = (self.services.groups.leadership(model)?.get(), self.services.groups.state(model)?.get());
        let voters = self.services.groups.voters(model);
        let is_going_quiet = self.services.groups.is_quiet(model) && !view.is_quiet;
        if voters.is_empty() || is_going_quiet || state.model.is_none() {
            return None;
        }
        Some(ModelAnnouncement {
            model: model.clone(),
            id: state.roster.model_id(),
            branch: self.services.groups.lineage(model)?.branch,
            voters,
            leader: if view.is_quiet {
                self.services.groups.last_leader(model)
            } else {
                view.leader.map(|n| (n, view.term))
            },
            quiet: view.is_quiet,
            log_len: self.services.groups.log_len(model),
            version: state.version,
            running_job: state.running_job().map(|j| j.job),
            running_run: state.running_job().map(|job| state.run_id(job)),
            dropped: state.dropped,
            roster: state.roster.revision,
            trusts_strangers: state.running_job().is_some_and(|j| j.spec.strangers.are_trusted()),
            blocker: self.blocker(model),
            checks_strangers: state.running_job().is_some_and(|j| j.spec.strangers == Strangers::Checked),
            volunteers: self.leader(model).filter(|_| view.is_self).and_then(|leader| leader.listed_volunteers()),
            agents: state.running_job().map(|job| job.spec.agents()).unwrap_or_default(),
            feedback: state.running_job().and_then(|job| job.spec.feedback.clone()),
            fork_of: state.fork.as_ref().map(|fork| fork.source.spec.model.clone()),
        })
    }

    /// Announces a model if that is this node's to do: it has a say, and leads, or nobody does.
    fn publish_model(&self, a: ModelAnnouncement) {
        let is_authorized = self.services.authorization.level_for(&a.model, self.node()) >= Level::Invited;
        // A node that starts would otherwise flood the mesh with what it knows already.
        let is_from_store = a.quiet && self.services.invited.has_just_started();
        let publishes = is_authorized && !is_from_store && a.leader.is_none_or(|(leader, _)| leader == self.node());
        let gossip = publishes.then(|| encode(&Gossip::Model(a.clone())));
        self.services.models.on_announcement(self.node(), a);
        if let Some(gossip) = gossip {
            self.services.transport.publish(Topic::Models, gossip);
        }
    }

    /// Announces a model as soon as its leader, voters or job change, and else at a slow beat: clients that wait for a
    /// job's first episode should not wait for the beat too. A new version alone waits for the beat: a step may take
    /// less than a second, and each message crosses every node of the mesh some six times.
    async fn announce_model(self: Arc<Self>, model: ModelName) {
        let (Some(mut leadership), Some(mut state)) =
            (self.services.groups.leadership(&model), self.services.groups.state(&model))
        else {
            return;
        };
        let mut reported = (Instant::now(), None);
        loop {
            if self.services.groups.level_for(&model, self.node()) >= Level::Invited {
                self.services.groups.published().set(&model, Some(state.get()).filter(|s| s.strangers().may_serve()));
            }
            let now = self.announcement(&model);
            let is_quiet = now.as_ref().is_some_and(|a| a.quiet);
            let news = now.clone().map(|a| ModelAnnouncement { version: PolicyVersion::default(), log_len: 0, ..a });
            if is_quiet || news != reported.1 || reported.0.elapsed() >= ANNOUNCE_BEAT {
                reported = (Instant::now(), news);
                now.into_iter().for_each(|a| self.publish_model(a));
            }
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                r = leadership.changed() => if r.is_err() { return },
                r = state.changed() => if r.is_err() { return },
                () = sleep_until(reported.0 + ANNOUNCE_BEAT), if !is_quiet => {}
            }
        }
    }

    /// The device that this node computes on.
    #[must_use]
    pub fn device(&self) -> DeviceRecord {
        self.record.lock().device.clone()
    }

    /// Sets how many agents this node runs at once, for its record.
    pub fn set_agent_slots(&self, slots: u32) {
        self.record.lock().agent_slots = slots;
    }

    /// Notes that a connection opened, or the last one to a peer closed.
    pub(crate) fn note_connection(&self) {
        self.connections.modify(|n| {
            *n += 1;
            true
        });
    }

    /// Asks a model's leader, wherever it is; a leader here is asked without the network.
    ///
    /// # Errors
    /// [`LeaderError`].
    pub async fn ask_leader(&self, model: &ModelName, ask: Ask) -> Result<LeaderReply, LeaderError> {
        self.services.models.ask_leader(model, ask).await
    }
}

/// Returns some time after a member came or went.
async fn crowd_changed(members: &mut watch::Receiver<u64>) -> Result<(), watch::Closed> {
    members.changed().await?;
    sleep(CROWD_PAUSE).await;
    Ok(())
}
