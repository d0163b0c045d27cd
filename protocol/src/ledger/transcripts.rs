//! Batches of a supervised job, which follow from the log alone: every leader trains the same transcripts in a step.

use super::state::evaluation::evaluated_tasks;
use super::{Ledger, TaskPlace, TrainingBatch};
use crate::formula::LineSums;
use crate::mix::with_untrained;
use std::collections::BTreeSet;

impl Ledger {
    /// The next step of a supervised job, as a batch without groups, and its transcripts. The caller commits the step
    /// before it takes another.
    pub fn take_transcripts(&mut self) -> Option<(TrainingBatch, Vec<TaskPlace>)> {
        if self.evaluation.is_some() || self.is_done() {
            return None;
        }
        let order = self.orders.first_mut()?;
        let next_transcript = |_| TaskPlace { set: 0, is_heldout: false, index: order.take_next(false).task_index };
        let transcripts = (0..self.job.spec.groups_per_step).map(next_transcript).collect();
        let progress = self.mix.begin_supervised_batch(order.opened());
        let batch = TrainingBatch {
            advantage_lines: LineSums::default(),
            version: self.version,
            next: self.next_version(),
            groups: Vec::new(),
            sets: with_untrained(progress, &[BTreeSet::new()]),
            outcomes: Vec::new(),
        };
        Some((batch, transcripts))
    }

    /// The transcripts on which a supervised job is evaluated.
    #[must_use]
    pub fn heldout_transcripts(&self) -> Vec<TaskPlace> {
        let len = self.tasks.all().first().map_or(0, |set| set.heldout.len());
        let sample = evaluated_tasks(len, len.min(self.job.spec.evaluate.samples));
        sample.map(|index| TaskPlace { set: 0, is_heldout: true, index }).collect()
    }
}
