//! Batches of a supervised job, which follow from the log alone: every leader trains the same transcripts in a step.

use super::evaluation::evaluated_tasks;
use super::{Ledger, TaskPlace, TrainingBatch};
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
        let place = |_| TaskPlace { set: 0, is_heldout: false, index: order.take_next(false).1 };
        let places = (0..self.job.spec.groups_per_step).map(place).collect();
        self.sets_after[0].opened = order.opened();
        let sets = with_untrained(self.sets_after.clone(), &[BTreeSet::new()]);
        Some((
            TrainingBatch {
                version: self.version,
                next: self.next_version(),
                groups: Vec::new(),
                sets,
                outcomes: Vec::new(),
            },
            places,
        ))
    }

    /// The transcripts on which a supervised job is evaluated.
    #[must_use]
    pub fn heldout_transcripts(&self) -> Vec<TaskPlace> {
        let len = self.tasks.first().map_or(0, |set| set.heldout.len());
        let sample = evaluated_tasks(len, len.min(self.job.spec.evaluate.samples));
        sample.map(|index| TaskPlace { set: 0, is_heldout: true, index }).collect()
    }
}
