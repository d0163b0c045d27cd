//! The split of a minibatch into micro-batches.

use starling_compute::Sample;
use starling_compute::train::loss::TokenTerm;

use crate::packing::{PackedSequences, Packer};

/// Samples that go through one forward and backward pass together.
#[derive(Clone, Debug)]
pub(crate) struct MicroBatch {
    pub(crate) packed: PackedSequences,
    /// The terms of the loss, one for each row of `packed`.
    pub(crate) terms: Vec<TokenTerm>,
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
        packer.push(s);
        packed_terms.extend_from_slice(terms);
    }
    if packer.tokens() > 0 {
        out.push(MicroBatch { packed: packer.finish(), terms: packed_terms });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_compute::train::batch::terms;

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
}
