//! Stragglers: an episode that runs far longer than usual gets a second run on another node, when that node has no
//! other work. The first run to end counts, and the other is over.
//!
//! The second run has the seed of the first one, so that the quicker machine wins and not the shorter answer. An agent
//! that hangs for a certain seed does so in both runs: once one of the two is given up, or the second is late too, a
//! run with a seed of its own takes its place beside the other.

use super::Ledger;
use super::leases::{Lease, LeaseTarget};
use crate::assignment::Assignment;
use crate::ids::{EpisodeId, NodeId};
use crate::planted::{self, Bug};
use crate::rollout::Rollout;
use crate::time::Timestamp;
use std::time::Duration;

/// No episode is late before this time: a server's death is known after 3 s, and its answers go on elsewhere.
const LATE_MIN: Duration = Duration::from_secs(3);
/// Nor is its second run, which is late sooner: that an agent hangs for the seed of both is likely by then.
const SECOND_LATE_MIN: Duration = Duration::from_secs(1);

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

    /// The time after which an episode is late, `at_least` so long; `None` before the first one has ended.
    fn late_after(&self, at_least: Duration) -> Option<Duration> {
        let after = Duration::try_from_secs_f64(self.mean + 4.0 * self.deviation).unwrap_or(Duration::MAX);
        (self.mean > 0.0).then(|| after.max(at_least))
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

    /// The episode that is late for longest and was run only once, or whose other run was given up or is late too. Its
    /// own holder runs it again only if no other node has time.
    pub(super) fn straggler(&self, now: Timestamp, holder: NodeId) -> Option<EpisodeId> {
        let others_wait = self.hungry.keys().any(|client| *client != holder);
        self.straggler_among(now, |lease| !(others_wait && lease.holder == holder))
    }

    pub(super) fn straggler_among(&self, now: Timestamp, is_eligible: impl Fn(&Lease) -> bool) -> Option<EpisodeId> {
        let soonest = self.paces.iter().filter_map(|pace| pace.late_after(LATE_MIN)).min()?;
        let is_late = |lease: &Lease| now.since(lease.since) >= soonest && self.is_late(now, lease, LATE_MIN);
        let needs_another = |lease: &Lease| {
            let younger = || lease.rival.and_then(|id| self.leases.get(&id)).filter(|rival| rival.since > lease.since);
            let second_is_late = || younger().is_some_and(|second| self.is_late(now, second, SECOND_LATE_MIN));
            is_eligible(lease) && (lease.doubtful || (is_late(lease) && (!lease.hedged || second_is_late())))
        };
        let late = self.leases.iter().filter(|(_, lease)| needs_another(lease) && !planted::has(Bug::KeepLeases));
        late.min_by_key(|(_, lease)| lease.since).map(|(episode, _)| *episode)
    }

    fn is_late(&self, now: Timestamp, lease: &Lease, at_least: Duration) -> bool {
        let pace = self.set_of(lease.place).and_then(|set| self.paces.get(set));
        pace.and_then(|pace| pace.late_after(at_least)).is_some_and(|late| now.since(lease.since) >= late)
    }

    /// Ends the second runs of `holder` that are late too, and returns them. A client whose slots are all taken asks for no
    /// episode, so no run with a seed of its own would come in their place.
    pub(super) fn end_late_second_runs(&mut self, now: Timestamp, holder: NodeId) -> Vec<EpisodeId> {
        let first_of = |second: &Lease| {
            let first =
                second.rival.filter(|id| self.leases.get(id).is_some_and(|first| first.since < second.since))?;
            self.is_late(now, second, SECOND_LATE_MIN).then_some(first)
        };
        let of_holder = self.leases.iter().filter(|(_, lease)| lease.holder == holder);
        let late: Vec<_> = of_holder.filter_map(|(id, lease)| Some((*id, first_of(lease)?))).collect();
        for (second, first) in &late {
            self.release(*second);
            if let Some(lease) = self.leases.get_mut(first) {
                lease.doubtful = true;
            }
        }
        late.into_iter().map(|(second, _)| second).collect()
    }

    /// Leases a second run of a leased episode, in the place of the one that it has.
    pub(super) fn hedge(
        &mut self,
        now: Timestamp,
        holder: NodeId,
        slow: EpisodeId,
        of_stranger: bool,
    ) -> Option<Assignment> {
        let Lease { place, seed, doubtful, rival, .. } = *self.leases.get(&slow)?;
        if let Some(late_too) = rival {
            self.release(late_too);
        }
        let seed = seed.filter(|_| !doubtful && rival.is_none());
        let mut second = self.lease(now, holder, place, of_stranger);
        // Two runs share one place: the one that is given up leaves it to the other.
        if let LeaseTarget::Group(id) = place
            && let Some(group) = self.groups.get_mut(&id)
        {
            group.running.remove(&slow);
        }
        for (one, other) in [(slow, second.episode), (second.episode, slow)] {
            if let Some(lease) = self.leases.get_mut(&one) {
                (lease.hedged, lease.rival, lease.doubtful) = (true, Some(other), false);
                lease.seed = seed.or(lease.seed);
            }
        }
        second.seed = seed.unwrap_or(second.seed);
        self.counts.hedged += 1;
        Some(second)
    }

    /// Second runs of late episodes: they count as running, and take no place.
    #[must_use]
    pub fn second_runs(&self) -> u64 {
        self.leases.values().filter(|l| l.rival.is_some()).count() as u64 / 2
    }
}
