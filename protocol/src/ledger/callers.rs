//! Jobs whose tasks come from callers: an episode is leased without a task, and its rollout names the task.
//!
//! The rollouts of one task are a group, whichever clients ran them and whenever they came. Callers decide how many
//! episodes a task gets, so a group may be larger than `group_size`, and some never become whole: they stay until they
//! are too old, or until they take all the room and train as they are.

use super::leases::LeaseTarget;
use super::{AcceptedRollout, Admission, Ledger, OpenGroup, REPLACED_STEPS_MAX, Surplus};
use crate::assignment::HeldLease;
use crate::collection::{
    CALLERS_SET, ClientBacklog, CollectionRule, CollectionStatus, EPISODES_TOLD_MAX, EpisodeResult, TaskProgress,
    no_task,
};
use crate::credit::teaches;
use crate::ids::{GroupId, NAME_LEN_BYTES_MAX, NodeId, PolicyVersion};
use crate::rollout::{Rollout, VerifiedRollout};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Room for episodes where clients decide when a step begins, whatever the size of the batch: at 100 KiB each, 400 MiB.
const AGREED_EPISODES_MAX: u64 = 4096;
/// A client that ended no episode for so long is not waited for.
const SILENT_AFTER: Duration = Duration::from_secs(600);
/// A rollout with this metric at 0 gives its client no say in when a step begins.
pub const CLIENT_ACTIVE_METRIC: &str = "declare_client_active";

/// The ledger's state for callers' tasks.
#[derive(Debug, Default)]
pub(super) struct Callers {
    /// Clients that agree that the next step begins.
    agree: BTreeSet<String>,
    /// The time at which an episode of each client last came in, by the ledger's clock: the clients' clocks may be
    /// wrong.
    heard: BTreeMap<String, Timestamp>,
}

impl Callers {
    /// Starts the agreement anew after a step: earlier consent is void, and silent clients are not waited for.
    pub(super) fn forget_agreement(&mut self, now: Timestamp) {
        self.agree.clear();
        self.heard.retain(|_, at| now.since(*at) < SILENT_AFTER);
    }
}

/// A client's part in the agreement, from its rollouts.
#[derive(Default)]
struct ClientVote {
    must_agree: bool,
    heard: Timestamp,
}

impl Ledger {
    /// Whether there is room for one more episode; if not, the number of episodes and the limit.
    pub(super) fn room_for_caller(&self) -> Result<(), (u64, u64)> {
        let spec = &self.job.spec;
        let fresh = (u64::from(spec.staleness_max) + 1) * spec.episodes_per_step();
        // Episodes that surely train within `staleness_max` steps; the rest of the quota is for groups that may not
        // become whole.
        let (counted, max) = match spec.collection {
            CollectionRule::Groups | CollectionRule::InformativeGroups => {
                (self.groups.index().in_whole - self.groups.index().replaced, fresh)
            }
            CollectionRule::Episodes => (self.accepted(), fresh),
            CollectionRule::AnyClientAgrees | CollectionRule::AllClientsAgree => (0, u64::MAX),
        };
        let (all, quota) = (self.accepted() + self.running(), self.quota());
        if counted + self.running() >= max {
            Err((counted + self.running(), max))
        } else if all >= quota {
            Err((all, quota))
        } else {
            Ok(())
        }
    }

    /// [`Ledger::quota`] of a job with callers' tasks.
    pub(super) fn callers_quota(&self) -> u64 {
        let spec = &self.job.spec;
        let quota = (u64::from(spec.staleness_max) + 1 + REPLACED_STEPS_MAX) * spec.episodes_per_step();
        match spec.collection {
            CollectionRule::AnyClientAgrees | CollectionRule::AllClientsAgree => quota.max(AGREED_EPISODES_MAX),
            CollectionRule::Groups | CollectionRule::InformativeGroups | CollectionRule::Episodes => quota,
        }
    }

    /// Adds a rollout to its task's group, and opens the group if it is the first.
    pub(super) fn admit_of_caller(&mut self, v: VerifiedRollout, leased: bool) -> Admission {
        let task = &v.rollout.task;
        if task.set != CALLERS_SET || !(1..=NAME_LEN_BYTES_MAX).contains(&task.id.len()) {
            return Admission::Invalid(format!("task {task:?}: expected one of set {CALLERS_SET:?} with an id"));
        }
        if self.is_stale(v.oldest_version()) {
            return Admission::Ignored(Surplus::Stale);
        }
        // An episode without a lease, or whose lease ran out, has no place reserved.
        if !leased && self.accepted() >= self.quota() {
            return Admission::Ignored(Surplus::GroupFull);
        }
        let open = self.groups.iter().find(|(id, g)| g.task.id == task.id && !self.training.contains(id));
        let id = open.map(|(id, _)| *id);
        let id = id.unwrap_or_else(|| self.insert_group(OpenGroup::new(task.clone(), 0, Default::default())));
        self.ended.insert(v.rollout.episode, (v.id, self.job.steps));
        self.callers.heard.insert(v.rollout.agent.clone(), self.now);
        let oldest_version = v.oldest_version().unwrap_or(self.version);
        self.groups.update(&id, |group| group.rollouts.insert(v.id, AcceptedRollout::new(v, oldest_version)));
        Admission::Accepted
    }

    /// Takes over the lease of a caller's episode from a former leader.
    pub(super) fn adopt_of_caller(&self, held: &HeldLease) -> Option<LeaseTarget> {
        let fits = held.group == GroupId::default() && held.task == no_task() && self.job.steps < self.job.spec.steps;
        (fits && self.running() < self.quota()).then_some(LeaseTarget::Caller)
    }

    /// Drops stale rollouts (I5) but keeps their groups: a task's next episodes may come at any time.
    pub(super) fn drop_stale_of_callers(&mut self) {
        let stale = |r: &AcceptedRollout| self.is_stale(Some(r.oldest_version));
        let old: Vec<_> = self
            .groups
            .iter()
            .flat_map(|(id, g)| g.rollouts.values().filter(|r| stale(r)).map(|r| (*id, r.id)))
            .collect();
        for (group, rollout) in old {
            self.groups.update(&group, |g| g.rollouts.remove(&rollout));
            self.counts.stale_dropped += 1;
        }
        self.groups.retain(|g| !g.rollouts.is_empty());
    }

    /// Whether clients agree that the next step begins.
    pub(super) fn is_agreed(&self) -> bool {
        let clients = self.votes();
        let waited_for: Vec<&str> = clients
            .iter()
            .filter(|(_, c)| c.must_agree && self.now.since(c.heard) < SILENT_AFTER)
            .map(|(name, _)| *name)
            .collect();
        let agrees = |name: &&str| self.callers.agree.contains(*name);
        match self.job.spec.collection {
            CollectionRule::AnyClientAgrees => clients.keys().any(agrees),
            CollectionRule::AllClientsAgree => clients.keys().any(agrees) && waited_for.iter().all(agrees),
            CollectionRule::Groups | CollectionRule::InformativeGroups | CollectionRule::Episodes => false,
        }
    }

    /// The part of each client in the agreement, for clients with episodes that no step has consumed.
    fn votes(&self) -> BTreeMap<&str, ClientVote> {
        let mut clients: BTreeMap<&str, ClientVote> = BTreeMap::new();
        for r in self.waiting().flat_map(|(_, g)| g.rollouts.values()) {
            let client = clients.entry(&r.rollout.agent).or_default();
            client.must_agree |= must_agree(&r.rollout);
            client.heard = self.callers.heard.get(&r.rollout.agent).copied().unwrap_or_default();
        }
        clients
    }

    /// Groups that are not in training, oldest first.
    fn waiting(&self) -> impl Iterator<Item = (&GroupId, &OpenGroup)> {
        self.groups.iter().filter(|(id, _)| !self.training.contains(id))
    }

    /// Whether `gateway` alone ran the waiting episodes of `client`, and so may say what that client wants.
    #[must_use]
    pub fn speaks_for(&self, gateway: NodeId, client: &str) -> bool {
        let episodes = self.waiting().flat_map(|(_, g)| g.rollouts.values()).map(|r| &r.rollout);
        let mut of_client = episodes.filter(|r| r.agent == client).peekable();
        of_client.peek().is_some() && of_client.all(|r| r.gateway == gateway)
    }

    /// Notes that these clients agree to begin the step after `version`. Only clients with episodes in it count.
    /// Repeated consent changes nothing, and consent to another version is ignored.
    pub fn handle_agreement(&mut self, now: Timestamp, version: PolicyVersion, clients: &[String]) {
        self.now = self.now.max(now);
        if version != self.version || clients.is_empty() {
            return;
        }
        let known = self.votes();
        let agreeing: Vec<String> = clients.iter().filter(|c| known.contains_key(c.as_str())).cloned().collect();
        self.callers.agree.extend(agreeing);
    }

    /// Progress of the next batch, for jobs with callers' tasks; that of other jobs is in their counters.
    #[must_use]
    pub fn collection(&self) -> CollectionStatus {
        let spec = &self.job.spec;
        let votes = self.votes();
        let place: BTreeMap<&str, u32> = votes.keys().copied().zip(0..).collect();
        let mut reported = 0;
        let mut tasks = Vec::new();
        for (_, g) in self.waiting() {
            let left = EPISODES_TOLD_MAX - reported;
            let result = |r: &AcceptedRollout| EpisodeResult {
                episode: r.rollout.episode,
                reward: r.rollout.reward.value(),
                client: place[r.rollout.agent.as_str()],
            };
            let episodes: Vec<_> = g.rollouts.values().take(left).map(result).collect();
            reported += episodes.len();
            if !episodes.is_empty() {
                tasks.push(TaskProgress { task: g.task.id.clone(), episodes });
            }
        }
        let whole = || self.waiting().filter(|(_, g)| self.rules().is_whole(g));
        let backlog = |(name, c): (&str, ClientVote)| ClientBacklog {
            name: name.to_owned(),
            must_agree: c.must_agree,
            agrees: self.callers.agree.contains(name),
        };
        CollectionStatus {
            job: self.job.job,
            version: self.version,
            rule: spec.collection,
            groups_per_step: spec.groups_per_step,
            group_size: spec.group_size,
            staleness_max: spec.staleness_max,
            training: !self.training.is_empty(),
            running: self.running(),
            episodes: self.waiting().map(|(_, g)| g.rollouts.len() as u64).sum(),
            whole_groups: whole().count() as u64,
            informative_groups: whole().filter(|(_, g)| teaches(&g.records())).count() as u64,
            clients: votes.into_iter().take(EPISODES_TOLD_MAX).map(backlog).collect(),
            tasks,
        }
    }
}

fn must_agree(r: &Rollout) -> bool {
    r.metrics.get(CLIENT_ACTIVE_METRIC).is_none_or(|active| *active > 0.0)
}
