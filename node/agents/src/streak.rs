//! A program's failures in a row, and its slot's pauses after them.

use crate::slot::Shared;
use starling_protocol::cause::Cause;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// First pause after the program failed twice in a row in a slot; doubles.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A weak model makes a good agent fail often, so such failures cause pauses only after so many in a row in all slots.
const OF_MODEL_MAX: u64 = 32;

/// Pause after `failures` in a row. The first failure costs none: programs do crash.
fn pause(failures: u32) -> Duration {
    match failures {
        0 | 1 => Duration::ZERO,
        n => PAUSE_MAX.min(PAUSE_MIN * 2u32.pow((n - 2).min(10))),
    }
}

/// A program's failures since its last success in a slot. The ends of its episodes share it with the slot: an episode
/// only counts as a success when its end is accepted, and by then the slot may run the next one.
#[derive(Clone, Debug)]
pub(crate) struct Streak {
    slot: usize,
    shared: Arc<Shared>,
    failures: watch::Sender<u32>,
}

impl Streak {
    pub(crate) fn new(slot: usize, shared: Arc<Shared>) -> Self {
        Self { slot, shared, failures: watch::Sender::new(0) }
    }

    /// Ends the streak, as an episode of the program was a success.
    pub(crate) fn end(&self) {
        self.failures.send_replace(0);
        self.shared.stats.update(|s| s.failed_in_a_row = 0);
    }

    /// Counts a failure of the program, which is logged, and shown by `status`.
    pub(crate) fn add(&self, failure: Cause) {
        let mut in_a_row = 0;
        self.failures.send_modify(|failures| {
            *failures = failures.saturating_add(1);
            in_a_row = *failures;
        });
        self.show(failure, in_a_row);
    }

    /// The same for a failure that the model may have caused.
    pub(crate) fn add_of_model(&self, failure: Cause) {
        if self.shared.stats.update(|s| s.failed_in_a_row) >= OF_MODEL_MAX {
            self.add(failure);
        } else {
            self.show(failure, 1);
        }
    }

    fn show(&self, failure: Cause, in_a_row: u32) {
        let (slot, pause, text) = (self.slot, pause(in_a_row), failure.to_string());
        let new = {
            let mut logged = self.shared.logged.lock();
            std::mem::replace(&mut *logged, text.clone()) != text
        };
        if new {
            tracing::warn!(slot, in_a_row, ?pause, "{text}");
        } else {
            tracing::debug!(slot, in_a_row, ?pause, "{text}");
        }
        self.shared.stats.update(|s| {
            s.failed_in_a_row += 1;
            s.last_failure = Some(failure);
            s.last_failure_pause = (!pause.is_zero()).then_some((slot, pause));
        });
    }

    /// Returns after the pause for the failures so far, or once a pending end is accepted.
    pub(crate) async fn pause(&self) {
        let mut failures = self.failures.subscribe();
        let pause = pause(*failures.borrow());
        if !pause.is_zero() {
            // `wait_for` fails when the sender is gone, and `self` has it.
            let _over_or_a_success = timeout(pause, failures.wait_for(|failures| *failures == 0)).await;
        }
    }
}
