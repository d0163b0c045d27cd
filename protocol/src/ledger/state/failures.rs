//! Failed episodes, for the status: an agent that fails all of them is reported from the first on, and one that fails
//! now and then only as a share. A job whose episodes fail must not look like one that waits.

use crate::cause::Cause;
use crate::episode::EpisodeEnd;
use crate::ids::{NodeId, TaskRef};
use crate::step::EndCounts;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Newest episodes from which the usual share of failures is taken.
const RECENT_MAX: usize = 64;
/// A row of failures is reported when the usual share would cause it by chance less often than this.
const CHANCE_MAX: f64 = 1e-3;
/// Longest cause that is kept. A client sends at most 2 KiB of a program's output, and a reason; but it may send
/// anything.
const FULL_CAUSE_LEN_BYTES_MAX: usize = 4 << 10;
/// Fewest episodes from which a share is reported. A share below a tenth is not reported either.
const SHARE_OF_MIN: usize = 20;
/// After so many accepted episodes without a failure between them the cause is mended, and no share is reported.
const MENDED_AFTER: usize = 16;

/// An episode that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FailedEpisode {
    /// Name of the task's set.
    pub set: String,
    /// The `id` of the task's line.
    pub task: String,
    /// The gist of the cause, in one line.
    pub cause: String,
    /// The cause as the client sent it, with the end of the program's standard error.
    pub full_cause: String,
    /// The node that ran the episode.
    pub client: NodeId,
    /// The time at which the leader heard of the failure.
    pub at_ms: Timestamp,
}

/// Episodes that failed one after the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Failures {
    /// Failures since the last accepted episode.
    pub count: u64,
    /// The newest of these failures.
    pub newest: FailedEpisode,
}

/// The share of episodes that fail while others are accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FailingShare {
    /// Failed episodes among the newest [`FailingShare::of`].
    pub failed: usize,
    /// The number of newest episodes that the share is taken from.
    pub of: usize,
    /// The newest failure among them.
    pub newest: FailedEpisode,
}

/// Results of the newest episodes.
#[derive(Debug, Default)]
pub(crate) struct EpisodeOutcomes {
    /// Whether each episode failed, up to the last accepted one, oldest first.
    recent: VecDeque<bool>,
    /// Failures since the last accepted episode.
    in_a_row: u64,
    newest: Option<FailedEpisode>,
    /// The failures of training episodes that no step has reported yet.
    training_failures: EndCounts,
}

impl EpisodeOutcomes {
    pub(crate) fn count_training_failure(&mut self, end: EpisodeEnd) {
        *self.training_failures.entry(end).or_default() += 1;
    }

    pub(crate) fn take_training_failures(&mut self) -> EndCounts {
        std::mem::take(&mut self.training_failures)
    }

    /// Whether an agent's crash with this end is reported. One at a limit shows neither that the agent works nor that it is
    /// broken, but a token limit may cut off every answer, and would then hide an agent that always crashes.
    pub(crate) fn is_failure(&self, end: EpisodeEnd) -> bool {
        end.is_failure() || (end == EpisodeEnd::MaxTokens && self.recent.is_empty())
    }

    pub(crate) fn note_accepted(&mut self) {
        let failed = usize::try_from(self.in_a_row).map_or(RECENT_MAX, |n| n.min(RECENT_MAX));
        self.in_a_row = 0;
        self.recent.extend(std::iter::repeat_n(true, failed).chain([false]));
        let surplus = self.recent.len().saturating_sub(RECENT_MAX);
        self.recent.drain(..surplus);
    }

    pub(crate) fn note_failed(&mut self, now: Timestamp, client: NodeId, task: TaskRef, cause: &Cause) {
        self.in_a_row += 1;
        let mut full_cause = cause.to_string();
        full_cause.truncate(full_cause.floor_char_boundary(FULL_CAUSE_LEN_BYTES_MAX));
        self.newest =
            Some(FailedEpisode { set: task.set, task: task.id, cause: cause.gist(), full_cause, client, at_ms: now });
    }

    /// The failures since the last accepted episode, once they are more than chance.
    pub(crate) fn failures(&self) -> Option<Failures> {
        let newest = self.newest.clone().filter(|_| self.is_broken())?;
        Some(Failures { count: self.in_a_row, newest })
    }

    /// The share of episodes that fail while others are accepted, if it is a tenth or more.
    pub(crate) fn failing_share(&self) -> Option<FailingShare> {
        let failed = self.recent.iter().filter(|failed| **failed).count();
        let of = self.recent.len();
        let do_failures_go_on = self.recent.iter().rev().take(MENDED_AFTER).any(|failed| *failed);
        let is_reported = do_failures_go_on && of >= SHARE_OF_MIN && failed * 10 >= of && !self.is_broken();
        let newest = self.newest.clone().filter(|_| is_reported)?;
        Some(FailingShare { failed, of, newest })
    }

    /// Whether the failures since the last accepted episode are more than bad luck. Before the first accepted episode
    /// one failure is enough.
    fn is_broken(&self) -> bool {
        let failed = self.recent.iter().filter(|failed| **failed).count();
        let usual = (failed + 1) as f64 / (self.recent.len() + 2) as f64;
        let in_a_row = i32::try_from(self.in_a_row).unwrap_or(i32::MAX);
        in_a_row > 0 && (self.recent.is_empty() || usual.powi(in_a_row) < CHANCE_MAX)
    }
}
