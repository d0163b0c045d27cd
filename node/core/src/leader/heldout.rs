//! The scores of an evaluation that no reward gives: the loss on held-out transcripts, and the KL divergence from the
//! teacher on held-out episodes.

use super::batch::samples_of_rollout;
use super::token_scores::{AT_ONCE, Scorer, TokenMean};
use super::{Leader, teacher, transcripts};
use crate::task_sets::TaskReadError;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use starling_engine::Sample;
use starling_protocol::assignment::Purpose;
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::credit::Credit;
use starling_protocol::job::JobSpec;
use starling_protocol::rollout::Rollout;
use std::collections::BTreeMap;

/// A task set's name, and the mean over some of its tokens.
type Part = Result<(String, TokenMean), TaskReadError>;

/// The running evaluation's means over tokens. A new leader gets its episodes again, and so computes them anew.
#[derive(Default)]
pub(super) struct HeldOutMeans {
    /// Never locked: the lock makes the run of a job one that threads may share.
    pending: Mutex<FuturesUnordered<BoxFuture<'static, Part>>>,
    of_sets: BTreeMap<String, TokenMean>,
}

/// What the teacher is to score of a rollout, if the ledger accepts it for an evaluation.
pub(super) fn for_teacher(job: &JobSpec, rollout: &Rollout) -> Option<(String, Vec<Sample>)> {
    let counts = job.teacher.is_some() && matches!(rollout.purpose, Purpose::Eval { greedy: false, .. });
    counts.then(|| {
        (
            rollout.task.set.clone(),
            samples_of_rollout(rollout, &Credit::Episode(0.0), false, (0, 0), &Default::default()),
        )
    })
}

impl HeldOutMeans {
    pub(super) fn ask_teacher(&mut self, scorer: &Scorer, job: &JobSpec, (set, samples): (String, Vec<Sample>)) {
        let (scorer, Some(model)) = (scorer.clone(), job.teacher.as_ref().map(|it| it.model.clone())) else { return };
        self.pending.get_mut().push(Box::pin(async move {
            let mut kl = TokenMean::default();
            for sample in samples {
                let logprobs = scorer.logprobs(&model, None, &sample.tokens).await;
                kl = logprobs.map_or(kl, |logprobs| kl.with(teacher::reverse_kl(&sample, &logprobs)));
            }
            Ok((set, kl))
        }));
    }

    /// Waits for the next answer, for ever while nothing is asked.
    pub(super) async fn advance(&mut self) -> Result<(), TaskReadError> {
        let Some(part) = self.pending.get_mut().next().await else { return std::future::pending().await };
        let (set, mean) = part?;
        let sum = self.of_sets.entry(set).or_default();
        *sum = sum.with(mean);
        Ok(())
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.pending.lock().is_empty()
    }

    /// An evaluation whose episodes are all there, with the means added; `None` until these are known.
    pub(super) fn complete(
        &mut self,
        (leader, scorer): (&Leader, &Scorer),
        job: &JobSpec,
        mut evaluation: EvaluationCompleted,
    ) -> Option<EvaluationCompleted> {
        if job.supervised && self.of_sets.is_empty() && !self.is_waiting() {
            self.pending.get_mut().push(loss(leader, scorer.clone(), &evaluation));
        }
        if self.is_waiting() {
            return None;
        }
        for (set, mean) in std::mem::take(&mut self.of_sets) {
            let Some(score) = evaluation.scores.get_mut(&set) else { continue };
            *(if job.supervised { &mut score.loss } else { &mut score.teacher_kl }) = mean.get();
        }
        Some(evaluation)
    }
}

fn loss(leader: &Leader, scorer: Scorer, evaluation: &EvaluationCompleted) -> BoxFuture<'static, Part> {
    let places = leader.with_ledger(|ledger| ledger.heldout_transcripts()).unwrap_or_default();
    let parts: Vec<_> = places.chunks(AT_ONCE).map(|places| transcripts::read(leader, places.to_vec())).collect();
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
