//! The forward pass, over keys and values from any source.

use std::cell::RefCell;
use std::ops::Range;

use parking_lot::Mutex;

use super::product::{Right, product};
use super::{Attention, BLOCK, CHUNK, Run, TILE};
use crate::kernels::math::{LANES, exp, lane_max, lane_sum};
use crate::kernels::matmul::Lhs;
use crate::kernels::rope::rotate;
use crate::kernels::simd_fn;
use crate::kernels::words::{Strided, Words};
use crate::par;

/// The blocks of one head in a chunk, laid out as [`Attention::block_words`] says. A slice may go on behind its block.
#[derive(Default)]
pub(crate) struct Blocks<'a> {
    pub(crate) keys: [&'a [f32]; CHUNK / BLOCK],
    /// Finite behind the last token, as they are multiplied by zero.
    pub(crate) values: [&'a [f32]; CHUNK / BLOCK],
}

/// Room for the blocks of a source that does not store any.
#[derive(Default)]
pub(crate) struct Gathered {
    /// Rotated keys and values `[positions, head_dim]`.
    pub(super) rows: [Words; 2],
    pub(super) words: Words,
    pub(super) blocks: [Words; 3],
}

/// The keys and values of a batch's sequences.
pub(crate) trait KeysAndValues: Sync {
    /// A number that two sequences have in common only if they have the same keys and values up to `position`, which
    /// is the last of a block.
    fn identity(&self, sequence: usize, position: usize) -> usize;
    /// The blocks of some positions in one chunk, from its first on.
    fn blocks<'a>(
        &'a self,
        sequence: usize,
        head: usize,
        positions: Range<usize>,
        room: &'a mut Gathered,
    ) -> Blocks<'a>;
    /// Whether a backward pass keeps a gradient for each key that it reads.
    fn has_gradients(&self) -> bool {
        false
    }
}

/// A query vector's softmax over the keys so far.
#[derive(Clone, Copy)]
struct Softmax {
    max: f32,
    sums: [f32; LANES],
}

/// The query vectors of a task, for one token after the other.
#[derive(Default)]
pub(super) struct Queries {
    /// Rotated and scaled, `[vectors, head_dim]`.
    pub(super) values: Words,
    /// Number of keys that each attends to.
    pub(super) seen: Vec<usize>,
}

impl Queries {
    /// Takes the queries of one key head from `qkv [tokens, q | k | v]`.
    pub(super) fn load(&mut self, attention: &Attention<'_>, qkv: &[f32], piece: &[Run], head: usize) {
        let Attention { shape, rope, .. } = *attention;
        let (width, scale) = (shape.group() * shape.head_dim, shape.scale());
        let values = self.values.sized(piece.iter().map(|run| run.tokens).sum::<usize>() * width);
        self.seen.clear();
        for ((row, position), q) in piece.iter().flat_map(|run| run.places()).zip(values.chunks_exact_mut(width)) {
            q.iter_mut().zip(&qkv[row * shape.qkv_len() + head * width..]).for_each(|(q, v)| *q = v * scale);
            let (cos, sin) = rope.row(position);
            rotate(q, shape.head_dim, cos, sin, false);
            self.seen.extend(std::iter::repeat_n(position + 1, shape.group()));
        }
    }

    /// The tiles of `vectors` that see any of the chunk at `start`, each with the number of blocks that it sees.
    pub(super) fn tiles(&self, vectors: Range<usize>, start: usize) -> impl Iterator<Item = (Range<usize>, usize)> {
        vectors.clone().step_by(TILE).filter_map(move |first| {
            let tile = first..vectors.end.min(first + TILE);
            let keys = self.seen[tile.clone()].iter().max()?.saturating_sub(start).min(CHUNK);
            (keys > 0).then_some((tile, keys.div_ceil(BLOCK)))
        })
    }
}

/// A thread's buffers, kept between tasks.
#[derive(Default)]
struct Scratch {
    queries: Queries,
    query_words: Words,
    softmax: Vec<Softmax>,
    /// Weighted sums of values, in rows of whole vectors.
    mixed: Words,
    scores: Words,
    weights: Words,
    gathered: Gathered,
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

impl Attention<'_> {
    /// Attention of the unrotated queries in `qkv [tokens, q | k | v]`, into `out [tokens, heads · head_dim]`. Runs that
    /// share a prefix should be neighbours. `log_sums [tokens, heads]`, unless empty, gets what a backward pass needs.
    pub(crate) fn forward(
        &self,
        qkv: &[f32],
        runs: &[Run],
        keys: &impl KeysAndValues,
        out: &mut [f32],
        log_sums: &mut [f32],
    ) {
        let (shape, workers) = (self.shape, par::workers());
        let (d, group) = (shape.head_dim, shape.group());
        let pieces = self.pieces(runs, if workers > 1 { (2 * workers).div_ceil(shape.kv_heads) } else { 1 }, keys);
        let results = Mutex::new((out, log_sums));
        par::for_each(pieces.len() * shape.kv_heads, |task| {
            // Later pieces see more keys, and should not be the last to begin.
            let (piece, head) = (&pieces[pieces.len() - 1 - task / shape.kv_heads], task % shape.kv_heads);
            SCRATCH.with_borrow_mut(|s| {
                self.attend(qkv, piece, head, keys, s);
                let (out, log_sums) = &mut *results.lock();
                let rows = piece.iter().flat_map(|run| run.row..run.row + run.tokens);
                let places = rows.flat_map(|row| (0..group).map(move |i| row * shape.heads + head * group + i));
                for ((at, softmax), mixed) in places.zip(&s.softmax).zip(s.mixed.chunks(d.next_multiple_of(LANES))) {
                    let sum = lane_sum(softmax.sums);
                    let factor = 1.0 / sum;
                    out[at * d..][..d].iter_mut().zip(mixed).for_each(|(out, v)| *out = v * factor);
                    if let Some(log_sum) = log_sums.get_mut(at) {
                        *log_sum = softmax.max + sum.ln();
                    }
                }
            });
        });
    }

    /// Leaves the sums of one task in `s`.
    fn attend(&self, qkv: &[f32], piece: &[Run], head: usize, keys: &impl KeysAndValues, s: &mut Scratch) {
        let (arithmetic, d) = (self.arithmetic, self.shape.head_dim);
        let (words, padded) = (arithmetic.words(d), d.next_multiple_of(LANES));
        s.queries.load(self, qkv, piece, head);
        let vectors = s.queries.seen.len();
        let query_words = s.query_words.sized(vectors * words);
        arithmetic.pack_rows(Strided::whole(&s.queries.values, d), query_words, words);
        s.softmax.clear();
        s.softmax.resize(vectors, Softmax { max: f32::NEG_INFINITY, sums: [0.0; LANES] });
        let mixed = s.mixed.zeroed(vectors * padded);
        let (scores, weights) = (s.scores.sized(TILE * CHUNK), s.weights.sized(TILE * arithmetic.words(CHUNK)));
        self.each_chunk(piece, keys, |sequence, positions, vectors| {
            let blocks = keys.blocks(sequence, head, positions.clone(), &mut s.gathered);
            for (tile, count) in s.queries.tiles(vectors, positions.start) {
                let (rows, mixed) = (tile.len(), &mut mixed[tile.start * padded..tile.end * padded]);
                let queries = Lhs::rows(&query_words[tile.start * words..], words);
                let right = Right::Columns { blocks: &blocks.keys[..count], words };
                product(arithmetic, (queries, rows), right, (scores, CHUNK));
                let seen = &s.queries.seen[tile.clone()];
                add_scores(scores, count, (seen, positions.start), &mut s.softmax[tile], mixed);
                let weights = if words == d {
                    Lhs::rows(scores, CHUNK)
                } else {
                    let scores = Strided { data: scores, stride: CHUNK, rows, columns: count * BLOCK };
                    arithmetic.pack_rows(scores, weights, arithmetic.words(CHUNK));
                    Lhs::rows(weights, arithmetic.words(CHUNK))
                };
                let right =
                    Right::Reduction { blocks: &blocks.values[..count], words: arithmetic.words(BLOCK), width: d };
                product(arithmetic, (weights, rows), right, (mixed, padded));
            }
        });
    }
}

simd_fn! {
    /// Turns `blocks` blocks of scores in each row into weights, zero for unseen keys, and brings the sums so far to the
    /// new maximum. `seen` has the number of keys that each row sees, and the position of the first score.
    fn add_scores(scores: &mut [f32], blocks: usize, seen: (&[usize], usize), softmax: &mut [Softmax], mixed: &mut [f32]) = add_scores_body
}

#[inline(always)]
fn add_scores_body<const FMA: bool>(
    scores: &mut [f32],
    blocks: usize,
    (seen, start): (&[usize], usize),
    softmax: &mut [Softmax],
    mixed: &mut [f32],
) {
    let mixed = mixed.chunks_exact_mut(mixed.len() / seen.len());
    for (((scores, seen), softmax), mixed) in scores.chunks_exact_mut(CHUNK).zip(seen).zip(softmax).zip(mixed) {
        let (scores, count) = (&mut scores[..blocks * BLOCK], seen.saturating_sub(start).min(blocks * BLOCK));
        mask(scores, count);
        let scores = scores.as_chunks_mut::<LANES>().0;
        let mut largest = [softmax.max; LANES];
        for block in &*scores {
            largest = std::array::from_fn(|l| if block[l] > largest[l] { block[l] } else { largest[l] });
        }
        let (max, mut sums) = (lane_max(largest), softmax.sums);
        if max > softmax.max && start > 0 {
            let factor = exp::<FMA>(softmax.max - max);
            sums = sums.map(|sum| sum * factor);
            mixed.as_chunks_mut::<LANES>().0.iter_mut().for_each(|vector| *vector = vector.map(|v| v * factor));
        }
        for block in scores {
            for l in 0..LANES {
                block[l] = weight::<FMA>(block[l] - max);
                sums[l] += block[l];
            }
        }
        *softmax = Softmax { max, sums };
    }
}

/// Gives the scores from `count` on the weight zero.
#[inline(always)]
pub(super) fn mask(scores: &mut [f32], count: usize) {
    if count < scores.len() {
        scores[count..].fill(f32::NEG_INFINITY);
    }
}

/// `e^x` for `x` up to about 0. What is too small to count is exactly zero, so that no product is subnormal, which some
/// CPUs compute a hundred times slower.
#[inline(always)]
pub(super) fn weight<const FMA: bool>(x: f32) -> f32 {
    let weight = exp::<FMA>(x);
    if x < -60.0 { 0.0 } else { weight }
}
