//! The lengths that operators need of their operands.

use super::ops::{Memory, Op, SQUARES_PER_SUM, TILE_WORDS, place_words};
use starling_compute::GpuError;

/// An operand's name, its memory and the words that the operator touches there.
type Operand<'a, B> = (&'static str, &'a B, usize);

impl<'a, B: Memory> Op<'a, B> {
    /// Refuses operands that are too short.
    pub(crate) fn check(&self) -> Result<(), GpuError> {
        match self.operands().into_iter().find(|(_, memory, words)| memory.words() < *words) {
            Some((operand, memory, expected)) => {
                Err(GpuError::Operand { operator: self.name(), operand, expected, got: memory.words() })
            }
            None => Ok(()),
        }
    }

    /// The words of all operands, as far as their lengths are known.
    pub(crate) fn words(&self) -> usize {
        self.operands().into_iter().map(|(_, _, words)| words).sum()
    }

    fn operands(&self) -> Vec<Operand<'a, B>> {
        match self {
            Self::Rows { table, ids, rows, out } => {
                vec![("table", table.data, table.words()), ("ids", ids, *rows), ("out", out, rows * table.width)]
            }
            Self::Norm { x, weight, rows, width, out, .. } => {
                vec![("x", x, rows * width), ("weight", weight, *width), ("out", out, rows * width)]
            }
            Self::Product { x, weight, bias, rows, columns, out, .. } => {
                let bias = bias.map(|bias| ("bias", bias, *columns));
                [("x", *x, rows * weight.width), ("weight", weight.data, weight.words()), ("out", *out, rows * columns)]
                    .into_iter()
                    .chain(bias)
                    .collect()
            }
            Self::Heads { qkv, angles, places, norms, shape, rows, queries, .. } => {
                let norms = norms.map(|norms| ("norms", norms, 2 * shape.head_dim));
                let width = shape.head_dim;
                [("qkv", *qkv, rows * shape.qkv_len()), ("angles", *angles, rows * width), ("places", *places, *rows)]
                    .into_iter()
                    .chain([("queries", *queries, rows * shape.q_len())])
                    .chain(norms)
                    .collect()
            }
            Self::Attend { queries, tiles, count, shape, rows, out, log_sums, .. } => {
                let len = rows * shape.q_len();
                vec![
                    ("queries", queries, len),
                    ("tiles", tiles, count * TILE_WORDS),
                    ("out", out, len),
                    ("log_sums", log_sums, rows * shape.heads),
                ]
            }
            Self::Swiglu { x, rows, inner, out } => {
                vec![("x", x, 2 * rows * inner), ("out", out, rows * inner)]
            }
            Self::Logprob { logits, targets, rows, vocab, out } => {
                vec![("logits", logits, rows * vocab), ("targets", targets, 4 * rows), ("out", out, 3 * rows)]
            }
            Self::Draw { logits, draws, rows, vocab, out } => {
                vec![("logits", logits, rows * vocab), ("draws", draws, 2 * rows), ("out", out, 3 * rows)]
            }
            Self::InputsBack { g, columns, weight, rows, out, .. } => vec![
                ("g", g, rows * columns),
                ("weight", weight.data, weight.words()),
                ("out", out, rows * weight.width),
            ],
            Self::WeightsBack { g, columns, x, rows, out } => {
                vec![("g", g, rows * columns), ("x", x, rows * out.width), ("out", out.data, out.words())]
            }
            Self::NormBack { x, weight, g, rows, width, dx, shares, .. } => {
                let len = rows * width;
                vec![("x", x, len), ("weight", weight, *width), ("g", g, len), ("dx", dx, len), ("shares", shares, len)]
            }
            Self::AttendBack {
                queries, cache, kv, mixed, log_sums, g, shape, rows, deltas, dqueries, dcache, ..
            } => {
                let (len, pairs) = (rows * shape.q_len(), rows * 2 * shape.kv_len());
                vec![
                    ("queries", queries, len),
                    ("cache", cache, rows * place_words(*shape, *kv)),
                    ("mixed", mixed, len),
                    ("log_sums", log_sums, rows * shape.heads),
                    ("g", g, len),
                    ("deltas", deltas, rows * shape.heads),
                    ("dqueries", dqueries, len),
                    ("dcache", dcache, pairs),
                ]
            }
            Self::HeadsBack { qkv, angles, norms, shape, rows, dqueries, dcache, dqkv, shares, .. } => {
                let (len, q) = (rows * shape.qkv_len(), rows * shape.q_len());
                let shares = norms.map(|_| ("shares", *shares, q + rows * shape.kv_len()));
                [("qkv", *qkv, len), ("angles", *angles, rows * shape.head_dim), ("dqueries", *dqueries, q)]
                    .into_iter()
                    .chain([("dcache", *dcache, rows * 2 * shape.kv_len()), ("dqkv", *dqkv, len)])
                    .chain(shares)
                    .collect()
            }
            Self::SwigluBack { x, g, rows, inner, dx, out } => {
                let len = rows * inner;
                vec![("x", x, 2 * len), ("g", g, len), ("dx", dx, 2 * len), ("out", out, len)]
            }
            Self::LogprobBack { logits, targets, g, rows, vocab } => {
                vec![("logits", logits, rows * vocab), ("targets", targets, 4 * rows), ("g", g, 2 * rows)]
            }
            Self::Columns { x, from, rows, width, out, at } => {
                vec![("x", x, from + rows * width), ("out", out, at + width)]
            }
            Self::Gather { lists, count, out, .. } => {
                vec![("lists", lists, 2 * count), ("out", out.data, out.words())]
            }
            Self::Squares { x, words, out, at } => {
                vec![("x", x, *words), ("out", out, at + words.div_ceil(SQUARES_PER_SUM))]
            }
            Self::Round { x, words, halves, out } => {
                vec![("x", x, *words), ("out", out, if *halves { words / 2 } else { *words })]
            }
            Self::AdamW { g, words, value, m, v, .. } => {
                vec![("g", g, *words), ("value", value, *words), ("m", m, *words), ("v", v, *words)]
            }
        }
    }
}
