//! Episodes of strangers: a few at first, more for those whose rollouts counted, and none for ever.
//!
//! Identities are free, so what one stranger may hold up must be little: some places, for some minutes.

use super::Ledger;
use super::leases::{LeaseTarget, episodes_of};
use crate::assignment::{Assignment, SignedLease};
use crate::ids::{EpisodeId, NodeId};
use crate::time::Timestamp;
use crate::wire::WaitReason;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Episodes that a stranger may run at first.
const FIRST_MAX: u64 = 8;
/// Strangers of whom no rollout has counted yet share this part of the quota while invited nodes run episodes, too: one
/// person may come as a hundred.
const UNTRIED_PART: u64 = 4;
/// Rollouts that must count before it may run twice as many.
const DOUBLED_AFTER: u32 = 32;
/// A stranger's lease ends after so many times the usual length of its set's episodes.
const LENGTHS_MAX: u32 = 4;
/// Shortest usual length that this is taken of: programs take seconds to start.
const LENGTH_MIN: Duration = Duration::from_secs(3);
/// End of a lease while no usual length is known.
const UNKNOWN_LENGTH_MAX: Duration = Duration::from_secs(600);
/// Gateways whose rollouts are counted, at 40 bytes each. Whoever has the fewest is forgotten, and begins anew.
const GATEWAYS_MAX: usize = 4096;

/// Announcements that a stranger may make for each lease: a call whose reply was lost is repeated.
const ANNOUNCEMENTS_PER_LEASE: u64 = 2;

/// What strangers have used of their limits, besides their running leases.
#[derive(Debug, Default)]
pub(super) struct Allowances {
    /// Leases that were given back or expired before their signed end, with their holders. Servers and holders still
    /// honour them, so they count against the limit until then. At most one for each lease that has not ended.
    forfeited: BTreeSet<(NodeId, EpisodeId)>,
    /// Rollouts that each stranger may still announce.
    announcements: BTreeMap<NodeId, u64>,
}

impl Allowances {
    pub(super) fn forfeit(&mut self, episode: EpisodeId, holder: NodeId) {
        if episode.lease_end().is_some() {
            self.forfeited.insert((holder, episode));
        }
    }

    /// The episode's rollout came after all.
    pub(super) fn redeem(&mut self, episode: EpisodeId, holder: NodeId) {
        self.forfeited.remove(&(holder, episode));
    }

    pub(super) fn forget_ended(&mut self, now: Timestamp) {
        self.forfeited.retain(|(_, episode)| episode.lease_end() > Some(now));
    }

    fn forfeited_by(&self, now: Timestamp, stranger: NodeId) -> u64 {
        episodes_of(&self.forfeited, stranger).filter(|episode| episode.lease_end() > Some(now)).count() as u64
    }

    fn note_leases(&mut self, stranger: NodeId, new: u64, most: u64) {
        if new == 0 {
            return;
        }
        // A forgotten stranger's rollouts are still found when the leader lists what the holders have.
        if self.announcements.len() >= GATEWAYS_MAX {
            self.announcements.pop_first();
        }
        let left = self.announcements.entry(stranger).or_default();
        *left = (*left + new * ANNOUNCEMENTS_PER_LEASE).min(most * ANNOUNCEMENTS_PER_LEASE);
    }
}

/// Rollouts of each gateway that counted in this term.
#[derive(Debug, Default)]
pub(super) struct Merits(BTreeMap<NodeId, u32>);

impl Merits {
    fn note(&mut self, gateway: NodeId) {
        if self.0.len() >= GATEWAYS_MAX && !self.0.contains_key(&gateway) {
            let least = self.0.iter().min_by_key(|(node, counted)| (**counted, **node)).map(|(node, _)| *node);
            least.map(|node| self.0.remove(&node));
        }
        *self.0.entry(gateway).or_default() += 1;
    }

    fn is_untried(&self, node: NodeId) -> bool {
        !self.0.contains_key(&node)
    }

    /// Most episodes that a stranger with `slots` for agents may run now.
    fn most(&self, stranger: NodeId, slots: u32) -> u64 {
        let doublings = self.0.get(&stranger).map_or(0, |counted| counted / DOUBLED_AFTER);
        FIRST_MAX.saturating_mul(2_u64.saturating_pow(doublings)).min(u64::from(slots).max(FIRST_MAX))
    }
}

impl Ledger {
    /// [`Ledger::handle_claim`] for a stranger with `slots` for agents. It runs a few episodes at a time and none of an
    /// evaluation, has none ahead, and loses a lease when the episode takes far longer than usual.
    pub fn handle_claim_of_stranger(
        &mut self,
        now: Timestamp,
        stranger: NodeId,
        slots: u32,
        want: usize,
        running: &[SignedLease],
    ) -> (Vec<Assignment>, Vec<EpisodeId>, Option<WaitReason>) {
        self.expire_leases(now);
        self.end_overdue(now, stranger);
        let (most, forfeited) = (self.merits.most(stranger, slots), self.allowances.forfeited_by(now, stranger));
        let mut free = most.saturating_sub(self.held_by(stranger).len() as u64 + forfeited);
        let is_untried = self.merits.is_untried(stranger);
        if is_untried && self.leases.index().of_invited > 0 {
            let taken = self.leases.index().of_untried;
            free = free.min((self.quota() / UNTRIED_PART).max(FIRST_MAX).saturating_sub(taken));
        }
        let (mut renewed, mut revoked) = (Vec::new(), Vec::new());
        for SignedLease { held, term, .. } in running {
            let is_known = self.leases.contains_key(&held.episode);
            // A lease of this term that is not known has ended.
            if is_known || (*term != self.term && free > 0) {
                free -= u64::from(!is_known);
                renewed.push(held.clone());
            } else {
                revoked.push(held.episode);
            }
        }
        let evaluates = self.evaluation.is_some();
        let wanted = if evaluates { 0 } else { want.min(usize::try_from(free).unwrap_or(usize::MAX)) };
        let (given, ended, wait) = self.claim(now, (stranger, true), wanted, 0, &renewed);
        let mut new = 0;
        for episode in self.held_by(stranger) {
            self.leases.update(&episode, |lease| {
                new += u64::from(!lease.of_stranger);
                (lease.of_stranger, lease.of_untried) = (true, is_untried);
            });
        }
        self.allowances.note_leases(stranger, new, most);
        revoked.extend(ended);
        let wait = wait.or((given.len() < want).then_some(match evaluates {
            true => WaitReason::EvaluationOfInvited,
            false => WaitReason::StrangerFull { max: most },
        }));
        (given, revoked, wait)
    }

    /// How many of `wanted` rollouts `stranger` may announce now, which are then deducted from its allowance.
    pub fn handle_announcements(&mut self, stranger: NodeId, wanted: usize) -> usize {
        let Some(left) = self.allowances.announcements.get_mut(&stranger) else { return 0 };
        let allowed = wanted.min(usize::try_from(*left).unwrap_or(usize::MAX));
        *left -= allowed as u64;
        allowed
    }

    /// Ends the leases of `stranger` that it has had for too long, however often it renewed them.
    fn end_overdue(&mut self, now: Timestamp, stranger: NodeId) {
        for episode in self.held_by(stranger) {
            let lease = &self.leases[&episode];
            let is_too_long = !lease.is_extended && now.since(lease.since) >= self.longest(lease.place);
            if is_too_long || episode.lease_end().is_some_and(|end| end <= now) {
                self.expire(episode);
            }
        }
    }

    /// Notes that a rollout of `gateway` has counted.
    pub(super) fn note_merit(&mut self, gateway: NodeId) {
        if self.merits.is_untried(gateway) {
            for episode in self.held_by(gateway) {
                self.leases.update(&episode, |lease| lease.of_untried = false);
            }
        }
        self.merits.note(gateway);
    }

    /// The time that `stranger` gets beyond [`Ledger::longest`] if the next lease on `place` repeats an episode. Without
    /// it, the longest episodes would never train in a job whose clients are all untrusted.
    pub(super) fn extension(&self, stranger: NodeId, place: LeaseTarget) -> Option<Duration> {
        let LeaseTarget::Group(id) = place else { return None };
        let group = self.groups.get(&id)?;
        let is_second_run = group.rollouts.len() + group.running.len() >= self.group_size();
        let repeats = is_second_run || !group.lost_seeds.is_empty();
        (repeats && !self.merits.is_untried(stranger)).then(|| self.job.spec.straggler_timeout())
    }

    /// The longest time for which a stranger may have the first run of an episode on `place`.
    pub(super) fn longest(&self, place: LeaseTarget) -> Duration {
        let usual = self.usual_length(place);
        usual.map_or(UNKNOWN_LENGTH_MAX, |usual| usual.max(LENGTH_MIN).saturating_mul(LENGTHS_MAX))
    }
}
