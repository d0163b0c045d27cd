//! All groups that this node takes part in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::errors::{InitializeError, RaftError};
use parking_lot::Mutex;
use starling_protocol::codec::{Verbatim, decode, encode};
use starling_protocol::control::{Applied, ControlEntry, ModelState};
use starling_protocol::record::Fitness;
use starling_protocol::wire::{Ask, CALL_LEN_BYTES_MAX, LeaderCall, LeaderReply, Service};
use starling_protocol::{Branch, Hash, Lineage, ModelName, NodeId, StoreId};
use starling_transport::{InboundError, SharedTransport};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::autopilot::Sightings;
use super::awake::AwakeStopwatch;
use super::config::GroupConfig;
use super::disk::Disk;
use super::errors::{CreateError, GroupError, MemberError, ProposeError};
use super::group::{Group, Raft};
use super::log_store::LogStore;
use super::messages::RaftFrame;
use super::network::{Incoming, Network};
use super::quiet::{FEW_GROUPS, QuietTimes, needs_no_leader};
use super::state_machine::StateMachine;
use super::supervise::WITNESS;
use super::type_config::Seat;
use super::view::LeaderView;
use crate::access::authorization::{Authorization, MODELS_MAX};
use crate::access::invited::Invited;
use crate::blobs::Blobs;
use crate::disk_health::WatchedStore;
use crate::membership::Membership;
use crate::published::Published;
use crate::runtime::{NodeScope, blocking};
use crate::watch::{Receiver, Sender, channel};

/// The store's id; drawn from `seed` if it is new. A store whose id cannot be read counts as a new one for this run:
/// this node's seats belong to another store then, which costs the seats and breaks no promise.
fn own_store_id(store: &WatchedStore, node: NodeId, seed: u64) -> StoreId {
    let drawn = Hash::of(&[&b"starling/store/1"[..], &node.0, &seed.to_le_bytes()].concat()).0;
    let mut fresh = [0; 16];
    fresh.copy_from_slice(&drawn[..16]);
    starling_storage::store_id::store_id(store, StoreId(fresh)).unwrap_or_else(|error| {
        tracing::error!(%error, "the store's id can be neither read nor written: this node keeps none of its seats");
        StoreId(fresh)
    })
}

/// All groups that this node takes part in. One for each model.
pub struct Groups {
    pub(super) node: NodeId,
    /// The id of the store that this run uses.
    pub(super) store_id: StoreId,
    pub(super) transport: SharedTransport,
    pub(super) store: WatchedStore,
    pub(super) blobs: Blobs,
    pub(super) membership: Arc<Membership>,
    pub(super) authorization: Arc<Authorization>,
    pub(super) invited: Invited,
    pub(super) published: Published,
    pub(super) config: GroupConfig,
    pub(super) scope: NodeScope,
    pub(super) groups: Mutex<BTreeMap<ModelName, Arc<Group>>>,
    /// Voters of each model in its greatest branch, as the mesh announces them.
    pub(super) announced: Mutex<BTreeMap<ModelName, (Branch, Vec<NodeId>)>>,
    /// The fitness of this node's device for training each model.
    pub(super) fitness: Mutex<BTreeMap<ModelName, Fitness>>,
    /// How long each node has been alive or gone, for the groups that are quiet and do not watch that themselves.
    pub(super) sightings: Mutex<Sightings>,
    pub(super) draining: AtomicBool,
    pub(super) paused: AtomicBool,
    /// Start of this node, from which times without a date are counted.
    pub(super) started: Instant,
    pub(super) opening: tokio::sync::Mutex<()>,
    pub(super) shutdown: CancellationToken,
}

starling_send_sync::checked_send_sync!(
    Groups: node, store_id, transport, store, membership, authorization, invited, published, config, scope, groups,
    announced, fitness, sightings, draining, paused, blobs, started, opening, shutdown
);

impl std::fmt::Debug for Groups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Groups").field("models", &self.models()).finish_non_exhaustive()
    }
}

impl Groups {
    /// Starts without a group: see [`Groups::open_existing`]. Everything ends with `shutdown`.
    ///
    /// Inside a [`NodeScope`] the scope's generator decides the election timeouts, outside one of `seed`.
    #[must_use]
    pub fn start(
        transport: SharedTransport,
        (store, blobs): (WatchedStore, Blobs),
        (membership, authorization): (Arc<Membership>, Arc<Authorization>),
        config: GroupConfig,
        seed: u64,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let node = transport.local();
        let groups = Arc::new(Self {
            node,
            store_id: own_store_id(&store, node, seed),
            transport,
            store,
            blobs,
            invited: Invited::new(membership.clone(), authorization.clone()),
            published: Published::default(),
            membership,
            authorization,
            config,
            scope: NodeScope::current().unwrap_or_else(|| NodeScope::new(seed)),
            groups: Mutex::new(BTreeMap::new()),
            announced: Mutex::new(BTreeMap::new()),
            fitness: Mutex::default(),
            sightings: Mutex::default(),
            draining: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            started: Instant::now(),
            opening: tokio::sync::Mutex::new(()),
            shutdown,
        });
        drop(groups.scope.spawn(groups.clone().probe_disk()));
        drop(groups.scope.spawn(groups.clone().tend_quiet_groups()));
        groups
    }

    /// Opens every group that the store knows, and returns their models.
    ///
    /// # Errors
    /// [`GroupError`] of the first that does not open; the ones before it are open then.
    pub async fn open_existing(self: &Arc<Self>) -> Result<Vec<ModelName>, GroupError> {
        let store = self.store.clone();
        let models = blocking(move || starling_storage::raft_log::groups(&store))
            .await
            .unwrap_or_else(|_stopped| Ok(Vec::new()));
        let models = models.map_err(GroupError::List)?;
        for model in &models {
            self.open_as(model, None, &Lineage::default(), models.len() > FEW_GROUPS).await?;
        }
        Ok(models)
    }

    /// Opens the group, in the branch that the store has it in, or in `lineage` if this node was not in it yet.
    pub(super) async fn open(
        self: &Arc<Self>,
        model: &ModelName,
        inviter: Option<NodeId>,
        lineage: &Lineage,
    ) -> Result<Arc<Group>, GroupError> {
        self.open_as(model, inviter, lineage, false).await
    }

    /// With `may_be_quiet`, a group that has nothing to do starts quiet. Members that are awake will wake it.
    async fn open_as(
        self: &Arc<Self>,
        model: &ModelName,
        inviter: Option<NodeId>,
        lineage: &Lineage,
        may_be_quiet: bool,
    ) -> Result<Arc<Group>, GroupError> {
        let _one_at_a_time = self.opening.lock().await;
        if let Some(group) = self.group(model) {
            return Ok(group);
        }
        if self.groups.lock().len() >= MODELS_MAX {
            return Err(GroupError::TooMany { model: model.clone(), max: MODELS_MAX });
        }
        let disk = Disk::new(Arc::new(self.store.clone()), model.clone());
        let store_failed = |source| GroupError::Store { model: model.clone(), source };
        let lineage = lineage.clone();
        disk.run(move |d| d.seat(inviter, &lineage)).await.map_err(store_failed)?;
        let (leadership, _) = channel(LeaderView::default());
        let (state, _) = channel(Arc::default());
        self.run(model, leadership, state, may_be_quiet).await
    }

    /// Starts the group over after its run ended with an error; readers keep their feeds.
    ///
    /// Boxed, because the new run is watched over by the same code that calls this.
    pub(super) fn reopen<'a>(self: &'a Arc<Self>, ended: &'a Group) -> BoxFuture<'a, Result<(), GroupError>> {
        Box::pin(async move {
            let _one_at_a_time = self.opening.lock().await;
            if ended.closed.is_cancelled() {
                return Ok(()); // it changed its branch meanwhile, and runs
            }
            ended.disk.retire().await;
            self.run(&ended.model, ended.leadership.clone(), ended.state.clone(), false).await?;
            ended.closed.cancel();
            Ok(())
        })
    }

    /// Boxed: a run may start its successor, and openraft's start alone is a future of 16 KiB.
    pub(super) fn run<'a>(
        self: &'a Arc<Self>,
        model: &'a ModelName,
        leadership: Sender<LeaderView>,
        state: Sender<Arc<ModelState>>,
        may_be_quiet: bool,
    ) -> BoxFuture<'a, Result<Arc<Group>, GroupError>> {
        Box::pin(async move {
            let group = self.scope.run(Box::pin(self.start_group(model, leadership, state, may_be_quiet))).await?;
            self.groups.lock().insert(model.clone(), group.clone());
            drop(self.scope.spawn(self.clone().watch_over(group.clone())));
            drop(self.scope.spawn(self.clone().pilot(group.clone())));
            drop(self.scope.spawn(self.clone().tend_branch(group.clone())));
            drop(self.scope.spawn(self.clone().tend_meetings(group.clone())));
            Ok(group)
        })
    }

    async fn start_group(
        &self,
        model: &ModelName,
        leadership: Sender<LeaderView>,
        state: Sender<Arc<ModelState>>,
        may_be_quiet: bool,
    ) -> Result<Arc<Group>, GroupError> {
        let refused = |e: &dyn std::fmt::Display| GroupError::Raft { model: model.clone(), reason: e.to_string() };
        let disk = Disk::new(Arc::new(self.store.clone()), model.clone());
        let store_failed = |source| GroupError::Store { model: model.clone(), source };
        let (lineage, inviter) = disk.run(|d| Ok((d.lineage()?, d.inviter()?))).await.map_err(store_failed)?;
        let machine = StateMachine::open(disk.clone(), state.clone(), self.membership.clone());
        let machine = machine.await.map_err(store_failed)?;
        let is_quiet = may_be_quiet && needs_no_leader(&state.get());
        let config = Arc::new(self.config.raft(model, is_quiet).validate().map_err(|e| refused(&e))?);
        let (quiet, _) = channel(is_quiet);
        let closed = self.shutdown.child_token();
        let network = Network {
            transport: self.transport.clone(),
            model: model.clone(),
            branch: lineage.branch,
            store: self.store_id,
            invited: self.invited.clone(),
            outages: Default::default(),
            quiet: quiet.receiver(),
            closed: closed.clone(),
        };
        let raft = Raft::new(self.node, config, network, LogStore::new(disk.clone()), machine)
            .await
            .map_err(|e| refused(&e))?;
        if !is_quiet {
            tracing::info!(%model, version = %state.get().version, line = %lineage.branch, "group opened");
        }
        Ok(Arc::new(Group {
            raft,
            disk,
            lineage,
            leaderless: Mutex::new(AwakeStopwatch::start()),
            work_seen_at: Mutex::default(),
            meeting: Mutex::default(),
            resigned: Mutex::default(),
            decision: Mutex::new(None),
            incoming: Incoming::default(),
            heard: Mutex::new(None),
            powerless: Mutex::new(None),
            inviter: Mutex::new(inviter),
            unfit: Mutex::new(self.config.witness.then(|| WITNESS.to_owned())),
            stands: AtomicBool::new(!self.config.witness),
            reigns: Mutex::default(),
            sightings: Mutex::default(),
            quiet,
            quiet_times: Mutex::new(QuietTimes { used_at: (!is_quiet).then(Instant::now), ..QuietTimes::default() }),
            announced_log_len: 0.into(),
            closed,
            model: model.clone(),
            leadership,
            state,
        }))
    }

    pub(super) fn group(&self, model: &ModelName) -> Option<Arc<Group>> {
        self.groups.lock().get(model).cloned()
    }

    /// Models in whose groups this node is, ascending.
    #[must_use]
    pub fn models(&self) -> Vec<ModelName> {
        self.groups.lock().keys().cloned().collect()
    }
    /// Whether this node has a replica of the model. A creation that ended before the first entry was logged leaves a group
    /// without a model, and may be repeated.
    #[must_use]
    pub fn has_replica(&self, model: &ModelName) -> bool {
        self.group(model).is_some_and(|group| {
            let metrics = group.metrics();
            !group.awaits_own_first_entry() || metrics.last_applied.map(|id| id.index) < metrics.last_log_index
        })
    }
    /// Whether this node has begun to create the model, and has not applied its first entry.
    pub(crate) fn is_being_created(&self, model: &ModelName) -> bool {
        self.group(model).is_some_and(|group| group.awaits_own_first_entry())
    }
    /// The model's state, as it changes.
    #[must_use]
    pub fn state(&self, model: &ModelName) -> Option<Receiver<Arc<ModelState>>> {
        self.group(model).map(|g| g.state.receiver())
    }
    /// The group's leader, as it changes.
    #[must_use]
    pub fn leadership(&self, model: &ModelName) -> Option<Receiver<LeaderView>> {
        self.group(model).map(|g| g.leadership.receiver())
    }
    /// The branch that this node is in, with those before it.
    #[must_use]
    pub fn lineage(&self, model: &ModelName) -> Option<Lineage> {
        self.group(model).map(|g| g.lineage.clone())
    }
    /// Voters, as this node knows them, ascending.
    #[must_use]
    pub fn voters(&self, model: &ModelName) -> Vec<NodeId> {
        self.group(model).map(|g| g.metrics().membership_config.voter_ids().collect()).unwrap_or_default()
    }
    /// The voters before a change that is under way. Until it is complete, a majority of them must answer, so a node that
    /// it promotes does not yet help the group to survive a failure.
    #[must_use]
    pub(crate) fn established_voters(&self, model: &ModelName) -> Vec<NodeId> {
        let first = |g: Arc<Group>| g.metrics().membership_config.membership().get_joint_config().first().cloned();
        self.group(model).and_then(first).into_iter().flatten().collect()
    }
    /// Learners, as this node knows them, ascending.
    #[must_use]
    pub fn learners(&self, model: &ModelName) -> Vec<NodeId> {
        self.group(model)
            .map(|g| g.metrics().membership_config.membership().non_write_voter_ids().collect())
            .unwrap_or_default()
    }

    /// Times that another node took the lead of the group, as this one saw it.
    #[must_use]
    pub fn leader_changes(&self, model: &ModelName) -> u64 {
        self.group(model).map_or(0, |g| g.reigns.lock().changes)
    }

    /// Whether the disk refuses writes, so that this node's groups stand still.
    #[must_use]
    pub fn is_disk_failing(&self) -> bool {
        self.store.failing().is_some()
    }

    /// The store of this node's seats.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.store_id
    }

    /// Serves a [`Service::Raft`] call.
    ///
    /// # Errors
    /// [`InboundError::Malformed`] when the frame speaks in another node's name;
    /// [`InboundError::Unavailable`] when this node, or the caller, is not in the group.
    pub async fn on_raft_call(&self, from: NodeId, frame: RaftFrame) -> Result<Bytes, InboundError> {
        let group = self
            .group(&frame.model)
            .ok_or_else(|| InboundError::Unavailable(format!("this node is not in the group of {}", frame.model)))?;
        // I2: a leader of another branch has another history; its entries would mix two chains of versions in one log.
        if frame.branch != group.lineage.branch {
            self.note_branch(&frame.model, from, frame.branch);
            let (theirs, ours) = (frame.branch, group.lineage.branch);
            return Err(InboundError::Unavailable(format!("{} is in {ours} here, not in {theirs}", frame.model)));
        }
        // I1: the seat belongs to a store that this node lost, with the votes that it gave. An answer from the new
        // store could elect a second leader in one term.
        if frame.to != self.store_id {
            return Err(InboundError::Unavailable(format!(
                "this node's store is {}, the seat in the group of {} is that of {}: it must be taken in again",
                self.store_id, frame.model, frame.to
            )));
        }
        self.admit(&group, from, frame.from)?;
        group.serve(from, frame.request).await
    }

    /// Creates the model's group with these voters, this node among them, and logs its first entry. Trying again
    /// after an error is safe. Two nodes must not create the same model with different voters.
    ///
    /// # Errors
    /// [`CreateError`]
    pub async fn create(
        self: &Arc<Self>,
        model: &ModelName,
        voters: &[NodeId],
        first: ControlEntry,
    ) -> Result<(), CreateError> {
        let deadline = Instant::now() + self.config.create_timeout;
        if !voters.contains(&self.node) {
            return Err(CreateError::NotAVoter);
        }
        let group = self.open(model, None, &Lineage::default()).await?;
        let mut seats = BTreeMap::from([(self.node, Seat { store: self.store_id })]);
        for voter in voters.iter().filter(|v| **v != self.node) {
            let seat = self
                .ask_to_join(&group, *voter, deadline)
                .await
                .map_err(|reason| CreateError::Voter { node: *voter, reason })?;
            seats.insert(*voter, seat);
        }
        match group.raft.initialize(seats).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(CreateError::Initialize { model: model.clone(), reason: error.to_string() }),
        }
        self.propose_anywhere(&group, &Verbatim::new(first), deadline).await
    }

    /// Calls `node` into the group, and says what its seat is.
    pub(super) async fn ask_to_join(
        &self,
        group: &Group,
        node: NodeId,
        deadline: Instant,
    ) -> Result<Seat, MemberError> {
        loop {
            let reason = match self.ask_member(group, node, Ask::Join { lineage: group.lineage.clone() }).await {
                Ok(LeaderReply::Joined { store }) => return Ok(Seat { store }),
                Err(refused @ MemberError::Refused { .. }) => return Err(refused),
                Ok(other) => return Err(MemberError::UnexpectedReply(Box::new(other))),
                Err(reason) => reason,
            };
            if Instant::now() >= deadline {
                return Err(reason);
            }
            sleep(self.config.heartbeat).await;
        }
    }

    pub(super) async fn ask_member(&self, group: &Group, node: NodeId, ask: Ask) -> Result<LeaderReply, MemberError> {
        let body = encode(&LeaderCall { model: group.model.clone(), ask }).into();
        let reply = self.transport.call(node, Service::Leader, body, self.config.propose_timeout).await?;
        match decode("leader reply", &reply, CALL_LEN_BYTES_MAX)? {
            LeaderReply::Refused(peer_text) => Err(MemberError::Refused { peer_text }),
            reply => Ok(reply),
        }
    }

    /// Logs a model's first entry through whoever leads.
    async fn propose_anywhere(
        &self,
        group: &Group,
        entry: &Verbatim<ControlEntry>,
        deadline: Instant,
    ) -> Result<(), CreateError> {
        loop {
            let error = match self.write(group, entry.clone()).await {
                Ok(Applied::Yes | Applied::Already) => return Ok(()),
                Ok(Applied::Refused(why)) => return Err(CreateError::Refused(why.to_string())),
                Err(ProposeError::NotLeader(Some(leader))) if leader != self.node => {
                    let ask = Ask::Propose { entry: Box::new(entry.clone()), since: 0 };
                    match self.ask_member(group, leader, ask).await {
                        Ok(LeaderReply::Done) => return Ok(()),
                        Err(MemberError::Refused { peer_text }) => return Err(CreateError::Refused(peer_text)),
                        Ok(_) | Err(_) => ProposeError::NotLeader(None),
                    }
                }
                Err(error) => error,
            };
            if Instant::now() >= deadline || matches!(error, ProposeError::TooLong { .. }) {
                return Err(CreateError::Propose(error));
            }
            sleep(self.config.heartbeat / 2).await;
        }
    }

    /// Stops every group and waits until they are idle. The token does the same without waiting.
    pub async fn stop(&self) {
        let groups: Vec<_> = self.groups.lock().values().cloned().collect();
        for group in groups {
            if let Err(error) = group.raft.shutdown().await {
                tracing::debug!(model = %group.model, %error, "group did not stop in order");
            }
        }
    }
}
