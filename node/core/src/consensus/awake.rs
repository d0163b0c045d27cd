//! A stopwatch that leaves out the time in which the process was suspended.

use std::time::Duration;
use tokio::time::Instant;

/// A running node reads the stopwatch more often than this, even while a survey waits for its timeout.
const SUSPENDED_FROM: Duration = Duration::from_secs(8);

/// The monotonic clock goes on during SIGSTOP, and on some systems during sleep. A node that wakes has not waited for
/// anybody in that time.
#[derive(Debug)]
pub(super) struct AwakeStopwatch {
    elapsed: Duration,
    read_at: Instant,
}

impl AwakeStopwatch {
    pub(super) fn start() -> Self {
        Self { elapsed: Duration::ZERO, read_at: Instant::now() }
    }

    pub(super) fn elapsed(&mut self) -> Duration {
        let now = Instant::now();
        let gap = now - std::mem::replace(&mut self.read_at, now);
        if gap < SUSPENDED_FROM {
            self.elapsed += gap;
        }
        self.elapsed
    }
}
