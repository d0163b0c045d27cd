//! Causal self-attention of packed sequences, with rotation inside, forward and backward.
//!
//! Sequences may share prefixes ([`Segment`]): each token is stored once, and attends to its own path from the root.
//! Keys and values are gathered along that path into blocks by position, so a token's sums are those of its sequence
//! alone.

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

/// Scratch of one segment: its rotated queries, and blocked keys and values from position 0.
struct Blocked {
    q: Vec<f32>,
    k_t: Vec<f32>,
    v: Vec<f32>,
    block_len: usize,
}

impl Blocked {
    /// Rotates and stores rows of `qkv [tokens, q | k | v]` by their positions.
    fn new(qkv: &[f32], segment: &Segment, shape: AttentionShape, rope: &RopeTable) -> Self {
        let (ql, kl, width) = (shape.q_len(), shape.kv_len(), shape.qkv_len());
        let start = segment.start();
        let len = start + segment.rows.len();
        let block_len = shape.block_len();
        let blocks = len.div_ceil(BLOCK);
        let mut q = vec![0f32; segment.rows.len() * ql];
        let mut k_t = vec![0f32; blocks * block_len];
        let mut v = vec![0f32; blocks * block_len];
        let mut k_row = vec![0f32; kl];
        for (t, row) in segment.path().enumerate() {
            let row = &qkv[row * width..(row + 1) * width];
            let (cos, sin) = rope.row(t);
            let (b, slot) = (t / BLOCK * block_len, t % BLOCK);
            if let Some(own) = t.checked_sub(start) {
                let q_row = &mut q[own * ql..(own + 1) * ql];
                q_row.copy_from_slice(&row[..ql]);
                rotate(q_row, shape.head_dim, cos, sin, false);
            }
            k_row.copy_from_slice(&row[ql..ql + kl]);
            rotate(&mut k_row, shape.head_dim, cos, sin, false);
            store_transposed(&k_row, slot, &mut k_t[b..b + block_len]);
            store_rows(&row[ql + kl..], slot, shape.head_dim, &mut v[b..b + block_len]);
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
    /// Offset of the head in a block of keys or values.
    at: usize,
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
            block_dots::<FMA>(&q[tile.range(i, width, head_dim)], &blocks[b..=b], tile.at, scale, scores);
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
                weighted_block::<FMA>(&p[i * row_len + b * BLOCK..][..BLOCK], blocks[b], tile.at, sums);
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

/// The tiles of a segment of `own` queries, the first of which is at `start`, for one head after the other.
fn tiles(own: usize, start: usize, shape: AttentionShape) -> impl Iterator<Item = Tile> {
    let (d, group) = (shape.head_dim, shape.heads / shape.kv_heads);
    (0..shape.heads).flat_map(move |head| {
        (0..own).step_by(TILE).map(move |first| Tile {
            first,
            count: TILE.min(own - first),
            position: start + first,
            column: head * d,
            at: head / group * d * BLOCK,
        })
    })
}

/// Self-attention of one segment: `qkv [tokens, q | k | v]` of the batch, unrotated; `out [own, heads · head_dim]`.
fn segment_forward(qkv: &[f32], segment: &Segment, shape: AttentionShape, rope: &RopeTable, out: &mut [f32]) {
    let blocked = Blocked::new(qkv, segment, shape, rope);
    let (keys, values) = (blocked.blocks(&blocked.k_t), blocked.blocks(&blocked.v));
    let mut scores = vec![0f32; TILE * keys.len() * BLOCK];
    let mut sums = vec![0f32; TILE * 2 * shape.head_dim];
    for tile in tiles(segment.rows.len(), segment.start(), shape) {
        attend_tile(&blocked.q, &keys, &values, tile, shape, [&mut scores, &mut sums], out);
    }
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

/// Gradient of [`segment_forward`] from `g [tokens, heads · head_dim]` of the batch: fills `dqkv [own, q | k | v]`, and
/// returns what the keys and values of the prefix get, `[prefix, k | v]`.
fn segment_backward(
    qkv: &[f32],
    g: &[f32],
    segment: &Segment,
    shape: AttentionShape,
    rope: &RopeTable,
    dqkv: &mut [f32],
) -> Vec<f32> {
    let (ql, kl, width, d) = (shape.q_len(), shape.kv_len(), shape.qkv_len(), shape.head_dim);
    let (start, own) = (segment.start(), segment.rows.len());
    let len = start + own;
    let blocked = Blocked::new(qkv, segment, shape, rope);
    let mut v_t = vec![0f32; blocked.v.len()];
    let mut k = vec![0f32; blocked.v.len()];
    let mut k_row = vec![0f32; kl];
    for (t, row) in segment.path().enumerate() {
        let row = &qkv[row * width..(row + 1) * width];
        let (b, slot) = (t / BLOCK * blocked.block_len, t % BLOCK);
        store_transposed(&row[ql + kl..], slot, &mut v_t[b..b + blocked.block_len]);
        let (cos, sin) = rope.row(t);
        k_row.copy_from_slice(&row[ql..ql + kl]);
        rotate(&mut k_row, d, cos, sin, false);
        store_rows(&k_row, slot, d, &mut k[b..b + blocked.block_len]);
    }
    let (keys_t, values_t, keys) = (blocked.blocks(&blocked.k_t), blocked.blocks(&v_t), blocked.blocks(&k));
    let mut p = vec![0f32; TILE * keys.len() * BLOCK];
    let mut dp = vec![0f32; p.len()];
    let mut sums = vec![0f32; TILE * 2 * d];
    let mut dq = vec![0f32; own * ql];
    let mut dk = vec![0f32; len * kl];
    let mut dv = vec![0f32; len * kl];
    let g = &g[segment.rows.start * ql..segment.rows.end * ql];
    let (keys_t, values_t, keys) = (&keys_t[..], &values_t[..], &keys[..]);
    let inputs = HeadInputs { q: &blocked.q, g, keys_t, values_t, keys, shape };
    for tile in tiles(own, start, shape) {
        let kv_head = tile.at / (d * BLOCK);
        let of = kv_head * len * d..(kv_head + 1) * len * d;
        tile_backward(inputs, tile, [&mut p, &mut dp, &mut sums], &mut dq, &mut dk[of.clone()], &mut dv[of]);
    }
    // Moves a position's gradients from heads to rows, and turns the rotation back.
    let keys_and_values = |t: usize, row: &mut [f32]| {
        let (cos, sin) = rope.row(t);
        for h in 0..shape.kv_heads {
            let from = (h * len + t) * d;
            row[h * d..(h + 1) * d].copy_from_slice(&dk[from..from + d]);
            row[kl + h * d..kl + (h + 1) * d].copy_from_slice(&dv[from..from + d]);
        }
        rotate(&mut row[..kl], d, cos, sin, true);
    };
    for (t, row) in dqkv.chunks_exact_mut(width).enumerate() {
        let (cos, sin) = rope.row(start + t);
        row[..ql].copy_from_slice(&dq[t * ql..(t + 1) * ql]);
        rotate(&mut row[..ql], d, cos, sin, true);
        keys_and_values(start + t, &mut row[ql..]);
    }
    let mut of_prefix = vec![0f32; start * 2 * kl];
    for (t, row) in of_prefix.chunks_exact_mut(2 * kl).enumerate() {
        keys_and_values(t, row);
    }
    of_prefix
}

/// Calls `f(index, rows of this segment)` for each segment of a packed `[tokens, width]`, in parallel.
fn each_segment(segments: &[Segment], width: usize, out: &mut [f32], f: impl Fn(usize, &mut [f32]) + Sync + Send) {
    let mut parts = Vec::with_capacity(segments.len());
    let mut rest = out;
    for s in segments {
        let (part, tail) = rest.split_at_mut(s.rows.len() * width);
        parts.push(Mutex::new(part));
        rest = tail;
    }
    par::for_each(parts.len(), |i| f(i, &mut parts[i].lock()));
}

/// Self-attention of packed sequences: `qkv [tokens, q | k | v]` unrotated, to `out [tokens, heads · head_dim]`.
pub(crate) fn packed_forward(
    qkv: &[f32],
    segments: &[Segment],
    shape: AttentionShape,
    rope: &RopeTable,
    out: &mut [f32],
) {
    each_segment(segments, shape.q_len(), out, |i, out| segment_forward(qkv, &segments[i], shape, rope, out));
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
    let (ql, kl, width) = (shape.q_len(), shape.kv_len(), shape.qkv_len());
    let of_prefixes: Vec<Mutex<Vec<f32>>> = segments.iter().map(|_| Mutex::default()).collect();
    each_segment(segments, width, dqkv, |i, dqkv| {
        let of_prefix = segment_backward(qkv, g, &segments[i], shape, rope, dqkv);
        *of_prefixes[i].lock() = of_prefix;
    });
    for (segment, of_prefix) in segments.iter().zip(of_prefixes) {
        let of_prefix = of_prefix.into_inner();
        for (row, add) in segment.path().zip(of_prefix.chunks_exact(2 * kl)) {
            let row = &mut dqkv[row * width + ql..(row + 1) * width];
            row.iter_mut().zip(add).for_each(|(r, &a)| *r += a);
        }
    }
}
