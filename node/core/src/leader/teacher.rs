//! The teacher's part in a step and in an evaluation: see [`starling_protocol::teacher`].

use super::batch::PreparedSamples;
use super::token_scores::{AT_ONCE, Scorer, TokenMean};
use futures::{StreamExt, stream};
use starling_engine::Sample;
use starling_protocol::advantage::ADVANTAGE_MAX;
use starling_protocol::credit::Credit;
use starling_protocol::ledger::TrainingBatch;
use starling_protocol::teacher::TeacherSpec;

/// Has every group train, also those with equal rewards, and takes the rewards' advantages away if they do not count.
pub(super) fn include_all_groups(batch: &mut TrainingBatch, teacher: &TeacherSpec) {
    for group in batch.groups.iter_mut().filter(|group| teacher.alone || group.advantages.is_none()) {
        group.advantages = Some(vec![Credit::Episode(0.0); group.rollouts.len()]);
    }
}

/// Adds the teacher's term to the advantage of each token.
pub(super) async fn teach(scorer: Scorer, teacher: TeacherSpec, samples: Vec<Sample>) -> PreparedSamples {
    let taught = stream::iter(samples).map(|mut sample| {
        let (scorer, teacher) = (&scorer, &teacher);
        async move {
            let logprobs = scorer.logprobs(&teacher.model, None, &sample.tokens).await;
            let kl = logprobs.map(|logprobs| add_term(&mut sample, &logprobs, teacher.weight));
            (sample, kl.unwrap_or_default())
        }
    });
    let (samples, kls): (Vec<_>, Vec<_>) = taught.buffered(AT_ONCE).unzip().await;
    PreparedSamples { samples, teacher_kl: kls.into_iter().fold(TokenMean::default(), TokenMean::with).get() }
}

/// The estimate of the reverse KL divergence from the teacher, whose log-probabilities of the tokens are given.
pub(super) fn reverse_kl(sample: &Sample, logprobs: &[f32]) -> TokenMean {
    TokenMean::of(sample, |at| sample.behaviour_logprobs[at] - logprobs[at].max(LOGPROB_MIN))
}

/// A teacher may give a token no chance at all, which would make the mean infinite.
const LOGPROB_MIN: f32 = -100.0;

fn add_term(sample: &mut Sample, logprobs: &[f32], weight: f32) -> TokenMean {
    let advantage = |at: usize| {
        let own = sample.token_advantages.get(at).copied().unwrap_or(sample.advantage);
        let term = weight * (logprobs[at].max(LOGPROB_MIN) - sample.behaviour_logprobs[at]);
        if sample.loss_mask[at] { (own + term).clamp(-ADVANTAGE_MAX, ADVANTAGE_MAX) } else { 0.0 }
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
        assert_eq!(sample.token_advantages, [0.0, 1.25, 0.0, 0.0]);
        assert_eq!(kl.get(), Some(0.75));
        add_term(&mut sample, &[0.0, -1.0, 0.0, f32::NEG_INFINITY], 1e6);
        assert_eq!(sample.token_advantages, [0.0, 1.25, 0.0, -ADVANTAGE_MAX], "advantages of turns stay");
    }
}
