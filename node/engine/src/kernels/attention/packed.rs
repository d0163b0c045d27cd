//! Self-attention of packed sequences, as in training.
//!
//! Sequences may share prefixes ([`Segment`]): each token is stored once, and attends to its own path from the root.
//! Keys and values are gathered along that path a chunk at a time, so a token's sums are those of its sequence alone.

use std::ops::Range;

use super::forward::{Blocks, Gathered, KeysAndValues};
use super::{Attention, BLOCK, CHUNK, Run, SLACK};
use crate::kernels::rope::rotate;
use crate::kernels::simd_fn;
use crate::kernels::words::{Strided, Words, transpose};
use crate::packing::Segment;

/// One layer's attention over a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PackedAttention<'a> {
    pub(crate) attention: Attention<'a>,
    /// `[tokens, q | k | v]`, unrotated.
    pub(crate) qkv: &'a [f32],
    pub(crate) segments: &'a [Segment],
}

impl PackedAttention<'_> {
    /// Fills `out [tokens, heads · head_dim]` and `log_sums [tokens, heads]`.
    pub(crate) fn forward(&self, out: &mut [f32], log_sums: &mut [f32]) {
        self.attention.forward(self.qkv, &self.runs(), self, out, log_sums);
    }

    pub(super) fn runs(&self) -> Vec<Run> {
        let run = |(sequence, s): (usize, &Segment)| Run {
            sequence,
            row: s.rows.start,
            position: s.start(),
            tokens: s.rows.len(),
        };
        self.segments.iter().enumerate().map(run).collect()
    }

    /// The rows of some positions of a segment's sequence.
    pub(super) fn rows(&self, sequence: usize, positions: Range<usize>) -> impl Iterator<Item = usize> {
        self.segments[sequence].path().skip(positions.start).take(positions.len())
    }

    /// Fills `rows` with one head's rotated keys and its values, and with zeros up to a whole block.
    pub(super) fn gather(&self, sequence: usize, head: usize, positions: Range<usize>, rows: &mut [Words; 2]) {
        let len = positions.len().next_multiple_of(BLOCK) * self.attention.shape.head_dim;
        let [keys, values] = rows;
        gather(self, sequence, head, positions, keys.sized(len), values.sized(len));
    }

    /// `rows [positions, head_dim]` as blocks in the layout of keys.
    pub(super) fn transposed<'a>(
        &self,
        rows: &[f32],
        words: &mut Words,
        to: &'a mut Words,
    ) -> [&'a [f32]; CHUNK / BLOCK] {
        let Attention { shape, arithmetic, .. } = self.attention;
        let (len, width) = (self.attention.block_words(), arithmetic.words(shape.head_dim));
        let words = words.sized(arithmetic.words(rows.len()));
        arithmetic.pack_rows(Strided::whole(rows, shape.head_dim), words, width);
        for (from, to) in words.chunks_exact(len).zip(to.sized(CHUNK / BLOCK * len).chunks_exact_mut(len)) {
            transpose(Strided::whole(from, width), to, BLOCK);
        }
        std::array::from_fn(|block| &to[block * len..])
    }

    /// `rows [positions, head_dim]` as blocks in the layout of values.
    pub(super) fn upright<'a>(&self, rows: &[f32], to: &'a mut Words) -> [&'a [f32]; CHUNK / BLOCK] {
        let (d, len) = (self.attention.shape.head_dim, self.attention.block_words());
        self.attention.arithmetic.pack_columns(Strided::whole(rows, d), to.sized(CHUNK / BLOCK * len + SLACK), d);
        std::array::from_fn(|block| &to[block * len..])
    }
}

impl KeysAndValues for PackedAttention<'_> {
    fn identity(&self, sequence: usize, position: usize) -> usize {
        self.segments[sequence].path().nth(position).unwrap_or(usize::MAX)
    }

    fn blocks<'a>(
        &'a self,
        sequence: usize,
        head: usize,
        positions: Range<usize>,
        room: &'a mut Gathered,
    ) -> Blocks<'a> {
        let Gathered { rows, words, blocks: [keys, values, _] } = room;
        self.gather(sequence, head, positions, rows);
        Blocks { keys: self.transposed(&rows[0], words, keys), values: self.upright(&rows[1], values) }
    }

    fn has_gradients(&self) -> bool {
        true
    }
}

simd_fn! {
    fn gather(batch: &PackedAttention<'_>, sequence: usize, head: usize, positions: Range<usize>, keys: &mut [f32], values: &mut [f32]) = gather_body
}

#[inline(always)]
fn gather_body<const FMA: bool>(
    batch: &PackedAttention<'_>,
    sequence: usize,
    head: usize,
    positions: Range<usize>,
    keys: &mut [f32],
    values: &mut [f32],
) {
    let Attention { shape, rope, .. } = batch.attention;
    let d = shape.head_dim;
    let own = keys.chunks_exact_mut(d).zip(values.chunks_exact_mut(d));
    for ((row, position), (key, value)) in batch.rows(sequence, positions.clone()).zip(positions.clone()).zip(own) {
        let from = &batch.qkv[row * shape.qkv_len() + shape.q_len() + head * d..];
        key.copy_from_slice(&from[..d]);
        value.copy_from_slice(&from[shape.kv_len()..][..d]);
        let (cos, sin) = rope.row(position);
        rotate(key, d, cos, sin, false);
    }
    keys[positions.len() * d..].fill(0.0);
    values[positions.len() * d..].fill(0.0);
}
