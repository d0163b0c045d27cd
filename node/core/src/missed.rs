//! Peers that this node misses: it cannot reach them, and something may wait for them.

use crate::NodeCore;
use starling_protocol::record::NodeRecord;
use starling_protocol::wire::Unreached;
use std::time::Duration;

/// A peer that vanished within this time is a likely reason for a wait: it is twice the time that a model's group gives
/// a dead voter before it replaces it, and longer than any claim, answer or put of rollouts waits.
const MISSED_FOR: Duration = Duration::from_secs(120);

/// What membership knows of a peer that cannot be reached from here.
#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    lives: bool,
    has_left: bool,
    missed_for: Option<Duration>,
    /// Whether it holds rollouts and weights for others; `None` if it never told its roles.
    holds: Option<bool>,
}

impl Peer {
    /// Whether something may wait for the peer: others see it, it vanished a short while ago, or this node is alone and
    /// the peer may hold second copies.
    fn is_missed(self, alone: bool) -> bool {
        let is_partner = alone && self.holds != Some(false);
        self.lives || !self.has_left && (is_partner || self.missed_for.is_some_and(|missed| missed < MISSED_FOR))
    }
}

impl NodeCore {
    /// Whether this node reaches no other one, though there are some. The mesh's only node is not cut off.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.membership().live_count() <= 1 && !self.missed().is_empty()
    }

    /// The addresses of unreachable peers for which something may wait.
    #[must_use]
    pub fn missed(&self) -> Vec<Unreached> {
        let membership = self.membership();
        let alone = membership.live_count() <= 1;
        let known = |peer| Peer {
            lives: membership.is_live(peer),
            has_left: membership.has_left(peer),
            missed_for: membership.missed_for(peer),
            holds: membership.of_record(peer, NodeRecord::holds_rollouts),
        };
        let mut missed = self.transport().unreached();
        missed.retain(|u| !self.transport().is_connected(u.peer) && known(u.peer).is_missed(alone));
        missed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_left_in_good_order_or_long_ago_is_no_reason_of_a_wait() {
        let vanished = |s| Peer { missed_for: Some(Duration::from_secs(s)), holds: Some(true), ..Peer::default() };
        let left = Peer { has_left: true, holds: Some(true), ..Peer::default() };
        let client = Peer { holds: Some(false), ..vanished(1000) };
        let cases = [
            ("it has just vanished", vanished(0), [true, true]),
            ("a server vanished long ago", vanished(1000), [false, true]),
            ("a client vanished long ago", client, [false, false]),
            ("others reach it", Peer { lives: true, ..Peer::default() }, [true, true]),
            ("it took leave", left, [false, false]),
            ("it was never met", Peer::default(), [false, true]),
        ];
        for (what, peer, expected) in cases {
            assert_eq!([false, true].map(|alone| peer.is_missed(alone)), expected, "{what}");
        }
    }
}
