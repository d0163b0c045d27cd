//! How samples are cut into packed or padded passes that fit the memory, and how these are balanced among ranks.

use super::calls::{Activations, PassSamples};
use super::prefix_tree::PrefixTree;
use crate::plan::offloading_saves;
use starling_compute::train::driver::TokenScore;
use starling_compute::{MaskTable, Sample, TokenMask};
use starling_protocol::image::{ImageSpan, spans_before};
use std::cmp::Reverse;

/// Where the memory is not known, a pass whose activations exceed this is checkpointed.
const UNCHECKPOINTED_BYTES_MAX: u64 = 2 << 30;
/// Padding of a row that costs less than another pass would.
const FREE_PADDING: usize = 64;
/// Reading or gathering the weights for a round costs about as much as computing so many tokens.
const ROUND_TOKENS: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(super) struct PassLimits {
    /// Most tokens of a pass with its padding, unless a single sample is longer.
    pub(super) tokens: usize,
    /// Memory for a pass, if it is known.
    pub(super) bytes: Option<u64>,
    pub(super) ranks: usize,
    /// Main memory for the activations of a lone sample.
    pub(super) offload_bytes: u64,
    pub(super) always_checkpoints: bool,
    pub(super) activations: Activations,
    /// `None` if each sample needs a row of its own.
    pub(super) packing: Option<PairCost>,
}

/// What each pair of a packed row's tokens costs, whether or not one sees the other.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PairCost {
    /// Its time, as a part of a token's.
    pub(super) tokens: f64,
    pub(super) bytes: u64,
}

/// Limits for checkpointed passes after a lack of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SmallerPasses {
    pub tokens: usize,
    /// A sample that needs more is left out.
    pub bytes: Option<u64>,
}

/// A sample with trained tokens.
#[derive(Clone, Copy, Debug)]
struct Entry {
    index: usize,
    trained: usize,
    /// The tokens that are computed, and those among them that the entry before it begins with too.
    len: usize,
    common: usize,
}

/// Samples that are computed together.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pass {
    /// The index of each in its batch, and the number of its trained tokens.
    pub(super) samples: Vec<(usize, usize)>,
    /// One for each sample, or one for all if they are packed.
    rows: usize,
    /// Tokens of each row, with its padding.
    pub(super) width: usize,
    /// Tokens that packing saves.
    pub(super) shared: usize,
}

/// Passes that ranks compute at the same time, one each. The ranks wait for each other at every layer, so a round takes
/// as long as its first pass, which is the largest.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Round(pub(super) Vec<Pass>);

impl PassLimits {
    pub(super) fn bytes_of(&self, rows: usize, width: usize, checkpointing: bool) -> u64 {
        let (of, tokens) = (&self.activations, (rows * width) as u64);
        let all = |token: u64| tokens.saturating_mul(token + of.pair_bytes * width as u64);
        let logits = tokens.saturating_mul(of.logits_token_bytes).min(of.logits_bytes_max);
        match checkpointing {
            true => all(of.held_token_bytes)
                .saturating_add(logits)
                .max(all(of.checkpointed_token_bytes).saturating_add(of.expanded_bytes)),
            false => all(of.token_bytes).saturating_add(logits.max(of.expanded_bytes)),
        }
    }

    /// Whether a lone sample fits only with the inputs of its layers in main memory, and may have them there.
    fn offloads_sample(&self, tokens: usize) -> bool {
        let offloaded = self.activations.offloaded_token_bytes.saturating_mul(tokens as u64);
        (1..=self.offload_bytes).contains(&offloaded)
            && self.bytes.is_some_and(|bytes| self.bytes_of(1, tokens, true) > bytes)
    }

    pub(super) fn offloads(&self, pass: &Pass) -> bool {
        pass.samples.len() == 1 && self.offloads_sample(pass.width)
    }

    /// The GPU's memory for a checkpointed pass over one sample.
    pub(super) fn sample_bytes(&self, tokens: usize) -> u64 {
        let offloaded = if self.offloads_sample(tokens) { self.activations.offloaded_token_bytes } else { 0 };
        self.bytes_of(1, tokens, true).saturating_sub(offloading_saves(offloaded) * tokens as u64)
    }

    fn bytes_of_packed(&self, width: usize, checkpointing: bool) -> u64 {
        let pair_bytes = self.packing.map_or(0, |pair| pair.bytes);
        Self { activations: Activations { pair_bytes, ..self.activations }, ..*self }.bytes_of(1, width, checkpointing)
    }

    pub(super) fn checkpoints(&self, pass: &Pass) -> bool {
        self.needs_checkpointing(pass.rows, pass.width, pass.is_packed())
    }

    fn needs_checkpointing(&self, rows: usize, width: usize, is_packed: bool) -> bool {
        let bytes = if is_packed { self.bytes_of_packed(width, false) } else { self.bytes_of(rows, width, false) };
        self.always_checkpoints || bytes > self.bytes.unwrap_or(UNCHECKPOINTED_BYTES_MAX)
    }

    /// The time of a pass in tokens, with the second forward pass of checkpointing.
    fn time_of(&self, rows: usize, width: usize, is_packed: bool) -> f64 {
        let repeated = if self.needs_checkpointing(rows, width, is_packed) { 1.4 } else { 1.0 };
        // The attention of a single sample is causal, and skips half of the pairs.
        let pair = self.packing.map_or(0.0, |pair| pair.tokens) * if is_packed { 1.0 } else { 0.5 };
        repeated * (rows * width) as f64 * (1.0 + width as f64 * pair)
    }

    /// The limits to try after the largest pass of `rounds` has run out of memory: passes of half the size with
    /// checkpointing, or else without a sample that is so long.
    pub(super) fn smaller(&self, rounds: &[Round]) -> SmallerPasses {
        let largest = rounds.first().map(|round| &round.0[0]);
        match largest.filter(|pass| pass.samples.len() == 1 && self.checkpoints(pass)) {
            Some(lone) => SmallerPasses { tokens: self.tokens, bytes: Some(self.sample_bytes(lone.width) / 10 * 9) },
            None => SmallerPasses {
                tokens: (largest.map_or(0, Pass::tokens).min(self.tokens) / 2).max(1),
                bytes: self.bytes,
            },
        }
    }

    /// The samples that have trained tokens. For packing, those with a common prefix are neighbours; otherwise the longest
    /// come first, so that little is padded.
    fn entries(&self, batch: &[Sample]) -> Vec<Entry> {
        let mut samples: Vec<_> = batch.iter().enumerate().filter(|(_, it)| !computed(it).is_empty()).collect();
        let key = |sample: &Sample, at| {
            (computed(sample).get(at).copied(), images(sample).iter().find(|it| it.tokens().start == at).copied())
        };
        match self.packing {
            Some(_) => samples.sort_by(|(_, a), (_, b)| {
                let at = common_len(a, b);
                key(a, at).cmp(&key(b, at))
            }),
            None => samples.sort_by_key(|(_, sample)| Reverse(computed(sample).len())),
        }
        let before = std::iter::once(None).chain(samples.iter().map(|(_, sample)| Some(*sample)));
        let entry = |(&(index, sample), before): (&(usize, &Sample), Option<&Sample>)| Entry {
            index,
            trained: sample.trained().count(),
            len: computed(sample).len(),
            common: before.map_or(0, |before| common_len(before, sample)),
        };
        samples.iter().zip(before).map(entry).collect()
    }

    /// The rounds over the samples that have trained tokens. For several ranks smaller and smaller passes are tried, and
    /// those are taken that end soonest.
    pub(super) fn cut(&self, batch: &[Sample]) -> Vec<Round> {
        let samples = self.entries(batch);
        // A prefix that fills a pass by itself is the one most worth sharing, unless memory is known to be short.
        let has_room = self.packing.is_some() && self.bytes.is_some() && !self.always_checkpoints;
        let longest_prefix = samples.iter().map(|sample| sample.common).max().filter(|_| has_room);
        let most = self.tokens.max(2 * longest_prefix.unwrap_or(0));
        let rounds = |tokens| {
            let mut passes = Self { tokens, ..*self }.passes(&samples);
            passes.sort_by_key(|pass| Reverse(pass.tokens()));
            let (count, mut passes) = (passes.len().div_ceil(self.ranks), passes.into_iter());
            (0..count).map(|_| Round(passes.by_ref().take(self.ranks).collect())).collect::<Vec<_>>()
        };
        let smaller = |tokens: &usize| Some(tokens - tokens.div_ceil(16)).filter(|less| *less > 0 && self.ranks > 1);
        let duration =
            |rounds: &Vec<Round>| rounds.iter().map(|round| round.0[0].tokens() + ROUND_TOKENS).sum::<usize>();
        std::iter::successors(Some(most), smaller).map(rounds).min_by_key(duration).unwrap_or_default()
    }

    fn passes(&self, samples: &[Entry]) -> Vec<Pass> {
        let mut passes: Vec<Pass> = Vec::new();
        for sample in samples {
            let joined = passes.last_mut().and_then(|pass| match self.packing {
                Some(_) => self.pack(pass, sample),
                None => self.pad(pass, sample),
            });
            if joined.is_none() {
                passes.push(Pass {
                    samples: vec![(sample.index, sample.trained)],
                    rows: 1,
                    width: sample.len,
                    shared: 0,
                });
            }
        }
        passes
    }

    fn fits(&self, tokens: usize, bytes: u64) -> bool {
        tokens <= self.tokens && self.bytes.is_none_or(|most| bytes <= most)
    }

    /// Adds a row to the pass, if it fits, needs little padding and does not make the pass need checkpointing.
    fn pad(&self, pass: &mut Pass, sample: &Entry) -> Option<()> {
        let (rows, width) = (pass.rows + 1, pass.width);
        let pays = width - sample.len <= FREE_PADDING.max(width / 4)
            && self.time_of(rows, width, false)
                <= self.time_of(rows - 1, width, false) + self.time_of(1, width, false) + ROUND_TOKENS as f64;
        (pays && self.fits(rows * width, self.bytes_of(rows, width, true))).then(|| {
            pass.samples.push((sample.index, sample.trained));
            pass.rows = rows;
        })
    }

    /// Adds a sample to the pass's row, if it fits and takes less time there than in a pass of its own.
    fn pack(&self, pass: &mut Pass, sample: &Entry) -> Option<()> {
        let width = pass.width + sample.len - sample.common;
        let apart = self.time_of(1, pass.width, pass.is_packed()) + self.time_of(1, sample.len, false);
        let pays = self.time_of(1, width, true) <= apart + ROUND_TOKENS as f64;
        (pays && self.fits(width, self.bytes_of_packed(width, true))).then(|| {
            pass.samples.push((sample.index, sample.trained));
            (pass.width, pass.shared) = (width, pass.shared + sample.common);
        })
    }
}

impl Pass {
    /// With the padding.
    pub(super) fn tokens(&self) -> usize {
        self.rows * self.width
    }

    fn is_packed(&self) -> bool {
        self.rows < self.samples.len()
    }

    fn message<'a>(&self, batch: &'a [Sample]) -> PassSamples<'a> {
        let (mut message, mut tree, mut before) = (PassSamples::default(), PrefixTree::default(), None);
        let mut masks = Vec::new();
        for (row, sample) in self.samples.iter().map(|(i, _)| &batch[*i]).enumerate() {
            let common = before.replace(sample).map_or(0, |before| common_len(before, sample));
            let path = self.is_packed().then(|| tree.add(computed(sample), common));
            let place = |t: usize| path.map_or(row * self.width + t, |path| path[t]);
            message.images.extend(images(sample).iter().map(|span| (place(span.tokens().start), span.image.hash)));
            message.rows.extend(path.is_none().then(|| computed(sample).into()));
            let noises = sample.noises();
            for t in (1..sample.tokens.len()).filter(|t| sample.loss_mask[*t]) {
                message.keys.push(noises.get(t).copied().flatten().map(|noise| noise.key));
                message.places.push(place(t - 1));
                message.targets.push(sample.tokens[t]);
                message.temperatures.push(sample.temperatures.get(t).copied().unwrap_or(1.0));
                masks.push(sample.mask(t));
            }
        }
        let table = MaskTable::from_iter(masks);
        message.masks = table.masks.into_iter().map(TokenMask::words).collect();
        message.mask_indexes = table.rows;
        if self.is_packed() {
            let (row, shape) = tree.finish();
            (message.rows, message.tree) = (vec![row.into()], shape);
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
fn computed(sample: &Sample) -> &[u32] {
    &sample.tokens[..sample.loss_mask.iter().rposition(|trains| *trains).unwrap_or(0)]
}

fn images(sample: &Sample) -> &[ImageSpan] {
    spans_before(&sample.images, computed(sample).len())
}

/// The computed tokens with which both samples begin, up to the first image in which they differ.
fn common_len(a: &Sample, b: &Sample) -> usize {
    let same = a.images.iter().zip(&b.images).take_while(|(a, b)| a == b).count();
    let tokens = computed(a).iter().zip(computed(b)).take_while(|(a, b)| a == b).count();
    [a, b].iter().filter_map(|sample| Some(sample.images.get(same)?.tokens().start)).fold(tokens, usize::min)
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
                offload_bytes: 0,
                always_checkpoints: false,
                activations: Activations::default(),
                packing: None,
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
            let limits = PassLimits {
                tokens,
                bytes,
                ranks: 1,
                offload_bytes: 0,
                always_checkpoints: false,
                activations,
                packing: None,
            };
            let describe = |pass: &Pass| (pass.samples.iter().map(|s| s.0).collect(), limits.checkpoints(pass));
            limits.cut(&batch).iter().flat_map(|round| &round.0).map(describe).collect::<Vec<(Vec<_>, _)>>()
        };
        assert_eq!(cut(9000, None), [(vec![1], false), (vec![3, 5, 6], false), (vec![0, 4], false)]);
        let apart = [(vec![1], true), (vec![3], false), (vec![5], false), (vec![6], false), (vec![0, 4], false)];
        assert_eq!(cut(800, Some(5000)), apart, "smaller passes cost less than checkpointing");
        assert_eq!(cut(9000, Some(800))[1], (vec![3, 5], true));
    }

    /// The widths of the passes of each round, for groups of eight samples with 128 tokens behind prompts of these lengths.
    fn packed(limits: PassLimits, prompts: &[usize]) -> Vec<Vec<usize>> {
        let of_group = |(group, prompt): (u32, &usize)| {
            let tokens = |own| [vec![100 + group; *prompt], vec![own; 128]].concat();
            (0..8).map(|own| Sample { tokens: tokens(own), ..sample(prompt + 127) }).collect::<Vec<_>>()
        };
        let batch: Vec<_> = (0..).zip(prompts).flat_map(of_group).collect();
        let rounds = limits.cut(&batch);
        let mut passes = rounds.iter().flat_map(|round| &round.0);
        assert!(passes.all(|pass| pass.message(&batch).rows.concat().len() == pass.width));
        assert_eq!(rounds.iter().flat_map(Round::samples).count(), batch.len());
        rounds.iter().map(|round| round.0.iter().map(Pass::tokens).collect()).collect()
    }

    #[test]
    fn a_prompt_is_computed_once_as_far_as_memory_and_the_cost_of_attention_allow() {
        let activations = Activations { checkpointed_token_bytes: 1, ..Activations::default() };
        let (packing, bytes) = (Some(PairCost::default()), Some(1 << 30));
        let sparse = PassLimits {
            tokens: 8192,
            bytes,
            ranks: 1,
            offload_bytes: 0,
            always_checkpoints: false,
            activations,
            packing,
        };
        // That is 0.18 of the 17,400 tokens in separate rows.
        assert_eq!(packed(sparse, &[2048]), [[3064]]);
        assert_eq!(packed(sparse, &[2048; 2]), [[6128]]);
        assert_eq!(packed(PassLimits { ranks: 2, ..sparse }, &[2048; 2]), [[3064, 3064]]);
        assert_eq!(packed(PassLimits { bytes: Some(2600), ..sparse }, &[2048]), [[2556], [2556]]);
        assert_eq!(packed(sparse, &[20_000]), [[21_016]]);
        assert_eq!(packed(PassLimits { always_checkpoints: true, ..sparse }, &[20_000]), [[20_127]; 8]);
        // SmolLM2-135M on a CPU, where a row of two groups would take a third longer than two rows.
        let dense = PassLimits { packing: Some(PairCost { tokens: 2.5e-4, bytes: 11 }), ..sparse };
        assert_eq!(packed(dense, &[2048; 2]), [[3064], [3064]]);
    }
}
