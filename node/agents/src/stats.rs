//! Counters of a runner.

use crate::cause::AbortCause;
use parking_lot::Mutex;
use starling_protocol::cause::Cause;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Counters of a [`crate::Runner`], since it was made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunnerStats {
    /// Episodes taken from the host and given to a program.
    pub started: u64,
    /// Episodes whose end was accepted, and whose agent did not fail.
    pub ended: u64,
    /// Episodes that failed or were given up, by [`AbortCause::label`].
    pub aborted: BTreeMap<&'static str, u64>,
    /// Most episodes at once, at present.
    pub slots: usize,
    /// Episodes that a program runs now.
    pub running: usize,
    /// Episodes whose end the host has not accepted yet.
    pub ending: usize,
    /// When the oldest of these ended.
    pub ending_since: Option<Instant>,
    /// Worker processes that had to be replaced.
    pub worker_restarts: u64,
    /// Why the host gives fewer episodes than there are free slots; `None` while it gives enough.
    pub wait: Option<String>,
    /// Failures of the program since an episode's end was accepted.
    pub failed_in_a_row: u64,
    /// The newest failure of the program, in full, with the length of its slot's pause.
    pub last_failure: Option<Cause>,
    /// The slot of that failure and its pause, if it pauses.
    pub last_failure_pause: Option<(usize, Duration)>,
}

#[derive(Debug, Default)]
pub(crate) struct StatsCell(Mutex<RunnerStats>);

impl StatsCell {
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut RunnerStats) -> T) -> T {
        change(&mut self.0.lock())
    }

    pub(crate) fn aborted(&self, cause: &AbortCause) {
        self.update(|s| *s.aborted.entry(cause.label()).or_default() += 1);
    }
}
