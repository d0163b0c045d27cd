//! The operators by the CPU's kernels: what a GPU's results are compared with.

use std::cell::RefCell;
use std::ops::Range;

use half::bf16;
use starling_compute::GpuError;
use starling_compute::train::driver::TokenScore;
use starling_protocol::draw::Noise;
use starling_protocol::job::WeightDtype;

use super::ops::{Layout, Memory, Op, TILE_WORDS, Table, Tile};
use super::{Gpu, reference_back};
use crate::kernels::attention::AttentionShape;
use crate::kernels::logprob::logprob_entropy;
use crate::kernels::matmul::{Lhs, PANEL, Packed};
use crate::kernels::rope::rotate;
use crate::kernels::rounded::{Code, Rounded};
use crate::kernels::{elementwise, norm};
use crate::packing::Target;

/// Computes in the calling thread's pool.
#[derive(Debug)]
pub(crate) struct Reference;

/// Memory of the [`Reference`].
#[derive(Debug)]
pub(crate) struct HostMemory(pub(super) RefCell<Vec<u32>>);

impl Memory for HostMemory {
    fn words(&self) -> usize {
        self.0.borrow().len()
    }
}

impl HostMemory {
    pub(super) fn new(words: Vec<u32>) -> Self {
        Self(RefCell::new(words))
    }

    pub(super) fn into_words(self) -> Vec<u32> {
        self.0.into_inner()
    }

    pub(super) fn floats(&self) -> Vec<f32> {
        bytemuck::cast_slice(&self.0.borrow()).to_vec()
    }

    /// The numbers of a cache of keys and values.
    pub(super) fn cached(&self, kv: WeightDtype) -> Vec<f32> {
        match kv {
            WeightDtype::F32 => self.floats(),
            WeightDtype::Bf16 => {
                bytemuck::cast_slice(&self.0.borrow()).iter().map(|bits| bf16::from_bits(*bits).to_f32()).collect()
            }
        }
    }

    /// Calls `f` with the memory as floats.
    pub(super) fn fill(&self, f: impl FnOnce(&mut [f32])) {
        f(bytemuck::cast_slice_mut(&mut self.0.borrow_mut()));
    }
}

impl Gpu for Reference {
    type Memory = HostMemory;

    fn longest(&self) -> usize {
        usize::MAX
    }

    fn alloc(&self, words: usize) -> Result<HostMemory, GpuError> {
        Ok(HostMemory::new(vec![0; words]))
    }

    fn write(&self, to: &HostMemory, at: usize, words: &[u32]) -> Result<(), GpuError> {
        to.0.borrow_mut()[at..at + words.len()].copy_from_slice(words);
        Ok(())
    }

    fn clear(&self, memory: &HostMemory) -> Result<(), GpuError> {
        memory.0.borrow_mut().fill(0);
        Ok(())
    }

    fn copy(&self, from: &HostMemory, to: &HostMemory) -> Result<(), GpuError> {
        self.write(to, 0, &from.0.borrow())
    }

    fn run(&self, ops: &[Op<'_, HostMemory>]) -> Result<(), GpuError> {
        for op in ops {
            op.check()?;
            run(op);
        }
        Ok(())
    }

    fn give_up(&self, _why: &GpuError) {}

    fn read(&self, from: &HostMemory, words: Range<usize>) -> Result<Vec<u32>, GpuError> {
        Ok(from.0.borrow()[words].to_vec())
    }
}

/// Computes one operator.
pub(super) fn run(op: &Op<'_, HostMemory>) {
    match *op {
        Op::Rows { ref table, ids, rows, out } => {
            let ids = ids.0.borrow();
            let (data, layout) = match table.layout {
                Layout::Bf16 | Layout::Q8 => (rows_of(table), Layout::Rows),
                layout => (table.data.floats(), layout),
            };
            let table = Table { data: table.data, layout, ..*table };
            out.fill(|out| {
                for (id, out) in ids[..rows].iter().zip(out.chunks_exact_mut(table.width)) {
                    if let Some(row) = (*id as usize).checked_sub(table.first).filter(|row| *row < table.rows) {
                        out.iter_mut().enumerate().for_each(|(column, out)| *out = data[place(&table, row, column)]);
                    }
                }
            });
        }
        Op::Norm { x, weight, eps, rows, width, out } => {
            let (x, weight) = (x.floats(), weight.floats());
            out.fill(|out| norm::forward(&x[..rows * width], &weight[..width], eps, &mut out[..rows * width]));
        }
        Op::Product { x, ref weight, bias, rows, columns, add, out } => {
            let (x, bias) = (x.floats(), bias.map(HostMemory::floats));
            let (n, k) = (weight.rows, weight.width);
            let (lhs, mut part) = (Lhs::rows(&x, k), vec![0f32; rows * n]);
            match weight.layout {
                Layout::Rows | Layout::F32 => {
                    let mut data = weight.data.floats();
                    data.truncate(weight.words());
                    Packed::from_panels(&data, k, n).mul(lhs, &mut part, false);
                }
                Layout::Bf16 => {
                    Rounded::<bf16>::from_words(&weight.data.0.borrow(), n, k).widened().mul(lhs, &mut part, false)
                }
                Layout::Q8 => {
                    Rounded::<i8>::from_words(&weight.data.0.borrow(), n, k).widened().mul(lhs, &mut part, false)
                }
            }
            out.fill(|out| {
                for (row, part) in out.chunks_exact_mut(columns).zip(part.chunks_exact(weight.rows)) {
                    for (c, (out, sum)) in row[weight.first..].iter_mut().zip(part).enumerate() {
                        let sum = sum + bias.as_ref().map_or(0.0, |bias| bias[weight.first + c]);
                        *out = if add { *out + sum } else { sum };
                    }
                }
            });
        }
        Op::Heads { qkv, angles, places, norms, eps, shape, rows, queries, cache, kv } => {
            let (mut qkv, angles, places) = (qkv.floats(), angles.floats(), places.0.borrow());
            qkv.truncate(rows * shape.qkv_len());
            if let Some(norms) = norms {
                norm::heads_forward(&mut qkv, &norms.floats()[..2 * shape.head_dim], eps, shape);
            }
            let (ql, width) = (shape.q_len(), 2 * shape.kv_len());
            for (r, row) in qkv.chunks_exact_mut(shape.qkv_len()).enumerate() {
                let (cos, sin) = angles[r * shape.head_dim..(r + 1) * shape.head_dim].split_at(shape.head_dim / 2);
                rotate(&mut row[..ql + shape.kv_len()], shape.head_dim, cos, sin, false);
                let (query, pair) = row.split_at(ql);
                let place = places[r] as usize;
                queries.fill(|queries| queries[r * ql..(r + 1) * ql].copy_from_slice(query));
                cache.fill(|cache| match kv {
                    WeightDtype::F32 => cache[place * width..][..width].copy_from_slice(pair),
                    WeightDtype::Bf16 => {
                        let halves: &mut [u16] = bytemuck::cast_slice_mut(cache);
                        halves[place * width..]
                            .iter_mut()
                            .zip(pair)
                            .for_each(|(to, v)| *to = bf16::from_f32(*v).to_bits());
                    }
                });
            }
        }
        Op::Attend { queries, cache, kv, paths, block, tiles, count, shape, out, log_sums, .. } => {
            let (queries, cache, paths, tiles) =
                (queries.floats(), cache.cached(kv), paths.0.borrow(), tiles.0.borrow());
            for words in tiles.as_chunks::<TILE_WORDS>().0.iter().take(count) {
                let tile = Tile::from_words(*words);
                let path =
                    |position: usize| paths[tile.path as usize + position / block] as usize * block + position % block;
                out.fill(|out| {
                    log_sums.fill(|log_sums| attend_tile(tile, shape, (&queries, &cache), path, out, log_sums));
                });
            }
        }
        Op::Swiglu { x, rows, inner, out } => {
            let x = x.floats();
            out.fill(|out| elementwise::swiglu(&x[..2 * rows * inner], inner, &mut out[..rows * inner]));
        }
        Op::Logprob { logits, targets, rows, vocab, out } => {
            let (logits, targets) = (logits.floats(), targets.0.borrow());
            out.fill(|out| {
                let rows = logits.chunks_exact(vocab).zip(&targets.as_chunks().0[..rows]);
                for ((logits, target), out) in rows.zip(out.as_chunks_mut().0) {
                    let TokenScore { logprob, entropy, margin } = Target::from_words(*target).score(logits);
                    *out = [logprob, entropy, margin];
                }
            });
        }
        Op::Draw { logits, draws, rows, vocab, out } => {
            let (logits, draws) = (logits.floats(), draws.0.borrow());
            let rows = logits.chunks_exact(vocab).zip(draws.as_chunks::<2>().0).take(rows);
            out.fill(|out| {
                rows.zip(out.as_chunks_mut::<3>().0).for_each(|((logits, draw), out)| *out = drawn(logits, *draw));
            });
        }
        ref back => reference_back::run(back),
    }
}

/// The drawn token with its two log-probabilities.
#[expect(clippy::cast_precision_loss, reason = "vocabularies are below 2^24")]
fn drawn(logits: &[f32], [inverse, key]: [u32; 2]) -> [f32; 3] {
    let (inverse, top) = (f32::from_bits(inverse), logits.iter().copied().fold(f32::MIN, f32::max));
    let token = match inverse > 0.0 {
        true => Noise { key }.draw(logits, inverse).0 as usize,
        false => logits.iter().position(|x| *x >= top).unwrap_or(0),
    };
    let logprob = |scale| logprob_entropy(logits, token, scale).0;
    [token as f32, logprob(1.0), logprob(if inverse > 0.0 { inverse } else { 1.0 })]
}

/// Place of a value in a table's memory.
pub(super) fn place(table: &Table<'_, HostMemory>, row: usize, column: usize) -> usize {
    match table.layout {
        Layout::Rows => row * table.width + column,
        _ => (row / PANEL * table.width + column) * PANEL + row % PANEL,
    }
}

/// A table's numbers, rows one after the other.
pub(super) fn rows_of(table: &Table<'_, HostMemory>) -> Vec<f32> {
    fn unrounded<C: Code>(words: &[u32], rows: usize, width: usize) -> Vec<f32> {
        let (rounded, mut out) = (Rounded::<C>::from_words(words, rows, width), vec![0f32; rows * width]);
        out.chunks_exact_mut(width).enumerate().for_each(|(row, out)| rounded.row(row, out));
        out
    }
    let (words, rows, width) = (table.data.0.borrow(), table.rows, table.width);
    match table.layout {
        Layout::Rows | Layout::F32 => {
            let places = (0..rows).flat_map(|row| (0..width).map(move |column| place(table, row, column)));
            places.map(|at| f32::from_bits(words[at])).collect()
        }
        Layout::Bf16 => unrounded::<bf16>(&words, rows, width),
        Layout::Q8 => unrounded::<i8>(&words, rows, width),
    }
}

/// Attention from its formula, one pair of a query and a key after the other.
fn attend_tile(
    tile: Tile,
    shape: AttentionShape,
    (queries, cache): (&[f32], &[f32]),
    path: impl Fn(usize) -> usize,
    out: &mut [f32],
    log_sums: &mut [f32],
) {
    let (d, group) = (shape.head_dim, shape.heads / shape.kv_heads);
    for key_head in 0..shape.kv_heads {
        for vector in tile.first as usize..(tile.first + tile.vectors) as usize {
            let len = tile.position as usize + vector / group + 1;
            let head = (tile.row as usize + vector / group) * shape.heads + key_head * group + vector % group;
            let (query, out) = (&queries[head * d..][..d], &mut out[head * d..][..d]);
            let keys: Vec<usize> =
                (0..len).map(|position| path(position) * 2 * shape.kv_len() + key_head * d).collect();
            let score = |key: &usize| query.iter().zip(&cache[*key..]).map(|(q, k)| q * k).sum::<f32>() * shape.scale();
            let scores: Vec<f32> = keys.iter().map(score).collect();
            let most = scores.iter().copied().fold(f32::MIN, f32::max);
            let sum: f32 = scores.iter().map(|score| (score - most).exp()).sum();
            out.fill(0.0);
            for (key, score) in keys.iter().zip(&scores) {
                let probability = (score - most).exp() / sum;
                out.iter_mut().zip(&cache[key + shape.kv_len()..]).for_each(|(out, v)| *out += probability * v);
            }
            log_sums[head] = most + sum.ln();
        }
    }
}
