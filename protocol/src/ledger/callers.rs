//! Jobs whose tasks come from callers: an episode is leased without a task, and its rollout names the task.
//!
//! The rollouts of one task are a group, whichever clients ran them and whenever they came. Callers decide how many
//! episodes a task gets, so a group may be larger than `group_size`, and some never become whole: they stay until they
//! are too old, or until they take all the room and train as they are.

use super::quota::REPLACED_STEPS_MAX;
use super::state::groups::OpenGroup;
use super::state::leases::LeaseTarget;
use super::{Admission, Ledger, Surplus};
use crate::assignment::HeldLease;
use crate::collection::{
    CALLERS_SET, CollectionRule, CollectionStatus, EPISODES_TOLD_MAX, EpisodeResult, TaskProgress, no_task,
};
use crate::ids::{GroupId, NAME_LEN_BYTES_MAX, NodeId, PolicyVersion, RolloutId};
use crate::rollout::{Rollout, VerifiedRollout};
use crate::time::Timestamp;
use crate::wire::WaitReason;
use std::collections::BTreeMap;

/// Room for episodes where clients decide when a step begins, whatever the size of the batch: at 100 KiB each, 400 MiB.
const AGREED_EPISODES_MAX: u64 = 4096;

impl Ledger {
    /// Checks that there is room for one more episode.
    pub(super) fn check_room_for_caller(&self) -> Result<(), WaitReason> {
        let spec = &self.job.spec;
        // Rollouts that are sure to train must fit into the next `staleness_max + 1` steps. The rest of the quota is for
        // groups that may never become whole.
        let sure_to_train = match spec.collection {
            CollectionRule::Groups | CollectionRule::InformativeGroups => {
                Some(self.groups.rollouts_of_whole_groups() - self.groups.rollouts_to_replace())
            }
            CollectionRule::Episodes => Some(self.accepted()),
            CollectionRule::AnyClientAgrees | CollectionRule::AllClientsAgree => None,
        };
        let check = |rollouts: u64, max: u64| {
            let have = rollouts + self.running();
            if have < max { Ok(()) } else { Err(WaitReason::QuotaFull { have, max }) }
        };
        if let Some(rollouts) = sure_to_train {
            check(rollouts, (u64::from(spec.staleness_max) + 1) * spec.episodes_per_step())?;
        }
        check(self.accepted(), self.quota())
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

    /// Adds a rollout to its task's group, and opens the group if the rollout is its first.
    pub(super) fn admit_of_caller(&mut self, verified: VerifiedRollout, is_leased: bool) -> Admission {
        let task = &verified.rollout.task;
        if task.set != CALLERS_SET || !(1..=NAME_LEN_BYTES_MAX).contains(&task.id.len()) {
            return Admission::Invalid(format!("task {task:?}: expected one of set {CALLERS_SET:?} with an id"));
        }
        if self.is_stale(verified.oldest_version()) {
            return Admission::Ignored(Surplus::Stale);
        }
        // No room is reserved for an episode without a lease, or whose lease has run out.
        if !is_leased && self.accepted() >= self.quota() {
            return Admission::Ignored(Surplus::GroupFull);
        }
        let open = self.groups.outside_batch().find(|(_, group)| group.task.id == task.id).map(|(id, _)| id);
        let id =
            open.unwrap_or_else(|| self.insert_group(OpenGroup::new(task.clone(), 0, 0, PolicyVersion::default())));
        self.agreement.note_rollout(self.now, verified.rollout.agent.clone());
        self.add_rollout(id, verified);
        Admission::Accepted
    }

    /// Takes over the lease of a caller's episode from a former leader.
    pub(super) fn adopt_of_caller(&self, held: &HeldLease) -> Option<LeaseTarget> {
        let is_of_caller = held.group == GroupId::default() && held.task == no_task();
        let has_room = !self.has_trained_all_steps() && self.running() < self.quota();
        (is_of_caller && has_room).then_some(LeaseTarget::Caller)
    }

    /// Drops stale rollouts (I5) but not the rest of their groups, since a task's next episodes may come at any time.
    pub(super) fn drop_stale_rollouts_of_callers(&mut self) {
        let mut stale = Vec::<(GroupId, RolloutId)>::new();
        for (id, group) in self.groups.iter() {
            let rollouts = group.rollouts.values();
            let rollouts =
                rollouts.filter(|it| self.is_stale(Some(it.oldest_version)) || it.rollout.has_expired(self.now));
            stale.extend(rollouts.map(|accepted| (id, accepted.id)));
        }
        for &(id, rollout) in &stale {
            self.groups.update(id, |group| {
                group.rollouts.remove(&rollout);
                group.limit_rewarded.remove(&rollout);
            });
            self.counts.stale_dropped += 1;
        }
        self.groups.remove_those_without_rollouts();
        if self.job.spec.feedback.is_some() && !stale.is_empty() {
            self.regroup_rated_calls();
        }
    }

    /// Whether `gateway` alone ran the waiting episodes of `client`, and so may say what that client wants.
    #[must_use]
    pub fn speaks_for(&self, gateway: NodeId, client: &str) -> bool {
        let records = self.groups.outside_batch().flat_map(|(_, group)| group.records());
        let mut of_client = records.filter(|record| record.agent == client).peekable();
        of_client.peek().is_some() && of_client.all(|record| record.gateway == gateway)
    }

    /// Notes that these clients agree to begin the step after `version`. Only clients with episodes in it count.
    /// Repeated consent changes nothing, and consent to another version is ignored.
    pub fn handle_agreement(&mut self, now: Timestamp, version: PolicyVersion, clients: &[String]) {
        self.now = self.now.max(now);
        if version == self.version && !clients.is_empty() {
            self.agreement.note_consent(clients, &self.groups);
        }
    }

    /// Progress of the next batch, for jobs with callers' tasks; that of other jobs is in their counters.
    #[must_use]
    pub fn collection(&self) -> CollectionStatus {
        let spec = &self.job.spec;
        let waiting: Vec<&OpenGroup> = self.groups.outside_batch().map(|(_, group)| group).collect();
        let mut clients = self.agreement.clients(&self.groups);
        let client_numbers: BTreeMap<&str, u32> = clients.iter().map(|client| client.name.as_str()).zip(0..).collect();
        let result = |record: &Rollout| EpisodeResult {
            episode: record.episode,
            reward: record.reward.value(),
            client: client_numbers[record.agent.as_str()],
        };
        let mut room = EPISODES_TOLD_MAX;
        let mut tasks = Vec::new();
        for group in &waiting {
            let episodes: Vec<EpisodeResult> = group.records().into_iter().take(room).map(result).collect();
            room -= episodes.len();
            if !episodes.is_empty() {
                tasks.push(TaskProgress { task: group.task.id.clone(), episodes });
            }
        }
        clients.truncate(EPISODES_TOLD_MAX);
        let whole = waiting.iter().filter(|group| self.groups.rules().is_whole(group));
        CollectionStatus {
            job: self.job.job,
            version: self.version,
            rule: spec.collection,
            groups_per_step: spec.groups_per_step,
            group_size: spec.group_size,
            staleness_max: spec.staleness_max,
            training: self.groups.has_batch(),
            running: self.running(),
            episodes: waiting.iter().map(|group| group.rollouts.len() as u64).sum(),
            whole_groups: whole.clone().count() as u64,
            informative_groups: whole.filter(|group| self.groups.rules().teaches(group)).count() as u64,
            clients,
            tasks,
        }
    }
}
