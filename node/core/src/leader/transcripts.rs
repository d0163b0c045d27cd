//! The samples of a supervised job, from the tokenized transcripts of its set.

use super::Leader;
use super::source::{BatchSource, PendingMean, PendingSamples, PreparedSamples};
use super::tasks::span_of;
use super::token_scores::{AT_ONCE, Scorer, TokenMean};
use crate::task_sets::TaskReadError;
use futures::{FutureExt, StreamExt, stream};
use starling_compute::Sample;
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::ledger::{Ledger, TaskPlace, TrainingBatch};
use starling_protocol::step::{EvalScore, StepMetrics};
use starling_protocol::transcript::TokenizedTranscript;

/// Supervised fine-tuning.
pub(super) struct Transcripts {
    pub(super) scorer: Scorer,
}

impl BatchSource for Transcripts {
    fn take_batch(&self, leader: &Leader) -> Option<(TrainingBatch, Option<PendingSamples>)> {
        let (batch, places) = leader.with_ledger(Ledger::take_transcripts)??;
        let samples = read(leader, places)
            .map(|samples| Ok(PreparedSamples { samples: Some(samples?), ..PreparedSamples::default() }));
        Some((batch, Some(samples.boxed())))
    }

    fn amend_metrics(&self, prepared: &PreparedSamples, metrics: &mut StepMetrics) {
        metrics.timelines = prepared.samples.iter().flatten().count() as u64;
        metrics.tokens = prepared.samples.iter().flatten().map(|sample| sample.tokens.len() as u64).sum();
        // Nothing sampled these tokens.
        (metrics.mismatch_kl, metrics.ratios_out_of_range, metrics.rollout_stats) = (0.0, 0, None);
    }

    fn score_heldout(&self, leader: &Leader, evaluation: &EvaluationCompleted) -> Option<PendingMean> {
        Some(loss(leader, self.scorer.clone(), evaluation))
    }

    fn record_mean(&self, score: &mut EvalScore, mean: Option<f64>) {
        score.loss = mean;
    }
}

/// Reads the transcripts at `places`. The samples of one count as an episode, so that no minibatch splits it.
fn read(
    leader: &Leader,
    places: Vec<TaskPlace>,
) -> impl Future<Output = Result<Vec<Sample>, TaskReadError>> + Send + use<> {
    let spans =
        leader.with_ledger(|ledger| places.iter().map(|place| span_of(ledger, *place)).collect::<Option<Vec<_>>>());
    let (reader, models, model) = (leader.tasks.clone(), leader.context.services.models.clone(), leader.model.clone());
    async move {
        let mut samples = Vec::new();
        for (episode, span) in (0..).zip(spans.flatten().ok_or(TaskReadError::OtherBytes)?) {
            let line = reader.bytes(&span, || models.sources_of(&model)).await?;
            let transcript: TokenizedTranscript =
                serde_json::from_slice(&line).map_err(|_json| TaskReadError::OtherBytes)?;
            samples.extend(transcript.sequences.into_iter().map(|sequence| Sample {
                loss_mask: sequence.loss_mask(),
                behaviour_logprobs: vec![0.0; sequence.tokens.len()],
                tokens: sequence.tokens,
                episode: Some(episode),
                ..Sample::default()
            }));
        }
        Ok(samples)
    }
}

fn loss(leader: &Leader, scorer: Scorer, evaluation: &EvaluationCompleted) -> PendingMean {
    let places = leader.with_ledger(|ledger| ledger.heldout_transcripts()).unwrap_or_default();
    let parts: Vec<_> = places.chunks(AT_ONCE).map(|places| read(leader, places.to_vec())).collect();
    let (model, version) = (leader.model.clone(), evaluation.version);
    let set = evaluation.scores.keys().next().cloned().unwrap_or_default();
    async move {
        let mut loss = TokenMean::default();
        for samples in parts {
            let scored = stream::iter(samples.await?).map(|sample| {
                let (scorer, model) = (&scorer, &model);
                async move {
                    let logprobs = scorer.logprobs(model, Some(version), &sample.tokens).await;
                    logprobs.map(|logprobs| TokenMean::of(&sample, |at| -logprobs[at])).unwrap_or_default()
                }
            });
            loss = scored.buffered(AT_ONCE).collect::<Vec<_>>().await.into_iter().fold(loss, TokenMean::with);
        }
        Ok((set, loss))
    }
    .boxed()
}
