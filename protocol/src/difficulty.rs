//! Drawing tasks by difficulty: a task whose groups had equal rewards sits out most epochs.
//!
//! Each step logs the outcomes of its groups, and every replica adds them up, so a new leader draws as the last one did.

use serde::{Deserialize, Serialize};

/// A task comes once in so many epochs, by the number of its newest groups that all had equal rewards. One such group
/// may be chance; and a model that learns or forgets must meet every task again.
const PERIODS: [u64; 3] = [1, 4, 8];
/// Each task takes a byte of the model's state. Tasks behind these come in every epoch, of which so large a set has few.
const TASKS_MAX: usize = 1 << 20;

/// What a step has learnt about the task of one of its groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOutcome {
    /// The number of the set in the job.
    pub set: usize,
    /// The number of the task in its set.
    pub task: u32,
    /// Whether the rewards differed.
    pub is_informative: bool,
}

/// For each task of a set, the index of its period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difficulties(Vec<u8>);

impl Difficulties {
    /// Takes the outcome of a group of this set.
    pub fn note(&mut self, outcome: GroupOutcome) {
        let task = outcome.task as usize;
        if task >= TASKS_MAX {
            return;
        }
        self.0.resize(self.0.len().max(task + 1), 0);
        let streak = &mut self.0[task];
        *streak = if outcome.is_informative { 0 } else { *streak + u8::from(usize::from(*streak) + 1 < PERIODS.len()) };
    }

    /// Whether `task` comes in this epoch. Its number spreads the rare tasks evenly over the epochs.
    #[must_use]
    pub fn is_due(&self, task: u32, epoch: u64) -> bool {
        let period = self.0.get(task as usize).and_then(|streak| PERIODS.get(usize::from(*streak)));
        period.is_none_or(|period| epoch.wrapping_add(task.into()).is_multiple_of(*period))
    }
}
