//! The rate at which a relay passes bytes on, for all circuits together.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Time for which a relay that was silent may go faster.
const BURST: Duration = Duration::from_millis(100);
/// Heartbeats, acknowledgements and the like: whoever has no more to say need not wait for others' transfers.
const SMALL_LEN_BYTES: usize = 2 << 10;
/// Small pieces wait too when they alone are more than the rate.
const DEBT_MAX: Duration = Duration::from_millis(500);

/// The status says for so long that the rate has held a transfer back.
const LIMIT_SHOWN_FOR: Duration = Duration::from_mins(1);

/// Spaces out pieces of data, so that they keep to a rate.
#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_s: AtomicU64,
    /// The time at which all that was let through will have been sent at the rate.
    sent_at: Mutex<Option<Instant>>,
    /// The last time that a long piece had to wait.
    waited_at: Mutex<Option<Instant>>,
    /// Long pieces wait in a queue, so that all circuits have the same share.
    turn: tokio::sync::Mutex<()>,
}

impl Pace {
    pub(super) fn new(bytes_per_s: u64) -> Self {
        Self {
            bytes_per_s: AtomicU64::new(bytes_per_s),
            sent_at: Mutex::default(),
            waited_at: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn set(&self, bytes_per_s: u64) {
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    pub(super) fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s.load(Ordering::Relaxed)
    }

    /// Waits until `len` more bytes may be sent.
    pub(super) async fn take(&self, len: usize) {
        if len <= SMALL_LEN_BYTES {
            let free = self.count(len);
            if free.saturating_duration_since(Instant::now()) < DEBT_MAX {
                return;
            }
            return sleep_until(free).await;
        }
        let _turn = self.turn.lock().await;
        let (leaves_at, now) = (self.count(len), Instant::now());
        if leaves_at > now {
            *self.waited_at.lock() = Some(now);
        }
        sleep_until(leaves_at).await;
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.waited_at.lock().is_some_and(|at| at.elapsed() < LIMIT_SHOWN_FOR)
    }

    /// Counts `len` bytes, and returns when they may leave.
    fn count(&self, len: usize) -> Instant {
        let now = Instant::now();
        let rate = self.bytes_per_s().max(1);
        let takes = Duration::from_micros(u64::try_from(len).unwrap_or(u64::MAX).saturating_mul(1_000_000) / rate);
        let mut sent_at = self.sent_at.lock();
        let at = sent_at.unwrap_or(now).max(now.checked_sub(BURST).unwrap_or(now));
        *sent_at = Some(at + takes);
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn circuits_share_the_rate_and_small_pieces_do_not_wait() {
        let pace = Arc::new(Pace::new(100_000));
        let start = Instant::now();
        let carry = |pieces: usize| {
            let pace = Arc::clone(&pace);
            tokio::spawn(async move {
                for _ in 0..pieces {
                    pace.take(10_000).await;
                }
                start.elapsed()
            })
        };
        let (a, b) = (carry(50), carry(50));
        tokio::time::sleep(Duration::from_secs(1)).await;
        let asked = Instant::now();
        pace.take(100).await;
        assert!(asked.elapsed() < Duration::from_millis(1), "{:?}", asked.elapsed());
        // A million bytes at 100 kB/s.
        let (a, b) = (a.await.unwrap(), b.await.unwrap());
        assert!(a.abs_diff(b) < Duration::from_millis(300), "equal shares: {a:?}, {b:?}");
        assert!(a.max(b).abs_diff(Duration::from_secs(10)) < Duration::from_millis(500), "{a:?} {b:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn many_small_pieces_keep_to_the_rate_as_well() {
        let (pace, start) = (Pace::new(100_000), Instant::now());
        for _ in 0..1000 {
            pace.take(1_000).await;
        }
        assert!(start.elapsed() > Duration::from_secs(9), "{:?}", start.elapsed());
    }
}
