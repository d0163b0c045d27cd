//! What each untrusted client has earned, and how much of that it has used.

use super::leases::episodes_of;
use crate::ids::{EpisodeId, NodeId};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// The number of episodes that an untrusted client may run at once, at first.
pub(crate) const FIRST_EPISODES_MAX: u64 = 8;
/// That number doubles each time so many of the client's rollouts were accepted.
const DOUBLED_AFTER: u32 = 32;
/// The number of clients that are remembered, at 40 bytes each. A client that is forgotten begins anew.
const CLIENTS_MAX: usize = 4096;
/// The announcements that a client may make for each lease, since a call whose reply was lost is repeated.
const ANNOUNCEMENTS_PER_LEASE: u64 = 2;

/// The records that limit untrusted clients in this term.
#[derive(Debug, Default)]
pub(crate) struct UntrustedClients {
    /// The number of accepted rollouts of each client. Invited clients are counted too, as a rollout does not say which
    /// kind its client is.
    accepted_rollouts: BTreeMap<NodeId, u32>,
    /// Leases that were given back or expired before their signed end. Servers and replicas still honour them, so they
    /// count against their client's limit until then. There is at most one entry for each lease that has not ended.
    forfeited_leases: BTreeSet<(NodeId, EpisodeId)>,
    announcements_left: BTreeMap<NodeId, u64>,
}

impl UntrustedClients {
    /// Whether no rollout of the client has been accepted yet.
    pub(crate) fn is_untried(&self, client: NodeId) -> bool {
        !self.accepted_rollouts.contains_key(&client)
    }

    pub(crate) fn note_accepted(&mut self, client: NodeId) {
        if self.accepted_rollouts.len() >= CLIENTS_MAX && self.is_untried(client) {
            let fewest = self.accepted_rollouts.iter().min_by_key(|(other, accepted)| (**accepted, **other));
            if let Some((&forgotten, _)) = fewest {
                self.accepted_rollouts.remove(&forgotten);
            }
        }
        *self.accepted_rollouts.entry(client).or_default() += 1;
    }

    /// The most episodes that a client with `slots` for agents may run at once now.
    pub(crate) fn episodes_max(&self, client: NodeId, slots: u32) -> u64 {
        let doublings = self.accepted_rollouts.get(&client).map_or(0, |accepted| accepted / DOUBLED_AFTER);
        let earned = FIRST_EPISODES_MAX.saturating_mul(2_u64.saturating_pow(doublings));
        earned.min(u64::from(slots).max(FIRST_EPISODES_MAX))
    }

    /// Notes a lease that ended without a rollout. Only the leases of untrusted clients have a signed end.
    pub(crate) fn forfeit(&mut self, client: NodeId, episode: EpisodeId) {
        if episode.lease_end().is_some() {
            self.forfeited_leases.insert((client, episode));
        }
    }

    /// Notes that the rollout of a forfeited lease came after all.
    pub(crate) fn redeem(&mut self, client: NodeId, episode: EpisodeId) {
        self.forfeited_leases.remove(&(client, episode));
    }

    /// The number of the client's forfeited leases that have not reached their signed end.
    pub(crate) fn forfeited_by(&self, now: Timestamp, client: NodeId) -> u64 {
        episodes_of(&self.forfeited_leases, client).filter(|episode| episode.lease_end() > Some(now)).count() as u64
    }

    pub(crate) fn forget_ended_leases(&mut self, now: Timestamp) {
        self.forfeited_leases.retain(|(_, episode)| episode.lease_end() > Some(now));
    }

    /// Lets the client announce the rollouts of its `new_leases`. It can save up announcements for `episodes_max`.
    pub(crate) fn grant_announcements(&mut self, client: NodeId, new_leases: u64, episodes_max: u64) {
        if new_leases == 0 {
            return;
        }
        // The rollouts of a forgotten client are still found when the leader lists what the replicas have.
        if self.announcements_left.len() >= CLIENTS_MAX {
            self.announcements_left.pop_first();
        }
        let left = self.announcements_left.entry(client).or_default();
        *left = (*left + new_leases * ANNOUNCEMENTS_PER_LEASE).min(episodes_max * ANNOUNCEMENTS_PER_LEASE);
    }

    /// Deducts up to `wanted` announcements from those that the client has left, and returns their number.
    pub(crate) fn take_announcements(&mut self, client: NodeId, wanted: usize) -> usize {
        let Some(left) = self.announcements_left.get_mut(&client) else { return 0 };
        let allowed = wanted.min(usize::try_from(*left).unwrap_or(usize::MAX));
        *left -= allowed as u64;
        allowed
    }
}
