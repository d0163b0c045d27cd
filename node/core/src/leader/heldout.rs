//! The scores of an evaluation that no reward gives: the loss on held-out transcripts, and the KL divergence from the
//! teacher on held-out episodes.

use super::Leader;
use super::source::{BatchSource, PendingMean};
use super::token_scores::TokenMean;
use crate::task::Task;
use crate::task_sets::TaskReadError;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use starling_protocol::control::EvaluationCompleted;
use std::collections::BTreeMap;

/// The running evaluation's means over tokens. A new leader gets its episodes again, and so computes them anew.
#[derive(Default)]
pub(super) struct HeldOutMeans {
    pending: FuturesUnordered<Task<Result<(String, TokenMean), TaskReadError>>>,
    of_sets: BTreeMap<String, TokenMean>,
}

impl HeldOutMeans {
    pub(super) fn add(&mut self, mean: Option<PendingMean>) {
        self.pending.extend(mean.map(Task::spawn));
    }

    /// Waits for the next answer, for ever while nothing is asked.
    pub(super) async fn advance(&mut self) -> Result<(), TaskReadError> {
        let Some(part) = self.pending.next().await else { return std::future::pending().await };
        let (set, mean) = part?;
        let sum = self.of_sets.entry(set).or_default();
        *sum = sum.with(mean);
        Ok(())
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.pending.is_empty()
    }

    /// An evaluation whose episodes are all there, with the means added; `None` until these are known.
    pub(super) fn complete(
        &mut self,
        leader: &Leader,
        source: &dyn BatchSource,
        mut evaluation: EvaluationCompleted,
    ) -> Option<EvaluationCompleted> {
        if self.of_sets.is_empty() && !self.is_waiting() {
            self.add(source.score_heldout(leader, &evaluation));
        }
        if self.is_waiting() {
            return None;
        }
        for (set, mean) in std::mem::take(&mut self.of_sets) {
            let Some(score) = evaluation.scores.get_mut(&set) else { continue };
            source.record_mean(score, mean.get());
        }
        Some(evaluation)
    }
}
