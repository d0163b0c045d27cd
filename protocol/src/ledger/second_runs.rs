//! Second runs: an episode that keeps the trainer idle for far longer than usual is also leased to a client that has no
//! other work. The run that ends first counts, and the other run loses its lease.
//!
//! The second run has the seed of the first one, so that the quicker machine wins and not the shorter episode. It gets
//! a new seed only if both runs are lost, or after the job's straggler timeout if no other group can stand in.

use super::Ledger;
use super::claims::{CLAIM_MAX, Claimant};
use super::state::leases::{Lease, LeaseTarget};
use crate::assignment::{Assignment, HeldLease};
use crate::collection::CollectionRule;
use crate::ids::{EpisodeId, NodeId};
use crate::planted::{self, Bug};
use crate::time::Timestamp;
use std::collections::{BTreeMap, VecDeque};

impl Ledger {
    /// The number of second runs. They count as running, but take no slot of their own.
    #[must_use]
    pub fn second_runs(&self) -> u64 {
        self.leases.second_runs()
    }

    /// Queues the episodes that delay the job and need another run.
    pub(super) fn find_stragglers(&mut self, now: Timestamp) {
        let awaited = self.awaited_groups();
        let delays_job = |lease: &Lease| {
            lease.group().is_none_or(|id| awaited.contains(&id))
                || self.stragglers.may_be_lost(now, lease)
                || self.needs_new_seed(now, lease)
        };
        let mut late: Vec<(EpisodeId, &Lease)> =
            self.leases.iter().filter(|(_, lease)| self.needs_another_run(now, lease) && delays_job(lease)).collect();
        late.sort_by_key(|(_, lease)| lease.since);
        // A claim passes over its client's own episodes, so no client may have more of them than one claim can take.
        let mut queued_of_client = BTreeMap::<NodeId, usize>::new();
        let mut queue = VecDeque::new();
        for (episode, lease) in late {
            let queued = queued_of_client.entry(lease.client).or_default();
            if *queued < CLAIM_MAX {
                *queued += 1;
                queue.push_back((lease.client, episode));
            }
        }
        self.stragglers.set_queue(queue);
    }

    /// Takes the first queued episode that still needs another run, and that does not run on `skipped_client`.
    pub(super) fn take_straggler(
        &mut self,
        now: Timestamp,
        skipped_client: Option<NodeId>,
        is_eligible: impl Fn(&Lease) -> bool,
    ) -> Option<EpisodeId> {
        loop {
            let episode = self.stragglers.pop_queue(skipped_client)?;
            if self.leases.get(episode).is_some_and(|lease| is_eligible(lease) && self.needs_another_run(now, lease)) {
                return Some(episode);
            }
        }
    }

    fn needs_another_run(&self, now: Timestamp, lease: &Lease) -> bool {
        let second = self.leases.other_run_of(lease).filter(|other| other.since > lease.since);
        let lacks_second = !lease.was_hedged || second.is_some_and(|second| self.stragglers.may_be_lost(now, second));
        let may_repeat = lacks_second
            && lease.seed.is_some()
            && self.stragglers.is_worth_repeating(now, lease, self.clients.has_block(lease.client));
        (may_repeat || self.needs_new_seed(now, lease)) && !planted::has(Bug::KeepLeases)
    }

    /// Whether the episode's next run gets a new seed: both of its runs are lost, perhaps because of their seed, or they
    /// have timed out and the job cannot go on without the episode.
    fn needs_new_seed(&self, now: Timestamp, lease: &Lease) -> bool {
        let other_run = || self.leases.other_run_of(lease);
        let is_lost = |run: &Lease| self.stragglers.is_lost(now, run);
        let has_timed_out = |run: &Lease| self.stragglers.has_timed_out(now, run);
        (is_lost(lease) && other_run().is_some_and(is_lost))
            || (self.is_indispensable(lease) && has_timed_out(lease) && other_run().is_none_or(has_timed_out))
    }

    /// An evaluation needs all of its episodes, and so does a step that may open no more groups.
    fn is_indispensable(&self, lease: &Lease) -> bool {
        match lease.target {
            LeaseTarget::Group(id) => {
                let may_lack_groups =
                    self.job.spec.collection != CollectionRule::Groups || self.stragglers.has_used_all_spare_groups();
                may_lack_groups && self.groups.get(id).is_some_and(|group| group.is_overdue)
            }
            // Until an episode has ended, nothing says that another seed would be quicker.
            LeaseTarget::Eval(_) => self.counts.accepted > 0,
            LeaseTarget::Caller => false,
        }
    }

    /// Leases a second run of the straggler that has run longest. A client gets one of its own episodes only if no other
    /// client waits for work.
    pub(super) fn lease_second_run_of_straggler(&mut self, now: Timestamp, claimant: Claimant) -> Option<Assignment> {
        let skipped_client = self.clients.is_any_waiting_except(claimant.client).then_some(claimant.client);
        let straggler = self.take_straggler(now, skipped_client, |_| true)?;
        self.lease_second_run(now, claimant, straggler)
    }

    /// Leases a second run of the episode `first`. It replaces a second run that the episode already has.
    pub(super) fn lease_second_run(
        &mut self,
        now: Timestamp,
        claimant: Claimant,
        first: EpisodeId,
    ) -> Option<Assignment> {
        let lease = self.leases.get(first)?;
        let target = lease.target;
        let shared_seed = lease.seed.filter(|_| !self.needs_new_seed(now, lease));
        let timed_out_on = (shared_seed.is_none() && !self.stragglers.is_abandoned(now, lease)).then_some(lease.client);
        if let Some(former_second) = lease.other_run {
            self.release(former_second);
        }
        self.counts.given_up += u64::from(shared_seed.is_none());
        let mut second = self.lease(now, claimant, target);
        // Both runs share one slot, so the group lists only the second. `release` passes the slot back if that ends.
        if let LeaseTarget::Group(id) = target {
            self.groups.update(id, |group| group.running.remove(&first));
        }
        self.leases.pair(first, second.episode, shared_seed);
        second.seed = shared_seed.unwrap_or(second.seed);
        self.counts.hedged += 1;
        if let Some(client) = timed_out_on {
            self.count_timeout(client, first);
        }
        Some(second)
    }

    /// Ends the client's second runs that are late too, and returns them. Such an episode is long on any machine, and
    /// the run that began later only occupies an agent.
    pub(super) fn end_late_second_runs(
        &mut self,
        now: Timestamp,
        client: NodeId,
        running: &[HeldLease],
    ) -> Vec<EpisodeId> {
        let is_late_second_run = |second: &Lease| {
            // The first run's client may be gone unless it has renewed its lease since the second run began.
            let is_ahead = |first: &Lease| {
                first.since < second.since && first.seed == second.seed && first.renewed_at > second.since
            };
            self.leases.other_run_of(second).is_some_and(is_ahead) && self.stragglers.is_late(now, second)
        };
        let episodes = running.iter().map(|held| held.episode);
        let late: Vec<EpisodeId> =
            episodes.filter(|episode| self.leases.get_of(client, *episode).is_some_and(is_late_second_run)).collect();
        for second in &late {
            self.release(*second);
        }
        late
    }
}
