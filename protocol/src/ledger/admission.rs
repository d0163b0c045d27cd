//! Admission: whether a rollout that came in counts.

use super::state::leases::Lease;
use super::{AcceptedRollout, Ledger};
use crate::assignment::Purpose;
use crate::consumed::CONSUMED_STEPS_KEPT;
use crate::ids::{EpisodeId, GroupId, PolicyVersion};
use crate::planted::{self, Bug};
use crate::rollout::{Rollout, VerifiedRollout};
use crate::wire::UsableRollouts;

/// The token sequences that a model can be trained on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelLimits {
    /// Token ids are below this.
    pub vocab_size: usize,
    /// Most tokens of a timeline.
    pub context_len: usize,
}

impl Default for ModelLimits {
    fn default() -> Self {
        Self { vocab_size: usize::MAX, context_len: usize::MAX }
    }
}

impl ModelLimits {
    /// Finds what the trainer would refuse, together with the rest of its batch.
    fn check(self, rollout: &Rollout) -> Result<(), String> {
        let Self { vocab_size, context_len } = self;
        for (i, timeline) in rollout.timelines.one_by_one().enumerate() {
            let wrong = |field: &str, expected: &str, got: &dyn std::fmt::Display| {
                Err(format!("field `timelines[{i}].{field}`: expected {expected}, got {got}"))
            };
            if let Some((at, id)) = timeline.tokens.iter().enumerate().find(|(_, id)| **id as usize >= vocab_size) {
                return wrong(&format!("tokens[{at}]"), &format!("an id below {vocab_size}"), id);
            }
            if timeline.tokens.len() > context_len {
                return wrong("tokens", &format!("at most {context_len} tokens"), &timeline.tokens.len());
            }
            if timeline.loss_mask.first() == Some(&true) {
                return wrong("loss_mask[0]", "false, as nothing predicts the first token", &true);
            }
        }
        Ok(())
    }
}

/// The ledger's decision on a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The rollout counts for a step or an evaluation.
    Accepted,
    /// The rollout is valid but of no use, for this reason.
    Ignored(Surplus),
    /// The rollout is of another job, or has impossible contents; the text names them.
    Invalid(String),
}

/// The reason why a valid rollout is of no use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surplus {
    /// The ledger has the rollout already.
    Known,
    /// A step consumed the rollout.
    Consumed,
    /// The episode was late, and its other run came first.
    Outrun,
    /// The rollout's group is full, or is being trained.
    GroupFull,
    /// The rollout's group was trained on, grew too old, or its job is over.
    GroupClosed,
    /// A trained token is older than the job's `staleness_max` allows, or the rollout's age cannot be told.
    Stale,
    /// The rollout's evaluation is over, or its slot is taken.
    EvaluationOver,
    /// The lease of the untrusted node that ran the episode has reached its signed end.
    LeaseEnded,
}

impl Ledger {
    /// The rollouts that could be accepted now.
    #[must_use]
    pub fn usable_rollouts(&self) -> UsableRollouts {
        let staleness_max = if planted::has(Bug::AdmitStale) { u64::MAX } else { self.job.spec.staleness_max.into() };
        UsableRollouts {
            oldest_steps: self.version.steps().saturating_sub(staleness_max),
            evaluation: self.evaluation.as_ref().map(|evaluation| evaluation.phase()),
        }
    }

    /// Decides on a verified rollout. Any node may deliver it, and more than once.
    pub fn handle_rollout(&mut self, verified: VerifiedRollout) -> Admission {
        let client = verified.rollout.gateway;
        let failure = verified.rollout.failure().map(|cause| (verified.rollout.task.clone(), cause));
        let end = verified.rollout.end();
        let admission = self.admit(verified);
        match &admission {
            Admission::Accepted => {
                self.counts.accepted += 1;
                if self.untrusted.is_untried(client) {
                    self.leases.mark_tried(client);
                }
                self.untrusted.note_accepted(client);
                match failure {
                    Some((task, cause)) if self.outcomes.is_failure(end) => {
                        self.outcomes.note_failed(self.now, client, task, &cause)
                    }
                    Some(_) => {}
                    None => self.outcomes.note_accepted(),
                }
            }
            Admission::Ignored(_) => self.counts.ignored += 1,
            Admission::Invalid(_) => self.counts.invalid += 1,
        }
        admission
    }

    fn admit(&mut self, verified: VerifiedRollout) -> Admission {
        if let Err(refusal) = self.check_is_new(&verified).and_then(|()| self.check_is_leased(&verified)) {
            return refusal;
        }
        let rollout = &verified.rollout;
        self.untrusted.redeem(rollout.gateway, rollout.episode);
        // Only this run's lease ends here. Another run of the episode goes on until this one is found to count.
        let lease = self.release(rollout.episode);
        if let Err(why) = self.limits.check(rollout) {
            return Admission::Invalid(why);
        }
        if let Some(lease) = &lease {
            self.stragglers.note_length(self.now, lease, rollout);
        }
        // I5: tokens of a branch that went another way have no staleness.
        let orphaned = rollout.trainable_versions().into_iter().any(|version| !self.lineage.contains(version));
        if orphaned && !planted::has(Bug::AdmitStale) {
            return Admission::Ignored(Surplus::Stale);
        }
        match rollout.purpose {
            Purpose::Eval { phase, greedy, slot } => self.admit_to_evaluation(verified, phase, greedy, slot),
            Purpose::Train if self.may_be_consumed(&verified, lease.as_ref()) => Admission::Ignored(Surplus::Stale),
            Purpose::Train if self.job.spec.feedback.is_some() => self.admit_rated_call(verified),
            Purpose::Train if self.job.spec.has_callers_tasks() => self.admit_of_caller(verified, lease.is_some()),
            Purpose::Train => match self.group_for(&verified, lease.as_ref()) {
                Ok(id) => self.admit_to_group(verified, id, lease.and_then(|lease| lease.other_run)),
                Err(refusal) => refusal,
            },
        }
    }

    /// Refuses a rollout of another job, one that the ledger has seen, and one from a version that does not exist.
    fn check_is_new(&self, verified: &VerifiedRollout) -> Result<(), Admission> {
        let rollout = &verified.rollout;
        if rollout.job != self.job.job || rollout.model != self.job.spec.model {
            return Err(Admission::Invalid(format!("rollout of job {}, expected {}", rollout.job, self.job.job)));
        }
        // I5: in any other job, a rollout that names a served model could train on tokens of any age.
        let served = self.job.spec.feedback.as_ref().filter(|_| rollout.purpose == Purpose::Train).map(|it| &it.served);
        let answered_by = rollout.recorded.as_ref().map(|recorded| &recorded.model);
        if answered_by != served {
            return Err(Admission::Invalid(format!("a rated call of {answered_by:?}, expected one of {served:?}")));
        }
        // I3: replicas list a rollout until they know that a step consumed it. Admitted again, it would be in a second
        // batch.
        if self.recent_rollouts.is_consumed(verified.id) {
            return Err(Admission::Ignored(Surplus::Consumed));
        }
        // I3: an episode must not fill two slots, even if its rollout is delivered twice or its client seals it twice.
        match self.recent_rollouts.of_episode(rollout.episode) {
            Some(first) if first == verified.id => return Err(Admission::Ignored(Surplus::Known)),
            Some(_) => return Err(Admission::Invalid(format!("a second rollout of episode {}", rollout.episode))),
            None => {}
        }
        // I5: no client can have sampled a version that is not committed. A false version would make the rollout seem
        // fresh.
        let sampled = rollout.timelines.versions().map(|(version, _)| rollout.sampled_by(version));
        let versions = sampled.chain(rollout.recorded.as_ref().map(|recorded| recorded.leased_at));
        match versions.filter(|version| self.lineage.contains(*version)).max() {
            Some(newest) if newest > self.version => {
                Err(Admission::Invalid(format!("sampled by version {newest}, the newest is {}", self.version)))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a rollout whose episode was not leased to the client that sealed it, or whose lease has ended for good.
    fn check_is_leased(&self, verified: &VerifiedRollout) -> Result<(), Admission> {
        let Rollout { gateway, episode, group, .. } = verified.rollout;
        let client = self.leases.get(episode).map(|lease| lease.client);
        if let Some(client) = client.filter(|client| *client != gateway) {
            return Err(Admission::Invalid(format!("{gateway} sealed episode {episode}, which {client} runs")));
        }
        // I9: a node that needs no lease could fill every slot. A signed lease names the group and the task, so a former
        // leader's group is opened again as that leader opened it. Only rollouts of former releases show no lease.
        let is_leased = client.is_some() || verified.leased_by().is_some() || planted::has(Bug::TrustEverybody);
        let needs_no_lease = verified.is_of_former_release && self.ids.is_of_former_leader(group);
        if !is_leased && !needs_no_lease {
            return Err(Admission::Invalid(format!("no leader of this model leased episode {episode}")));
        }
        if client.is_none() && episode.lease_end().is_some_and(|end| end <= self.now) {
            return Err(Admission::Ignored(Surplus::LeaseEnded));
        }
        Ok(())
    }

    /// I3: whether a step whose rollouts are forgotten may have consumed this one. Trained tokens tell a rollout's age.
    /// One without any is known to be new only by a lease that this ledger gave, or by a group that it opened.
    fn may_be_consumed(&self, verified: &VerifiedRollout, lease: Option<&Lease>) -> bool {
        let is_of_own_group =
            !self.job.spec.groups_by_task_id() && !self.ids.is_of_former_leader(verified.rollout.group);
        let is_new = is_of_own_group || lease.is_some_and(|lease| !lease.is_adopted);
        self.job.steps > CONSUMED_STEPS_KEPT && !is_new && verified.oldest_version().is_none()
    }

    /// The open group to which a training rollout belongs. A former leader's group is opened again for it.
    fn group_for(&mut self, verified: &VerifiedRollout, lease: Option<&Lease>) -> Result<GroupId, Admission> {
        let task = &verified.rollout.task;
        let id = lease.and_then(Lease::group).unwrap_or(verified.rollout.group);
        if self.groups.get(id).is_some() {
            return Ok(id);
        }
        if self.ids.has_issued(id) {
            return Err(Admission::Ignored(Surplus::GroupClosed));
        }
        if !self.ids.is_of_former_leader(id) || lease.is_some() {
            return Err(Admission::Invalid(format!("group {id:?} was not opened in term {}", self.ids.term())));
        }
        if self.tasks.set_of_training_task(task).is_none() {
            return Err(Admission::Invalid(format!("unknown task {task:?}")));
        }
        if self.is_stale(verified.oldest_version()) {
            return Err(Admission::Ignored(Surplus::Stale));
        }
        // The former leader cannot have opened more groups than its quota allowed.
        if self.adopted_groups() >= self.quota() {
            return Err(Admission::Ignored(Surplus::GroupClosed));
        }
        self.adopt_group(id, task).ok_or(Admission::Ignored(Surplus::GroupClosed))
    }

    /// Adds a rollout to the open group `id`, and ends the lease of its episode's `other_run`.
    fn admit_to_group(&mut self, verified: VerifiedRollout, id: GroupId, other_run: Option<EpisodeId>) -> Admission {
        let group = &self.groups[id];
        if group.task != verified.rollout.task {
            return Admission::Invalid(format!("task {:?}, its group has {:?}", verified.rollout.task, group.task));
        }
        if group.outrun.contains(&verified.rollout.episode) {
            return Admission::Ignored(Surplus::Outrun);
        }
        // A rollout that joined a group in training would be dropped with the group, untrained.
        if self.groups.is_in_batch(id) || group.rollouts.len() >= self.group_size() {
            return Admission::Ignored(Surplus::GroupFull);
        }
        // I5: a slow episode may be older than the bound although its lease was within the quota.
        if self.is_stale(verified.oldest_version()) {
            self.counts.stale_dropped += 1;
            return Admission::Ignored(Surplus::Stale);
        }
        self.add_rollout(id, verified);
        self.groups.update(id, |group| {
            group.took = self.now.since(group.begun_at.unwrap_or(self.now));
            group.outrun.extend(other_run);
        });
        if let Some(other_run) = other_run {
            self.release(other_run);
        }
        // A late rollout may have taken the slot of its replacement, which need not run any longer.
        while let Some(surplus) = self.surplus_episode(id) {
            self.release_slot(surplus);
        }
        let group = &self.groups[id];
        if self.groups.rules().is_whole(group) {
            self.mix.note_whole_group(group.set);
            self.queue_for_judges(id);
        }
        Admission::Accepted
    }

    pub(super) fn add_rollout(&mut self, id: GroupId, verified: VerifiedRollout) {
        self.recent_rollouts.note_accepted(verified.rollout.episode, verified.id, self.job.steps);
        let oldest_version = verified.oldest_version().unwrap_or(self.version);
        let mut accepted = AcceptedRollout::new(verified, oldest_version);
        accepted.rollout.masked = self.job.spec.episode.masks(&accepted.rollout);
        self.groups.update(id, |group| {
            if accepted.rollout.needs_limit_reward() {
                group.limit_rewarded.insert(accepted.id);
            }
            group.rollouts.insert(accepted.id, accepted);
        });
        self.give_limit_rewards(id);
    }

    /// An episode that runs for a group which has no slot for it.
    fn surplus_episode(&self, id: GroupId) -> Option<EpisodeId> {
        let group = self.groups.get(id).filter(|group| group.taken_slots() > self.group_size())?;
        group.running.last().copied()
    }

    /// Whether tokens of the version `oldest` are too old to train. A rollout without trained tokens is never stale.
    pub(super) fn is_stale(&self, oldest: Option<PolicyVersion>) -> bool {
        !planted::has(Bug::AdmitStale)
            && oldest.is_some_and(|oldest| {
                let staleness = self.lineage.staleness(self.version, oldest);
                let bound = self.versions_since_start().min(self.job.spec.staleness_max.into());
                staleness.is_none_or(|staleness| staleness > bound)
            })
    }
}
