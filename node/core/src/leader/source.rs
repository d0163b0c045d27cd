//! The kinds of training. A job's kind is chosen once, and says where its batches come from and what its evaluations
//! score beside rewards.

use super::token_scores::{Scorer, TokenMean};
use super::{Leader, images, teacher, transcripts};
use crate::task_sets::TaskReadError;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_compute::{ReplayReport, Sample};
use starling_protocol::ModelName;
use starling_protocol::control::{EvaluationCompleted, StepMetrics};
use starling_protocol::image::Images;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Ledger, TrainingBatch};
use starling_protocol::planted::{self, Bug};
use starling_protocol::rollout::Rollout;
use starling_protocol::step::EvalScore;

/// Samples that are being read, scored or masked.
pub(super) type PendingSamples = BoxFuture<'static, Result<PreparedSamples, TaskReadError>>;
/// Yields a task set's name, and a mean over some of its held-out tokens.
pub(super) type PendingMean = BoxFuture<'static, Result<(String, TokenMean), TaskReadError>>;

/// What a step needs beside its batch.
#[derive(Debug, Default)]
pub(super) struct PreparedSamples {
    /// Those of transcripts, those that a teacher has scored, or those with masks; `None` if the batch's rollouts give them.
    pub(super) samples: Option<Vec<Sample>>,
    pub(super) images: Images,
    pub(super) teacher_kl: Option<f64>,
    /// The share of the samples that the teacher did not score.
    pub(super) unscored: f64,
    pub(super) replayed: ReplayReport,
}

pub(super) trait BatchSource: Send + Sync {
    /// The next batch, if it is complete, and its samples unless its rollouts alone give them.
    fn take_batch(&self, leader: &Leader) -> Option<(TrainingBatch, Option<PendingSamples>)>;

    /// Corrects the figures that were taken from the batch's rollouts.
    fn amend_metrics(&self, _prepared: &PreparedSamples, _metrics: &mut StepMetrics) {}

    /// The other model whose servers score the tokens.
    fn scoring_model(&self) -> Option<&ModelName> {
        None
    }

    /// What an evaluation scores of one of its rollouts.
    fn score_rollout(&self, _rollout: &Rollout) -> Option<PendingMean> {
        None
    }

    /// What an evaluation scores without rollouts.
    fn score_heldout(&self, _leader: &Leader, _evaluation: &EvaluationCompleted) -> Option<PendingMean> {
        None
    }

    /// Records the mean of what the two methods above have scored.
    fn record_mean(&self, _score: &mut EvalScore, _mean: Option<f64>) {}
}

pub(super) fn for_job(job: &JobSpec, scorer: Scorer) -> Box<dyn BatchSource> {
    match job.teacher.clone() {
        _ if job.supervised => Box::new(transcripts::Transcripts { scorer }),
        Some(teacher) => Box::new(teacher::Distillation { scorer, teacher, algorithm: job.trainer.algorithm.clone() }),
        None => Box::new(Rollouts),
    }
}

/// Reinforcement learning from rewards.
pub(super) struct Rollouts;

impl BatchSource for Rollouts {
    fn take_batch(&self, leader: &Leader) -> Option<(TrainingBatch, Option<PendingSamples>)> {
        let batch = leader.with_ledger(Ledger::take_batch)??;
        if planted::has(Bug::ConsumeBeforeCommit) {
            leader.context.services.rollouts.mark_consumed_early(&batch.consumed(), batch.next);
        }
        let fetching = images::fetch(leader.context.services.rollouts.clone(), &batch);
        Some((
            batch,
            fetching.map(|it| it.map(|images| Ok(PreparedSamples { images, ..PreparedSamples::default() })).boxed()),
        ))
    }
}
