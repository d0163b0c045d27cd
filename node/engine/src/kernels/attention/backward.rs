//! The backward pass over packed sequences. It computes each tile's weights again, from the forward pass's log-sums.
//!
//! Memory is linear in the tokens, however many segments share a long prefix: `memory/activations.rs` counts it.

use std::cell::RefCell;
use std::ops::Range;

use parking_lot::Mutex;
use starling_checkpoint::bf16::round_to_bf16;

use super::forward::{Gathered, Queries, mask, weight};
use super::product::{Right, product};
use super::{Attention, BLOCK, CHUNK, PackedAttention, Run, SLACK, TILE};
use crate::kernels::math::{LANES, dot};
use crate::kernels::matmul::Lhs;
use crate::kernels::rope::rotate;
use crate::kernels::words::{Strided, Words};
use crate::kernels::{Arithmetic, simd_fn};
use crate::par;

/// Fewest pieces of a batch. The number does not follow the threads, since pieces cut sums.
const PIECES_MIN: usize = 4;
/// Tasks for each thread between two additions of their results.
const TASKS_AT_ONCE: usize = 2;

/// What the forward pass found, and the gradient of its result.
#[derive(Clone, Copy)]
struct Inputs<'a> {
    out: &'a [f32],
    log_sums: &'a [f32],
    g: &'a [f32],
}

/// A thread's buffers, kept between tasks.
#[derive(Default)]
struct Scratch {
    queries: Queries,
    /// The gradient of each query vector's result, `[vectors, head_dim]`.
    g: Words,
    /// For each vector the log-sum, and the product of its result and that gradient.
    sums: Vec<(f32, f32)>,
    /// Queries and `g` as rows of words.
    words: [Words; 2],
    dq: Words,
    /// A tile's weights, and the gradients of its scores.
    tiles: [Words; 2],
    left: Words,
    right: Words,
    gathered: Gathered,
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// What a task adds to keys and values: for each chunk its rows, and their `dk` and `dv` in rows of whole vectors.
type KeyGradients = Vec<(Vec<usize>, [Words; 2])>;

impl PackedAttention<'_> {
    /// Fills `dqkv [tokens, q | k | v]` from the results of [`PackedAttention::forward`] and `g`, the gradient of `out`.
    ///
    /// What tasks add to a key is summed in their order, whatever the number of threads.
    pub(crate) fn backward(&self, (out, log_sums): (&[f32], &[f32]), g: &[f32], dqkv: &mut [f32]) {
        let Attention { shape, rope, .. } = self.attention;
        let (d, width, runs) = (shape.head_dim, shape.qkv_len(), self.runs());
        let pieces = self.attention.pieces(&runs, if dqkv.len() > CHUNK * width { PIECES_MIN } else { 1 }, self);
        let tasks: Vec<_> =
            pieces.iter().flat_map(|piece| (0..shape.kv_heads).map(move |head| (piece, head))).collect();
        dqkv.chunks_exact_mut(width).for_each(|row| row[shape.q_len()..].fill(0.0));
        let dqkv = Mutex::new(dqkv);
        for wave in tasks.chunks(TASKS_AT_ONCE * par::workers()) {
            let mut found: Vec<KeyGradients> = wave.iter().map(|_| Vec::new()).collect();
            par::chunks_mut(&mut found, 1, |i, found| {
                let (piece, head) = wave[i];
                SCRATCH.with_borrow_mut(|s| {
                    found[0] = self.task(Inputs { out, log_sums, g }, piece, head, s);
                    self.put_queries(&s.dq, piece, head, &mut dqkv.lock());
                });
            });
            let mut dqkv = dqkv.lock();
            for (chunks, (_, head)) in found.iter().zip(wave) {
                for (rows, sums) in chunks {
                    for (first, sums) in [shape.q_len(), shape.q_len() + shape.kv_len()].into_iter().zip(sums) {
                        add_rows(sums, rows, &mut dqkv[first + head * d..], width, d);
                    }
                }
            }
        }
        let dqkv = dqkv.into_inner();
        for (row, position) in runs.iter().flat_map(|run| run.places()) {
            let (cos, sin) = rope.row(position);
            rotate(&mut dqkv[row * width + shape.q_len()..][..shape.kv_len()], d, cos, sin, true);
        }
    }

    /// Writes a task's `dq`, with scale and rotation turned back.
    fn put_queries(&self, dq: &[f32], piece: &[Run], head: usize, dqkv: &mut [f32]) {
        let Attention { shape, rope, .. } = self.attention;
        let (d, width, scale) = (shape.head_dim, shape.group() * shape.head_dim, shape.scale());
        let mut dq = dq.chunks_exact(d.next_multiple_of(LANES));
        for (row, position) in piece.iter().flat_map(|run| run.places()) {
            let to = &mut dqkv[row * shape.qkv_len() + head * width..][..width];
            for (to, dq) in to.chunks_exact_mut(d).zip(&mut dq) {
                to.iter_mut().zip(dq).for_each(|(to, dq)| *to = dq * scale);
            }
            let (cos, sin) = rope.row(position);
            rotate(to, d, cos, sin, true);
        }
    }

    /// Leaves the gradients of one task's queries in `s.dq`, and returns those of the keys and values that they read.
    fn task(&self, inputs: Inputs<'_>, piece: &[Run], head: usize, s: &mut Scratch) -> KeyGradients {
        let Attention { shape, arithmetic, .. } = self.attention;
        let d = shape.head_dim;
        let (words, padded) = (arithmetic.words(d), d.next_multiple_of(LANES));
        s.queries.load(&self.attention, self.qkv, piece, head);
        let (vectors, group) = (s.queries.seen.len(), shape.group());
        let rows = piece.iter().flat_map(|run| run.row..run.row + run.tokens);
        let places = rows.flat_map(|row| (0..group).map(move |i| row * shape.heads + head * group + i));
        s.sums.clear();
        for (at, g) in places.zip(s.g.sized(vectors * d).chunks_exact_mut(d)) {
            g.copy_from_slice(&inputs.g[at * d..][..d]);
            // The two terms of a score's gradient nearly cancel, so both must see the same rounding.
            if arithmetic != Arithmetic::F32 {
                g.iter_mut().for_each(|g| *g = round_to_bf16(*g));
            }
            s.sums.push((inputs.log_sums[at], dot::<false>(g, &inputs.out[at * d..][..d])));
        }
        let sides = [&*s.queries.values, &*s.g];
        for (from, to) in sides.into_iter().zip(&mut s.words) {
            arithmetic.pack_rows(Strided::whole(from, d), to.sized(vectors * words), words);
        }
        let dq = s.dq.zeroed(vectors * padded);
        let [weights, d_scores] = s.tiles.each_mut().map(|tile| tile.sized(TILE * CHUNK));
        let (left, right) = (s.left.sized(TILE * CHUNK), s.right.sized(TILE * d + SLACK));
        let mut found = Vec::new();
        self.attention.each_chunk(piece, self, |sequence, positions: Range<usize>, vectors| {
            let Gathered { rows, words: room, blocks: [keys_t, values_t, keys] } = &mut s.gathered;
            self.gather(sequence, head, positions.clone(), rows);
            let (keys_t, values_t) =
                (self.transposed(&rows[0], room, keys_t), self.transposed(&rows[1], room, values_t));
            let keys = self.upright(&rows[0], keys);
            let mut sums = [(); 2].map(|()| Words::zeros(positions.len() * padded));
            for (tile, count) in s.queries.tiles(vectors, positions.start) {
                let rows = tile.len();
                for (i, (blocks, out)) in [(keys_t, &mut *weights), (values_t, &mut *d_scores)].into_iter().enumerate()
                {
                    let from = Lhs::rows(&s.words[i][tile.start * words..], words);
                    product(arithmetic, (from, rows), Right::Columns { blocks: &blocks[..count], words }, (out, CHUNK));
                }
                let seen = (&s.queries.seen[tile.clone()], positions.start);
                score_gradients(weights, d_scores, count, seen, &s.sums[tile.clone()]);
                let of_tile = |data| Strided { data, stride: CHUNK, rows, columns: count * BLOCK };
                arithmetic.pack_rows(of_tile(d_scores), left, CHUNK);
                let of_keys = Right::Reduction { blocks: &keys[..count], words: arithmetic.words(BLOCK), width: d };
                product(arithmetic, (Lhs::rows(left, CHUNK), rows), of_keys, (&mut dq[tile.start * padded..], padded));
                for ((factors, side), sums) in [&*d_scores, &*weights].into_iter().zip(sides).zip(&mut sums) {
                    arithmetic.pack_columns(of_tile(factors), left, CHUNK);
                    arithmetic.pack_columns(Strided::whole(&side[tile.start * d..tile.end * d], d), right, d);
                    let right = Right::Reduction { blocks: &[right], words: arithmetic.words(rows), width: d };
                    let keys = positions.len().min(count * BLOCK);
                    product(arithmetic, (Lhs::transposed(left, CHUNK), keys), right, (sums, padded));
                }
            }
            found.push((self.rows(sequence, positions).collect(), sums));
        });
        found
    }
}

simd_fn! {
    /// Turns scores into weights, and the gradients of the weights into those of the scores.
    fn score_gradients(scores: &mut [f32], gradients: &mut [f32], blocks: usize, seen: (&[usize], usize), sums: &[(f32, f32)]) = score_gradients_body
}

#[inline(always)]
fn score_gradients_body<const FMA: bool>(
    scores: &mut [f32],
    gradients: &mut [f32],
    blocks: usize,
    (seen, start): (&[usize], usize),
    sums: &[(f32, f32)],
) {
    let rows = scores.chunks_exact_mut(CHUNK).zip(gradients.chunks_exact_mut(CHUNK));
    for (((scores, gradients), seen), &(log_sum, delta)) in rows.zip(seen).zip(sums) {
        let scores = &mut scores[..blocks * BLOCK];
        mask(scores, seen.saturating_sub(start));
        for (score, gradient) in scores.iter_mut().zip(gradients) {
            *score = weight::<FMA>(*score - log_sum);
            *gradient = *score * (*gradient - delta);
        }
    }
}

simd_fn! {
    /// Adds the first `d` values of each padded row of `sums` to the row of `to` that `rows` names.
    fn add_rows(sums: &[f32], rows: &[usize], to: &mut [f32], stride: usize, d: usize) = add_rows_body
}

#[inline(always)]
fn add_rows_body<const FMA: bool>(sums: &[f32], rows: &[usize], to: &mut [f32], stride: usize, d: usize) {
    for (sums, row) in sums.chunks_exact(d.next_multiple_of(LANES)).zip(rows) {
        to[row * stride..][..d].iter_mut().zip(sums).for_each(|(to, sum)| *to += sum);
    }
}
