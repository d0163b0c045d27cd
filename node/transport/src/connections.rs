//! Which connections a node keeps: one policy for the real network and for the one in memory.
//!
//! Membership talks to everyone in turn, so in a large mesh each node comes to its limit and stays there. Then it closes
//! the connections that are used least, and dials their peers again when it needs them: nobody is turned away for the
//! sake of an idle connection.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// A use is noted at most this often, so that a busy connection costs no more than a look.
const USE_RESOLUTION: Duration = Duration::from_secs(1);
/// A connection that was used a moment ago will most likely be used again: a new peer tells who it is, then calls; and
/// nodes with few connections probe the same members every 2 s, or a little slower on a busy machine.
const JUST_USED: Duration = Duration::from_secs(5);

/// A newcomer tells who it is and joins within this time, also on a busy machine. If it is closed before, it comes back
/// at once, and so do all others that wait to join.
const NEW_FOR: Duration = Duration::from_secs(5);

/// What a connection is for, when no call or stream runs on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// For the next call, if there is one.
    None,
    /// Gossip passes along it.
    Gossip,
    /// To a member of a model's group, or to a node through which this one finds its mesh.
    Kept,
}

/// A time, and the order among events of the same time.
type Stamp = (Instant, u64);

#[derive(Debug)]
struct Use {
    last: Stamp,
    /// The key of this connection in [`Connections::by_use`].
    noted: Stamp,
    opened: Instant,
    /// Each call or stream under way holds a clone.
    running: Arc<()>,
}

impl Use {
    fn is_running(&self) -> bool {
        Arc::strong_count(&self.running) > 1
    }
}

/// A call or stream that runs on a connection, which is not closed meanwhile.
#[derive(Clone, Debug)]
pub struct InUse {
    _running: Arc<()>,
}

/// The peers that a node is connected to. Several connections to one peer, as when both dial at once, count as one.
#[derive(Debug)]
pub struct Connections<P> {
    peers: BTreeMap<P, Use>,
    /// Peers by their last use, as of the last look: a connection may have been used again since then.
    by_use: BTreeMap<Stamp, P>,
    uses: u64,
}

impl<P> Default for Connections<P> {
    fn default() -> Self {
        Self { peers: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0 }
    }
}

/// The number of connections up to which none is closed: an eighth of the limit stays free for those who come.
fn comfortable(most: usize) -> usize {
    most - most.div_ceil(8)
}

impl<P: Copy + Ord> Connections<P> {
    /// Number of connected peers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.peers.len()
    }
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }
    #[must_use]
    pub fn contains(&self, peer: P) -> bool {
        self.peers.contains_key(&peer)
    }
    /// All peers, ascending.
    pub fn peers(&self) -> impl Iterator<Item = P> + '_ {
        self.peers.keys().copied()
    }
    /// All peers: ascending from `start` on, then those before it.
    pub fn peers_from(&self, start: P) -> impl Iterator<Item = P> + '_ {
        self.peers.range(start..).chain(self.peers.range(..start)).map(|(peer, _)| *peer)
    }

    /// Whether a connection to `peer` may open: there are fewer than `most`, or one that [`Connections::close_least`]
    /// can close then, since no call or stream runs on it.
    #[must_use]
    pub fn has_room_for(&self, peer: P, most: usize) -> bool {
        self.peers.len() < most || self.contains(peer) || self.peers.values().any(|used| !used.is_running())
    }

    fn stamp(&mut self, now: Instant) -> Stamp {
        self.uses += 1;
        (now, self.uses)
    }

    /// Notes a new connection.
    pub fn open(&mut self, peer: P, now: Instant) {
        let stamp = self.stamp(now);
        if let Some(used) = self.peers.get_mut(&peer) {
            used.last = stamp;
            return;
        }
        self.peers.insert(peer, Use { last: stamp, noted: stamp, opened: now, running: Arc::default() });
        self.by_use.insert(stamp, peer);
    }

    /// Forgets a connection; false when there was none.
    pub fn close(&mut self, peer: P) -> bool {
        let Some(used) = self.peers.remove(&peer) else { return false };
        self.by_use.remove(&used.noted);
        true
    }

    /// Notes that a call or stream begins; the connection is in use until the value is dropped. `None` when there is no
    /// connection.
    pub fn begin(&mut self, peer: P, now: Instant) -> Option<InUse> {
        let stamp = self.stamp(now);
        let used = self.peers.get_mut(&peer)?;
        if now.saturating_duration_since(used.last.0) >= USE_RESOLUTION {
            used.last = stamp;
        }
        Some(InUse { _running: Arc::clone(&used.running) })
    }

    /// Chooses a connection to close after one to `newest` has opened, if there are too many, and forgets it. Call it
    /// until it returns `None`.
    ///
    /// Above seven eighths of `most`, the least recently used connection goes that is of no need. At `most` one has to
    /// go, even if gossip passes along it, or it was used a moment ago, or, as the last, it is to be kept; but never the
    /// newest, nor one in use.
    pub fn close_least(&mut self, newest: P, now: Instant, most: usize, mut need: impl FnMut(P) -> Need) -> Option<P> {
        if self.peers.len() <= comfortable(most) {
            return None;
        }
        let is_full = self.peers.len() >= most;
        // What is moved back in the order during this search is not looked at again.
        let (mut after, until) = (Bound::Unbounded, Bound::Included((now, self.uses)));
        let mut least: Option<(u8, P)> = None;
        while let Some((&noted, &peer)) = self.by_use.range((after, until)).next() {
            self.uses += 1;
            let in_use = (now, self.uses);
            let Some(used) = self.peers.get_mut(&peer) else { break };
            if used.is_running() {
                used.last = in_use;
            }
            if used.last != noted {
                used.noted = used.last;
                self.by_use.remove(&noted);
                self.by_use.insert(used.noted, peer);
                continue;
            }
            let is_new = now.saturating_duration_since(used.opened) < NEW_FOR;
            let just_used = now.saturating_duration_since(noted.0) < JUST_USED;
            if just_used && !is_full {
                break; // and so were all that follow
            }
            after = Bound::Excluded(noted);
            if peer == newest {
                continue;
            }
            // Gossip finds other ways.
            let rank = match (need(peer), just_used) {
                (Need::None, false) => 0,
                (Need::Gossip, false) => 1,
                (Need::None, true) if !is_new => 2,
                (Need::Gossip, true) => 3,
                (Need::None, true) => 4,
                (Need::Kept, _) => 5,
            };
            if (rank == 0 || is_full) && least.is_none_or(|(least, _)| rank < least) {
                least = Some((rank, peer));
            }
            if rank == 0 {
                break;
            }
        }
        let (_, peer) = least?;
        self.close(peer);
        Some(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST: usize = 8;
    const NONE: [u32; 0] = [];

    /// Opens a connection to `peer` and closes what has to go.
    fn open(connections: &mut Connections<u32>, peer: u32, now: Instant, need: impl Fn(u32) -> Need) -> Vec<u32> {
        assert!(connections.has_room_for(peer, MOST), "{peer} is turned away");
        connections.open(peer, now);
        std::iter::from_fn(|| connections.close_least(peer, now, MOST, &need)).collect()
    }

    fn at(start: Instant, s: u64) -> Instant {
        start + Duration::from_secs(s)
    }

    #[test]
    fn the_least_recently_used_goes_and_a_place_stays_free() {
        let (mut connections, start) = (Connections::default(), Instant::now());
        for peer in 0..7 {
            assert_eq!(open(&mut connections, peer, at(start, u64::from(peer)), |_| Need::None), NONE);
        }
        drop(connections.begin(0, at(start, 10)));
        assert_eq!(open(&mut connections, 7, at(start, 20), |_| Need::None), [1], "0 was used after it");
        assert_eq!(open(&mut connections, 7, at(start, 21), |_| Need::None), NONE, "a second connection to a peer");
        assert_eq!(connections.peers_from(4).collect::<Vec<_>>(), [4, 5, 6, 7, 0, 2, 3]);
    }

    #[test]
    fn a_crowd_finds_room_and_costs_no_connection_that_is_to_be_kept() {
        let (mut connections, start) = (Connections::default(), Instant::now());
        let need = |peer| match peer {
            0 => Need::Kept,
            1 => Need::Gossip,
            _ => Need::None,
        };
        for peer in 0..100 {
            open(&mut connections, peer, start, need);
        }
        assert_eq!(connections.peers().collect::<Vec<_>>(), [0, 94, 95, 96, 97, 98, 99]);
    }

    #[test]
    fn what_is_needed_goes_in_the_order_of_its_need_and_never_while_in_use() {
        let (mut connections, start) = (Connections::default(), Instant::now());
        let need = |peer| if peer % 2 == 0 { Need::Kept } else { Need::Gossip };
        for peer in 0..7 {
            assert_eq!(open(&mut connections, peer, start, need), NONE);
        }
        let running = connections.begin(1, start).unwrap();
        assert_eq!(open(&mut connections, 7, at(start, 9), need), [3]);
        let mut all: Vec<_> = [0, 1, 2, 4, 5, 6, 7].map(|peer| connections.begin(peer, at(start, 10))).into();
        assert_eq!(open(&mut connections, 8, at(start, 10), need), NONE, "all others are in use");
        assert!(connections.has_room_for(9, MOST), "8 is not");
        all.push(connections.begin(8, at(start, 10)));
        assert!(all.iter().all(Option::is_some));
        assert!(!connections.has_room_for(9, MOST) && connections.has_room_for(8, MOST));
        drop((all, running));
        assert_eq!(open(&mut connections, 9, at(start, 20), need), [5, 7], "1 was in use after them");
    }
}
