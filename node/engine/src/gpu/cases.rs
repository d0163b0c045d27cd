//! Operators with operands, for comparisons between devices: in tests, in the self-test at a start, and measured.

use half::bf16;
use starling_compute::GpuError;
use starling_protocol::draw::Noise;
use starling_protocol::job::WeightDtype;

use super::Gpu;
use super::cases_back::BackCase;
use super::ops::{Layout, Memory as _, Op, Table, place_words};
use super::paths::Paths;
use super::reference::Reference;
use super::train::word;
use crate::kernels::attention::{AttentionShape, BLOCK};
use crate::kernels::rounded::Rounded;
use crate::packing::Target;

/// Sequences whose blocks lie between each other's.
const SEQUENCES: usize = 8;

/// An operator's shape. The numbers in its operands follow from their places, so a case with fewer rows has the first
/// rows of one with more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Case {
    Rows {
        rows: usize,
        width: usize,
        table: usize,
        layout: Layout,
    },
    Norm {
        rows: usize,
        width: usize,
    },
    Product {
        rows: usize,
        inner: usize,
        columns: usize,
        layout: Layout,
        bias: bool,
        add: bool,
    },
    Heads {
        rows: usize,
        shape: AttentionShape,
        norms: bool,
        kv: WeightDtype,
    },
    /// For each sequence the tokens that it has, and the new ones.
    Attend {
        sequences: Vec<(usize, usize)>,
        shape: AttentionShape,
        kv: WeightDtype,
    },
    Swiglu {
        rows: usize,
        inner: usize,
    },
    Logprob {
        rows: usize,
        vocab: usize,
    },
    Draw {
        rows: usize,
        vocab: usize,
    },
    Back(BackCase),
}

/// A number between -1 and 1 that follows from its place.
fn value(operand: usize, at: usize) -> f32 {
    let mixed = (at as u64 ^ ((operand as u64) << 40)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bits = u16::try_from((mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 48).unwrap_or_default();
    f32::from(bits) / 32768.0 - 1.0
}

pub(super) fn floats(operand: usize, len: usize, scale: f32) -> Vec<u32> {
    (0..len).map(|at| (value(operand, at) * scale).to_bits()).collect()
}

/// Keys and values of so many places.
pub(super) fn cache(places: usize, shape: AttentionShape, kv: WeightDtype) -> Vec<u32> {
    let words = floats(1, places * 2 * shape.kv_len(), 1.0);
    match kv {
        WeightDtype::F32 => words,
        WeightDtype::Bf16 => words.as_chunks::<2>().0.iter().map(|[a, b]| a >> 16 | b & 0xffff_0000).collect(),
    }
}

/// A table's numbers in its layout.
pub(super) fn weights(operand: usize, rows: usize, width: usize, layout: Layout) -> Vec<u32> {
    let in_rows = || (0..rows * width).map(|at| value(operand, at)).collect::<Vec<_>>();
    match layout {
        Layout::Rows | Layout::F32 => floats(operand, layout.words(rows, width), 1.0),
        Layout::Bf16 => Rounded::<bf16>::from_weight(&in_rows(), rows, width).to_words(),
        Layout::Q8 => Rounded::<i8>::from_weight(&in_rows(), rows, width).to_words(),
    }
}

/// Numbers below `end`.
fn numbers(len: usize, end: usize) -> Vec<u32> {
    (0..len).map(|i| u32::try_from((i * 7 + 3) % end).unwrap_or_default()).collect()
}

/// Tokens below `vocab`, each with one over a temperature; each second one is checked.
pub(super) fn targets(rows: usize, vocab: usize) -> Vec<u32> {
    let scales = [1.0f32, 1.25, 0.75].into_iter().cycle();
    let target =
        |(row, (id, scale))| Target { id, scale, noise: (row % 2 == 0).then(|| Noise::at(2, row)), mask: None };
    (0..).zip(numbers(rows, vocab).into_iter().zip(scales)).map(target).flat_map(|it| it.to_words()).collect()
}

fn paths(sequences: &[(usize, usize)], shape: AttentionShape) -> Paths {
    let mut paths = Paths::default();
    for (s, (known, new)) in sequences.iter().enumerate() {
        let blocks = (0..(known + new).div_ceil(BLOCK)).map(|b| u32::try_from(s + b * SEQUENCES).unwrap_or_default());
        paths.push(shape, *known, *new, blocks);
    }
    paths
}

impl Case {
    /// The operands' content; the result is the last one.
    fn operands(&self) -> Vec<Vec<u32>> {
        match self {
            Self::Rows { rows, width, table, layout } => {
                vec![weights(0, *table, *width, *layout), numbers(*rows, *table), vec![0; rows * width]]
            }
            Self::Norm { rows, width } => {
                vec![floats(0, rows * width, 2.0), floats(1, *width, 1.0), vec![0; rows * width]]
            }
            Self::Product { rows, inner, columns, layout, .. } => vec![
                floats(0, rows * inner, 1.0),
                weights(1, *columns, *inner, *layout),
                floats(2, *columns, 1.0),
                floats(3, rows * columns, 1.0),
            ],
            Self::Heads { rows, shape, kv, .. } => vec![
                floats(0, rows * shape.qkv_len(), 1.0),
                // Angles of 8 bits make the rotation's products exact. So without norms all devices round the same
                // keys to bf16, whether they fuse multiplications and additions or not.
                floats(1, rows * shape.head_dim, 1.0).into_iter().map(|bits| bits & 0xffff_0000).collect(),
                // Every second place, the last first.
                (0..*rows).rev().map(|r| u32::try_from(2 * r).unwrap_or_default()).collect(),
                floats(2, 2 * shape.head_dim, 1.0),
                vec![0; rows * shape.q_len()],
                vec![0; 2 * rows * place_words(*shape, *kv)],
            ],
            Self::Attend { sequences, shape, kv } => {
                let paths = paths(sequences, *shape);
                let places = SEQUENCES * paths.longest.next_multiple_of(BLOCK);
                let len = paths.rows * shape.q_len();
                let cache = cache(places, *shape, *kv);
                let log_sums = vec![0; paths.rows * shape.heads];
                vec![floats(0, len, 3.0), cache, paths.blocks, paths.tiles, vec![0; len], log_sums]
            }
            Self::Swiglu { rows, inner } => vec![floats(0, 2 * rows * inner, 8.0), vec![0; rows * inner]],
            Self::Logprob { rows, vocab } => {
                vec![floats(0, rows * vocab, 9.0), targets(*rows, *vocab), vec![0; 3 * rows]]
            }
            Self::Draw { rows, vocab } => {
                // Each second row at temperature 0.
                let draws =
                    (0..word(*rows)).flat_map(|r| [[1.25f32, 0.0][r as usize % 2].to_bits(), Noise::at(1, r).key]);
                vec![floats(0, rows * vocab, 9.0), draws.collect(), vec![0; 3 * rows]]
            }
            Self::Back(case) => case.operands(),
        }
    }

    /// The operator with its operands in some device's memory.
    fn op<'a, B>(&self, m: &'a [B]) -> Op<'a, B> {
        match *self {
            Self::Rows { rows, width, table, layout } => {
                let table = Table { data: &m[0], first: 0, rows: table, width, layout };
                Op::Rows { table, ids: &m[1], rows, out: &m[2] }
            }
            Self::Norm { rows, width } => Op::Norm { x: &m[0], weight: &m[1], eps: 1e-5, rows, width, out: &m[2] },
            Self::Product { rows, inner, columns, layout, bias, add } => {
                let weight = Table { data: &m[1], first: 0, rows: columns, width: inner, layout };
                Op::Product { x: &m[0], weight, bias: bias.then_some(&m[2]), rows, columns, add, out: &m[3] }
            }
            Self::Heads { rows, shape, norms, kv } => {
                let norms = norms.then_some(&m[3]);
                let (queries, cache) = (&m[4], &m[5]);
                Op::Heads {
                    qkv: &m[0],
                    angles: &m[1],
                    places: &m[2],
                    norms,
                    eps: 1e-6,
                    shape,
                    rows,
                    queries,
                    cache,
                    kv,
                }
            }
            Self::Attend { ref sequences, shape, kv } => {
                let Paths { count, narrow, longest, rows, .. } = paths(sequences, shape);
                let (queries, cache, paths, tiles, out, log_sums) = (&m[0], &m[1], &m[2], &m[3], &m[4], &m[5]);
                let block = BLOCK;
                Op::Attend {
                    queries,
                    cache,
                    kv,
                    paths,
                    block,
                    tiles,
                    count,
                    narrow,
                    longest,
                    shape,
                    rows,
                    out,
                    log_sums,
                }
            }
            Self::Swiglu { rows, inner } => Op::Swiglu { x: &m[0], rows, inner, out: &m[1] },
            Self::Logprob { rows, vocab } => Op::Logprob { logits: &m[0], targets: &m[1], rows, vocab, out: &m[2] },
            Self::Draw { rows, vocab } => Op::Draw { logits: &m[0], draws: &m[1], rows, vocab, out: &m[2] },
            Self::Back(ref case) => case.op(m),
        }
    }

    /// The operands in a device's memory.
    pub(crate) fn load<G: Gpu>(&self, gpu: &G) -> Result<Vec<G::Memory>, GpuError> {
        let load = |words: Vec<u32>| {
            let memory = gpu.alloc(words.len())?;
            gpu.write(&memory, 0, &words)?;
            Ok(memory)
        };
        self.operands().into_iter().map(load).collect()
    }

    /// Runs the operator and reads its results.
    pub(crate) fn run<G: Gpu>(&self, gpu: &G, memory: &[G::Memory]) -> Result<Vec<f32>, GpuError> {
        gpu.run(&[self.op(memory)])?;
        let mut out = Vec::new();
        let results = match self {
            Self::Heads { .. } | Self::Attend { .. } => 2,
            Self::Back(case) => case.results(),
            _ => 1,
        };
        for memory in &memory[memory.len() - results..] {
            out.extend(gpu.read(memory, 0..memory.words())?.into_iter().map(f32::from_bits));
        }
        Ok(out)
    }

    /// Runs the operator some times and waits for the end.
    pub(crate) fn repeat<G: Gpu>(&self, gpu: &G, memory: &[G::Memory], times: usize) -> Result<(), GpuError> {
        let ops: Vec<_> = (0..times).map(|_| self.op(memory)).collect();
        gpu.run(&ops)?;
        memory.last().map_or(Ok(()), |out| gpu.read(out, 0..1).map(drop))
    }

    /// Largest difference of a device's result from the CPU's, as a part of the largest value.
    pub(crate) fn difference(&self, got: &[f32]) -> Result<f32, GpuError> {
        let want = self.run(&Reference, &self.load(&Reference)?)?;
        let largest = want.iter().fold(0f32, |m, v| m.max(v.abs()));
        let differences = got.iter().zip(&want).map(|(a, b)| (a - b).abs());
        // `f32::max` would pass over NaN.
        let worst = differences.fold(0f32, |m, v| if m.is_nan() || v <= m { m } else { v });
        Ok(worst / largest)
    }

    /// The operator's name.
    pub(crate) fn name(&self) -> &'static str {
        self.op(&[(); 15]).name()
    }

    /// Values of the result's first row.
    pub(crate) fn row_len(&self) -> usize {
        match self {
            Self::Rows { width, .. } | Self::Norm { width, .. } => *width,
            Self::Product { columns, .. } => *columns,
            Self::Heads { shape, .. } | Self::Attend { shape, .. } => shape.q_len(),
            Self::Swiglu { inner, .. } => *inner,
            Self::Logprob { .. } | Self::Draw { .. } => 3,
            Self::Back(_) => 0,
        }
    }
}
