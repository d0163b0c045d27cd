//! Samples, their validation, and their split into minibatches and micro-batches.

use std::ops::Range;

use starling_protocol::NodeId;
use starling_protocol::draw::Noise;

use crate::error::TrainError;
use crate::packing::{PackedSequences, Packer};

use super::driver::SampleLimits;
use super::loss::TokenTerm;

/// One token sequence to train on: a prompt with its answer, or a timeline of several turns.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sample {
    /// Prompt and answer ids, in order.
    pub tokens: Vec<u32>,
    /// Same length as `tokens`; true = this token was sampled and trains. The first token has no context and cannot
    /// train.
    pub loss_mask: Vec<bool>,
    /// Same length as `tokens`: natural-log probability under the sampling policy, at the token's temperature; 0 where
    /// `loss_mask` is false.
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
}

/// Tokens of a sample that an untrusted server claims to have drawn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedTokens {
    pub tokens: Range<usize>,
    pub server: NodeId,
    pub seed: u64,
    /// Position of the first one in its completion.
    pub position: u32,
}

impl Sample {
    /// The indexes of the tokens that train.
    pub fn trained(&self) -> impl Iterator<Item = usize> {
        self.loss_mask.iter().enumerate().filter(|(_, trains)| **trains).map(|(t, _)| t)
    }

    /// For each token that is checked, its server and its noise. Empty if none is.
    pub(super) fn claims(&self) -> Vec<Option<(NodeId, Noise)>> {
        let mut claims = vec![None; if self.checked.is_empty() { 0 } else { self.tokens.len() }];
        for CheckedTokens { tokens, server, seed, position } in &self.checked {
            for (claim, position) in claims.iter_mut().take(tokens.end).skip(tokens.start).zip(*position..) {
                *claim = Some((*server, Noise::at(*seed, position)));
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

/// Samples that go through one forward and backward pass together.
#[derive(Clone, Debug)]
pub(crate) struct MicroBatch {
    pub(crate) packed: PackedSequences,
    /// The terms of the loss, one for each row of `packed`.
    pub(crate) terms: Vec<TokenTerm>,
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

/// Bounds of a micro-batch's computed tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TokenLimits {
    /// Most tokens, unless a single sample is longer.
    pub(crate) usual: usize,
    /// Most tokens, and most trained ones, of samples that share long prefixes: what the memory holds.
    pub(crate) shared: usize,
    /// Most samples times the longest one's length squared, unless a single one has more: the memory of attention where
    /// it is computed for all samples at once, each padded to the longest.
    pub(crate) squares: Option<usize>,
}

/// A cut computes a shared prefix again. That is accepted once the micro-batch is so many times as long as the prefix,
/// so that a system prompt that all samples have does not make one pass of the whole batch.
const TOKENS_PER_RECOMPUTED: usize = 16;
/// A prefix of so many tokens is worth a longer pass, however many follow it.
const LONG_PREFIX: usize = 512;

impl TokenLimits {
    /// Most tokens of a micro-batch that a sample joins with `own` tokens after a prefix of `shared` ones.
    fn joining(self, own: usize, shared: usize) -> usize {
        let is_worth_it = shared >= LONG_PREFIX.min(2 * own);
        if is_worth_it { self.shared.min(TOKENS_PER_RECOMPUTED * shared).max(self.usual) } else { self.usual }
    }
}

/// Cuts a batch into micro-batches within `limits`, in order. `terms` are those of each sample.
///
/// With `share` a prefix that samples of one micro-batch have in common, such as the prompt of a group or the tokens
/// before a fork, is computed once. The cut depends on the batch and the limits only, so that sums have one order on
/// any number of threads.
pub(crate) fn micro_batches(
    batch: &[Sample],
    terms: &[Vec<TokenTerm>],
    limits: TokenLimits,
    share: bool,
) -> Vec<MicroBatch> {
    let mut out = Vec::new();
    let (mut packer, mut packed_terms) = (Packer::new(share), Vec::new());
    let (mut samples, mut longest) = (0, 0);
    for (s, terms) in batch.iter().zip(terms) {
        let (own, shared) = packer.cost(&s.tokens, &s.loss_mask);
        let fits = packer.tokens() + own <= limits.joining(own, shared)
            && packer.targets() + terms.len() <= limits.shared.max(limits.usual);
        (samples, longest) = (samples + 1, longest.max(s.tokens.len()));
        let has_room = limits.squares.is_none_or(|squares| samples * longest * longest <= squares);
        if packer.tokens() > 0 && !(fits && has_room) {
            (samples, longest) = (1, s.tokens.len());
            let packed = std::mem::replace(&mut packer, Packer::new(share)).finish();
            out.push(MicroBatch { packed, terms: std::mem::take(&mut packed_terms) });
        }
        packer.push(&s.tokens, &s.loss_mask, &s.temperatures, &s.noises());
        packed_terms.extend_from_slice(terms);
    }
    if packer.tokens() > 0 {
        out.push(MicroBatch { packed: packer.finish(), terms: packed_terms });
    }
    out
}

/// The terms of each sample's trained tokens, without the parts that need other samples or the weights.
#[expect(clippy::cast_precision_loss, reason = "a few versions")]
pub(crate) fn terms(batch: &[Sample]) -> Vec<Vec<TokenTerm>> {
    let of_sample = |(sample, s): (usize, &Sample)| {
        let claims = s.claims();
        let term = |t: usize| {
            let behind = s.staleness.get(t).copied().unwrap_or(0) as f32;
            TokenTerm {
                behaviour_logprob: s.behaviour_logprobs.get(t).copied().unwrap_or(0.0),
                advantage: s.token_advantages.get(t).copied().unwrap_or(s.advantage),
                shortcut: behind / (behind + 1.0),
                sample,
                is_checked: claims.get(t).is_some_and(Option::is_some),
                ..TokenTerm::default()
            }
        };
        s.trained().map(term).collect()
    };
    batch.iter().enumerate().map(of_sample).collect()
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
    fn micro_batches_hold_so_many_tokens_as_are_computed_and_every_term_once() {
        let sample = |last: u32| Sample {
            tokens: (0..30).chain([last, 40]).collect(),
            loss_mask: (0..32).map(|t| t >= 30).collect(),
            ..Sample::default()
        };
        let batch: Vec<Sample> = (50..58).map(sample).collect();
        let cut = |usual, share| {
            let limits = TokenLimits { usual, shared: if usual == 20 { 37 } else { usual }, squares: None };
            let micro = micro_batches(&batch, &terms(&batch), limits, share);
            assert!(micro.iter().all(|m| m.terms.len() == m.packed.rows.len()));
            assert_eq!(micro.iter().map(|m| m.terms.len()).sum::<usize>(), 16);
            micro.iter().map(|m| (m.packed.tokens.len(), m.packed.shared)).collect::<Vec<_>>()
        };
        assert_eq!(cut(64, false), [(62, 0); 4]);
        assert_eq!(cut(64, true), [(38, 7 * 30)]);
        assert_eq!(cut(34, true), [(34, 3 * 30); 2]);
        assert_eq!(cut(1, true), [(31, 0); 8]);
        // The prompt alone is longer than the usual bound.
        assert_eq!(cut(20, true), [(37, 6 * 30), (31, 0)]);
    }

    /// Each turn's timeline is the history with a tail of its own, as when a template drops former thoughts.
    #[test]
    fn a_long_episode_is_computed_once_as_far_as_the_limit_allows() {
        let turn = |n: u32| {
            let tokens: Vec<u32> = (0..n * 540).chain(100_000 + n * 100..100_100 + n * 100).collect();
            let loss_mask = tokens.iter().map(|t| *t >= 100_000).collect();
            Sample { tokens, loss_mask, ..Sample::default() }
        };
        let batch: Vec<Sample> = (1..=50).map(turn).collect();
        let passes = |shared| {
            let micro = micro_batches(&batch, &terms(&batch), TokenLimits { usual: 512, shared, squares: None }, true);
            micro.iter().map(|m| m.packed.tokens.len()).collect::<Vec<_>>()
        };
        assert_eq!(passes(40_000), [50 * (540 + 99)]);
        assert_eq!(passes(30_000), [46 * (540 + 99), 50 * 540 + 4 * 99]);
    }

    /// A packer that compares each sample with all before it takes 5 · 10^9 steps for this.
    #[test]
    fn many_samples_with_one_prompt_are_cut_into_passes_of_which_it_is_a_small_part() {
        let sample = |last: u32| Sample {
            tokens: (0..40).chain([last, 0]).collect(),
            loss_mask: (0..42).map(|t| t == 41).collect(),
            ..Sample::default()
        };
        let batch: Vec<Sample> = (0..100_000).map(sample).collect();
        let passes = |usual| {
            let limits = TokenLimits { usual, shared: 1 << 20, squares: None };
            micro_batches(&batch, &terms(&batch), limits, true).iter().map(|m| m.packed.tokens.len()).max()
        };
        assert_eq!([passes(512), passes(1 << 20)], [Some(16 * 40), Some(100_040)]);
    }

    #[test]
    fn samples_are_apart_where_attention_of_all_at_once_would_be_too_large() {
        let sample = |len: u32| Sample {
            tokens: (0..len).collect(),
            loss_mask: (0..len).map(|t| t > 0).collect(),
            ..Sample::default()
        };
        let batch = [10, 10, 10, 20, 5, 30, 5].map(sample);
        let limits = TokenLimits { usual: 1000, shared: 1000, squares: Some(800) };
        let micro = micro_batches(&batch, &terms(&batch), limits, false);
        let tokens: Vec<usize> = micro.iter().map(|m| m.packed.tokens.len()).collect();
        // The last token of each is predicted and not computed.
        assert_eq!(tokens, [27, 23, 29, 4]);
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
