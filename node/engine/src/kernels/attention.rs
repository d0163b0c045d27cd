//! Causal attention in tiles, with a running softmax (FlashAttention, Dao et al., arXiv:2205.14135).
//!
//! Training and decoding call the same function, so that a token's log-probability in the trainer has the bits it had
//! when it was sampled. Keys are read in chunks that begin at fixed positions, so a query's sums do not depend on the
//! queries beside it, and neighbours with a common prefix read its chunks together.

mod backward;
mod forward;
mod packed;
mod product;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub(crate) use forward::{Blocks, Gathered, KeysAndValues};
pub(crate) use packed::PackedAttention;

use super::Arithmetic;
use super::math::LANES;
use super::rope::RopeTable;
use super::words::pair;

/// Tokens of one block of keys and values.
pub(crate) const BLOCK: usize = LANES;
/// Keys between two updates of the softmax.
const CHUNK: usize = 8 * BLOCK;
/// Query vectors whose scores for a chunk exist at a time, in a first-level cache.
const TILE: usize = 48;
/// Query vectors of a task, which a second-level cache holds with their sums.
const TASK_VECTORS: usize = 768;
/// Words that must follow the last block of values: products read whole vectors, also where a head is narrower.
pub(crate) const SLACK: usize = LANES;

/// Head counts and width.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AttentionShape {
    pub(crate) heads: usize,
    /// Key and value heads; a divisor of `heads`.
    pub(crate) kv_heads: usize,
    pub(crate) head_dim: usize,
}

impl AttentionShape {
    /// Query heads that read one key head.
    pub(crate) fn group(&self) -> usize {
        self.heads / self.kv_heads
    }

    /// Width of a query row.
    pub(crate) fn q_len(&self) -> usize {
        self.heads * self.head_dim
    }

    /// Width of a key (or value) row.
    pub(crate) fn kv_len(&self) -> usize {
        self.kv_heads * self.head_dim
    }

    /// Width of a fused `q | k | v` row.
    pub(crate) fn qkv_len(&self) -> usize {
        self.q_len() + 2 * self.kv_len()
    }

    /// `1 / sqrt(head_dim)`.
    #[expect(clippy::cast_precision_loss, reason = "a head is narrower than 2^24")]
    pub(crate) fn scale(&self) -> f32 {
        1.0 / (self.head_dim as f32).sqrt()
    }
}

/// A model's attention.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attention<'a> {
    pub(crate) shape: AttentionShape,
    pub(crate) rope: &'a RopeTable,
    pub(crate) arithmetic: Arithmetic,
}

/// Consecutive tokens of one sequence.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    pub(crate) sequence: usize,
    /// Row of the first token in the batch.
    pub(crate) row: usize,
    /// Position of the first token in its sequence.
    pub(crate) position: usize,
    pub(crate) tokens: usize,
}

impl Run {
    fn end(&self) -> usize {
        self.position + self.tokens
    }

    /// Row and position of each token.
    fn places(self) -> impl Iterator<Item = (usize, usize)> {
        (self.row..).zip(self.position..self.end())
    }

    /// Whether both have the same keys before `end`.
    fn shares(&self, other: &Self, end: usize, keys: &impl KeysAndValues) -> bool {
        self.end().min(other.end()) >= end
            && keys.identity(self.sequence, end - 1) == keys.identity(other.sequence, end - 1)
    }
}

impl Attention<'_> {
    /// Words of one head's keys in a block, laid out `[words of a head][16]`, and of its values, laid out `[words of 16
    /// tokens][head_dim]`. Head widths are even.
    pub(crate) fn block_words(&self) -> usize {
        self.arithmetic.words(self.shape.head_dim) * BLOCK
    }

    /// Stores a rotated key row and a value row `[kv_heads, head_dim]` as token `slot` of the blocks of all heads.
    pub(crate) fn store(&self, slot: usize, (key, value): (&[f32], &[f32]), keys: &mut [f32], values: &mut [f32]) {
        let d = self.shape.head_dim;
        let lanes = keys.as_chunks_mut::<BLOCK>().0.iter_mut();
        let heads = values.chunks_exact_mut(self.block_words()).zip(value.chunks_exact(d));
        if self.arithmetic == Arithmetic::F32 {
            lanes.zip(key).for_each(|(lane, k)| lane[slot] = *k);
            heads.for_each(|(block, value)| block[slot * d..][..d].copy_from_slice(value));
            return;
        }
        lanes.zip(key.as_chunks::<2>().0).for_each(|(lane, k)| lane[slot] = pair(k[0], k[1]));
        for (block, value) in heads {
            let words = block[slot / 2 * d..].iter_mut().zip(value);
            if slot.is_multiple_of(2) {
                words.for_each(|(word, v)| *word = pair(*v, 0.0));
            } else {
                words.for_each(|(word, v)| *word = f32::from_bits(word.to_bits() & 0xffff | pair(0.0, *v).to_bits()));
            }
        }
    }

    /// Cuts runs into about `least` pieces or more, each a task for every key head. A piece also ends where the keys
    /// that it reads outnumber the batch's tokens, which bounds the gradients that it finds for them.
    fn pieces(&self, runs: &[Run], least: usize, keys: &impl KeysAndValues) -> Vec<Vec<Run>> {
        let tokens: usize = runs.iter().map(|run| run.tokens).sum();
        let count = tokens.div_ceil((TASK_VECTORS / self.shape.group()).max(1)).max(least);
        let (each, keys_max) =
            (tokens.div_ceil(count), if keys.has_gradients() { tokens.max(2048) } else { usize::MAX });
        let (mut pieces, mut room, mut read) = (Vec::<Vec<Run>>::new(), 0, 0);
        for mut run in runs.iter().copied() {
            while run.tokens > 0 {
                let former = pieces.last().and_then(|piece| piece.last());
                let shared = |former: &Run| (1..).take_while(|i| former.shares(&run, i * CHUNK, keys)).count();
                read += run.end() - former.map_or(0, shared) * CHUNK;
                if room == 0 || read > keys_max {
                    pieces.push(Vec::new());
                    (room, read) = (each, run.end());
                }
                let (taken, last) = (run.tokens.min(room), pieces.len() - 1);
                pieces[last].push(Run { tokens: taken, ..run });
                run = Run { row: run.row + taken, position: run.position + taken, tokens: run.tokens - taken, ..run };
                room -= taken;
            }
        }
        pieces
    }

    /// Calls `f(sequence, positions, query vectors)` for each chunk of keys and the neighbouring runs that share it.
    fn each_chunk(
        &self,
        piece: &[Run],
        keys: &impl KeysAndValues,
        mut f: impl FnMut(usize, Range<usize>, Range<usize>),
    ) {
        for start in (0..piece.iter().map(Run::end).max().unwrap_or(0)).step_by(CHUNK) {
            let mut first = 0;
            for runs in piece.chunk_by(|a, b| a.shares(b, start + CHUNK, keys)) {
                let vectors = runs.iter().map(|run| run.tokens).sum::<usize>() * self.shape.group();
                if start < runs[0].end() {
                    f(runs[0].sequence, start..runs[0].end().min(start + CHUNK), first..first + vectors);
                }
                first += vectors;
            }
        }
    }
}
