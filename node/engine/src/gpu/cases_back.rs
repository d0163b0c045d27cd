//! The backward operators with operands.

use starling_compute::train::adamw::Scalars;
use starling_protocol::job::WeightDtype;

use super::cases::{cache, floats, targets, weights};
use super::ops::{Layout, Op, SQUARES_PER_SUM, Table};
use super::paths::{KeyVisibility, Paths};
use super::reference::{self, HostMemory};
use crate::kernels::attention::AttentionShape;
use crate::packing::Segment;

/// A backward operator's shape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BackCase {
    /// The gradient is `beside` columns wider than the weight has rows.
    Inputs {
        rows: usize,
        inner: usize,
        columns: usize,
        layout: Layout,
        beside: usize,
        add: bool,
    },
    Weights {
        rows: usize,
        inner: usize,
        columns: usize,
        beside: usize,
        layout: Layout,
    },
    Norm {
        rows: usize,
        width: usize,
    },
    Attend {
        segments: Vec<Segment>,
        shape: AttentionShape,
        kv: WeightDtype,
    },
    Heads {
        rows: usize,
        shape: AttentionShape,
        norms: bool,
    },
    Swiglu {
        rows: usize,
        inner: usize,
    },
    Logprob {
        rows: usize,
        vocab: usize,
    },
    Columns {
        rows: usize,
        width: usize,
    },
    Gather {
        rows: usize,
        width: usize,
        layout: Layout,
    },
    Squares {
        words: usize,
    },
    Round {
        words: usize,
        halves: bool,
    },
    AdamW {
        words: usize,
    },
}

impl BackCase {
    /// The operands' content; the results are the last ones.
    pub(super) fn operands(&self) -> Vec<Vec<u32>> {
        match self {
            Self::Inputs { rows, inner, columns, layout, beside, .. } => vec![
                floats(0, rows * (columns + beside), 1.0),
                weights(1, *columns, *inner, *layout),
                floats(2, rows * inner, 1.0),
            ],
            Self::Weights { rows, inner, columns, beside, layout } => vec![
                floats(0, rows * (columns + beside), 1.0),
                floats(1, rows * inner, 1.0),
                floats(2, layout.words(*columns, *inner), 1.0),
            ],
            Self::Norm { rows, width } => {
                let of = |operand| floats(operand, rows * width, 1.0);
                vec![of(0), floats(1, *width, 1.0), of(2), of(3), vec![0; rows * width]]
            }
            Self::Attend { segments, shape, kv } => attend_operands(segments, *shape, *kv),
            Self::Heads { rows, shape, .. } => vec![
                floats(0, rows * shape.qkv_len(), 1.0),
                floats(1, rows * shape.head_dim, 1.0),
                floats(2, 2 * shape.head_dim, 1.0),
                floats(3, rows * shape.q_len(), 1.0),
                floats(4, rows * 2 * shape.kv_len(), 1.0),
                vec![0; rows * shape.qkv_len()],
                vec![0; rows * shape.qkv_len()],
            ],
            Self::Swiglu { rows, inner } => {
                let len = rows * inner;
                vec![floats(0, 2 * len, 4.0), floats(1, len, 1.0), vec![0; 2 * len], vec![0; len]]
            }
            Self::Logprob { rows, vocab } => {
                vec![targets(*rows, *vocab), floats(1, 2 * rows, 1.0), floats(0, rows * vocab, 5.0)]
            }
            Self::Columns { rows, width } => vec![floats(0, 3 + rows * width, 1.0), floats(1, 2 + width, 1.0)],
            // The first half of the rows goes to row 1, the rest to row 3.
            Self::Gather { rows, width, layout } => {
                let word = |n: usize| u32::try_from(n).unwrap_or_default();
                let lists = [1, word(rows / 2), 3, word(*rows)].into_iter().chain((0..*rows).rev().map(word));
                vec![floats(0, rows * width, 1.0), lists.collect(), floats(1, layout.words(4, *width), 1.0)]
            }
            Self::Squares { words } => vec![floats(0, *words, 1.0), vec![0; 1 + words.div_ceil(SQUARES_PER_SUM)]],
            Self::Round { words, halves } => {
                vec![floats(0, *words, 1.0), vec![0; if *halves { words / 2 } else { *words }]]
            }
            Self::AdamW { words } => {
                // Second moments are positive.
                let second = floats(3, *words, 1.0).into_iter().map(|bits| bits & (u32::MAX >> 1));
                vec![floats(0, *words, 1.0), floats(1, *words, 1.0), floats(2, *words, 1.0), second.collect()]
            }
        }
    }

    /// Number of results.
    pub(super) fn results(&self) -> usize {
        match self {
            Self::Norm { .. } | Self::Attend { .. } | Self::Heads { .. } | Self::Swiglu { .. } => 2,
            Self::AdamW { .. } => 3,
            _ => 1,
        }
    }

    /// The operator with its operands in some device's memory.
    pub(super) fn op<'a, B>(&self, m: &'a [B]) -> Op<'a, B> {
        match *self {
            Self::Inputs { rows, inner, columns, layout, beside, add } => {
                let weight = Table { data: &m[1], first: beside, rows: columns, width: inner, layout };
                Op::InputsBack { g: &m[0], columns: columns + beside, weight, rows, add, out: &m[2] }
            }
            Self::Weights { rows, inner, columns, beside, layout } => {
                let out = Table { data: &m[2], first: beside, rows: columns, width: inner, layout };
                Op::WeightsBack { g: &m[0], columns: columns + beside, x: &m[1], rows, out }
            }
            Self::Norm { rows, width } => {
                let (x, weight, g, dx, shares) = (&m[0], &m[1], &m[2], &m[3], &m[4]);
                Op::NormBack { x, weight, g, eps: 1e-5, rows, width, dx, shares }
            }
            Self::Attend { ref segments, shape, kv } => {
                let Paths { count, longest, rows, .. } = Paths::packed(shape, segments);
                Op::AttendBack {
                    queries: &m[0],
                    cache: &m[1],
                    kv,
                    paths: &m[2],
                    tiles: &m[3],
                    mixed: &m[4],
                    log_sums: &m[5],
                    g: &m[6],
                    seen: &m[7],
                    deltas: &m[8],
                    dqueries: &m[9],
                    dcache: &m[10],
                    key_tiles: KeyVisibility::new(segments).tiles,
                    count,
                    longest,
                    shape,
                    rows,
                }
            }
            Self::Heads { rows, shape, norms } => {
                let norms = norms.then_some(&m[2]);
                let (dqueries, dcache, dqkv, shares) = (&m[3], &m[4], &m[5], &m[6]);
                let (qkv, angles, eps) = (&m[0], &m[1], 1e-6);
                Op::HeadsBack { qkv, angles, norms, eps, shape, rows, dqueries, dcache, dqkv, shares }
            }
            Self::Swiglu { rows, inner } => Op::SwigluBack { x: &m[0], g: &m[1], rows, inner, dx: &m[2], out: &m[3] },
            Self::Logprob { rows, vocab } => Op::LogprobBack { targets: &m[0], g: &m[1], logits: &m[2], rows, vocab },
            Self::Columns { rows, width } => Op::Columns { x: &m[0], from: 3, rows, width, out: &m[1], at: 2 },
            Self::Gather { width, layout, .. } => {
                let out = Table { data: &m[2], first: 0, rows: 4, width, layout };
                Op::Gather { x: &m[0], lists: &m[1], count: 2, out }
            }
            Self::Squares { words } => Op::Squares { x: &m[0], words, out: &m[1], at: 1 },
            Self::Round { words, halves } => Op::Round { x: &m[0], words, halves, out: &m[1] },
            Self::AdamW { words } => {
                let scalars = Scalars {
                    grad_scale: 0.5,
                    keep: 0.99,
                    b1: 0.9,
                    b2: 0.99,
                    step: 0.01,
                    inv_root_bc2: 1.2,
                    eps: 0.01,
                };
                Op::AdamW { scalars, g: &m[0], words, value: &m[1], m: &m[2], v: &m[3] }
            }
        }
    }
}

/// Operands of attention's gradient, with what the forward pass gives.
fn attend_operands(segments: &[Segment], shape: AttentionShape, kv: WeightDtype) -> Vec<Vec<u32>> {
    let Paths { blocks, tiles, count, narrow, longest, rows } = Paths::packed(shape, segments);
    let (len, pairs) = (rows * shape.q_len(), rows * 2 * shape.kv_len());
    let forward =
        [floats(0, len, 2.0), cache(rows, shape, kv), blocks, tiles, vec![0; len], vec![0; rows * shape.heads]];
    let m = forward.map(HostMemory::new);
    let [queries, cache, paths, tiles, out, log_sums] = &m;
    let block = 1;
    reference::run(&Op::Attend {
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
    });
    let rest = [
        floats(6, len, 1.0),
        KeyVisibility::new(segments).words,
        vec![0; rows * shape.heads],
        vec![0; len],
        vec![0; pairs],
    ];
    m.into_iter().map(HostMemory::into_words).chain(rest).collect()
}
