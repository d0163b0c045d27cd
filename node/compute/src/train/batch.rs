//! Samples, their validation, and their split into minibatches.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use starling_protocol::NodeId;
use starling_protocol::draw::Noise;
use starling_protocol::image::ImageSpan;

use super::driver::SampleLimits;
use super::loss::TokenTerm;
use crate::{ConstrainedCompletion, TokenMask, TrainError};

/// One token sequence to train on: a prompt with its answer, or a timeline of several turns.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sample {
    /// Prompt and answer ids, in order.
    pub tokens: Vec<u32>,
    /// Same length as `tokens`; true = this token was sampled and trains. The first token has no context and cannot
    /// train.
    pub loss_mask: Vec<bool>,
    /// Same length as `tokens`: natural-log probability under the sampling policy, at the token's temperature and
    /// under its mask. It is read only where `loss_mask` is true.
    pub behaviour_logprobs: Vec<f32>,
    /// Same length as `tokens`: the loss divides the logits that predict the token by this, under every policy. Empty: 1.
    pub temperatures: Vec<f32>,
    /// Advantage of every trained token of this sample.
    pub advantage: f32,
    /// Same length as `tokens`: an advantage for each, in place of `advantage`. Empty: `advantage` holds for all.
    pub token_advantages: Vec<f32>,
    /// Same length as `tokens`: versions between the trained weights and those that sampled the token. Empty: 0.
    pub staleness: Vec<u32>,
    /// Samples of one episode have the same number and follow one another, and an algorithm's *sequence* is the whole
    /// episode. `None`: the sample is an episode of its own.
    pub episode: Option<u64>,
    /// Completions of untrusted servers. Their draws are repeated, and their `behaviour_logprobs` are not read.
    pub checked: Vec<CheckedTokens>,
    /// Whether the sample leaves the batch after its check, and so changes neither the gradient nor its denominators.
    pub is_check_only: bool,
    /// The tokens that stand for images, ascending.
    pub images: Vec<ImageSpan>,
    /// Completions whose grammar is still to be [replayed](crate::replay). Trainers do not read them.
    pub constrained: Vec<ConstrainedCompletion>,
    /// Same length as `tokens`: the softmax that predicts the token is taken over these tokens only, under every policy.
    /// Empty, or `None`: over the whole vocabulary.
    pub masks: Vec<Option<TokenMask>>,
}

/// Tokens of a sample that an untrusted server claims to have drawn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedTokens {
    pub tokens: Range<usize>,
    pub server: NodeId,
    pub seed: u64,
    /// Position of the first one in its completion.
    pub position: u32,
    /// As [`starling_protocol::volunteers::TokenCheck::is_vouched`].
    pub is_vouched: bool,
}

impl Sample {
    /// The indexes of the tokens that train.
    pub fn trained(&self) -> impl Iterator<Item = usize> {
        self.loss_mask.iter().enumerate().filter(|(_, trains)| **trains).map(|(t, _)| t)
    }

    /// The mask under which the token with this index was drawn.
    #[must_use]
    pub fn mask(&self, token: usize) -> Option<&TokenMask> {
        self.masks.get(token)?.as_ref()
    }

    /// For each token that is checked, its part of `checked` and its noise. Empty if none is.
    pub(super) fn claims(&self) -> Vec<Option<(&CheckedTokens, Noise)>> {
        let mut claims = vec![None; if self.checked.is_empty() { 0 } else { self.tokens.len() }];
        for part @ CheckedTokens { tokens, seed, position, .. } in &self.checked {
            for (claim, position) in claims.iter_mut().take(tokens.end).skip(tokens.start).zip(*position..) {
                *claim = Some((part, Noise::at(*seed, position)));
            }
        }
        claims
    }

    /// For each token that is checked, the noise with which it must have been drawn. Empty if none is.
    #[must_use]
    pub fn noises(&self) -> Vec<Option<Noise>> {
        self.claims().into_iter().map(|claim| claim.map(|(_, noise)| noise)).collect()
    }
}

/// The numbers by which the aggregations of the loss divide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchSize {
    /// Trained tokens.
    pub tokens: usize,
    /// Episodes with trained tokens.
    pub episodes: usize,
}

impl BatchSize {
    #[must_use]
    pub fn of(batch: &[Sample]) -> Self {
        let trained = |episode: Range<usize>| batch[episode].iter().flat_map(Sample::trained).count();
        let lengths: Vec<usize> = episodes(batch).into_iter().map(trained).filter(|tokens| *tokens > 0).collect();
        Self { tokens: lengths.iter().sum(), episodes: lengths.len() }
    }
}

/// All tokens of the samples, trained or not.
pub(super) fn token_count(batch: &[Sample]) -> u64 {
    batch.iter().map(|sample| sample.tokens.len() as u64).sum()
}

/// Refuses samples that a step could not use.
pub(crate) fn check_samples(limits: SampleLimits, batch: &[Sample], has_behaviour: bool) -> Result<(), TrainError> {
    let mut seen = std::collections::BTreeSet::new();
    for (sample, s) in batch.iter().enumerate() {
        let wrong = |field, expected: String, got: String| Err(TrainError::Sample { sample, field, expected, got });
        let len = s.tokens.len();
        if len == 0 || len > limits.context_len {
            return wrong("tokens", format!("1 to {} tokens", limits.context_len), len.to_string());
        }
        if s.loss_mask.len() != len {
            return wrong("loss_mask", format!("{len} entries"), s.loss_mask.len().to_string());
        }
        if let Some(t) = s.tokens.iter().find(|&&t| t as usize >= limits.vocab_size) {
            return wrong("tokens", format!("ids below {}", limits.vocab_size), t.to_string());
        }
        if s.loss_mask[0] {
            return wrong("loss_mask", "false for the first token, which nothing predicts".into(), "true".into());
        }
        if !s.staleness.is_empty() && s.staleness.len() != len {
            return wrong("staleness", format!("none, or {len} entries"), s.staleness.len().to_string());
        }
        if !s.temperatures.is_empty() && s.temperatures.len() != len {
            return wrong("temperatures", format!("none, or {len} entries"), s.temperatures.len().to_string());
        }
        if let Some(t) = s.temperatures.iter().find(|t| !(t.is_normal() && **t > 0.0)) {
            return wrong("temperatures", "finite values above 0".into(), t.to_string());
        }
        if !s.masks.is_empty() && s.masks.len() != len {
            return wrong("masks", format!("none, or {len} entries"), s.masks.len().to_string());
        }
        if let Some(t) = s.trained().find(|t| s.mask(*t).is_some_and(|mask| !mask.allows(s.tokens[*t]))) {
            return wrong("masks", format!("a mask that allows token {t}"), format!("one without id {}", s.tokens[t]));
        }
        let goes_on = sample > 0 && s.episode.is_some() && batch[sample - 1].episode == s.episode;
        if let Some(episode) = s.episode.filter(|e| !goes_on && !seen.insert(*e)) {
            return wrong("episode", "samples of one episode one after another".into(), episode.to_string());
        }
        if !has_behaviour {
            continue;
        }
        if s.behaviour_logprobs.len() != len {
            return wrong("behaviour_logprobs", format!("{len} entries"), s.behaviour_logprobs.len().to_string());
        }
        let trained = s.behaviour_logprobs.iter().zip(&s.loss_mask).filter(|(_, m)| **m);
        if let Some((l, _)) = trained.clone().find(|(l, _)| !l.is_finite()) {
            return wrong("behaviour_logprobs", "finite values".into(), l.to_string());
        }
        if !s.token_advantages.is_empty() && s.token_advantages.len() != len {
            return wrong("token_advantages", format!("none, or {len} entries"), s.token_advantages.len().to_string());
        }
        if let Some(a) = s.token_advantages.iter().chain([&s.advantage]).find(|a| !a.is_finite()) {
            return wrong("advantage", "a finite value".into(), a.to_string());
        }
    }
    Ok(())
}

/// The episodes of a checked batch, as ranges of samples.
pub(crate) fn episodes(batch: &[Sample]) -> Vec<Range<usize>> {
    let mut out: Vec<Range<usize>> = Vec::new();
    for (i, s) in batch.iter().enumerate() {
        match out.last_mut() {
            Some(last) if s.episode.is_some() && batch[i - 1].episode == s.episode => last.end = i + 1,
            _ => out.push(i..i + 1),
        }
    }
    out
}

/// Cuts a checked batch into at most `parts` consecutive ranges of samples whose numbers of episodes differ by at most
/// one; no episode is split.
pub(crate) fn minibatches(batch: &[Sample], parts: usize) -> Vec<Range<usize>> {
    let episodes = episodes(batch);
    let parts = parts.clamp(1, episodes.len().max(1));
    let start = |episode: usize| episodes.get(episode).map_or(batch.len(), |e| e.start);
    let n = episodes.len();
    (0..parts).map(|i| start(n * i / parts)..start(n * (i + 1) / parts)).collect()
}

/// The terms of each sample's trained tokens, without the parts that need other samples or the weights.
#[expect(clippy::cast_precision_loss, reason = "a few versions")]
pub fn terms(batch: &[Sample]) -> Vec<Vec<TokenTerm>> {
    let of_sample = |(sample, s): (usize, &Sample)| {
        let claims = s.claims();
        let term = |t: usize| TokenTerm {
            behaviour_logprob: s.behaviour_logprobs.get(t).copied().unwrap_or(0.0),
            advantage: s.token_advantages.get(t).copied().unwrap_or(s.advantage),
            staleness: s.staleness.get(t).copied().unwrap_or(0) as f32,
            sample,
            is_checked: claims.get(t).is_some_and(Option::is_some),
            ..TokenTerm::default()
        };
        s.trained().map(term).collect()
    };
    batch.iter().enumerate().map(of_sample).collect()
}

/// Number of tokens that predict a wanted one: those before the last wanted one.
pub fn used(wanted: &[bool]) -> usize {
    wanted.iter().rposition(|&w| w).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minibatches_never_split_an_episode() {
        let sample = |episode| Sample { tokens: vec![1], loss_mask: vec![false], episode, ..Sample::default() };
        let batch: Vec<Sample> =
            [Some(7), Some(7), None, None, Some(1), Some(1), Some(1), Some(2)].map(sample).to_vec();
        assert_eq!(episodes(&batch), [0..2, 2..3, 3..4, 4..7, 7..8]);
        assert_eq!(minibatches(&batch, 2), [0..3, 3..8]);
        assert_eq!(minibatches(&batch, 9), [0..2, 2..3, 3..4, 4..7, 7..8]);
        assert_eq!(minibatches(&batch, 1), std::slice::from_ref(&(0..8)));
    }

    #[test]
    fn tokens_have_the_advantage_of_their_sample_or_their_own() {
        let sample = Sample { tokens: vec![1; 4], loss_mask: vec![false, true, false, true], ..Sample::default() };
        let advantages = |s: &Sample| terms(std::slice::from_ref(s))[0].iter().map(|t| t.advantage).collect::<Vec<_>>();
        assert_eq!(advantages(&Sample { advantage: 0.5, ..sample.clone() }), [0.5, 0.5]);
        let own = Sample { token_advantages: vec![9.0, 1.0, 9.0, -2.0], ..sample };
        assert_eq!(advantages(&own), [1.0, -2.0]);
    }

    /// The cut of a batch in which every sample is an episode.
    #[test]
    fn single_samples_are_cut_evenly() {
        let batch = vec![Sample::default(); 10];
        assert_eq!(minibatches(&batch, 4), [0..2, 2..5, 5..7, 7..10]);
    }
}
