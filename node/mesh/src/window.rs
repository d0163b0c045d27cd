//! How many bytes of long messages may be under way on a relayed connection.
//!
//! All streams of a circuit leave in one queue, which the relay empties at its own rate, and the buffers on the way hold
//! megabytes. A heartbeat behind them would come many seconds late. So long messages are sent in strides, each with a
//! probe that waits in the same queue, and only a few probes may be unanswered. Their delay sets the length of a stride,
//! as in delay-based congestion control (FAST TCP, LEDBAT): the relay stays busy, and its queue short.

use crate::upload::PIECE_LEN_BYTES;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// Strides under way: while the probe of one comes back, the others keep the relay busy.
const STRIDES: usize = 4;
/// The shortest stride, and the first: all together take 65 ms of a relay's least rate.
const STRIDE_LEN_BYTES_MIN: usize = 8 << 10;
/// All together carry 100 Mbit/s over a round trip of 300 ms.
const STRIDE_LEN_BYTES_MAX: usize = 1 << 20;
/// A message with no more than this left, as a rollout is, waits for one piece of the longer ones, however many they are.
const SHORT_LEN_BYTES: usize = 64 << 10;
/// How long a message should wait in the queue.
const TARGET: Duration = Duration::from_millis(200);
/// A probe without an answer frees its stride after this time.
const PROBE_LIMIT: Duration = Duration::from_secs(10);

/// Sends a probe through the circuit, and tells whether it was answered.
type Probe = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// The window of one relayed connection, for what this node sends.
pub(crate) struct Window {
    probe: Probe,
    /// Longer messages take turns here first.
    longer: tokio::sync::Mutex<()>,
    /// Bytes left of the current stride. The lock is fair, so messages take turns.
    left: tokio::sync::Mutex<usize>,
    strides: Arc<Semaphore>,
    measured: Arc<Mutex<Measured>>,
}

struct Measured {
    stride_len_bytes: usize,
    /// The shortest round trip so far. It is never forgotten: each side would take the other's queue for the way, and
    /// add its own.
    base: Option<Duration>,
}

impl Measured {
    /// Heeds the round trip of the probe of a stride of `len` bytes. A window that was not full has shown nothing about
    /// a larger one.
    fn heed(&mut self, len: usize, was_full: bool, round_trip: Duration) {
        let base = self.base.map_or(round_trip, |base| base.min(round_trip));
        self.base = Some(base);
        let fits = len as u128 * (base + TARGET).as_micros() / round_trip.as_micros().max(1);
        let most = if was_full { 2 * len } else { self.stride_len_bytes };
        let fits = usize::try_from(fits).unwrap_or(usize::MAX).min(most);
        self.stride_len_bytes = fits.clamp(STRIDE_LEN_BYTES_MIN, STRIDE_LEN_BYTES_MAX);
    }
}

impl Window {
    pub(crate) fn new(probe: Probe) -> Self {
        let measured = Arc::new(Mutex::new(Measured { stride_len_bytes: STRIDE_LEN_BYTES_MIN, base: None }));
        let (longer, left) = Default::default();
        Self { probe, longer, left, strides: Arc::new(Semaphore::new(STRIDES)), measured }
    }

    /// Waits until a piece of the `len` bytes that are left of a message may be sent, and returns its length. Cancel-safe.
    pub(crate) async fn take(&self, len: usize) -> usize {
        let _turn = if len > SHORT_LEN_BYTES { Some(self.longer.lock().await) } else { None };
        let mut left = self.left.lock().await;
        if *left == 0 {
            *left = self.next_stride().await;
        }
        let taken = len.min(PIECE_LEN_BYTES).min(*left);
        *left -= taken;
        taken
    }

    /// The probe goes ahead of its stride, so a stream that the peer does not read holds up no other.
    async fn next_stride(&self) -> usize {
        let was_full = self.strides.available_permits() == 0;
        // The semaphore is never closed, so this cannot fail.
        let stride = Arc::clone(&self.strides).acquire_owned().await;
        let (measured, probe, sent) = (Arc::clone(&self.measured), (self.probe)(), Instant::now());
        let len = measured.lock().stride_len_bytes;
        tokio::spawn(async move {
            if timeout(PROBE_LIMIT, probe).await.unwrap_or(false) {
                measured.lock().heed(len, was_full, sent.elapsed());
            }
            drop(stride);
        });
        len
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// A queue that is emptied at a rate, and a way behind it.
    struct Circuit {
        bytes_per_s: f64,
        round_trip: Duration,
        empty_at: Instant,
    }

    fn window_of(bytes_per_s: f64, round_trip_ms: u64) -> (Window, Arc<Mutex<Circuit>>) {
        let round_trip = Duration::from_millis(round_trip_ms);
        let circuit = Arc::new(Mutex::new(Circuit { bytes_per_s, round_trip, empty_at: Instant::now() }));
        let probed = Arc::clone(&circuit);
        let window = Window::new(Box::new(move || {
            let circuit = probed.lock();
            tokio::time::sleep_until(circuit.empty_at.max(Instant::now()) + circuit.round_trip).map(|()| true).boxed()
        }));
        (window, circuit)
    }

    /// Sends for ten seconds; returns the share of the rate that was used, and the longest queue.
    async fn send(window: &Window, circuit: &Mutex<Circuit>) -> (f64, Duration) {
        let (start, mut busy, mut queue) = (Instant::now(), Duration::ZERO, Duration::ZERO);
        while start.elapsed() < Duration::from_secs(10) {
            let len = window.take(16 << 10).await;
            let mut circuit = circuit.lock();
            let takes = Duration::from_secs_f64(len as f64 / circuit.bytes_per_s);
            circuit.empty_at = circuit.empty_at.max(Instant::now()) + takes;
            busy += takes;
            queue = queue.max(circuit.empty_at - Instant::now());
        }
        (busy.div_duration_f64(start.elapsed()), queue)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_and_fast_relays_near_and_far_are_kept_busy_with_a_short_queue() {
        for (bytes_per_s, round_trip_ms) in [(125e3, 20), (500e3, 1), (500e3, 200), (12.5e6, 1), (12.5e6, 100)] {
            let (window, circuit) = window_of(bytes_per_s, round_trip_ms);
            let (used, queue) = send(&window, &circuit).await;
            let reported =
                format!("{bytes_per_s} bytes/s, {round_trip_ms} ms: {used} of the rate, a queue of {queue:?}");
            assert!(used > 0.85 && queue < 3 * TARGET, "{reported}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_its_share_of_the_relay() {
        let (window, circuit) = window_of(5e6, 10);
        send(&window, &circuit).await;
        for bytes_per_s in [500e3, 5e6] {
            circuit.lock().bytes_per_s = bytes_per_s;
            send(&window, &circuit).await;
            let (used, queue) = send(&window, &circuit).await;
            assert!(used > 0.85 && queue < 3 * TARGET, "{bytes_per_s} bytes/s: {used}, {queue:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_trickle_opens_no_window_for_a_flood() {
        let (window, circuit) = window_of(500e3, 10);
        for _ in 0..1000 {
            window.take(8 << 10).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let (_, queue) = send(&window, &circuit).await;
        assert!(queue < 3 * TARGET, "{queue:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_message_does_not_wait_for_each_of_many_chunks() {
        let round_trip = Duration::from_secs(1);
        let window = Window::new(Box::new(move || tokio::time::sleep(round_trip).map(|()| true).boxed()));
        let chunks = futures::future::join_all((0..64).map(|_| window.take(1 << 20)));
        let short = async {
            let start = Instant::now();
            window.take(SHORT_LEN_BYTES).await;
            start.elapsed()
        };
        let (_, waited) = tokio::join!(biased; chunks, short);
        assert!(waited <= round_trip, "{waited:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn probes_that_nobody_answers_stop_nothing_for_ever() {
        let (window, start) = (Window::new(Box::new(|| std::future::pending().boxed())), Instant::now());
        for _ in 0..=STRIDES {
            window.take(usize::MAX).await;
        }
        assert_eq!(start.elapsed(), PROBE_LIMIT);
    }
}
