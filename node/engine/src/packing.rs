//! Token sequences packed one after another without padding, with common prefixes stored once.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use starling_compute::train::batch::used;
use starling_compute::train::driver::TokenScore;
use starling_compute::{Sample, TokenMask};
use starling_protocol::draw::Noise;

use crate::kernels::logprob::{logprob_entropy, logprob_entropy_grad};

/// Consecutive rows of a packed batch that one sequence added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Segment {
    /// Rows of former segments with the tokens before these, in order of their positions.
    pub(crate) prefix: Vec<Range<usize>>,
    /// The segment's own rows.
    pub(crate) rows: Range<usize>,
}

impl Segment {
    /// Position in its sequence of the segment's first token.
    pub(crate) fn start(&self) -> usize {
        self.prefix.iter().map(ExactSizeIterator::len).sum()
    }

    /// Length of its sequence up to the segment's last token.
    pub(crate) fn end(&self) -> usize {
        self.start() + self.rows.len()
    }

    /// The row of each position, from the sequence's begin.
    pub(crate) fn path(&self) -> impl Iterator<Item = usize> {
        self.prefix.iter().cloned().flatten().chain(self.rows.clone())
    }
}

/// A token whose log-probability is asked for.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Target {
    pub(crate) id: u32,
    /// The factor of the logits that predict it: one over the temperature.
    pub(crate) scale: f32,
    /// The noise with which it must have been drawn, if that is checked.
    pub(crate) noise: Option<Noise>,
    /// The tokens over which the softmax is taken, if not all.
    pub(crate) mask: Option<TokenMask>,
}

impl Target {
    /// A row with a NaN or infinite logit comes out as NaN.
    pub(crate) fn score(&self, logits: &[f32]) -> TokenScore {
        let (logprob, entropy) = match &self.mask {
            Some(mask) => mask.logprob_entropy(logits, self.id as usize, self.scale),
            None => logprob_entropy(logits, self.id as usize, self.scale),
        };
        let margin = self.noise.map_or(0.0, |noise| match &self.mask {
            Some(mask) => noise.margin(&mask.apply(logits), self.scale, self.id),
            None => noise.margin(logits, self.scale, self.id),
        });
        TokenScore { logprob, entropy, margin }
    }

    /// Replaces the logits with their gradient, given the gradients `g` of the log-probability and of the entropy.
    pub(crate) fn gradient(&self, logits: &mut [f32], g: [f32; 2]) {
        match &self.mask {
            Some(mask) => mask.logprob_entropy_grad(logits, self.id as usize, self.scale, g),
            None => logprob_entropy_grad(logits, self.id as usize, self.scale, g),
        }
    }

    /// As `Target` of `row.wgsl`, whose logits are masked already.
    pub(crate) fn to_words(&self) -> [u32; 4] {
        [self.id, self.scale.to_bits(), self.noise.map_or(0, |noise| noise.key), u32::from(self.noise.is_some())]
    }

    pub(crate) fn from_words([id, scale, key, is_checked]: [u32; 4]) -> Self {
        Self { id, scale: f32::from_bits(scale), noise: (is_checked != 0).then_some(Noise { key }), mask: None }
    }
}

/// Sequences for one forward pass, and the tokens whose log-probability is asked for.
///
/// The sequences form a forest: a token's result depends on the tokens before it only, so a prefix that several
/// sequences have is computed once, even if they belong to different episodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct PackedSequences {
    /// All tokens, shared ones once.
    pub(crate) tokens: Vec<u32>,
    /// The attention paths of the tokens: one segment after another, without gaps.
    pub(crate) segments: Arc<Vec<Segment>>,
    /// Rows of the hidden states that predict a target.
    pub(crate) rows: Vec<u32>,
    /// The token after each of `rows`.
    pub(crate) targets: Arc<Vec<Target>>,
    /// Number of tokens that were not added, as an earlier sequence had them.
    pub(crate) shared: usize,
}

impl PackedSequences {
    /// Packs `(tokens, wanted)` one by one, without sharing and at temperature 1: see [`Packer::push`].
    pub(crate) fn new<'a>(sequences: impl IntoIterator<Item = (&'a [u32], &'a [bool])>) -> Self {
        let mut packer = Packer::new(false);
        for (tokens, wanted) in sequences {
            packer.push(&Sample { tokens: tokens.to_vec(), loss_mask: wanted.to_vec(), ..Sample::default() });
        }
        packer.finish()
    }

    /// Bounds of the sequences, 0 first, the number of tokens last; `None` if some share a prefix.
    pub(crate) fn offsets(&self) -> Option<Vec<usize>> {
        let alone = self.segments.iter().all(|s| s.prefix.is_empty());
        alone.then(|| std::iter::once(0).chain(self.segments.iter().map(|s| s.rows.end)).collect())
    }
}

/// Packs sequences one by one, each in a time that is linear in its tokens.
#[derive(Clone, Debug, Default)]
pub(crate) struct Packer {
    share: bool,
    packed: PackedSequences,
    segments: Vec<Segment>,
    targets: Vec<Target>,
    /// The rows of each segment, by the row before it (none at a sequence's begin) and its first token.
    branches: HashMap<(Option<usize>, u32), Range<usize>>,
}

impl Packer {
    /// An empty packer; with `share`, sequences use prefixes of earlier ones.
    pub(crate) fn new(share: bool) -> Self {
        Self { share, ..Self::default() }
    }

    /// Number of packed tokens.
    pub(crate) fn tokens(&self) -> usize {
        self.packed.tokens.len()
    }

    /// Number of packed targets.
    pub(crate) fn targets(&self) -> usize {
        self.targets.len()
    }

    /// Number of tokens that [`Packer::push`] would add, and of those that it would share.
    pub(crate) fn cost(&self, tokens: &[u32], wanted: &[bool]) -> (usize, usize) {
        let used = &tokens[..used(wanted)];
        let shared = self.longest_prefix(used).1;
        (used.len() - shared, shared)
    }

    /// Adds a sequence. The scores of its trained tokens are wanted.
    ///
    /// The last wanted token, and all after it, predict no wanted token and are left out.
    pub(crate) fn push(&mut self, sample: &Sample) {
        let Sample { tokens, loss_mask: wanted, temperatures, .. } = sample;
        let noises = sample.noises();
        let used = used(wanted);
        if used == 0 {
            return;
        }
        let (prefix, known) = self.longest_prefix(&tokens[..used]);
        let first = self.packed.tokens.len();
        let rows = first..first + used - known;
        self.packed.tokens.extend_from_slice(&tokens[known..used]);
        self.packed.shared += known;
        let path: Vec<usize> = prefix.iter().cloned().flatten().chain(rows.clone()).collect();
        for t in (1..=used).filter(|t| wanted[*t]) {
            self.packed.rows.push(u32::try_from(path[t - 1]).unwrap_or(u32::MAX));
            let scale = temperatures.get(t).map_or(1.0, |t| t.recip());
            let noise = noises.get(t).copied().flatten();
            self.targets.push(Target { id: tokens[t], scale, noise, mask: sample.mask(t).cloned() });
        }
        if !rows.is_empty() {
            if self.share {
                self.branches.insert((prefix.last().map(|r| r.end - 1), tokens[known]), rows.clone());
            }
            self.segments.push(Segment { prefix, rows });
        }
    }

    pub(crate) fn finish(self) -> PackedSequences {
        PackedSequences { segments: Arc::new(self.segments), targets: Arc::new(self.targets), ..self.packed }
    }

    /// Rows of the longest prefix of `tokens` that a former sequence has, and its length.
    fn longest_prefix(&self, tokens: &[u32]) -> (Vec<Range<usize>>, usize) {
        let (mut ranges, mut known, mut last) = (Vec::new(), 0, None);
        while let Some(rows) = tokens.get(known).and_then(|next| self.branches.get(&(last, *next))) {
            let there = &self.packed.tokens[rows.clone()];
            let same = there.iter().zip(&tokens[known..]).take_while(|(a, b)| a == b).count();
            ranges.push(rows.start..rows.start + same);
            (known, last) = (known + same, Some(rows.start + same - 1));
        }
        (ranges, known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_point_at_the_token_before_each_target() {
        let p = PackedSequences::new([
            ([5u32, 6, 7, 8].as_slice(), [false, false, true, false].as_slice()),
            ([1].as_slice(), [false].as_slice()),
            ([2, 3, 4].as_slice(), [false, true, true].as_slice()),
        ]);
        assert_eq!(p.tokens, [5, 6, 2, 3]);
        assert_eq!(p.offsets().unwrap(), [0, 2, 4]);
        assert_eq!(p.rows, [1, 2, 3]);
        assert_eq!(*p.targets, [7, 3, 4].map(|id| Target { id, scale: 1.0, noise: None, mask: None }));
    }

    /// A trunk, a fork from it, a fork from the fork, one that is all shared, and one that shares nothing.
    #[test]
    fn each_prefix_is_there_once_and_every_sequence_keeps_its_tokens_and_targets() {
        let sequences: [&[u32]; 6] = [
            &[1, 2, 3, 4, 5, 9],
            &[1, 2, 3, 6, 7, 9],
            &[1, 2, 3, 6, 8, 8, 9],
            &[1, 2, 3, 4],
            &[2, 2, 9],
            &[1, 2, 3, 4, 5, 9, 1, 9],
        ];
        let mut packer = Packer::new(true);
        let mut costs = Vec::new();
        for s in sequences {
            let wanted: Vec<bool> = (0..s.len()).map(|t| t > 1).collect();
            costs.push(packer.cost(s, &wanted).0);
            packer.push(&Sample { tokens: s.to_vec(), loss_mask: wanted, ..Sample::default() });
        }
        let p = packer.finish();
        assert_eq!(costs, [5, 2, 2, 0, 2, 2]);
        assert_eq!(p.tokens, [1, 2, 3, 4, 5, 6, 7, 8, 8, 2, 2, 9, 1]);
        assert_eq!((p.tokens.len() + p.shared, p.shared), (5 + 5 + 6 + 3 + 2 + 7, 15));
        assert_eq!(p.segments[2], Segment { prefix: vec![0..3, 5..6], rows: 7..9 });
        assert_eq!(p.segments[4], Segment { prefix: std::iter::once(0..5).collect(), rows: 11..13 });
        assert_eq!(p.offsets(), None);
        let mut at = p.rows.iter().zip(p.targets.iter());
        for s in sequences {
            for t in 2..s.len() {
                let (&row, target) = at.next().unwrap();
                assert_eq!(target.id, s[t]);
                let segment = p.segments.iter().find(|x| x.rows.contains(&(row as usize))).unwrap();
                let path: Vec<u32> = segment.path().take_while(|r| *r != row as usize).map(|r| p.tokens[r]).collect();
                assert_eq!((path.as_slice(), p.tokens[row as usize]), (&s[..t - 1], s[t - 1]));
            }
        }
        assert!(at.next().is_none());
    }
}
