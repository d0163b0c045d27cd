//! Peers that have delayed this node lately, for its status.

use parking_lot::Mutex;
use starling_protocol::NodeId;
use starling_protocol::node_status::{SlowPeer, Slowness};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A peer is named for so long after its last delay.
const NAMED_FOR: Duration = Duration::from_secs(600);
/// At 70 bytes each. Keys are free, so the peer whose last delay is the oldest makes room.
const PEERS_MAX: usize = 64;

/// The number of each peer's delays, and the time of its last one.
#[derive(Debug, Default)]
pub(crate) struct SlowPeers(Mutex<BTreeMap<(NodeId, Slowness), (u64, Instant)>>);

impl SlowPeers {
    pub(crate) fn note(&self, peer: NodeId, cause: Slowness) {
        let mut all = self.0.lock();
        all.retain(|_, (_, last)| last.elapsed() < NAMED_FOR);
        let times = all.remove(&(peer, cause)).map_or(0, |(times, _)| times);
        if all.len() >= PEERS_MAX
            && let Some((&oldest, _)) = all.iter().min_by_key(|(_, (_, last))| *last)
        {
            all.remove(&oldest);
        }
        all.insert((peer, cause), (times + 1, Instant::now()));
    }

    /// The most frequent first.
    pub(crate) fn list(&self) -> Vec<SlowPeer> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, (_, last))| last.elapsed() < NAMED_FOR);
        let mut peers: Vec<_> = recent.map(|(&(peer, cause), &(times, _))| SlowPeer { peer, cause, times }).collect();
        peers.sort_by_key(|peer| std::cmp::Reverse(peer.times));
        peers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_newest_peers_are_named_for_ten_minutes() {
        let slow = SlowPeers::default();
        for n in (0..100).chain([99]) {
            tokio::time::sleep(Duration::from_secs(1)).await;
            slow.note(NodeId([n; 32]), Slowness::SlowTokens);
        }
        let named: Vec<_> = slow.list().iter().map(|it| (it.peer.0[0], it.times)).collect();
        assert_eq!((named.len(), &named[..2]), (PEERS_MAX, &[(99, 2), (36, 1)][..]));
        tokio::time::sleep(NAMED_FOR).await;
        assert_eq!(slow.list(), []);
    }
}
