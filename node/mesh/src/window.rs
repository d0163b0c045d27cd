//! How many bytes of long messages may be under way to a peer in another network.
//!
//! A home router and a relay both queue what they cannot send at once, and heartbeats and the household's other traffic
//! wait in the same queue. So long messages are sent in strides, each with a probe, and only a few probes may be
//! unanswered. Their delay sets the length of a stride, as in delay-based congestion control (FAST TCP, LEDBAT): the
//! link stays busy, and its queue short. Other traffic that fills the queue pushes the window down to a minimum rate.

use crate::uplink::Uplink;
use crate::upload::PIECE_LEN_BYTES;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

/// Strides under way: while the probe of one comes back, the others keep the link busy.
const STRIDES: usize = 4;
/// The first stride, the shortest, and the longest. Four of the longest carry 440 Mbit/s over a round trip of 300 ms.
const STRIDE_BYTES_FIRST: f64 = 16_384.0;
const STRIDE_BYTES_MIN: f64 = 2048.0;
const STRIDE_BYTES_MAX: f64 = 4_194_304.0;
/// Every stride is this much longer than its delay permits, so that windows with one queue approach equal rates.
const STRIDE_BYTES_ADDED: f64 = 1024.0;
/// A stride leaves in at least this many pieces, which are spread over its time.
const PIECES: usize = 8;
/// On a long path there are more pieces, so that each takes the link this long. A probe waits behind one piece, which must
/// not look like a queue.
const PIECE_TIME_MS: usize = 5;
const PIECE_LEN_BYTES_MIN: usize = 2 << 10;
/// Timers come late, so pieces may catch up on this much time.
const CATCH_UP: Duration = Duration::from_millis(5);
/// A message up to this length, as most rollouts are, goes before the longer ones.
const SHORT_LEN_BYTES: usize = 64 << 10;
/// How long a packet should wait in the queue.
const TARGET: Duration = Duration::from_millis(40);
/// The shortest of this many probes counts, because a lost packet delays one without any queue.
const PROBES_COMPARED: usize = 3;
/// A window grows by the first factor in a round trip while the queue is empty, and by the second once this many probes
/// in a row have found it so.
const GROWTH: (f64, f64) = (1.1, 1.5);
const EMPTY_PROBES: usize = 3 * STRIDES;
/// The minimum rate is this share of the highest rate that was sustained to the peer, and at least 1 Mbit/s. It is
/// divided among the peers to which the node sends at the time.
const RATE_SHARE_MIN: f64 = 0.25;
const BYTES_PER_S_MIN: f64 = 125_000.0;
/// A probe without an answer frees its stride after this time.
const PROBE_LIMIT: Duration = Duration::from_secs(10);

/// What a probe has measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probed {
    pub(crate) round_trip: Duration,
    /// The round trip without queues.
    pub(crate) shortest: Duration,
}

/// Sends a probe to the peer.
type Probe = Box<dyn Fn() -> BoxFuture<'static, Option<Probed>> + Send + Sync>;

/// A message's place in the order in which a window sends: short ones first, and each whole before the next. Chunks that
/// took turns would all arrive together, and the link would idle until the next requests came.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueuePosition {
    is_long: bool,
    number: u64,
}

/// The window for what this node sends to one peer.
pub(crate) struct Window {
    probe: Probe,
    /// The node's windows with strides under way.
    busy_windows: Arc<AtomicUsize>,
    sustained: Uplink,
    changed: Notify,
    state: Mutex<State>,
}

struct State {
    stride_bytes: f64,
    /// The length of the current stride, and what is left of it.
    current: (usize, usize),
    under_way: usize,
    next_piece_at: Instant,
    shortest: Duration,
    round_trips: [Duration; PROBES_COMPARED],
    /// Probes in a row that found the queue empty.
    empty_probes: usize,
    messages: u64,
    waiting: BTreeSet<QueuePosition>,
}

impl State {
    /// Heeds the probe of a stride of `len` bytes. A window that was not full has shown nothing about a larger one.
    fn heed(&mut self, len: usize, was_full: bool, probed: Probed, bytes_per_s_min: f64) {
        self.shortest = probed.shortest;
        self.round_trips.rotate_left(1);
        self.round_trips[PROBES_COMPARED - 1] = probed.round_trip;
        let round_trip = self.round_trips.into_iter().fold(probed.round_trip, Duration::min);
        let is_empty = round_trip < self.shortest + TARGET / 4;
        self.empty_probes = if is_empty { self.empty_probes.saturating_add(1) } else { 0 };
        let growth = match self.empty_probes {
            0 => 0.0,
            1..EMPTY_PROBES => GROWTH.0,
            _ => GROWTH.1,
        };
        let factor = (self.shortest + TARGET).div_duration_f64(round_trip).clamp(growth, 2.0);
        let fits = len as f64 * factor + STRIDE_BYTES_ADDED;
        let fits = if was_full { fits } else { fits.min(self.stride_bytes) };
        // Each stride follows from the fourth before it. Unless they are averaged, their lengths drift apart, and the long
        // ones fill the queue while the short ones leave the link idle.
        let fits = fits.midpoint(self.stride_bytes);
        let least = bytes_per_s_min * round_trip.as_secs_f64() / STRIDES as f64;
        self.stride_bytes = fits.max(least).clamp(STRIDE_BYTES_MIN, STRIDE_BYTES_MAX);
    }
}

/// Keeps a message among the waiting ones while it lives.
struct Waiting<'a>(&'a Window, QueuePosition);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.state.lock().waiting.remove(&self.1);
        self.0.changed.notify_waiters();
    }
}

impl Window {
    pub(crate) fn new(probe: Probe, busy_windows: Arc<AtomicUsize>) -> Self {
        let state = State {
            stride_bytes: STRIDE_BYTES_FIRST,
            current: (0, 0),
            under_way: 0,
            next_piece_at: Instant::now(),
            shortest: Duration::ZERO,
            round_trips: [Duration::MAX; PROBES_COMPARED],
            empty_probes: EMPTY_PROBES,
            messages: 0,
            waiting: BTreeSet::new(),
        };
        Self { probe, busy_windows, sustained: Uplink::default(), changed: Notify::new(), state: Mutex::new(state) }
    }

    /// The position of a new message of `len` bytes.
    pub(crate) fn enter(&self, len: usize) -> QueuePosition {
        let mut state = self.state.lock();
        state.messages += 1;
        QueuePosition { is_long: len > SHORT_LEN_BYTES, number: state.messages }
    }

    /// Waits until a piece of the `len` bytes that are left of a message may be sent, and returns its length. A message
    /// whose stream is blocked does not wait here, and so holds up no other. Cancel-safe.
    pub(crate) async fn take(self: &Arc<Self>, position: QueuePosition, len: usize) -> usize {
        self.state.lock().waiting.insert(position);
        let _waiting = Waiting(self, position);
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            match self.try_take(position, len) {
                Ok(taken) => return taken,
                Err(Some(at)) => sleep_until(at).await,
                Err(None) => changed.await,
            }
        }
    }

    /// Fails with the time of the next piece, or without one if something else has to happen first.
    fn try_take(self: &Arc<Self>, position: QueuePosition, len: usize) -> Result<usize, Option<Instant>> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if state.waiting.first() != Some(&position) || state.current.1 == 0 && state.under_way == STRIDES {
            return Err(None);
        }
        if state.next_piece_at > now {
            return Err(Some(state.next_piece_at));
        }
        if state.current.1 == 0 {
            self.begin_stride(&mut state);
        }
        let (stride, left) = state.current;
        let stride_ms = usize::try_from(state.shortest.as_millis()).unwrap_or(usize::MAX) / STRIDES;
        let pieces = PIECES.max(stride_ms / PIECE_TIME_MS);
        let taken = (stride / pieces).clamp(PIECE_LEN_BYTES_MIN, PIECE_LEN_BYTES).min(len).min(left);
        state.current.1 -= taken;
        let takes = state.shortest.mul_f64(taken as f64 / (STRIDES * stride) as f64);
        state.next_piece_at = state.next_piece_at.max(now.checked_sub(CATCH_UP).unwrap_or(now)) + takes;
        self.sustained.count(taken);
        Ok(taken)
    }

    /// The probe goes ahead of its stride, so a stream that the peer does not read holds up no other.
    fn begin_stride(self: &Arc<Self>, state: &mut State) {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is within its bounds")]
        let len = state.stride_bytes as usize;
        state.current = (len, len);
        state.under_way += 1;
        if state.under_way == 1 {
            self.busy_windows.fetch_add(1, Ordering::Relaxed);
        }
        // With an empty queue, the oldest probe returns just when the next stride is due.
        let (window, was_full) = (Arc::clone(self), state.under_way >= STRIDES - 1);
        tokio::spawn(async move {
            let probed = timeout(PROBE_LIMIT, (window.probe)()).await.ok().flatten();
            window.end_stride(len, was_full, probed);
        });
    }

    fn end_stride(&self, len: usize, was_full: bool, probed: Option<Probed>) {
        let highest = self.sustained.look(Instant::now().into_std()) as f64;
        let peers = self.busy_windows.load(Ordering::Relaxed).max(1) as f64;
        let mut state = self.state.lock();
        if let Some(probed) = probed {
            state.heed(len, was_full, probed, (RATE_SHARE_MIN * highest).max(BYTES_PER_S_MIN) / peers);
        }
        state.under_way -= 1;
        if state.under_way == 0 {
            self.busy_windows.fetch_sub(1, Ordering::Relaxed);
        }
        self.changed.notify_waiters();
    }
}

#[cfg(test)]
#[path = "window_tests.rs"]
mod tests;
