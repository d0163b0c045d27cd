//! The order in which this node's line carries chunks, and how fast it has been.
//!
//! A step may commit only when a second node has its weights, and all servers wait for them after that. On a thin line
//! they would share it with everything else that is copied. The optimizer's state, which nobody waits for, leaves chunk
//! by chunk with pauses, so that heartbeats do not queue behind it.

use parking_lot::{Mutex, MutexGuard};
use starling_protocol::Hash;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Manifest};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Steps whose weights go first: the newest, and the one before, which slow servers may still fetch.
const STEPS: usize = 2;
/// Longest wait of another chunk for weights.
const PATIENCE: Duration = Duration::from_secs(5);
/// Longest wait of a chunk that nobody waits for, well below the limit of its request.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// Part of the line's time that such chunks take: one in so many.
const LAST_SHARE: u32 = 2;
/// Rate of a line that was not measured yet, in bytes a second, for limits: 1 Mbit/s.
const RATE_MIN: f64 = 125e3;
/// Bytes that say something about the line.
const SAMPLE_MIN: u64 = 256 << 10;
/// Limits allow for a line that is so many times as slow as it was.
const SLOWER: f64 = 4.0;

#[derive(Debug)]
pub(super) struct Uplink(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Chunks of the newest steps' weights, newest last.
    first: VecDeque<BTreeSet<Hash>>,
    /// Chunks that nobody waits for.
    last: BTreeSet<Hash>,
    /// Time until which the line is likely to carry some of the first ones.
    busy: Instant,
    /// Time from which on one of the last may leave.
    last_leaves: Instant,
    /// Bytes a second; `None` until a step's weights were long enough.
    rate: Option<f64>,
    given_bytes: u64,
}

impl Default for Uplink {
    fn default() -> Self {
        let now = Instant::now();
        let state = State {
            first: VecDeque::new(),
            last: BTreeSet::new(),
            busy: now,
            last_leaves: now,
            rate: None,
            given_bytes: 0,
        };
        Self(Mutex::new(state))
    }
}

impl State {
    fn goes_first(&self, chunk: &Hash) -> bool {
        self.first.iter().any(|chunks| chunks.contains(chunk))
    }
}

#[expect(clippy::cast_precision_loss, reason = "lengths are far below 2^53")]
fn seconds(len_bytes: u64, rate: f64) -> Duration {
    Duration::try_from_secs_f64(len_bytes as f64 / rate).unwrap_or(Duration::MAX)
}

impl Uplink {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Lets the chunks of a new step's weights go before all others.
    pub(super) fn prefer(&self, chunks: BTreeSet<Hash>) {
        let mut state = self.lock();
        if state.first.back().is_some_and(|newest| chunks.is_subset(newest)) {
            return;
        }
        state.first.push_back(chunks);
        if state.first.len() > STEPS {
            state.first.pop_front();
        }
    }

    /// Whether `chunk` goes before others.
    pub(super) fn goes_first(&self, chunk: &Hash) -> bool {
        self.lock().goes_first(chunk)
    }

    /// Lets chunks that nobody waits for leave with pauses; those of an earlier call no longer do.
    pub(super) fn defer(&self, chunks: BTreeSet<Hash>) {
        self.lock().last = chunks;
    }

    /// Returns when `chunk` may leave.
    pub(super) async fn turn(&self, chunk: Hash) {
        let now = Instant::now();
        let wait = {
            let mut state = self.lock();
            let takes = state.rate.map_or(Duration::ZERO, |rate| seconds(CHUNK_LEN_BYTES as u64, rate)).min(PATIENCE);
            if state.goes_first(&chunk) {
                state.busy = state.busy.max(now) + takes;
                return;
            }
            let mut leaves = state.busy.clamp(now, now + PATIENCE);
            if state.last.contains(&chunk) {
                leaves = leaves.max(state.last_leaves).min(now + WAIT_MAX);
                state.last_leaves = leaves + takes * LAST_SHARE;
            }
            leaves - now
        };
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Notes a chunk that leaves.
    pub(super) fn note_given(&self, len_bytes: usize) {
        self.lock().given_bytes += len_bytes as u64;
    }

    /// Bytes of all chunks that have left so far.
    pub(super) fn given_bytes(&self) -> u64 {
        self.lock().given_bytes
    }

    /// Notes that a peer has got `manifest`, and all else that it asked for since `given_before`. Only weights tell the
    /// line's rate, as nothing else leaves as fast as it can.
    #[expect(clippy::cast_precision_loss, reason = "lengths are far below 2^53")]
    pub(super) fn note_copied(&self, manifest: &Manifest, given_before: u64, took: Duration) {
        let mut state = self.lock();
        let len_bytes = state.given_bytes - given_before;
        if len_bytes >= SAMPLE_MIN && manifest.chunks.first().is_some_and(|chunk| state.goes_first(chunk)) {
            let rate = len_bytes as f64 / took.as_secs_f64().max(1e-3);
            // A line that has become slower counts at once.
            state.rate = Some(state.rate.map_or(rate, |before| rate.min((before + rate) / 2.0)));
        }
    }

    /// Time within which a peer should have fetched `len_bytes` from here.
    pub(super) fn limit(&self, len_bytes: u64) -> Duration {
        let rate = self.lock().rate.map_or(RATE_MIN, |rate| rate / SLOWER);
        seconds(len_bytes, rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(seed: u8) -> Manifest {
        Manifest::of(&[seed; 10])
    }

    async fn waited(uplink: &Uplink, chunk: Hash) -> Duration {
        let since = Instant::now();
        uplink.turn(chunk).await;
        since.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn weights_go_first_and_others_wait_while_they_are_likely_on_the_line() {
        let uplink = Uplink::default();
        let (weights, other, state) = (manifest(1), manifest(2), manifest(3));
        uplink.prefer(weights.chunks.iter().copied().collect());
        uplink.defer(state.chunks.iter().copied().collect());
        uplink.note_given(10 << 20);
        uplink.note_copied(&weights, 0, Duration::from_secs(10));
        for chunk in [other.chunks[0], other.chunks[0], state.chunks[0]] {
            assert_eq!(waited(&uplink, chunk).await, Duration::ZERO, "the line is free");
        }
        assert_eq!(waited(&uplink, state.chunks[0]).await, Duration::from_secs(2), "every other second is left free");
        for _ in 0..3 {
            assert_eq!(waited(&uplink, weights.chunks[0]).await, Duration::ZERO);
        }
        assert_eq!(waited(&uplink, other.chunks[0]).await, Duration::from_secs(3), "three chunks at 1 MiB/s");
        for _ in 0..100 {
            uplink.turn(weights.chunks[0]).await;
        }
        assert_eq!(waited(&uplink, other.chunks[0]).await, PATIENCE, "and nobody waits for ever");
        uplink.prefer(other.chunks.iter().copied().collect());
        assert_eq!(waited(&uplink, other.chunks[0]).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn limits_follow_the_measured_rate() {
        let uplink = Uplink::default();
        assert_eq!(uplink.limit(125_000), Duration::from_secs(1), "1 Mbit/s until it is known");
        let (weights, other) = (manifest(1), manifest(2));
        uplink.prefer(weights.chunks.iter().copied().collect());
        uplink.note_given(1000);
        uplink.note_copied(&weights, 0, Duration::from_secs(60));
        uplink.note_given(10_000_000);
        uplink.note_copied(&other, 1000, Duration::from_secs(60));
        assert_eq!(uplink.limit(125_000), Duration::from_secs(1), "a few bytes say nothing, nor do others");
        uplink.note_copied(&weights, 1000, Duration::from_secs(1));
        assert_eq!(uplink.limit(10_000_000), Duration::from_secs(4));
        uplink.note_copied(&weights, 1000, Duration::from_secs(10));
        assert_eq!(uplink.limit(10_000_000), Duration::from_secs(40), "a slower line counts at once");
    }
}
