//! The teacher's part in a step and in an evaluation: see [`starling_protocol::teacher`].

use super::Leader;
use super::batch::{samples_of, samples_of_rollout};
use super::source::{BatchSource, PendingMean, PendingSamples, PreparedSamples, Rollouts};
use super::token_scores::{AT_ONCE, Scorer, TokenMean};
use super::volunteers::Unproven;
use futures::{FutureExt, StreamExt, stream};
use starling_compute::Sample;
use starling_protocol::ModelName;
use starling_protocol::advantage::ADVANTAGE_MAX;
use starling_protocol::algorithm::AlgorithmSpec;
use starling_protocol::assignment::Purpose;
use starling_protocol::credit::Credit;
use starling_protocol::ledger::TrainingBatch;
use starling_protocol::rollout::Rollout;
use starling_protocol::step::{EvalScore, StepMetrics};
use starling_protocol::teacher::{TeacherSpec, UNSCORED_METRIC};

/// On-policy distillation: rollouts whose tokens a teacher scores.
pub(super) struct Distillation {
    pub(super) scorer: Scorer,
    pub(super) teacher: TeacherSpec,
    pub(super) algorithm: AlgorithmSpec,
}

impl BatchSource for Distillation {
    fn take_batch(&self, leader: &Leader) -> Option<(TrainingBatch, Option<PendingSamples>)> {
        let (mut batch, _) = Rollouts.take_batch(leader)?;
        self.scorer.forget_trouble();
        include_all_groups(&mut batch, &self.teacher);
        let samples = samples_of(&batch, &self.algorithm, &Unproven::new());
        Some((batch, Some(teach(self.scorer.clone(), self.teacher.clone(), samples).map(Ok).boxed())))
    }

    fn amend_metrics(&self, prepared: &PreparedSamples, metrics: &mut StepMetrics) {
        metrics.teacher_kl = prepared.teacher_kl;
        if let Some(stats) = metrics.rollout_stats.as_mut().filter(|_| prepared.unscored > 0.0) {
            stats.metrics.insert(UNSCORED_METRIC.into(), prepared.unscored);
        }
    }

    fn scoring_model(&self) -> Option<&ModelName> {
        Some(&self.teacher.model)
    }

    fn score_rollout(&self, rollout: &Rollout) -> Option<PendingMean> {
        let Purpose::Eval { greedy: false, .. } = rollout.purpose else { return None };
        let samples = samples_of_rollout(rollout, &Credit::Episode(0.0), false, (0, 0), &Unproven::new());
        let (scorer, teacher, set) = (self.scorer.clone(), self.teacher.clone(), rollout.task.set.clone());
        Some(Box::pin(async move {
            let mut kl = TokenMean::default();
            for sample in samples {
                let logprobs = score(&scorer, &teacher, &sample).await;
                kl = logprobs.map_or(kl, |logprobs| kl.with(reverse_kl(&sample, &logprobs)));
            }
            Ok((set, kl))
        }))
    }

    fn record_mean(&self, score: &mut EvalScore, mean: Option<f64>) {
        score.teacher_kl = mean;
    }
}

/// Has every group train, also those with equal rewards, and takes the rewards' advantages away if they do not count.
fn include_all_groups(batch: &mut TrainingBatch, teacher: &TeacherSpec) {
    for group in batch.groups.iter_mut().filter(|group| teacher.alone || group.advantages.is_none()) {
        group.advantages = Some(vec![Credit::Episode(0.0); group.rollouts.len()]);
    }
}

/// Adds the teacher's term to the advantage of each token.
async fn teach(scorer: Scorer, teacher: TeacherSpec, samples: Vec<Sample>) -> PreparedSamples {
    let taught = stream::iter(samples).map(|mut sample| {
        let (scorer, teacher) = (&scorer, &teacher);
        async move {
            let logprobs = score(scorer, teacher, &sample).await;
            let kl = logprobs.map(|logprobs| add_term(&mut sample, &logprobs, teacher.weight));
            (sample, kl)
        }
    });
    let (samples, kls): (Vec<_>, Vec<_>) = taught.buffered(AT_ONCE).unzip().await;
    let unscored = kls.iter().filter(|kl| kl.is_none()).count() as f64 / kls.len().max(1) as f64;
    PreparedSamples {
        samples: Some(samples),
        unscored,
        teacher_kl: kls.into_iter().flatten().fold(TokenMean::default(), TokenMean::with).get(),
        ..PreparedSamples::default()
    }
}

/// The teacher's log-probability of each token of `sample`, or `None` if it refuses them.
///
/// A teacher that stops with other tokens than its student would punish every end, until the student never stops. So
/// the student's end gets the teacher's probability of stopping there.
async fn score(scorer: &Scorer, teacher: &TeacherSpec, sample: &Sample) -> Option<Vec<f32>> {
    let mut logprobs = scorer.logprobs(&teacher.model, None, &sample.tokens).await?;
    let mut ends = Vec::new();
    for at in (0..sample.tokens.len()).filter(|at| sample.loss_mask[*at]) {
        if teacher.student_ends.contains(&sample.tokens[at]) {
            ends.push(at);
        } else if teacher.teacher_ends.contains(&sample.tokens[at]) {
            // The student does not stop at this token, so it must not learn to write it.
            logprobs[at] = LOGPROB_MIN;
        }
    }
    for end in &teacher.teacher_ends {
        let replaced: Vec<usize> = ends.iter().copied().filter(|at| sample.tokens[*at] != *end).collect();
        if replaced.is_empty() {
            continue;
        }
        let mut tokens = sample.tokens.clone();
        replaced.iter().for_each(|at| tokens[*at] = *end);
        let of_end = scorer.logprobs(&teacher.model, None, &tokens).await?;
        for at in replaced {
            logprobs[at] = (logprobs[at].exp() + of_end[at].exp()).ln();
        }
    }
    Some(logprobs)
}

/// The estimate of the reverse KL divergence from the teacher, whose log-probabilities of the tokens are given.
fn reverse_kl(sample: &Sample, logprobs: &[f32]) -> TokenMean {
    TokenMean::of(sample, |at| sample.behaviour_logprobs[at] - logprobs[at].max(LOGPROB_MIN))
}

/// A teacher may give a token no chance at all, which would make the mean infinite.
const LOGPROB_MIN: f32 = -100.0;

fn add_term(sample: &mut Sample, logprobs: &[f32], weight: f32) -> TokenMean {
    let advantage = |at: usize| {
        let own = sample.token_advantages.get(at).copied().unwrap_or(sample.advantage);
        let term = weight * (logprobs[at].max(LOGPROB_MIN) - sample.behaviour_logprobs[at]);
        // A token whose text a grammar forced gets no term, but may still train under its mask.
        if sample.loss_mask[at] { (own + term).clamp(-ADVANTAGE_MAX, ADVANTAGE_MAX) } else { own }
    };
    sample.token_advantages = (0..sample.tokens.len()).map(advantage).collect();
    reverse_kl(sample, logprobs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_gains_what_the_teacher_prefers_to_the_sampler() {
        let mut sample = Sample {
            tokens: vec![1, 2, 3, 4],
            loss_mask: vec![false, true, false, true],
            behaviour_logprobs: vec![0.0, -1.0, 0.0, -0.5],
            advantage: 1.0,
            ..Sample::default()
        };
        let kl = add_term(&mut sample, &[0.0, -0.5, -9.0, -2.5], 0.5);
        assert_eq!(sample.token_advantages, [1.0, 1.25, 1.0, 0.0]);
        assert_eq!(kl.get(), Some(0.75));
        add_term(&mut sample, &[0.0, -1.0, 0.0, f32::NEG_INFINITY], 1e6);
        assert_eq!(sample.token_advantages, [1.0, 1.25, 1.0, -ADVANTAGE_MAX], "advantages of turns stay");
    }
}
