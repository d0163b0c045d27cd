//! The highest rate that was sustained, from which the share for relaying and the minimum rate of a window follow.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A rate counts that was kept for so long: what fits into buffers leaves at any rate.
const WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Uplink {
    sent: AtomicU64,
    /// The window's begin, and the fastest of the former ones in bytes a second.
    best: Mutex<(Option<Instant>, u64)>,
}

impl Uplink {
    /// Counts bytes that were sent.
    pub(crate) fn count(&self, len: usize) {
        self.sent.fetch_add(u64::try_from(len).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Ends the window if it is over. Returns the fastest so far, in bytes a second.
    pub(crate) fn look(&self, now: Instant) -> u64 {
        let mut best = self.best.lock();
        let lasted = now.saturating_duration_since(*best.0.get_or_insert(now));
        if lasted >= WINDOW {
            let millis = u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX);
            let rate = self.sent.swap(0, Ordering::Relaxed).saturating_mul(1000) / millis;
            *best = (Some(now), best.1.max(rate));
        }
        best.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fastest_window_counts() {
        let (uplink, mut at) = (Uplink::default(), Instant::now());
        assert_eq!(uplink.look(at), 0);
        for (sent, best) in [(1_000_000, 100_000), (30_000_000, 3_000_000), (5, 3_000_000)] {
            uplink.count(sent);
            at += WINDOW;
            assert_eq!(uplink.look(at), best);
        }
    }
}
