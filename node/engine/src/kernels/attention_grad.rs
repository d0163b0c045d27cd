//! Causal self-attention of packed sequences, with rotation inside, forward and backward.
//!
//! Sequences may share prefixes ([`Segment`]): each token is stored once, and attends to its own path from the root.
//! Keys and values are gathered along that path into blocks by position, so a token's sums are those of its sequence
//! alone.
//!
//! A task is one key head of one segment. Memory is linear in the tokens, however many segments share a long prefix:
//! `memory/activations.rs` counts it.

use parking_lot::Mutex;
use std::ops::Range;

use super::attention::{
    AttentionShape, BLOCK, block_dots, softmax_in_place, store_rows, store_transposed, weighted_block,
};
use super::math::{LANES, fma};
use super::rope::{RopeTable, rotate};
use super::simd_fn;
use crate::packing::Segment;
use crate::par;

/// Positions that the segments in progress may have together, if the batch has fewer tokens: short segments with a
/// common prompt still keep many threads busy.
const WAVE_POSITIONS_MIN: usize = 2048;

/// One key head with the query heads that read it.
struct KeyHead {
    /// The shape of this head alone.
    shape: AttentionShape,
    /// Length of a row `q | k | v` of all heads.
    width: usize,
    /// The head's columns in such a row.
    q: Range<usize>,
    k: Range<usize>,
    v: Range<usize>,
}

impl KeyHead {
    fn new(all: AttentionShape, index: usize) -> Self {
        let shape = AttentionShape { heads: all.heads / all.kv_heads, kv_heads: 1, head_dim: all.head_dim };
        let columns = |first: usize, len: usize| first + index * len..first + (index + 1) * len;
        Self {
            shape,
            width: all.qkv_len(),
            q: columns(0, shape.q_len()),
            k: columns(all.q_len(), shape.head_dim),
            v: columns(all.q_len() + all.kv_len(), shape.head_dim),
        }
    }
}

/// Scratch of one key head of a segment: its rotated queries, and blocked keys and values from position 0.
struct Blocked {
    q: Vec<f32>,
    k_t: Vec<f32>,
    v: Vec<f32>,
    block_len: usize,
}

impl Blocked {
    /// Rotates and stores rows of `qkv [tokens, q | k | v]` by their positions.
    fn new(qkv: &[f32], segment: &Segment, head: &KeyHead, rope: &RopeTable) -> Self {
        let (ql, d, block_len) = (head.shape.q_len(), head.shape.head_dim, head.shape.block_len());
        let start = segment.start();
        let blocks = segment.end().div_ceil(BLOCK);
        let mut q = vec![0f32; segment.rows.len() * ql];
        let mut k_t = vec![0f32; blocks * block_len];
        let mut v = vec![0f32; blocks * block_len];
        let mut k_row = vec![0f32; d];
        for (t, row) in segment.path().enumerate() {
            let row = &qkv[row * head.width..(row + 1) * head.width];
            let (cos, sin) = rope.row(t);
            let (b, slot) = (t / BLOCK * block_len, t % BLOCK);
            if let Some(own) = t.checked_sub(start) {
                let q_row = &mut q[own * ql..(own + 1) * ql];
                q_row.copy_from_slice(&row[head.q.clone()]);
                rotate(q_row, d, cos, sin, false);
            }
            k_row.copy_from_slice(&row[head.k.clone()]);
            rotate(&mut k_row, d, cos, sin, false);
            store_transposed(&k_row, slot, &mut k_t[b..b + block_len]);
            store_rows(&row[head.v.clone()], slot, d, &mut v[b..b + block_len]);
        }
        Self { q, k_t, v, block_len }
    }

    fn blocks<'a>(&self, of: &'a [f32]) -> Vec<&'a [f32]> {
        of.chunks_exact(self.block_len.max(1)).collect()
    }
}

/// Neighbouring queries of one head that read keys and values together: all but the first find a block in the
/// first-level cache. Each query has the same sums as alone.
const TILE: usize = 8;

/// A tile of neighbouring queries of one head.
#[derive(Clone, Copy)]
struct Tile {
    /// Row of the first query.
    first: usize,
    count: usize,
    /// Position of the first query in its sequence.
    position: usize,
    /// First column of the head in a row of queries.
    column: usize,
}

impl Tile {
    /// Number of tokens that query `i` attends to.
    fn seen(self, i: usize) -> usize {
        self.position + i + 1
    }
    /// Number of blocks that hold these tokens.
    fn blocks(self, i: usize) -> usize {
        self.seen(i).div_ceil(BLOCK)
    }
    /// Query `i`'s part of a matrix `[rows, width]`.
    fn range(self, i: usize, width: usize, head_dim: usize) -> Range<usize> {
        let from = (self.first + i) * width + self.column;
        from..from + head_dim
    }
}

/// [`block_dots`] of each query in `q [rows, width]`, into rows of `scores`.
#[inline(always)]
fn tile_dots<const FMA: bool>(
    (q, width): (&[f32], usize),
    blocks: &[&[f32]],
    (tile, head_dim): (Tile, usize),
    scale: f32,
    scores: &mut [f32],
) {
    let row_len = scores.len() / TILE;
    for b in 0..tile.blocks(tile.count - 1) {
        for i in (0..tile.count).filter(|i| b < tile.blocks(*i)) {
            let scores = &mut scores[i * row_len + b * BLOCK..][..BLOCK];
            block_dots::<FMA>(&q[tile.range(i, width, head_dim)], &blocks[b..=b], 0, scale, scores);
        }
    }
}

/// [`weighted_sum`](super::attention::weighted_sum) of each query into its part of `out [rows, width]`. `sums`: scratch
/// of `2 · head_dim` a query.
#[inline(always)]
fn tile_sums<const FMA: bool>(
    p: &[f32],
    blocks: &[&[f32]],
    (tile, factors): (Tile, [f32; TILE]),
    sums: &mut [f32],
    (out, width): (&mut [f32], usize),
) {
    let (row_len, head_dim) = (p.len() / TILE, sums.len() / TILE / 2);
    sums.fill(0.0);
    for b in 0..tile.blocks(tile.count - 1) {
        for (i, sums) in sums.chunks_exact_mut(2 * head_dim).enumerate().take(tile.count) {
            if b < tile.blocks(i) {
                weighted_block::<FMA>(&p[i * row_len + b * BLOCK..][..BLOCK], blocks[b], 0, sums);
            }
        }
    }
    for (i, sums) in sums.chunks_exact(2 * head_dim).enumerate().take(tile.count) {
        let (even, odd) = sums.split_at(head_dim);
        for ((o, &even), &odd) in out[tile.range(i, width, head_dim)].iter_mut().zip(even).zip(odd) {
            *o = (even + odd) * factors[i];
        }
    }
}

simd_fn! {
    /// Attention of a tile of rotated queries `q [rows, heads · head_dim]`, into their part of `out`, which has the
    /// same shape. `scratch`: [`TILE`] rows as long as all blocks, and twice a head for each query.
    fn attend_tile(q: &[f32], keys: &[&[f32]], values: &[&[f32]], tile: Tile, shape: AttentionShape, scratch: [&mut [f32]; 2], out: &mut [f32]) = attend_tile_body
}

#[inline(always)]
fn attend_tile_body<const FMA: bool>(
    q: &[f32],
    keys: &[&[f32]],
    values: &[&[f32]],
    tile: Tile,
    shape: AttentionShape,
    [scores, sums]: [&mut [f32]; 2],
    out: &mut [f32],
) {
    let (width, row_len) = (shape.q_len(), scores.len() / TILE);
    tile_dots::<FMA>((q, width), keys, (tile, shape.head_dim), shape.scale(), scores);
    let mut factors = [0f32; TILE];
    for (i, scores) in scores.chunks_exact_mut(row_len).enumerate().take(tile.count) {
        factors[i] = 1.0 / softmax_in_place::<FMA>(&mut scores[..tile.blocks(i) * BLOCK], tile.seen(i));
    }
    tile_sums::<FMA>(scores, values, (tile, factors), sums, (out, width));
}

/// The tiles of a segment's queries, for one query head of a key head after the other.
fn tiles(segment: &Segment, shape: AttentionShape) -> impl Iterator<Item = Tile> {
    let (start, own) = (segment.start(), segment.rows.len());
    (0..shape.heads).flat_map(move |head| {
        (0..own).step_by(TILE).map(move |first| Tile {
            first,
            count: TILE.min(own - first),
            position: start + first,
            column: head * shape.head_dim,
        })
    })
}

/// Self-attention of one key head of a segment, `[own, its queries]`, from the batch's unrotated `qkv [tokens, q | k |
/// v]`.
fn head_forward(qkv: &[f32], segment: &Segment, head: &KeyHead, rope: &RopeTable) -> Vec<f32> {
    let blocked = Blocked::new(qkv, segment, head, rope);
    let (keys, values) = (blocked.blocks(&blocked.k_t), blocked.blocks(&blocked.v));
    let mut scores = vec![0f32; TILE * keys.len() * BLOCK];
    let mut sums = vec![0f32; TILE * 2 * head.shape.head_dim];
    let mut out = vec![0f32; blocked.q.len()];
    for tile in tiles(segment, head.shape) {
        attend_tile(&blocked.q, &keys, &values, tile, head.shape, [&mut scores, &mut sums], &mut out);
    }
    out
}

/// The segment's tensors that the backward pass of one head reads.
#[derive(Clone, Copy)]
struct HeadInputs<'a> {
    q: &'a [f32],
    g: &'a [f32],
    keys_t: &'a [&'a [f32]],
    values_t: &'a [&'a [f32]],
    keys: &'a [&'a [f32]],
    shape: AttentionShape,
}

/// Queries whose gradients go to keys and values in one pass over these: as many as registers hold.
const QUERIES: usize = 4;

simd_fn! {
    /// Adds the gradients of a tile of queries: `dq [own, heads·d]`, `dk` and `dv [positions, d]` of its key head. `p`
    /// and `dp` are scratch of [`TILE`] rows, each as long as all blocks.
    fn tile_backward(inp: HeadInputs<'_>, tile: Tile, scratch: [&mut [f32]; 3], dq: &mut [f32], dk: &mut [f32], dv: &mut [f32]) = tile_backward_body
}

#[inline(always)]
fn tile_backward_body<const FMA: bool>(
    inp: HeadInputs<'_>,
    tile: Tile,
    [p, dp, sums]: [&mut [f32]; 3],
    dq: &mut [f32],
    dk: &mut [f32],
    dv: &mut [f32],
) {
    let (d, width) = (inp.shape.head_dim, inp.shape.q_len());
    let (scale, row_len) = (inp.shape.scale(), p.len() / TILE);
    tile_dots::<FMA>((inp.q, width), inp.keys_t, (tile, d), scale, p);
    tile_dots::<FMA>((inp.g, width), inp.values_t, (tile, d), 1.0, dp);
    let all = tile.blocks(tile.count - 1) * BLOCK;
    let rows = p.chunks_exact_mut(row_len).zip(dp.chunks_exact_mut(row_len));
    for (i, (p, dp)) in rows.enumerate().take(tile.count) {
        let own = tile.blocks(i) * BLOCK;
        // Later queries of the tile attend to more tokens, which get nothing from this one.
        p[own..all].fill(0.0);
        dp[own..all].fill(0.0);
        let (p, dp) = (&mut p[..own], &mut dp[..own]);
        let inv = 1.0 / softmax_in_place::<FMA>(p, tile.seen(i));
        for p in p.iter_mut() {
            *p *= inv;
        }
        let delta = super::math::dot::<FMA>(p, dp);
        for (dp, &p) in dp.iter_mut().zip(p.iter()) {
            *dp = p * (*dp - delta) * scale;
        }
    }
    tile_sums::<FMA>(dp, inp.keys, (tile, [1.0; TILE]), sums, (dq, width));
    for i in (0..tile.count).step_by(QUERIES) {
        let count = QUERIES.min(tile.count - i);
        let seen = tile.seen(i + count - 1);
        let rows = Rows { first: tile.range(i, width, d).start, stride: width, count };
        add_outer::<FMA>((&dp[i * row_len..], row_len), (inp.q, rows), d, &mut dk[..seen * d]);
        add_outer::<FMA>((&p[i * row_len..], row_len), (inp.g, rows), d, &mut dv[..seen * d]);
    }
}

/// Rows of a larger matrix.
#[derive(Clone, Copy)]
struct Rows {
    first: usize,
    stride: usize,
    count: usize,
}

/// `out[j] += Σ_i weights[i][j] · x[i]` for each row `j` of `out [.., d]`, in the order of `i`.
#[inline(always)]
fn add_outer<const FMA: bool>(weights: (&[f32], usize), x: (&[f32], Rows), d: usize, out: &mut [f32]) {
    let mut column = 0;
    while column + LANES <= d {
        match x.1.count {
            4 => add_outer_columns::<FMA, 4, LANES>(weights, x, d, column, out),
            3 => add_outer_columns::<FMA, 3, LANES>(weights, x, d, column, out),
            2 => add_outer_columns::<FMA, 2, LANES>(weights, x, d, column, out),
            _ => add_outer_columns::<FMA, 1, LANES>(weights, x, d, column, out),
        }
        column += LANES;
    }
    while column < d {
        for i in 0..x.1.count {
            let row = Rows { first: x.1.first + i * x.1.stride, count: 1, ..x.1 };
            let weights = (&weights.0[i * weights.1..], weights.1);
            add_outer_columns::<FMA, 1, 2>(weights, (x.0, row), d, column, out);
        }
        column += 2;
    }
}

/// Columns `column .. column + W` of [`add_outer`] for `N` rows of `x`, which stay in registers.
#[inline(always)]
fn add_outer_columns<const FMA: bool, const N: usize, const W: usize>(
    (weights, row_len): (&[f32], usize),
    (x, rows): (&[f32], Rows),
    d: usize,
    column: usize,
    out: &mut [f32],
) {
    let mut own = [[0f32; W]; N];
    for (i, own) in own.iter_mut().enumerate() {
        own.copy_from_slice(&x[rows.first + i * rows.stride + column..][..W]);
    }
    let len = out.len() / d;
    let weights: [&[f32]; N] = std::array::from_fn(|i| &weights[i * row_len..i * row_len + len]);
    for (j, out) in out.chunks_exact_mut(d).enumerate() {
        let out = &mut out[column..column + W];
        let mut sums = [0f32; W];
        sums.copy_from_slice(out);
        for i in 0..N {
            for l in 0..W {
                sums[l] = fma::<FMA>(weights[i][j], own[i][l], sums[l]);
            }
        }
        out.copy_from_slice(&sums);
    }
}

/// Gradients of one key head of a segment, with the rotation turned back.
struct HeadGradients {
    /// `[own, its queries]`.
    dq: Vec<f32>,
    /// `[positions, head_dim]`, from position 0.
    dk: Vec<f32>,
    dv: Vec<f32>,
}

/// Gradient of [`head_forward`] from that of its result, `g`.
fn head_backward(qkv: &[f32], g: &[f32], segment: &Segment, head: &KeyHead, rope: &RopeTable) -> HeadGradients {
    let (shape, d) = (head.shape, head.shape.head_dim);
    let mut blocked = Blocked::new(qkv, segment, head, rope);
    // The backward pass reads keys in both layouts, and values only transposed.
    let mut k = std::mem::take(&mut blocked.v);
    let mut v_t = vec![0f32; k.len()];
    for (t, row) in segment.path().enumerate() {
        let row = &qkv[row * head.width..(row + 1) * head.width];
        let (b, slot) = (t / BLOCK * blocked.block_len, t % BLOCK);
        store_transposed(&row[head.v.clone()], slot, &mut v_t[b..b + blocked.block_len]);
        let (k_row, (cos, sin)) = (&mut k[t * d..(t + 1) * d], rope.row(t));
        k_row.copy_from_slice(&row[head.k.clone()]);
        rotate(k_row, d, cos, sin, false);
    }
    let (keys_t, values_t, keys) = (blocked.blocks(&blocked.k_t), blocked.blocks(&v_t), blocked.blocks(&k));
    let mut p = vec![0f32; TILE * keys.len() * BLOCK];
    let mut dp = vec![0f32; p.len()];
    let mut sums = vec![0f32; TILE * 2 * d];
    let mut dq = vec![0f32; g.len()];
    let mut dk = vec![0f32; segment.end() * d];
    let mut dv = vec![0f32; dk.len()];
    let inputs = HeadInputs { q: &blocked.q, g, keys_t: &keys_t, values_t: &values_t, keys: &keys, shape };
    for tile in tiles(segment, shape) {
        tile_backward(inputs, tile, [&mut p, &mut dp, &mut sums], &mut dq, &mut dk, &mut dv);
    }
    let queries = (segment.start()..).zip(dq.chunks_exact_mut(shape.q_len()));
    for (t, row) in queries.chain(dk.chunks_exact_mut(d).enumerate()) {
        let (cos, sin) = rope.row(t);
        rotate(row, d, cos, sin, true);
    }
    HeadGradients { dq, dk, dv }
}

/// Cuts segments into runs that are computed in parallel. The paths of a run are together no longer than the batch has
/// tokens, which bounds its scratch.
fn waves(segments: &[Segment]) -> impl Iterator<Item = &[Segment]> {
    let most = segments.last().map_or(0, |s| s.rows.end).max(WAVE_POSITIONS_MIN);
    let mut rest = segments;
    std::iter::from_fn(move || {
        let positions = rest.iter().scan(0, |sum, segment| {
            *sum += segment.end();
            Some(*sum)
        });
        rest.split_off(..positions.take_while(|sum| *sum <= most).count().max(1))
    })
}

/// Calls `f(index, segment, head)` for each key head of each segment, in parallel.
fn each_head(segments: &[Segment], shape: AttentionShape, f: impl Fn(usize, &Segment, &KeyHead) + Sync + Send) {
    let heads = shape.kv_heads;
    par::for_each(segments.len() * heads, |i| f(i, &segments[i / heads], &KeyHead::new(shape, i % heads)));
}

/// Copies the rows of `from` into `columns` of consecutive rows of `to [.., width]`.
fn put_columns(from: &[f32], to: &mut [f32], width: usize, columns: &Range<usize>) {
    for (from, to) in from.chunks_exact(columns.len()).zip(to.chunks_exact_mut(width)) {
        to[columns.clone()].copy_from_slice(from);
    }
}

/// Self-attention of packed sequences: `qkv [tokens, q | k | v]` unrotated, to `out [tokens, heads · head_dim]`.
pub(crate) fn packed_forward(
    qkv: &[f32],
    segments: &[Segment],
    shape: AttentionShape,
    rope: &RopeTable,
    out: &mut [f32],
) {
    let (ql, out) = (shape.q_len(), Mutex::new(out));
    for wave in waves(segments) {
        each_head(wave, shape, |_, segment, head| {
            let mixed = head_forward(qkv, segment, head, rope);
            put_columns(&mixed, &mut out.lock()[segment.rows.start * ql..], ql, &head.q);
        });
    }
}

/// Gradient of [`packed_forward`]: `dqkv [tokens, q | k | v]` from `g [tokens, heads · head_dim]`.
///
/// What segments add to their prefixes is summed in their order, whatever the number of threads.
pub(crate) fn packed_backward(
    qkv: &[f32],
    g: &[f32],
    segments: &[Segment],
    shape: AttentionShape,
    rope: &RopeTable,
    dqkv: &mut [f32],
) {
    let (ql, d, width, dqkv) = (shape.q_len(), shape.head_dim, shape.qkv_len(), Mutex::new(dqkv));
    for wave in waves(segments) {
        let of_prefixes: Vec<Mutex<[Vec<f32>; 2]>> =
            (0..wave.len() * shape.kv_heads).map(|_| Mutex::default()).collect();
        each_head(wave, shape, |i, segment, head| {
            let rows = g[segment.rows.start * ql..segment.rows.end * ql].chunks_exact(ql);
            let g = rows.map(|row| &row[head.q.clone()]).collect::<Vec<_>>().concat();
            let HeadGradients { dq, dk, dv } = head_backward(qkv, &g, segment, head, rope);
            let before = segment.start() * d;
            *of_prefixes[i].lock() = [dk[..before].to_vec(), dv[..before].to_vec()];
            let own = &mut dqkv.lock()[segment.rows.start * width..];
            for (from, columns) in [(&dq[..], &head.q), (&dk[before..], &head.k), (&dv[before..], &head.v)] {
                put_columns(from, own, width, columns);
            }
        });
        let mut dqkv = dqkv.lock();
        for (i, of_prefix) in of_prefixes.into_iter().enumerate() {
            let (segment, head) = (&wave[i / shape.kv_heads], KeyHead::new(shape, i % shape.kv_heads));
            for (of_prefix, columns) in of_prefix.into_inner().iter().zip([head.k, head.v]) {
                for (row, add) in segment.path().zip(of_prefix.chunks_exact(d)) {
                    dqkv[row * width..][columns.clone()].iter_mut().zip(add).for_each(|(r, &a)| *r += a);
                }
            }
        }
    }
}
