//! The backward operators on the processor, by its kernels where these have the same form.

use super::ops::{Layout, Op, SQUARES_PER_SUM, TILE_WORDS, Table, Tile};
use super::reference::{HostMemory, place, rows_of};
use crate::kernels::attention::AttentionShape;
use crate::kernels::elementwise::{self, sum_squares};
use crate::kernels::logprob::logprob_entropy_grad;
use crate::kernels::matmul::{Lhs, PANEL, Packed};
use crate::kernels::norm;
use crate::kernels::rope::rotate;
use crate::train::optim::update_slice;
use starling_checkpoint::bf16::bf16_bits;

pub(super) fn run(op: &Op<'_, HostMemory>) {
    match *op {
        Op::InputsBack { g, columns, ref weight, rows, add, out } => {
            let g = g.floats();
            let packed = Packed::from_rows(&rows_of(weight), weight.rows, weight.width);
            let lhs = Lhs { data: &g[weight.first..], row_stride: columns, k_stride: 1 };
            out.fill(|out| packed.mul(lhs, &mut out[..rows * weight.width], add));
        }
        Op::WeightsBack { g, columns, x, rows, ref out } => {
            let (g, x) = (g.floats(), x.floats());
            let packed = Packed::from_rows(&x[..rows * out.width], rows, out.width);
            let lhs = Lhs { data: &g[out.first..], row_stride: 1, k_stride: columns };
            let mut found = vec![0f32; out.rows * out.width];
            packed.mul(lhs, &mut found, false);
            add_rows(out, 0, &found);
        }
        Op::NormBack { x, weight, g, eps, rows, width, dx, shares } => {
            let len = rows * width;
            let (x, weight, g) = (x.floats(), weight.floats(), g.floats());
            let (mut dw, mut y) = (vec![0f32; width], vec![0f32; len]);
            dx.fill(|dx| {
                norm::backward(&x[..len], &weight[..width], &g[..len], eps, &mut dx[..len], &mut dw, &mut y);
            });
            shares.fill(|shares| share(&x[..len], &g[..len], eps, width, shares));
        }
        Op::AttendBack { queries, cache, kv, g, paths, tiles, count, shape, rows, dqueries, dcache, .. } => {
            let (queries, cache, g) = (queries.floats(), cache.cached(kv), g.floats());
            let (paths, tiles) = (paths.0.borrow(), tiles.0.borrow());
            dcache.fill(|dcache| dcache[..rows * 2 * shape.kv_len()].fill(0.0));
            for words in tiles.as_chunks::<TILE_WORDS>().0.iter().take(count) {
                let tile = Tile::from_words(*words);
                let path = &paths[tile.path as usize..];
                dqueries.fill(|dq| dcache.fill(|dc| attend_back(tile, shape, (&queries, &cache, &g), path, dq, dc)));
            }
        }
        Op::HeadsBack { qkv, angles, norms, eps, shape, rows, dqueries, dcache, dqkv, shares } => {
            let (mut qkv, angles) = (qkv.floats(), angles.floats());
            qkv.truncate(rows * shape.qkv_len());
            let (ql, kl, d) = (shape.q_len(), shape.kv_len(), shape.head_dim);
            let (dqueries, dcache) = (dqueries.floats(), dcache.floats());
            let mut out = Vec::with_capacity(qkv.len());
            for r in 0..rows {
                let (cos, sin) = angles[r * d..(r + 1) * d].split_at(d / 2);
                let first = out.len();
                out.extend_from_slice(&dqueries[r * ql..(r + 1) * ql]);
                out.extend_from_slice(&dcache[r * 2 * kl..(r + 1) * 2 * kl]);
                rotate(&mut out[first..first + ql + kl], d, cos, sin, true);
            }
            if let Some(norms) = norms {
                // Heads of q in all rows, then heads of k.
                let part = |of: &[f32], from: usize, len: usize| -> Vec<f32> {
                    of.chunks_exact(shape.qkv_len()).flat_map(|row| row[from..from + len].to_vec()).collect()
                };
                let [x, g] = [&qkv, &out].map(|of| [part(of, 0, ql), part(of, ql, kl)].concat());
                shares.fill(|shares| share(&x, &g, eps, d, shares));
                let mut dw = vec![0f32; 2 * d];
                norm::heads_backward(&qkv, &norms.floats()[..2 * d], eps, shape, &mut out, &mut dw);
            }
            dqkv.fill(|dqkv| dqkv[..out.len()].copy_from_slice(&out));
        }
        Op::SwigluBack { x, g, rows, inner, dx, out } => {
            let (x, g, len) = (x.floats(), g.floats(), rows * inner);
            dx.fill(|dx| {
                out.fill(|out| {
                    elementwise::swiglu_grad(&x[..2 * len], &g[..len], inner, &mut dx[..2 * len], &mut out[..len]);
                });
            });
        }
        Op::LogprobBack { logits, targets, g, rows, vocab } => {
            let (targets, g) = (targets.0.borrow(), g.floats());
            logits.fill(|logits| {
                let rows = logits.chunks_exact_mut(vocab).zip(&targets.as_chunks::<4>().0[..rows]);
                for ((row, &[id, scale, ..]), g) in rows.zip(g.as_chunks::<2>().0) {
                    logprob_entropy_grad(row, id as usize, f32::from_bits(scale), *g);
                }
            });
        }
        Op::Columns { x, from, rows, width, out, at } => {
            let x = x.floats();
            out.fill(|out| {
                elementwise::add_column_sums(&x[from..from + rows * width], width, &mut out[at..at + width]);
            });
        }
        Op::Gather { x, lists, count, ref out } => {
            let (x, lists, width) = (x.floats(), lists.0.borrow(), out.width);
            let (heads, rows) = lists.split_at(2 * count);
            let mut from = 0;
            for [target, end] in heads.as_chunks::<2>().0 {
                let (target, end) = (*target as usize, *end as usize);
                for row in &rows[from..end] {
                    let row = *row as usize;
                    add_rows(out, target, &x[row * width..(row + 1) * width]);
                }
                from = end;
            }
        }
        Op::Squares { x, words, out, at } => {
            let x = x.floats();
            out.fill(|out| {
                let parts = x[..words].chunks(SQUARES_PER_SUM).map(sum_squares);
                #[expect(clippy::cast_possible_truncation, reason = "f32 is the interface")]
                out[at..].iter_mut().zip(parts).for_each(|(out, sum)| *out = sum as f32);
            });
        }
        Op::Round { x, words, halves, out } => {
            let (x, mut out) = (x.floats(), out.0.borrow_mut());
            let rounded = |v: &f32| u32::from(bf16_bits(*v));
            if halves {
                let pairs = x[..words].as_chunks::<2>().0.iter().map(|[a, b]| rounded(a) | rounded(b) << 16);
                out.iter_mut().zip(pairs).for_each(|(out, pair)| *out = pair);
            } else {
                out.iter_mut().zip(&x[..words]).for_each(|(out, x)| *out = rounded(x) << 16);
            }
        }
        Op::AdamW { scalars, g, words, value, m, v } => {
            let g = g.floats();
            let update = |p: &mut [f32], m: &mut [f32], v: &mut [f32]| {
                update_slice(scalars, &g[..words], &mut p[..words], &mut m[..words], &mut v[..words]);
            };
            value.fill(|p| m.fill(|m| v.fill(|v| update(p, m, v))));
        }
        Op::Rows { .. }
        | Op::Norm { .. }
        | Op::Product { .. }
        | Op::Heads { .. }
        | Op::Attend { .. }
        | Op::Swiglu { .. }
        | Op::Logprob { .. }
        | Op::Draw { .. } => {}
    }
}

/// Adds rows to those of a table from `first` on.
fn add_rows(out: &Table<'_, HostMemory>, first: usize, rows: &[f32]) {
    out.data.fill(|to| {
        for (row, x) in (first..).zip(rows.chunks_exact(out.width)) {
            let (from, step) = (place(out, row, 0), if out.layout == Layout::Rows { 1 } else { PANEL });
            to[from..].iter_mut().step_by(step).zip(x).for_each(|(to, x)| *to += x);
        }
    });
}

/// Each row's share of the gradient of a norm's weight: the gradient times the normed row.
fn share(x: &[f32], g: &[f32], eps: f32, width: usize, shares: &mut [f32]) {
    let shares = &mut shares[..x.len()];
    norm::forward(x, &vec![1.0; width], eps, shares);
    shares.iter_mut().zip(g).for_each(|(s, g)| *s *= g);
}

/// The gradients of one tile's queries, and what they add to those of their keys and values: from the formulas, one
/// pair of a query and a key after the other.
fn attend_back(
    tile: Tile,
    shape: AttentionShape,
    (queries, cache, g): (&[f32], &[f32], &[f32]),
    path: &[u32],
    dqueries: &mut [f32],
    dcache: &mut [f32],
) {
    let (d, group, scale) = (shape.head_dim, shape.heads / shape.kv_heads, shape.scale());
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
    let add = |to: &mut [f32], x: &[f32], factor: f32| to.iter_mut().zip(x).for_each(|(t, x)| *t += x * factor);
    for key_head in 0..shape.kv_heads {
        for vector in tile.first as usize..(tile.first + tile.vectors) as usize {
            let head = (tile.row as usize + vector / group) * shape.heads + key_head * group + vector % group;
            let own = head * d..(head + 1) * d;
            let seen = &path[..tile.position as usize + vector / group + 1];
            let key = |place: u32| place as usize * 2 * shape.kv_len() + key_head * d;
            let of = |at: usize| &cache[at..at + d];
            let scores: Vec<f32> = seen.iter().map(|p| dot(&queries[own.clone()], of(key(*p))) * scale).collect();
            let most = scores.iter().copied().fold(f32::MIN, f32::max);
            let sum: f32 = scores.iter().map(|s| (s - most).exp()).sum();
            let p: Vec<f32> = scores.iter().map(|s| (s - most).exp() / sum).collect();
            let products: Vec<f32> =
                seen.iter().map(|place| dot(&g[own.clone()], of(key(*place) + shape.kv_len()))).collect();
            let delta = dot(&p, &products);
            dqueries[own.clone()].fill(0.0);
            for ((place, p), product) in seen.iter().zip(&p).zip(&products) {
                let (at, weight) = (key(*place), p * (product - delta) * scale);
                add(&mut dqueries[own.clone()], of(at), weight);
                add(&mut dcache[at..at + d], &queries[own.clone()], weight);
                let value = at + shape.kv_len();
                add(&mut dcache[value..value + d], &g[own.clone()], *p);
            }
        }
    }
}
