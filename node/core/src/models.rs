//! The directory of the mesh's models, also for a node without a group: leader, voters and servers of each.

mod conflicts;
mod digest;
mod lease_clocks;
mod rosters;
mod waking;

use crate::access::authorization::{Authorization, MODELS_MAX};
use crate::access::permissions::Action;
use crate::blobs::Swarm;
use crate::deadlines::Deadlines;
use crate::membership::Membership;
use crate::runtime::spawn;
pub use conflicts::NameConflict;
use digest::Digests;
use lease_clocks::LeaseClocks;
use parking_lot::{Mutex, MutexGuard};
use rosters::Wanted;
use starling_protocol::codec::{Verbatim, decode, encode};
use starling_protocol::control::ControlEntry;
use starling_protocol::permission::{Permission, Unauthorized};
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::Role;
use starling_protocol::roster::{Level, Strangers};
use starling_protocol::wire::{
    Ask, CALL_LEN_BYTES_MAX, LeaderCall, LeaderReply, ModelAnnouncement, ModelsCall, ModelsReply, Service,
};
use starling_protocol::{JobId, ModelId, ModelName, NodeId, PolicyVersion, Term};
use starling_transport::{SharedTransport, Verdict};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// Limit of one call to a leader.
const LEADER_LIMIT: Duration = Duration::from_secs(5);
/// Fewer volunteers hardly delay the invited servers, and need them as sources.
const VOLUNTEERS_APART_MIN: usize = 5;
/// Limit of a proposal, which waits for a quorum.
const PROPOSE_LIMIT: Duration = Duration::from_secs(15);

/// A model that nobody announced for this long is asked for: gossip may not reach this node, as happens for a while
/// when it came back before its peers noticed that it had gone. Three beats of the model's leader.
const UNHEARD: Duration = Duration::from_secs(6);
/// Limit of such a question; the next beat asks another node.
const ASK_LIMIT: Duration = Duration::from_secs(2);
/// An owner's decision is told to a model's voters so long after its leader got it. Usually the log has it by then.
const TELL_AFTER: Duration = Duration::from_secs(1);
/// The most servers that a call tries when all voters are gone. They pass the news on to each other in their surveys.
const SURVIVORS_ASKED: usize = 5;

/// No leader answered. Every text says which nodes were asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaderError {
    /// Nobody announced the model.
    #[error("model {0} is not known on this mesh")]
    UnknownModel(ModelName),
    /// No voter answered as leader.
    #[error("model {model} has no leader now: {tried}")]
    NoLeader {
        model: ModelName,
        /// The nodes that were asked, and their answers.
        tried: String,
    },
    /// The leader refused the call.
    #[error("{0}")]
    Refused(String),
}

/// The directory of models.
pub struct Models {
    transport: SharedTransport,
    membership: Arc<Membership>,
    known: Mutex<BTreeMap<ModelName, DirectoryEntry>>,
    /// Questions asked so far: the next one goes to another node.
    asked: AtomicUsize,
    /// A question is under way.
    asking: AtomicBool,
    authorization: Arc<Authorization>,
    /// Rosters that are asked for.
    wanted: Mutex<Wanted>,
    digests: Mutex<Digests>,
    /// One permit for each quiet group that this node wakes for a decision.
    waking: Arc<Semaphore>,
    lease_clocks: LeaseClocks,
    deadlines: Deadlines,
}

struct DirectoryEntry {
    announced: ModelAnnouncement,
    heard: Instant,
    /// The node that made or passed on `announced`.
    from: NodeId,
    /// The voters by this node's log or by a confirmed report, else those that were first announced. One node's
    /// announcement does not change them: their majority confirms rosters and the drop of the model.
    voters: Vec<NodeId>,
    /// Whether this node's log or a confirmed report says that the model was dropped.
    is_drop_confirmed: bool,
    /// Whether this node has heard of a job that takes untrusted nodes. Between such jobs the model stays listed.
    was_open: bool,
    /// Whether this node is in the model's group.
    is_member: bool,
    /// The voters of the other models of this name.
    namesakes: BTreeMap<ModelId, Vec<NodeId>>,
}

impl std::fmt::Debug for Models {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Models")
    }
}

impl Models {
    /// A directory without models.
    #[must_use]
    pub fn new(
        transport: SharedTransport,
        membership: Arc<Membership>,
        authorization: Arc<Authorization>,
    ) -> Arc<Self> {
        Arc::new(Self {
            transport,
            membership,
            known: Mutex::default(),
            asked: AtomicUsize::new(0),
            asking: AtomicBool::new(false),
            authorization,
            wanted: Mutex::default(),
            digests: Mutex::default(),
            waking: Arc::new(Semaphore::new(waking::WOKEN_MAX)),
            lease_clocks: LeaseClocks::default(),
            deadlines: Deadlines::default(),
        })
    }

    /// Takes an announcement of `from`, or one that `from` told when asked, if `from` is invited. That of a lesser
    /// branch does not replace that of a live greater one, nor an older term's leader a newer one's. A changed roster and the drop
    /// of a model count only once they are confirmed (`rosters.rs`).
    pub fn on_announcement(self: &Arc<Self>, from: NodeId, a: ModelAnnouncement) -> Verdict {
        let level = self.authorization.level_for(&a.model, from);
        let counts = Action::AnnounceModel.permission().is_granted(level, Strangers::Off);
        let is_own = from == self.transport.local();
        if let Some(verdict) = self.on_namesake(from, &a) {
            return verdict;
        }
        if !is_own && !self.ask_for_roster(from, &a, counts) && !counts {
            self.refuse(from);
        }
        if !counts {
            return Verdict::Ignore;
        }
        let is_confirmed = is_own
            || self.authorization.owners(&a.model).contains(&from)
            || planted::has(Bug::TrustInvited)
            || planted::has(Bug::TrustEverybody);
        if !is_confirmed && self.ask_for_group(&a) {
            // Nodes behind this one ask for themselves.
            return if a.dropped { Verdict::Accept } else { self.take(from, a, false) };
        }
        self.take(from, a, is_confirmed)
    }

    /// Notes an announcement of a node that is not invited. Whoever has just come knows too little to say that.
    fn refuse(&self, from: NodeId) {
        if !self.authorization.knows_no_model() {
            let why = Unauthorized::not_a_member(from, self.authorization.level(from));
            self.authorization.refuse(from, Action::AnnounceModel.describe(""), why, self.membership.now());
        }
    }

    /// Whether `a` replaces the known announcement of another branch, if only one of the two has a live leader, or else a
    /// live voter. A branch without them trains nothing, however great it is.
    fn prevails_by_life(&self, from: NodeId, a: &ModelAnnouncement) -> Option<bool> {
        let old = self.lock().get(&a.model).filter(|it| it.announced.branch != a.branch)?.announced.clone();
        let is_live = |node: &NodeId| self.membership.is_live(*node);
        let life =
            |it: &ModelAnnouncement| (it.leader.is_some_and(|(node, _)| is_live(&node)), it.voters.iter().any(is_live));
        match life(a).cmp(&life(&old)) {
            std::cmp::Ordering::Less => Some(false),
            // Other nodes may pass on a branch that its voters have left.
            std::cmp::Ordering::Greater if a.voters.contains(&from) => Some(true),
            _ => None,
        }
    }

    fn take(&self, from: NodeId, mut a: ModelAnnouncement, is_confirmed: bool) -> Verdict {
        let term = |a: &ModelAnnouncement| a.leader.map_or(Term(0), |(_, t)| t);
        let rank = |a: &ModelAnnouncement| (a.branch, term(a), a.version);
        let (model, heard, is_drop_confirmed) = (a.model.clone(), Instant::now(), a.dropped && is_confirmed);
        let (prevails, is_open) = (self.prevails_by_life(from, &a), a.strangers().may_serve());
        let is_member = from == self.transport.local();
        let mut known = self.lock();
        let is_full = known.len() >= MODELS_MAX;
        match known.get_mut(&model) {
            Some(old) if ModelId::differ(a.id, old.announced.id) => return Verdict::Ignore,
            Some(old) => {
                old.heard = heard;
                old.is_member |= is_member;
                a.id = a.id.or(old.announced.id);
                // Whatever a banned node claimed outranks nothing.
                let is_void = old.announced.dropped && !old.is_drop_confirmed && !a.dropped
                    || self.authorization.level_for(&model, old.from) == Level::ShutOut;
                // No later beat would correct a stale announcement of a quiet model.
                let is_stale = (old.announced.quiet || a.quiet)
                    && rank(&old.announced) == rank(&a)
                    && (a.log_len, a.quiet) < (old.announced.log_len, old.announced.quiet);
                let is_older = (is_stale || !prevails.unwrap_or(rank(&old.announced) <= rank(&a))) && !is_void;
                if is_confirmed && (!is_older || is_member) {
                    old.voters.clone_from(&a.voters);
                }
                if old.is_drop_confirmed && !a.dropped || is_older && !is_drop_confirmed {
                    return Verdict::Ignore;
                }
                // Of that only the leader knows.
                if a.leader.is_none_or(|(leader, _)| leader != from) {
                    a.blocker = old.announced.blocker;
                }
                // Other members have no list.
                a.checks_strangers |= old.announced.checks_strangers && a.running_job == old.announced.running_job;
                a.volunteers = a.volunteers.or_else(|| old.announced.volunteers.take());
                old.is_drop_confirmed |= is_drop_confirmed;
                old.was_open |= is_open;
                (old.announced, old.from) = (a, from);
            }
            None if is_full => {
                tracing::debug!(%model, "{MODELS_MAX} models are known already: this one is not noted");
                return Verdict::Ignore;
            }
            None => {
                let voters = a.voters.clone();
                known.insert(
                    model.clone(),
                    DirectoryEntry {
                        announced: a,
                        heard,
                        from,
                        voters,
                        is_drop_confirmed,
                        was_open: is_open,
                        is_member,
                        namesakes: BTreeMap::new(),
                    },
                );
            }
        }
        drop(known);
        if is_drop_confirmed {
            self.authorization.retire(&model);
        }
        Verdict::Accept
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ModelName, DirectoryEntry>> {
        self.known.lock()
    }

    /// Asks another node for its models if gossip has brought none of late. For a slow beat; does not wait, and asks
    /// nothing while a question is under way.
    pub fn ask_if_unheard(self: &Arc<Self>) {
        let lacks_digest = self.digests.lock().are_unheard();
        let is_unheard =
            |k: &DirectoryEntry| if k.announced.quiet { lacks_digest } else { k.heard.elapsed() >= UNHEARD };
        let is_due = {
            let known = self.lock();
            // Without a model the reply also brings the decisions of the interim roster.
            known.values().all(|k| k.announced.dropped) || known.values().any(is_unheard)
        };
        if !is_due || self.asking.load(Ordering::Relaxed) {
            return;
        }
        let others = self.believed();
        if others.is_empty() {
            return;
        }
        let mut peer = others[self.asked.fetch_add(1, Ordering::Relaxed) % others.len()];
        if !self.transport.is_connected(peer) {
            // Where a mesh has more nodes than a node has connections, all would dial the same few holders.
            peer = self.transport.connected_after(peer).unwrap_or(peer);
        }
        self.ask_for_list(peer);
    }

    /// Asks `peer` for its models, unless a question is under way. Returns whether it asks.
    fn ask_for_list(self: &Arc<Self>, peer: NodeId) -> bool {
        if self.asking.swap(true, Ordering::Relaxed) {
            return false;
        }
        let models = self.clone();
        drop(spawn(async move {
            let answer = models.ask(peer, &ModelsCall::List).await;
            models.asking.store(false, Ordering::Relaxed);
            if answer.is_some() {
                models.digests.lock().heard = Some(Instant::now());
            }
            let ModelsReply { models: announced, decisions, .. } = answer.unwrap_or_default();
            for a in announced {
                models.on_announcement(peer, a);
            }
            let known = models.authorization.interim().unwrap_or_default();
            for decision in decisions.iter().filter(|decision| !known.decisions().contains(decision)) {
                if decision.is_authentic(models.membership.verifier()) {
                    let _refused = models.authorization.decide_interim(decision);
                }
            }
        }));
        true
    }

    /// Live servers and witnesses, besides this node, whose word counts; whoever has a say if there are none.
    fn believed(&self) -> Vec<NodeId> {
        let local = self.transport.local();
        let counts = |n: &NodeId| *n != local && self.authorization.has(*n);
        let holders: Vec<_> = self.membership.live_holders().into_iter().filter(counts).collect();
        if holders.is_empty() { self.membership.live().into_iter().filter(counts).collect() } else { holders }
    }

    async fn ask(&self, peer: NodeId, question: &ModelsCall) -> Option<ModelsReply> {
        let answer =
            self.deadlines.call(&*self.transport, peer, Service::Models, encode(question).into(), ASK_LIMIT).await;
        let reply = answer
            .map_err(|e| e.to_string())
            .and_then(|b| decode::<ModelsReply>("models reply", &b, CALL_LEN_BYTES_MAX).map_err(|e| e.to_string()));
        reply.inspect_err(|error| tracing::debug!(peer = %peer.short(), error, "cannot ask for models")).ok()
    }

    /// The mesh's models, by name. A node that came with a public ticket lists only those that take volunteers.
    #[must_use]
    pub fn list(&self) -> Vec<ModelAnnouncement> {
        self.reported().into_iter().filter(|a| !a.dropped).collect()
    }

    /// [`Self::list`] with the models that it hides, whose names must not be shown.
    #[must_use]
    pub fn with_private(&self) -> Vec<ModelAnnouncement> {
        self.matching(|a| !a.dropped)
    }

    /// Whether `model` is one whose name this node does not show.
    #[must_use]
    pub fn is_private(&self, model: &ModelName) -> bool {
        self.authorization.is_outsider(model) && !self.lock().get(model).is_some_and(|k| k.was_open)
    }

    /// The models that have a running job, by name.
    #[must_use]
    pub fn running(&self) -> Vec<ModelAnnouncement> {
        self.matching(|a| !a.dropped && a.running_job.is_some())
    }

    pub(crate) fn matching(&self, is_wanted: impl Fn(&ModelAnnouncement) -> bool) -> Vec<ModelAnnouncement> {
        self.lock().values().map(|k| &k.announced).filter(|a| is_wanted(a)).cloned().collect()
    }

    /// Whether a model is known that was not dropped; `None` if none is known at all.
    pub(crate) fn has_any(&self) -> Option<bool> {
        let known = self.lock();
        (!known.is_empty()).then(|| known.values().any(|k| !k.announced.dropped))
    }

    /// [`Self::list`] with the models that were dropped.
    #[must_use]
    pub fn reported(&self) -> Vec<ModelAnnouncement> {
        self.matching(|_| true).into_iter().filter(|a| !self.is_private(&a.model)).collect()
    }

    /// The newest announcement of `model`; `None` if it was dropped.
    #[must_use]
    pub fn get(&self, model: &ModelName) -> Option<ModelAnnouncement> {
        self.lock().get(model).map(|k| k.announced.clone()).filter(|a| !a.dropped)
    }

    /// Whether `model` was dropped.
    #[must_use]
    pub fn is_dropped(&self, model: &ModelName) -> bool {
        self.lock().get(model).is_some_and(|k| k.announced.dropped)
    }

    /// The model whose running job is `job`.
    pub(crate) fn model_of(&self, job: JobId) -> Option<ModelName> {
        self.lock().values().find(|k| k.announced.running_job == Some(job)).map(|k| k.announced.model.clone())
    }

    /// Live servers whose record says that they serve `model`.
    #[must_use]
    pub fn servers_of(&self, model: &ModelName) -> Vec<NodeId> {
        let id = self.id_of(model);
        self.membership.of_holders(|r| r.hosted(model, id).map(|_| r.node))
    }

    /// [`Self::servers_of`], each with the version in its record.
    pub(crate) fn versions_of(&self, model: &ModelName) -> BTreeMap<NodeId, PolicyVersion> {
        let id = self.id_of(model);
        self.membership.of_holders(|r| Some((r.node, r.hosted(model, id)?.version))).into_iter().collect()
    }

    /// The leader of `model`, and the other servers that may read its weights, whether or not they have them yet. `None`
    /// if there is no live leader.
    pub(crate) fn swarm_of(&self, model: &ModelName) -> Option<Swarm> {
        let announced = self.get(model)?;
        let (leader, _) = announced.leader?;
        let mut all = self.membership.of_holders(|r| r.roles.contains(&Role::Server).then_some(r.node));
        all.retain(|node| {
            *node != self.transport.local()
                && Permission::Serve.is_granted(self.authorization.level_for(model, *node), announced.strangers())
        });
        let servers = self.servers_of(model);
        if servers.contains(&self.transport.local()) {
            // A server that works for another job does not fetch this model's next version.
            let busy: BTreeSet<NodeId> = self.running().iter().flat_map(|job| self.servers_of(&job.model)).collect();
            all.retain(|node| *node == leader || servers.contains(node) || !busy.contains(node));
        }
        Some(Swarm { leader: all.remove(all.iter().position(|node| *node == leader)?), peers: all })
    }

    /// The swarm for a step's adapters. A shared step waits until the invited servers have them, so these do not trade with
    /// a crowd of volunteers: in one swarm they would get them later, and spend the uplinks that their gradients need.
    pub(crate) fn adapter_swarm_of(&self, model: &ModelName) -> Option<Swarm> {
        let Swarm { leader, peers } = self.swarm_of(model)?;
        let is_invited = |node: &NodeId| self.authorization.level_for(model, *node) >= Level::Invited;
        let is_volunteer = !is_invited(&self.transport.local());
        let (invited, volunteers): (Vec<_>, Vec<_>) = peers.iter().copied().partition(is_invited);
        let is_crowd = volunteers.len() + usize::from(is_volunteer) >= VOLUNTEERS_APART_MIN;
        let own_kind = if is_volunteer { volunteers } else { invited };
        Some(Swarm { leader, peers: if is_crowd { own_kind } else { peers } })
    }

    /// Live voters and servers of `model`: nodes that may have its weights, files and tasks.
    #[must_use]
    pub fn sources_of(&self, model: &ModelName) -> Vec<NodeId> {
        let mut all = self.servers_of(model);
        if let Some(a) = self.get(model) {
            // A request for a chunk tells its hash to the peer.
            all.retain(|node| Permission::Serve.is_granted(self.authorization.level_for(model, *node), a.strangers()));
            if let Some((leader, _)) = a.leader {
                all.insert(0, leader);
            }
            all.extend(a.voters);
            if a.running_job.is_none() {
                // The replicas of a model that nobody has loaded may lie on any invited holder.
                let holders = self.membership.live_holders().into_iter();
                all.extend(holders.filter(|node| self.authorization.level_for(model, *node) >= Level::Invited));
            }
        }
        let mut seen = BTreeSet::new();
        all.retain(|n| seen.insert(*n) && self.membership.is_live(*n));
        all
    }

    /// The leader and the voters of `model`, in the order in which they are best asked. A node without a connection may be
    /// gone though it still counts as alive: it comes last.
    pub(crate) fn group_of(&self, model: &ModelName) -> Vec<NodeId> {
        // The steps and jobs of a dropped model stay readable.
        let Some(known) = self.lock().get(model).map(|k| k.announced.clone()) else { return Vec::new() };
        let leader = known.leader.map(|(n, _)| n);
        let voters = known.voters.into_iter().filter(|n| Some(*n) != leader);
        let is_near = |n: &NodeId| *n == self.transport.local() || self.transport.is_connected(*n);
        let (near, far): (Vec<_>, Vec<_>) = leader.into_iter().chain(voters).partition(is_near);
        [near, far].concat()
    }

    /// Asks the model's leader, following hints and trying every voter.
    ///
    /// # Errors
    /// [`LeaderError`] when nobody answered as leader.
    pub async fn ask_leader(&self, model: &ModelName, ask: Ask) -> Result<LeaderReply, LeaderError> {
        if self.get(model).is_none() {
            return Err(LeaderError::UnknownModel(model.clone()));
        }
        let limit = if matches!(ask, Ask::Propose { .. }) { PROPOSE_LIMIT } else { LEADER_LIMIT };
        let mut order = self.group_of(model);
        if ask.is_work() && !order.iter().any(|voter| self.membership.is_live(*voter)) {
            // Servers without a vote go on in a new branch only if they hear that there is work.
            let mut servers = self.membership.live_servers();
            servers.retain(|server| self.authorization.level_for(model, *server) >= Level::Invited);
            order.splice(..0, servers.into_iter().take(SURVIVORS_ASKED));
        }
        let body = encode(&LeaderCall { model: model.clone(), id: self.id_of(model), ask });
        let mut tried = String::new();
        let mut asked = BTreeSet::new();
        let mut i = 0;
        while i < order.len() {
            let peer = order[i];
            i += 1;
            if !asked.insert(peer) {
                continue;
            }
            let answer = self.deadlines.call(&*self.transport, peer, Service::Leader, body.clone().into(), limit).await;
            let reply = answer
                .map_err(|e| e.to_string())
                .and_then(|b| decode::<LeaderReply>("leader reply", &b, CALL_LEN_BYTES_MAX).map_err(|e| e.to_string()));
            match reply {
                Ok(LeaderReply::NotLeader(hint)) => {
                    tried.push_str(&format!("[{} is not the leader] ", peer.short()));
                    if let Some(h) = hint {
                        order.insert(i, h);
                    }
                }
                Ok(LeaderReply::OtherModel) => {
                    tried.push_str(&format!("[{} has a different model of this name] ", peer.short()));
                }
                Ok(LeaderReply::Refused(why)) => return Err(LeaderError::Refused(why)),
                Ok(reply) => {
                    // Any member can answer for the status; other answers come from the leader.
                    if !matches!(reply, LeaderReply::Status(_)) {
                        self.note_leader(model, peer);
                    }
                    return Ok(reply);
                }
                Err(e) => tried.push_str(&format!("[{}: {e}] ", peer.short())),
            }
        }
        Err(LeaderError::NoLeader { model: model.clone(), tried: tried.trim_end().to_owned() })
    }

    fn note_leader(&self, model: &ModelName, leader: NodeId) {
        let mut known = self.lock();
        if let Some(DirectoryEntry { announced: a, .. }) = known.get_mut(model)
            && a.leader.is_none_or(|(n, _)| n != leader)
        {
            let term = a.leader.map_or(Term(0), |(_, t)| t);
            a.leader = Some((leader, term));
        }
    }

    /// Puts `entry` into the model's log, wherever its leader is.
    ///
    /// # Errors
    /// [`LeaderError`].
    pub async fn propose(&self, model: &ModelName, entry: ControlEntry) -> Result<(), LeaderError> {
        self.propose_once(model, entry, 0).await
    }

    /// As [`Models::propose`], unless the log has got `entry` since it had `since` entries.
    ///
    /// # Errors
    /// As [`Models::propose`].
    pub async fn propose_once(&self, model: &ModelName, entry: ControlEntry, since: u64) -> Result<(), LeaderError> {
        let is_decision = matches!(entry, ControlEntry::Decided(_));
        if !is_decision && self.is_ambiguous(model) {
            return Err(LeaderError::Refused(format!(
                "several models are named {model}: repeat the command on a server of the one that you mean. `starling status` lists the servers of each"
            )));
        }
        let ask = Ask::Propose { entry: Box::new(Verbatim::new(entry)), since };
        if is_decision {
            self.forward_to_voters(model, ask.clone());
        }
        match self.ask_leader(model, ask).await? {
            LeaderReply::Done => Ok(()),
            other => Err(LeaderError::Refused(format!("unexpected answer {other:?}"))),
        }
    }

    /// Tells the other voters of an owner's decision a little later: a leader that it shuts out may keep it back.
    fn forward_to_voters(&self, model: &ModelName, ask: Ask) {
        // The node that it bans may have announced false voters, and itself as their leader.
        let of = |k: &DirectoryEntry| k.announced.voters.iter().chain(&k.voters).copied().collect::<BTreeSet<_>>();
        let Some(mut voters) = self.lock().get(model).map(of) else { return };
        if let Some((leader, _)) = self.get(model).and_then(|a| a.leader) {
            voters.remove(&leader);
        }
        let transport = self.transport.clone();
        let body = encode(&LeaderCall { model: model.clone(), id: self.id_of(model), ask });
        drop(spawn(async move {
            sleep(TELL_AFTER).await;
            let forward = |voter| transport.call(voter, Service::Leader, body.clone().into(), LEADER_LIMIT);
            let _answers = futures::future::join_all(voters.into_iter().map(forward)).await;
        }));
    }
}
