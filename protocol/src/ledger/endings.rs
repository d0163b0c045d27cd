//! Leases that end without a rollout: they expire, their client gives them back, or their agent fails.

use super::Ledger;
use super::state::failures::{FailingShare, Failures};
use super::state::groups::OpenGroup;
use super::state::leases::{Lease, LeaseTarget};
use crate::cause::{AbortKind, Cause};
use crate::episode::EpisodeEnd;
use crate::ids::{EpisodeId, GroupId, NodeId};
use crate::mix::ParkedTask;
use crate::planted::{self, Bug};
use crate::time::Timestamp;

/// A task is parked once agents have failed so many episodes for each slot of its group, and [`EXTRA_FAILURES`] more.
/// With agents that fail every second episode, this happens to one task in a thousand.
const FAILURES_PER_SLOT: u32 = 3;
const EXTRA_FAILURES: u32 = 8;

impl Ledger {
    /// Ends a lease. Its slot becomes free, or passes to the episode's other run, which the returned lease still names.
    pub(super) fn release(&mut self, episode: EpisodeId) -> Option<Lease> {
        let lease = self.leases.remove(episode)?;
        match lease.target {
            LeaseTarget::Group(id) => {
                self.groups.update(id, |group| {
                    if group.running.remove(&episode) {
                        group.running.extend(lease.other_run);
                    }
                });
            }
            LeaseTarget::Eval(number) => {
                if let Some(slot) = self.evaluation.as_mut().and_then(|evaluation| evaluation.slot_mut(number)) {
                    slot.release(episode, lease.other_run);
                }
            }
            LeaseTarget::Caller => {}
        }
        Some(lease)
    }

    /// Ends a lease and that of the episode's other run, so that their slot is free.
    pub(super) fn release_slot(&mut self, episode: EpisodeId) {
        if let Some(other_run) = self.release(episode).and_then(|lease| lease.other_run) {
            self.release(other_run);
        }
    }

    /// Removes a group, and ends the leases of its running episodes.
    pub(super) fn close_group(&mut self, id: GroupId) -> Option<OpenGroup> {
        let group = self.groups.remove(id)?;
        for episode in &group.running {
            self.release_slot(*episode);
        }
        Some(group)
    }

    /// Ends the leases that have run out by `now`. Only then is an episode's slot free for another node (I9).
    pub(super) fn expire_leases(&mut self, now: Timestamp) {
        self.set_time(now);
        while let Some((expires, episode)) = self.leases.next_expiry()
            && expires <= now
            && !planted::has(Bug::KeepLeases)
        {
            self.expire(episode);
        }
    }

    /// Ends a lease that has run out.
    pub(super) fn expire(&mut self, episode: EpisodeId) {
        self.keep_seed(episode);
        if let Some(lease) = self.release(episode) {
            self.untrusted.forfeit(lease.client, episode);
            if let Some(other_run) = lease.other_run {
                self.leases.note_other_run_expired(other_run);
            }
        }
        self.counts.expired += 1;
    }

    /// Lets the episode's replacement run with the same seed. That happens only once, since the seed may be the cause
    /// of the loss.
    fn keep_seed(&mut self, episode: EpisodeId) {
        if let Some(lease) = self.leases.get(episode)
            && !lease.repeats_lost_seed
            && lease.other_run.is_none()
            && let Some(id) = lease.group()
            && let Some(seed) = lease.seed
            && self.groups.get(id).is_some_and(|group| !group.lost_seeds.contains(&seed))
        {
            self.groups.update(id, |group| group.lost_seeds.push(seed));
        }
    }

    /// Takes back an episode that its client gives up, and frees its slot for a replacement. Returns `false` if the
    /// client had no lease on it.
    pub fn handle_abort(&mut self, client: NodeId, episode: EpisodeId) -> bool {
        if !self.is_held(client, episode) {
            return false;
        }
        self.untrusted.forfeit(client, episode);
        // Servers refuse requests after a lease's signed end, so such an episode failed only because it is long.
        if episode.lease_end().is_some_and(|end| end <= self.now) {
            self.keep_seed(episode);
        }
        // A second run with the same seed would fail in the same way, only later.
        if let Some(first) = self.release(episode).filter(|lease| lease.has_failed)
            && let Some(second) = first.other_run
            && self.leases.get(second).is_some_and(|second| second.since > first.since && second.seed == first.seed)
        {
            self.release(second);
        }
        self.counts.aborted += 1;
        true
    }

    /// Takes back an episode that cannot train because a volunteer's completion in it was lost. Returns when the
    /// episode was leased.
    pub fn handle_spoiled(&mut self, client: NodeId, episode: EpisodeId) -> Option<Timestamp> {
        let since = self.leased_at(client, episode)?;
        self.keep_seed(episode);
        self.handle_abort(client, episode).then_some(since)
    }

    /// When `client` got its lease of a running episode.
    #[must_use]
    pub fn leased_at(&self, client: NodeId, episode: EpisodeId) -> Option<Timestamp> {
        Some(self.leases.get_of(client, episode)?.since)
    }

    /// Counts a run that the leader has stopped waiting for beside the score of its step or evaluation.
    pub(super) fn count_timeout(&mut self, client: NodeId, episode: EpisodeId) {
        let Some(lease) = self.leases.get_of(client, episode).filter(|lease| !lease.has_failed) else { return };
        let end = EpisodeEnd::Timeout;
        let LeaseTarget::Eval(number) = lease.target else { return self.outcomes.count_training_failure(end) };
        // An agent that has never ended an episode is broken, and the evaluation waits until it is repaired.
        let has_agent_worked = self.counts.accepted > 0 || self.job.steps > 0;
        if let Some(slot) = self.evaluation.as_mut().and_then(|evaluation| evaluation.slot_mut(number)) {
            slot.count_failure(end, has_agent_worked);
        }
    }

    /// Notes the failure of an episode that its client will give back. Returns the task if it is parked for that, which
    /// only the agent's own failures can cause: other episodes are tried again without a limit.
    pub fn handle_failure(
        &mut self,
        client: NodeId,
        episode: EpisodeId,
        kind: AbortKind,
        cause: &Cause,
    ) -> Option<&ParkedTask> {
        self.note_failure(client, episode, cause);
        if kind != AbortKind::Agent {
            return None;
        }
        let id = self.leases.get_of(client, episode)?.group()?;
        self.groups.update(id, |group| group.failures += 1)?;
        let group = &self.groups[id];
        let failures = group.failures;
        let failures_max = FAILURES_PER_SLOT * self.job.spec.group_size + EXTRA_FAILURES;
        if failures < failures_max || self.groups.is_in_batch(id) || self.groups.rules().is_whole(group) {
            return None;
        }
        let group = self.close_group(id)?;
        self.park(group, failures, &cause.gist());
        self.mix.recently_parked().next_back()
    }

    /// Notes a failed episode for the status. A repeated report counts once.
    fn note_failure(&mut self, client: NodeId, episode: EpisodeId, cause: &Cause) {
        let Some(lease) = self.leases.get_of(client, episode).filter(|lease| !lease.has_failed) else { return };
        let task = self.task_ref_of(lease.target);
        self.leases.mark_failed(episode);
        self.outcomes.note_failed(self.now, client, task, cause);
    }

    /// Skips the task of a closed group in this pass over its set.
    pub(super) fn park(&mut self, group: OpenGroup, failures: u32, cause: &str) {
        self.counts.parked += 1;
        let task = ParkedTask { set: group.task.set, task: group.task.id, failures, cause: cause.to_owned() };
        self.mix.park(group.set, task);
    }

    /// The tasks that were parked most recently in this term, the newest last.
    pub fn parked(&self) -> impl Iterator<Item = &ParkedTask> {
        self.mix.recently_parked()
    }

    /// The names of the sets whose share goes to the other sets, because their last tasks were all parked.
    pub fn suspended_sets(&self) -> impl Iterator<Item = &str> {
        let sets = self.job.spec.tasks.iter().enumerate();
        sets.filter(|(number, _)| self.mix.is_suspended(*number)).map(|(_, set)| set.name.as_str())
    }

    /// The failures since the last accepted episode, once they are more than chance.
    #[must_use]
    pub fn failures(&self) -> Option<Failures> {
        self.outcomes.failures()
    }

    /// The share of episodes that fail while others are accepted, if it is a tenth or more.
    #[must_use]
    pub fn failing_share(&self) -> Option<FailingShare> {
        self.outcomes.failing_share()
    }
}
