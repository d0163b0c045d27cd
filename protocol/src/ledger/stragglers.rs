//! Stragglers: an episode that keeps the trainer idle for far longer than usual gets a second run on a node that has no
//! other work. The first run to end counts, and the other is over.
//!
//! The second run has the seed of the first one, so that the quicker machine wins and not the shorter episode. Another
//! seed is drawn only if both runs are lost, or after the job's straggler timeout where no other group can take the place.

use super::leases::{Lease, LeaseTarget};
use super::{CLAIM_MAX, Ledger};
use crate::assignment::{Assignment, HeldLease};
use crate::collection::CollectionRule;
use crate::ids::{EpisodeId, NodeId};
use crate::planted::{self, Bug};
use crate::rollout::Rollout;
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// No episode is late before this time: a server's death is known after 3 s, and its answers go on elsewhere.
const LATE_MIN: Duration = Duration::from_secs(3);
/// Clients renew their leases every 5 s at least.
const SILENT_AFTER: Duration = Duration::from_secs(7);
/// The episode of a client that is not silent gets a second run after so many times the usual length.
const LENGTHS_MAX: u32 = 10;

/// The length of a task set's episodes, in seconds: mean and mean deviation as RFC 6298 §2 smooths them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    mean: f64,
    deviation: f64,
}

impl Pace {
    fn saw(&mut self, took: Duration) {
        let took = took.as_secs_f64();
        if self.mean > 0.0 {
            self.deviation += ((took - self.mean).abs() - self.deviation) / 4.0;
            self.mean += (took - self.mean) / 8.0;
        } else {
            (self.mean, self.deviation) = (took, took / 2.0);
        }
    }

    /// The time after which an episode is late; `None` before the first one has ended.
    fn late_after(&self) -> Option<Duration> {
        let after = Duration::try_from_secs_f64(self.mean + 4.0 * self.deviation).unwrap_or(Duration::MAX);
        (self.mean > 0.0).then(|| after.max(LATE_MIN))
    }
}

impl Ledger {
    fn set_of(&self, place: LeaseTarget) -> Option<usize> {
        match place {
            LeaseTarget::Group(id) => self.groups.get(&id).map(|g| self.set_index(&g.task.set)),
            LeaseTarget::Eval(slot) => self.evaluation.as_ref().and_then(|e| e.slots.get(slot)).map(|s| s.set),
            LeaseTarget::Caller => None,
        }
    }

    /// The usual length of episodes like this one; `None` before the first of its set has ended.
    pub(super) fn usual_length(&self, place: LeaseTarget) -> Option<Duration> {
        let pace = self.set_of(place).and_then(|set| self.paces.get(set))?;
        (pace.mean > 0.0).then(|| Duration::try_from_secs_f64(pace.mean).unwrap_or(Duration::MAX))
    }

    /// Notes the length of an episode that has come in.
    pub(super) fn note_pace(&mut self, lease: &Lease, rollout: &Rollout) {
        // The client's own clock leaves out the time that the episode lay in a block; but a client may send any time.
        let took = rollout.ended.since(rollout.started).min(self.now.since(lease.since));
        if let Some(pace) = self.set_of(lease.place).and_then(|set| self.paces.get_mut(set)) {
            pace.saw(took);
        }
    }

    /// The straggler that runs longest. Its own holder runs it again only if no other node has time.
    pub(super) fn straggler(&mut self, now: Timestamp, holder: NodeId) -> Option<EpisodeId> {
        let others_wait = self.hungry.keys().any(|client| *client != holder);
        self.take_straggler(now, others_wait.then_some(holder), |_| true)
    }

    /// Takes the first straggler off the list that still needs a second run, and that `skipped` does not hold.
    pub(super) fn take_straggler(
        &mut self,
        now: Timestamp,
        skipped: Option<NodeId>,
        is_eligible: impl Fn(&Lease) -> bool,
    ) -> Option<EpisodeId> {
        loop {
            let first = self.stragglers.iter().position(|(holder, _)| Some(*holder) != skipped)?;
            let (_, episode) = self.stragglers.remove(first)?;
            if self.leases.get(&episode).is_some_and(|lease| is_eligible(lease) && self.needs_another_run(now, lease)) {
                return Some(episode);
            }
        }
    }

    /// Lists the episodes that hold up the job and need a second run. A holder's claim skips its own, so the list has no
    /// more of them than one claim can take.
    pub(super) fn find_stragglers(&mut self, now: Timestamp) {
        let awaited = if self.is_collecting() { self.next_step().awaited } else { Vec::new() };
        let holds_up = |lease: &Lease| match lease.place {
            LeaseTarget::Group(id) => {
                awaited.contains(&id) || self.is_doubtful(now, lease) || self.needs_new_seed(now, lease)
            }
            LeaseTarget::Eval(_) | LeaseTarget::Caller => true,
        };
        let mut late: Vec<_> =
            self.leases.iter().filter(|(_, lease)| self.needs_another_run(now, lease) && holds_up(lease)).collect();
        late.sort_by_key(|(_, lease)| lease.since);
        let mut room = BTreeMap::new();
        let has_room = |(holder, _): &(NodeId, EpisodeId)| room.entry(*holder).or_insert(0..CLAIM_MAX).next().is_some();
        self.stragglers = late.into_iter().map(|(episode, lease)| (lease.holder, *episode)).filter(has_room).collect();
    }

    fn needs_another_run(&self, now: Timestamp, lease: &Lease) -> bool {
        let second = lease.rival.and_then(|id| self.leases.get(&id)).filter(|second| second.since > lease.since);
        let lacks_second = !lease.hedged || second.is_some_and(|second| self.is_doubtful(now, second));
        let may_repeat = lacks_second && lease.seed.is_some() && self.is_worth_repeating(now, lease);
        (may_repeat || self.needs_new_seed(now, lease)) && !planted::has(Bug::KeepLeases)
    }

    fn late_after(&self, lease: &Lease) -> Option<Duration> {
        self.paces.get(self.set_of(lease.place)?)?.late_after()
    }

    pub(super) fn is_late(&self, now: Timestamp, lease: &Lease) -> bool {
        self.late_after(lease).is_some_and(|late| now.since(lease.since) >= late)
    }

    /// Whether the holder has missed a renewal, of which it makes three in a lease's length.
    pub(super) fn is_abandoned(&self, now: Timestamp, lease: &Lease) -> bool {
        let ttl = Duration::from_millis(self.job.spec.lease_ttl_ms);
        (now + ttl).since(lease.expires) >= SILENT_AFTER.min(ttl / 2)
    }

    /// Whether the episode is late, and nobody who is trusted says that it still runs.
    fn is_doubtful(&self, now: Timestamp, lease: &Lease) -> bool {
        self.is_late(now, lease) && (lease.of_stranger || self.is_abandoned(now, lease))
    }

    /// With a holder that still renews it, a late episode is mostly a long one, or waits for servers that a second run
    /// would only load further.
    fn is_worth_repeating(&self, now: Timestamp, lease: &Lease) -> bool {
        let Some(late) = self.late_after(lease).filter(|late| now.since(lease.since) >= *late) else { return false };
        let silence = (now + Duration::from_millis(self.job.spec.lease_ttl_ms)).since(lease.expires);
        let usual = self.usual_length(lease.place).unwrap_or_default();
        let may_not_have_begun = lease.of_stranger || self.blocks.contains_key(&lease.holder);
        may_not_have_begun
            || silence >= late.min(SILENT_AFTER)
            || now.since(lease.since) >= usual.saturating_mul(LENGTHS_MAX)
    }

    /// The seed may be why both runs are lost. Otherwise the timeout applies.
    /// An evaluation needs all of its episodes, and so does a step that may open no more groups.
    fn needs_new_seed(&self, now: Timestamp, lease: &Lease) -> bool {
        let is_lost = |run: &Lease| self.is_late(now, run) && self.is_abandoned(now, run);
        if is_lost(lease) && lease.rival.and_then(|id| self.leases.get(&id)).is_some_and(is_lost) {
            return true;
        }
        let is_needed = match lease.place {
            LeaseTarget::Group(id) => {
                let may_lack_groups =
                    self.job.spec.collection != CollectionRule::Groups || self.spare_groups >= self.spare_groups_max();
                may_lack_groups && self.groups.get(&id).is_some_and(|g| g.is_overdue)
            }
            LeaseTarget::Eval(_) => self.counts.accepted > 0,
            LeaseTarget::Caller => false,
        };
        let has_timed_out = |run: &Lease| {
            now.since(run.since) >= self.late_after(run).unwrap_or_default() + self.job.spec.straggler_timeout()
        };
        is_needed && has_timed_out(lease) && lease.rival.and_then(|id| self.leases.get(&id)).is_none_or(has_timed_out)
    }

    /// Ends the second runs of `holder` that are late too, and returns them. The episode is long on any machine then, and
    /// the run that began later only takes a slot.
    pub(super) fn end_late_second_runs(
        &mut self,
        now: Timestamp,
        holder: NodeId,
        running: &[HeldLease],
    ) -> Vec<EpisodeId> {
        let is_behind = |second: &Lease| {
            let first = second.rival.and_then(|id| self.leases.get(&id));
            // A holder that has not renewed its lease since may be gone.
            let is_alive =
                |first: &Lease| first.expires > second.since + Duration::from_millis(self.job.spec.lease_ttl_ms);
            first.is_some_and(|first| first.since < second.since && first.seed == second.seed && is_alive(first))
                && self.is_late(now, second)
        };
        let is_late = |id: &EpisodeId| self.leases.get(id).is_some_and(|it| it.holder == holder && is_behind(it));
        let late: Vec<EpisodeId> = running.iter().map(|held| held.episode).filter(is_late).collect();
        for second in &late {
            self.release(*second);
        }
        late
    }

    /// Leases a second run of a leased episode, in the place of the one that it has.
    pub(super) fn hedge(
        &mut self,
        now: Timestamp,
        holder: NodeId,
        slow: EpisodeId,
        of_stranger: bool,
    ) -> Option<Assignment> {
        let lease = self.leases.get(&slow)?;
        let (place, rival, seed) = (lease.place, lease.rival, lease.seed.filter(|_| !self.needs_new_seed(now, lease)));
        if let Some(late_too) = rival {
            self.release(late_too);
        }
        self.counts.given_up += u64::from(seed.is_none());
        let mut second = self.lease(now, holder, place, of_stranger);
        // Two runs share one place: the one that is given up leaves it to the other.
        if let LeaseTarget::Group(id) = place {
            self.groups.update(&id, |group| group.running.remove(&slow));
        }
        for (one, other) in [(slow, second.episode), (second.episode, slow)] {
            self.leases.update(&one, |lease| {
                (lease.hedged, lease.rival) = (true, Some(other));
                lease.seed = seed.or(lease.seed);
            });
        }
        second.seed = seed.unwrap_or(second.seed);
        self.counts.hedged += 1;
        Some(second)
    }

    /// Second runs of late episodes: they count as running, and take no place.
    #[must_use]
    pub fn second_runs(&self) -> u64 {
        self.leases.index().with_rival / 2
    }
}
