//! Choice of the next chunk and the peer to ask for it, when many peers have it.
//!
//! Every source is asked for a few chunks at once. A fast source is asked for more, since its places get free sooner,
//! and a slow one for fewer. When all chunks are asked for, idle sources are asked for those that another source owes
//! for unusually long, so that a slow or dead one holds nothing up. A request or its answer may also be lost, so in the
//! end the same source is asked again. A source is dropped after one answer with wrong
//! bytes, or after two failures.

use crate::ids::{Hash, NodeId};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Chunks asked of one source at once, at most: 8 × 1 MiB keep 640 Mbit/s busy over a round trip of 100 ms.
pub const PER_SOURCE_MAX: usize = 8;
/// Chunks asked of one source at once, at the start.
const PER_SOURCE_START: usize = 4;
/// Chunks asked for at once, of all sources: 32 MiB of memory at most.
pub const IN_FLIGHT_MAX: usize = 32;
/// A link counts as busy when a chunk takes so much longer than the source's fastest one. More requests at once would
/// only make each answer later.
const SLOW: Duration = Duration::from_secs(1);
/// Typical time of a chunk before the first one came.
const TYPICAL_START: Duration = Duration::from_millis(500);
/// A second source is asked after twice the typical time of a chunk, and not before this.
const OVERDUE_MIN: Duration = Duration::from_millis(50);
/// A source is asked again after four times the typical time of a chunk, and not before this. Each repeat doubles it.
const REPEAT_MIN: Duration = Duration::from_secs(1);
const REPEATS_MAX: u32 = 3;
/// Before the first chunk came, a request gets this time for each chunk that shares the link with it. That is a rate of
/// 0.6 Mbit/s, about half of what Cubic reaches with 1 % loss at 150 ms.
const LIMIT_START_PER_CHUNK: Duration = Duration::from_secs(15);
/// Limits of a request later: so many times as long as a chunk typically takes, within these bounds.
const LIMIT_PER_TYPICAL: u32 = 8;
const LIMIT_MIN: Duration = Duration::from_secs(10);
const LIMIT_MAX: Duration = Duration::from_secs(120);
/// Failures in a row after which a source is dropped.
const FAILURES_MAX: u32 = 2;

/// Result of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The chunk came and its hash is right.
    Came {
        /// Time from the request to the last byte.
        after: Duration,
    },
    /// The source does not have the chunk.
    Lacks,
    /// No answer came, or one that is no answer to the request.
    Failed,
    /// The bytes have another hash.
    Wrong,
}

#[derive(Clone, Debug)]
struct Source {
    node: NodeId,
    window: usize,
    in_flight: usize,
    failures: u32,
    dropped: bool,
    /// The shortest time of a chunk, which includes the round trip.
    fastest: Duration,
}

#[derive(Clone, Debug, Default)]
struct Chunk {
    /// Sources that owe an answer, with the time of asking.
    asked: BTreeMap<NodeId, Timestamp>,
    /// Sources that answered without the chunk, or failed.
    tried: BTreeSet<NodeId>,
    /// Requests to a source that already owed the chunk.
    repeats: u32,
}

/// The state of one transfer.
#[derive(Clone, Debug)]
pub struct Transfer {
    sources: Vec<Source>,
    /// Chunks that have not come yet.
    wanted: BTreeMap<Hash, Chunk>,
    /// Wanted chunks that no source is asked for now.
    queue: VecDeque<Hash>,
    in_flight: usize,
    /// Smoothed time from a request to its chunk.
    typical: Duration,
    /// Whether a chunk has come.
    measured: bool,
}

impl Transfer {
    /// Fetches `chunks`, in this order, from `sources`.
    #[must_use]
    pub fn new(chunks: impl IntoIterator<Item = Hash>, sources: impl IntoIterator<Item = NodeId>) -> Self {
        let mut wanted = BTreeMap::new();
        let queue = chunks.into_iter().filter(|c| wanted.insert(*c, Chunk::default()).is_none()).collect();
        let mut seen = BTreeSet::new();
        let sources = sources.into_iter().filter(|n| seen.insert(*n));
        let fastest = Duration::MAX;
        let source =
            |node| Source { node, window: PER_SOURCE_START, in_flight: 0, failures: 0, dropped: false, fastest };
        Self {
            sources: sources.map(source).collect(),
            wanted,
            queue,
            in_flight: 0,
            typical: TYPICAL_START,
            measured: false,
        }
    }

    /// Whether every chunk came.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Number of requests that wait for an answer.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Any chunk that has not come, for an error's text.
    #[must_use]
    pub fn a_missing_chunk(&self) -> Option<Hash> {
        self.wanted.keys().next().copied()
    }

    /// The next request, if one is due; it counts as made. When none is due, none is in flight and the transfer is not
    /// done, no source is left that could have the rest.
    pub fn poll_request(&mut self, now: Timestamp) -> Option<(NodeId, Hash)> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let mut free: Vec<usize> = (0..self.sources.len())
            .filter(|i| !self.sources[*i].dropped && self.sources[*i].in_flight < self.sources[*i].window)
            .collect();
        free.sort_by_key(|i| self.sources[*i].in_flight);
        for i in free {
            let node = self.sources[i].node;
            let may = |c: &Hash| self.wanted.get(c).is_some_and(|w| !w.tried.contains(&node));
            let at = self.queue.iter().position(may);
            let chunk = match at.and_then(|at| self.queue.remove(at)) {
                Some(chunk) => chunk,
                None if self.queue.is_empty() => {
                    let owed = |(_, w): &(&Hash, &Chunk)| {
                        let due = if w.asked.contains_key(&node) { self.repeat_at(w) } else { self.overdue_at(w) };
                        !w.tried.contains(&node) && due.is_some_and(|at| at <= now)
                    };
                    match self.wanted.iter().find(owed) {
                        Some((chunk, _)) => *chunk,
                        None => continue,
                    }
                }
                None => continue,
            };
            let wanted = self.wanted.entry(chunk).or_default();
            wanted.repeats += u32::from(wanted.asked.insert(node, now).is_some());
            self.sources[i].in_flight += 1;
            self.in_flight += 1;
            return Some((node, chunk));
        }
        None
    }

    /// Time at which a request is due though no answer comes before.
    #[must_use]
    pub fn poll_timeout(&self, now: Timestamp) -> Option<Timestamp> {
        let due = self.wanted.values().flat_map(|chunk| [self.overdue_at(chunk), self.repeat_at(chunk)]);
        due.flatten().filter(|at| *at > now).min()
    }

    /// Time after which a request that is made now has failed.
    #[must_use]
    pub fn limit(&self) -> Duration {
        if self.measured {
            return (self.typical * LIMIT_PER_TYPICAL).clamp(LIMIT_MIN, LIMIT_MAX);
        }
        // Even a single chunk may share the link with another transfer.
        let sharing = self.wanted.len().clamp(2, PER_SOURCE_START);
        LIMIT_START_PER_CHUNK * u32::try_from(sharing).unwrap_or(u32::MAX)
    }

    /// When one more source is asked for a chunk. All that were asked may be behind a partition, but the cause may also
    /// be this node's own link, so each gets more time than the one before.
    fn overdue_at(&self, chunk: &Chunk) -> Option<Timestamp> {
        let asked = u32::try_from(chunk.asked.len()).ok()?;
        Some(*chunk.asked.values().max()? + (self.typical * 2).max(OVERDUE_MIN) * asked)
    }

    /// When a source that owes a chunk is asked again, after all others. Before the first chunk came, silence may only mean
    /// that several chunks share a thin link.
    fn repeat_at(&self, chunk: &Chunk) -> Option<Timestamp> {
        let last = *chunk.asked.values().max()?;
        let was_asked = |s: &Source| s.dropped || chunk.asked.contains_key(&s.node) || chunk.tried.contains(&s.node);
        let may_repeat = (self.measured || self.wanted.len() == 1) && chunk.repeats < REPEATS_MAX;
        let wait = (self.typical * 4).max(REPEAT_MIN) * (1 << chunk.repeats);
        (may_repeat && self.sources.iter().all(was_asked)).then(|| last + wait)
    }

    /// Takes the answer to a request. Returns whether it brought a chunk that was still wanted.
    pub fn handle(&mut self, node: NodeId, chunk: Hash, outcome: Outcome) -> bool {
        self.in_flight = self.in_flight.saturating_sub(1);
        if let Some(s) = self.sources.iter_mut().find(|s| s.node == node) {
            s.in_flight = s.in_flight.saturating_sub(1);
            match outcome {
                Outcome::Came { after } => {
                    s.failures = 0;
                    // The first one tells more than the assumption before it.
                    self.typical = if self.measured { (self.typical * 7 + after) / 8 } else { after };
                    self.measured = true;
                    // The first chunk may have shared a thin link with the other first ones.
                    let is_busy = after >= SLOW + if s.fastest == Duration::MAX { Duration::ZERO } else { s.fastest };
                    s.fastest = s.fastest.min(after);
                    s.window = if is_busy { s.window - 1 } else { s.window + 1 }.clamp(1, PER_SOURCE_MAX);
                }
                Outcome::Lacks => {}
                Outcome::Failed => {
                    s.failures += 1;
                    s.window = 1;
                    s.dropped |= s.failures >= FAILURES_MAX;
                }
                Outcome::Wrong => s.dropped = true,
            }
        }
        let Some(w) = self.wanted.get_mut(&chunk) else { return false };
        w.asked.remove(&node);
        if matches!(outcome, Outcome::Came { .. }) {
            // A repeat may succeed after the first request has failed.
            if w.repeats > 0 {
                self.queue.retain(|queued| *queued != chunk);
            }
            self.wanted.remove(&chunk);
            return true;
        }
        w.tried.insert(node);
        if w.asked.is_empty() {
            self.queue.push_front(chunk);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(i: u8) -> NodeId {
        NodeId([i; 32])
    }
    fn chunks(count: u32) -> Vec<Hash> {
        (0..count).map(|i| Hash::of(&i.to_le_bytes())).collect()
    }
    const FAST: Outcome = Outcome::Came { after: Duration::from_millis(5) };

    const NOW: Timestamp = Timestamp(1_000);
    const LATER: Timestamp = Timestamp(10_000);

    /// Requests that are due at `now`.
    fn due_at(t: &mut Transfer, now: Timestamp) -> Vec<(NodeId, Hash)> {
        std::iter::from_fn(|| t.poll_request(now)).collect()
    }
    fn due(t: &mut Transfer) -> Vec<(NodeId, Hash)> {
        due_at(t, NOW)
    }

    #[test]
    fn work_spreads_over_the_sources_and_stays_within_the_bounds() {
        let mut t = Transfer::new(chunks(100), (1..=4).map(n));
        let first = due(&mut t);
        assert_eq!(first.len(), 16);
        for i in 1..=4 {
            assert_eq!(first.iter().filter(|(node, _)| *node == n(i)).count(), 4);
        }
        let (mut asked, mut requests) = (first, 16);
        while let Some((node, chunk)) = asked.pop() {
            assert!(t.handle(node, chunk, FAST), "{chunk} came twice");
            let more = due(&mut t);
            requests += more.len();
            asked.extend(more);
            assert!(t.in_flight() <= IN_FLIGHT_MAX && asked.len() == t.in_flight());
        }
        assert!(t.is_done());
        assert_eq!(requests, 100, "nothing is asked for twice while all answer");
    }

    #[test]
    fn a_source_that_never_answers_holds_nothing_up() {
        let mut t = Transfer::new(chunks(20), [n(1), n(2)]);
        let mut open = due(&mut t);
        let mut now = NOW;
        loop {
            if let Some(at) = open.iter().position(|(node, _)| *node == n(2)) {
                let (node, chunk) = open.remove(at);
                t.handle(node, chunk, FAST);
            } else if let Some(next) = t.poll_timeout(now) {
                now = next;
            } else {
                break;
            }
            open.extend(due_at(&mut t, now));
        }
        assert!(t.is_done(), "the other source was asked for what the silent one owed");
        assert!(now.since(NOW) < Duration::from_secs(1), "{now:?}");
    }

    #[test]
    fn a_third_source_is_asked_while_two_are_silent() {
        let mut t = Transfer::new(chunks(1), (1..=3).map(n));
        let asked = [1000, 2000, 3999, 4000].map(|ms| t.poll_request(Timestamp(ms)).map(|(node, _)| node));
        assert_eq!(asked, [Some(n(1)), Some(n(2)), None, Some(n(3))]);
    }

    #[test]
    fn the_only_source_is_asked_again_for_a_lost_chunk() {
        let mut t = Transfer::new(chunks(1), [n(1)]);
        let asked = [1000, 2999, 3000, 6999, 7000, 15_000, 60_000].map(|ms| t.poll_request(Timestamp(ms)).is_some());
        assert_eq!(asked, [true, false, true, false, true, true, false]);
        assert!(!t.handle(n(1), chunks(1)[0], Outcome::Failed) && t.handle(n(1), chunks(1)[0], FAST) && t.is_done());

        let mut t = Transfer::new(chunks(2), [n(1)]);
        let first = due(&mut t);
        assert_eq!(due_at(&mut t, LATER), [], "two chunks may share a thin link");
        t.handle(n(1), first[1].1, FAST);
        assert_eq!(due_at(&mut t, LATER), [first[0]]);
    }

    #[test]
    fn a_wrong_chunk_ends_with_its_source_and_is_asked_of_another() {
        let mut t = Transfer::new(chunks(1), [n(1), n(2)]);
        let (first, chunk) = t.poll_request(NOW).unwrap();
        assert_eq!(t.poll_request(NOW), None);
        let second = t.poll_request(LATER).unwrap();
        assert_eq!((second.1, second.0 != first), (chunk, true), "it is overdue: the other is asked too");
        assert!(!t.handle(first, chunk, Outcome::Wrong));
        assert_eq!((t.poll_request(LATER), t.poll_timeout(Timestamp(u64::MAX))), (None, None));
        assert!(t.handle(second.0, chunk, FAST));
        assert!(t.is_done());
    }

    #[test]
    fn without_a_source_left_it_is_stuck_and_says_at_which_chunk() {
        let mut t = Transfer::new(chunks(2), [n(1)]);
        for (node, chunk) in due(&mut t) {
            t.handle(node, chunk, Outcome::Lacks);
        }
        assert_eq!((t.poll_request(LATER), t.in_flight(), t.is_done()), (None, 0, false));
        assert!(t.a_missing_chunk().is_some());
        assert_eq!(Transfer::new(chunks(1), []).poll_request(NOW), None);
    }

    #[test]
    fn two_failures_in_a_row_end_with_a_source_and_one_does_not() {
        let mut t = Transfer::new(chunks(30), [n(1), n(2)]);
        let ask = |t: &mut Transfer, node| due(t).into_iter().filter(|(n, _)| *n == node).collect::<Vec<_>>();
        let of_1 = ask(&mut t, n(1));
        t.handle(n(1), of_1[0].1, Outcome::Failed);
        t.handle(n(1), of_1[1].1, FAST);
        t.handle(n(1), of_1[2].1, Outcome::Failed);
        t.handle(n(1), of_1[3].1, FAST);
        assert!(!ask(&mut t, n(1)).is_empty());
        let mut t = Transfer::new(chunks(30), [n(1), n(2)]);
        for (node, chunk) in ask(&mut t, n(1)) {
            t.handle(node, chunk, Outcome::Failed);
        }
        assert!(ask(&mut t, n(1)).is_empty());
    }

    #[test]
    fn a_distant_source_is_asked_for_several_chunks_at_once() {
        let mut t = Transfer::new(chunks(100), [n(1)]);
        for _ in 0..5 {
            for (node, chunk) in due(&mut t) {
                t.handle(node, chunk, Outcome::Came { after: Duration::from_millis(1200) });
            }
        }
        assert_eq!(due(&mut t).len(), PER_SOURCE_MAX);
    }

    #[test]
    fn limits_follow_the_time_that_chunks_take() {
        let mut t = Transfer::new(chunks(30), [n(1)]);
        assert_eq!(t.limit(), Duration::from_secs(60));
        let asked = due(&mut t);
        t.handle(n(1), asked[0].1, FAST);
        assert_eq!(t.limit(), LIMIT_MIN);
        let mut t = Transfer::new(chunks(30), [n(1)]);
        for (node, chunk) in due(&mut t) {
            t.handle(node, chunk, Outcome::Came { after: Duration::from_secs(6) });
        }
        assert_eq!(t.limit(), Duration::from_secs(48));
    }

    #[test]
    fn a_small_transfer_gives_up_on_a_silent_source_sooner() {
        let first_limit = |count| Transfer::new(chunks(count), [n(1)]).limit().as_secs();
        assert_eq!([1, 2, 3, 4].map(first_limit), [30, 30, 45, 60]);
    }

    #[test]
    fn equal_chunks_are_fetched_once() {
        let chunk = Hash::of(b"x");
        let mut t = Transfer::new([chunk, chunk], [n(1)]);
        assert_eq!(due(&mut t), [(n(1), chunk)]);
        assert!(t.handle(n(1), chunk, FAST));
        assert!(t.is_done());
    }
}
