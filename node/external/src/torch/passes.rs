//! How samples are cut into padded passes that fit the memory, and how these are balanced among ranks.

use super::calls::{Activations, PassSamples};
use starling_compute::Sample;
use starling_compute::train::driver::TokenScore;
use std::cmp::Reverse;

/// Where the memory is not known, a pass whose activations exceed this is checkpointed.
const UNCHECKPOINTED_BYTES_MAX: u64 = 2 << 30;
/// Padding of a row that costs less than another pass would.
const FREE_PADDING: usize = 64;
/// Gathering the weights for a round costs about as much as computing so many tokens.
const ROUND_TOKENS: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(super) struct PassLimits {
    /// Most tokens of a pass with its padding, unless a single sample is longer.
    pub(super) tokens: usize,
    /// Memory for a pass, if it is known.
    pub(super) bytes: Option<u64>,
    pub(super) ranks: usize,
    pub(super) always_checkpoints: bool,
    pub(super) activations: Activations,
}

/// Samples that are computed together.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pass {
    /// The index of each in its batch, and the number of its trained tokens.
    pub(super) samples: Vec<(usize, usize)>,
    /// Tokens of each padded row.
    pub(super) width: usize,
}

/// Passes that ranks compute at the same time, one each. The ranks wait for each other at every layer, so a round takes
/// as long as its first pass, which is the largest.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Round(pub(super) Vec<Pass>);

impl PassLimits {
    pub(super) fn bytes_of(&self, rows: usize, width: usize, checkpointing: bool) -> u64 {
        let (of, tokens) = (&self.activations, (rows * width) as u64);
        let token = if checkpointing { of.checkpointed_token_bytes } else { of.token_bytes };
        let logits = tokens.saturating_mul(of.logits_token_bytes).min(of.logits_bytes_max);
        tokens.saturating_mul(token + of.pair_bytes * width as u64).saturating_add(logits)
    }

    pub(super) fn checkpoints(&self, pass: &Pass) -> bool {
        let bytes = self.bytes_of(pass.samples.len(), pass.width, false);
        self.always_checkpoints || bytes > self.bytes.unwrap_or(UNCHECKPOINTED_BYTES_MAX)
    }

    /// The rounds over the samples that have trained tokens. For several ranks smaller and smaller passes are tried, and
    /// those are taken that end soonest.
    pub(super) fn cut(&self, batch: &[Sample]) -> Vec<Round> {
        let trained = |sample: &Sample| sample.loss_mask.iter().filter(|trains| **trains).count();
        let samples = batch.iter().enumerate().map(|(i, sample)| (computed(sample), (i, trained(sample))));
        let mut samples: Vec<_> = samples.filter(|(len, _)| *len > 0).collect();
        samples.sort_by_key(|(len, _)| Reverse(*len));
        let rounds = |tokens| {
            let mut passes = Self { tokens, ..*self }.passes(&samples);
            passes.sort_by_key(|pass| Reverse(pass.tokens()));
            let (count, mut passes) = (passes.len().div_ceil(self.ranks), passes.into_iter());
            (0..count).map(|_| Round(passes.by_ref().take(self.ranks).collect())).collect::<Vec<_>>()
        };
        let smaller = |tokens: &usize| Some(tokens - tokens.div_ceil(16)).filter(|less| *less > 0 && self.ranks > 1);
        let duration =
            |rounds: &Vec<Round>| rounds.iter().map(|round| round.0[0].tokens() + ROUND_TOKENS).sum::<usize>();
        std::iter::successors(Some(self.tokens), smaller).map(rounds).min_by_key(duration).unwrap_or_default()
    }

    /// `samples` begins with the longest, so that little is padded.
    fn passes(&self, samples: &[(usize, (usize, usize))]) -> Vec<Pass> {
        let mut passes: Vec<Pass> = Vec::new();
        for &(len, sample) in samples {
            match passes.last_mut().filter(|pass| self.has_room(pass, len)) {
                Some(pass) => pass.samples.push(sample),
                None => passes.push(Pass { samples: vec![sample], width: len }),
            }
        }
        passes
    }

    fn has_room(&self, pass: &Pass, len: usize) -> bool {
        let (rows, width) = (pass.samples.len() + 1, pass.width);
        let fits =
            rows * width <= self.tokens && self.bytes.is_none_or(|most| self.bytes_of(rows, width, true) <= most);
        fits && width - len <= FREE_PADDING.max(width / 4)
    }
}

impl Pass {
    /// With the padding.
    pub(super) fn tokens(&self) -> usize {
        self.samples.len() * self.width
    }

    fn message<'a>(&self, batch: &'a [Sample]) -> PassSamples<'a> {
        let mut message = PassSamples::default();
        for (row, sample) in self.samples.iter().map(|(i, _)| &batch[*i]).enumerate() {
            message.rows.push(&sample.tokens[..computed(sample)]);
            let noises = sample.noises();
            for t in (1..sample.tokens.len()).filter(|t| sample.loss_mask[*t]) {
                message.keys.push(noises.get(t).copied().flatten().map(|noise| noise.key));
                message.places.push(row * self.width + t - 1);
                message.targets.push(sample.tokens[t]);
                message.temperatures.push(sample.temperatures.get(t).copied().unwrap_or(1.0));
            }
        }
        message
    }
}

impl Round {
    pub(super) fn messages<'a>(&self, batch: &'a [Sample]) -> Vec<PassSamples<'a>> {
        self.0.iter().map(|pass| pass.message(batch)).collect()
    }

    fn samples(&self) -> impl Iterator<Item = &(usize, usize)> {
        self.0.iter().flat_map(|pass| &pass.samples)
    }

    /// The trained tokens of all its passes.
    pub(super) fn targets(&self) -> usize {
        self.samples().map(|(_, trained)| trained).sum()
    }

    /// Each sample's index with its share of `rows`, which has one for each trained token.
    pub(super) fn split<'a>(&'a self, mut rows: &'a [TokenScore]) -> impl Iterator<Item = (usize, &'a [TokenScore])> {
        self.samples().map(move |(i, trained)| (*i, rows.split_off(..*trained).unwrap_or_default()))
    }
}

/// The tokens before a sample's last trained one, which is only predicted.
fn computed(sample: &Sample) -> usize {
    sample.loss_mask.iter().rposition(|trains| *trains).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(len: usize) -> Sample {
        Sample { tokens: vec![1; len + 1], loss_mask: (0..=len).map(|t| t > 0).collect(), ..Sample::default() }
    }

    #[test]
    fn ranks_get_equal_numbers_of_tokens_and_not_of_samples() {
        let cut = |ranks, lengths: &[usize]| {
            let limits = PassLimits {
                tokens: 8192,
                bytes: None,
                ranks,
                always_checkpoints: false,
                activations: Activations::default(),
            };
            limits.cut(&lengths.iter().copied().map(sample).collect::<Vec<_>>())
        };
        let tokens = |rounds: Vec<Round>| {
            rounds.iter().map(|round| round.0.iter().map(Pass::tokens).collect()).collect::<Vec<Vec<_>>>()
        };
        assert_eq!(tokens(cut(2, &[500, 2000, 500, 500, 500])), [[2000, 2000]]);
        assert_eq!(tokens(cut(4, &[300; 8])), [[600; 4]]);
        assert_eq!(tokens(cut(3, &[40])), [[40]]);
        // The lengths of agents' episodes: most are short, and a few are ten times as long.
        let lengths: Vec<usize> = (0..256).map(|i| 400 + (i * 7919 % 256_usize).pow(3) / 2200).collect();
        for ranks in [2, 4, 8, 16] {
            let rounds = cut(ranks, &lengths);
            let mut samples: Vec<_> = rounds.iter().flat_map(Round::samples).map(|(i, _)| *i).collect();
            samples.sort_unstable();
            assert!(samples.into_iter().eq(0..256) && rounds.iter().all(|round| round.0.len() <= ranks));
            let spent: usize = rounds.iter().map(|round| ranks * round.0[0].tokens()).sum();
            assert!(100 * spent < 115 * lengths.iter().sum::<usize>(), "{ranks} ranks spend {spent}");
        }
    }

    #[test]
    fn passes_hold_samples_of_similar_lengths_within_tokens_and_memory() {
        let batch = [100, 2000, 0, 400, 90, 390, 380].map(sample);
        let activations = Activations { token_bytes: 10, checkpointed_token_bytes: 1, ..Activations::default() };
        let cut = |tokens, bytes| {
            let limits = PassLimits { tokens, bytes, ranks: 1, always_checkpoints: false, activations };
            let describe = |pass: &Pass| (pass.samples.iter().map(|s| s.0).collect(), limits.checkpoints(pass));
            limits.cut(&batch).iter().flat_map(|round| &round.0).map(describe).collect::<Vec<(Vec<_>, _)>>()
        };
        assert_eq!(cut(9000, None), [(vec![1], false), (vec![3, 5, 6], false), (vec![0, 4], false)]);
        assert_eq!(cut(800, Some(5000)), [(vec![1], true), (vec![3, 5], true), (vec![6], false), (vec![0, 4], false)]);
        assert_eq!(cut(9000, Some(800))[1], (vec![3, 5], true));
    }
}
