//! How long a server waits before it starts an engine or a trainer that has failed.

use std::time::Duration;
use tokio::time::Instant;

/// The pause after a first failure; it doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A failure counts as a first one after so long without any. A large model takes minutes to load and to fail.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(1800);

/// Failures of an engine or a trainer in a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failures {
    pub(super) why: String,
    pause: Duration,
    last: Instant,
}

impl Failures {
    /// The `former` ones and one more.
    pub(super) fn after(former: Option<Self>, why: String, now: Instant) -> Self {
        let recent = former.filter(|former| now - former.last < FORGOTTEN_AFTER);
        Self { why, pause: recent.map_or(PAUSE_FIRST, |former| (2 * former.pause).min(PAUSE_MAX)), last: now }
    }

    pub(super) fn retry_at(&self) -> Instant {
        self.last + self.pause
    }

    pub(super) fn describe(&self, what: &str) -> String {
        format!("the {what} has failed, and is restarted after {:?}: {}", self.pause, self.why)
    }

    /// Why a new trainer still has to wait.
    pub(super) fn trainer_pause(&self) -> Option<String> {
        (Instant::now() < self.retry_at()).then(|| self.describe("trainer"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_double_up_to_a_limit_and_begin_anew_after_a_quiet_time() {
        let mut failures = None;
        let mut fail = || {
            let next = Failures::after(failures.take(), "it died".into(), Instant::now());
            (failures.insert(next).retry_at() - Instant::now()).as_millis() / 500
        };
        let pauses: Vec<_> = (0..12).map(|_| fail()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600], "in half seconds");
        tokio::time::advance(FORGOTTEN_AFTER).await;
        assert_eq!(fail(), 1);
        tokio::time::advance(PAUSE_FIRST).await;
        assert_eq!(failures.unwrap().trainer_pause(), None);
    }
}
