//! Failed episodes, for the status: an agent that fails all of them is reported from the first on, and one that fails
//! now and then only as a share. A job whose episodes fail must not look like one that waits.

use super::Ledger;
use super::gist::gist;
use super::leases::{Lease, LeaseTarget};
use crate::collection::no_task;
use crate::ids::{EpisodeId, NodeId, TaskRef};
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

// Released nodes send these causes as text alone, so the two markers belong to the wire format: never reword them.
/// Beginning of the cause with which a client gives back an episode whose simulator, website or database was away.
pub const ENVIRONMENT_UNAVAILABLE: &str = "environment unavailable: ";
/// Part of the cause with which a client gives back episodes of a deployed agent that it cannot unpack or start.
pub const CANNOT_BE_RUN: &str = " cannot be run here: ";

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
pub(super) struct Outcomes {
    /// Whether each episode failed, up to the last accepted one, oldest first.
    recent: VecDeque<bool>,
    /// Failures since the last accepted episode.
    in_a_row: u64,
    newest: Option<FailedEpisode>,
}

impl Outcomes {
    pub(super) fn note_accepted(&mut self) {
        let failed = usize::try_from(self.in_a_row).map_or(RECENT_MAX, |n| n.min(RECENT_MAX));
        self.in_a_row = 0;
        self.recent.extend(std::iter::repeat_n(true, failed).chain([false]));
        let surplus = self.recent.len().saturating_sub(RECENT_MAX);
        self.recent.drain(..surplus);
    }

    fn note_failed(&mut self, episode: FailedEpisode) {
        self.in_a_row += 1;
        self.newest = Some(episode);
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

impl Ledger {
    /// Failures since the last accepted episode, once they are more than chance.
    #[must_use]
    pub fn failures(&self) -> Option<Failures> {
        let newest = self.outcomes.newest.clone().filter(|_| self.outcomes.is_broken())?;
        Some(Failures { count: self.outcomes.in_a_row, newest })
    }

    /// The share of episodes that fail while others are accepted, where it is a tenth or more.
    #[must_use]
    pub fn failing_share(&self) -> Option<FailingShare> {
        let Outcomes { recent, newest, .. } = &self.outcomes;
        let (failed, of) = (recent.iter().filter(|failed| **failed).count(), recent.len());
        let goes_on = recent.iter().rev().take(MENDED_AFTER).any(|failed| *failed);
        let is_told = goes_on && of >= SHARE_OF_MIN && failed * 10 >= of && !self.outcomes.is_broken();
        let newest = newest.clone().filter(|_| is_told)?;
        Some(FailingShare { failed, of, newest })
    }

    /// Takes back an episode that its holder gives up, with the cause. `false` when the holder had no lease on it.
    pub fn handle_given_up(&mut self, holder: NodeId, episode: EpisodeId, cause: &str) -> bool {
        if cause.starts_with(ENVIRONMENT_UNAVAILABLE) || cause.contains(CANNOT_BE_RUN) {
            self.note_failed(holder, episode, cause);
        }
        self.handle_abort(holder, episode)
    }

    /// Notes that an episode of `holder` failed. A repeated report counts once.
    pub(super) fn note_failed(&mut self, holder: NodeId, episode: EpisodeId, cause: &str) {
        let Some(lease) = self.leases.get(&episode).filter(|l| l.holder == holder && !l.failed).cloned() else {
            return;
        };
        self.leases.update(&episode, |lease| lease.failed = true);
        let TaskRef { set, id: task, .. } = self.task_of(&lease).unwrap_or_else(no_task);
        let full_cause = cause[..cause.floor_char_boundary(FULL_CAUSE_LEN_BYTES_MAX)].to_owned();
        let (client, at_ms) = (holder, self.now);
        self.outcomes.note_failed(FailedEpisode { set, task, cause: gist(cause), full_cause, client, at_ms });
    }

    fn task_of(&self, lease: &Lease) -> Option<TaskRef> {
        match lease.place {
            LeaseTarget::Group(id) => self.groups.get(&id).map(|group| group.task.clone()),
            LeaseTarget::Eval(slot) => {
                let slot = self.evaluation.as_ref()?.slots.get(slot)?;
                let task = self.tasks[slot.set].heldout.get(slot.index)?;
                let set = self.job.spec.tasks[slot.set].name.clone();
                Some(TaskRef { set, index: slot.index, id: task.id.to_owned() })
            }
            LeaseTarget::Caller => None,
        }
    }
}
