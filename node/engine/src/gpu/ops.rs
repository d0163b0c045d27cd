//! The operators that a GPU computes: names, operands, shapes. Whatever computes them all can run a model.

use starling_compute::train::adamw::Scalars;
use starling_protocol::job::WeightDtype;

use crate::kernels::attention::AttentionShape;
use crate::kernels::matmul::PANEL;
use crate::kernels::rounded::BLOCK;

/// Most parts into which a product's reduction is cut.
const PARTS_MAX: usize = 32;
/// A part's length is a multiple of this, so that a tile of the reduction lies in one part.
const PART_STEP: usize = 16;
/// Keys whose softmax is summed together; attention joins such parts in order.
pub(crate) const KEYS_PER_PART: usize = 256;
/// Query vectors that share the reading of keys and values in decoding.
pub(crate) const NARROW_VECTORS: usize = 8;
/// The same in prompts and in training, and the keys whose gradients one workgroup sums.
pub(crate) const WIDE_VECTORS: usize = 64;
/// Numbers whose squares are one sum of [`Op::Squares`].
pub(crate) const SQUARES_PER_SUM: usize = 1 << 14;
/// Words of a [`Tile`].
pub(crate) const TILE_WORDS: usize = 5;

/// Memory of a device, counted in words of 32 bits.
pub(crate) trait Memory {
    /// Its length.
    fn words(&self) -> usize;
}

/// An operator with its operands. Rows are stored one after the other; a row's result has the same bits whatever other
/// rows are there.
pub(crate) enum Op<'a, B> {
    /// Copies rows by their numbers: `out[r] = table[ids[r]]`.
    Rows { table: Table<'a, B>, ids: &'a B, rows: usize, out: &'a B },
    /// RMSNorm: `out = x / sqrt(mean(x²) + eps) · weight`.
    Norm { x: &'a B, weight: &'a B, eps: f32, rows: usize, width: usize, out: &'a B },
    /// `out[r, first + c] = x[r] · weight[c] + bias[first + c]`, added to what is there if `add`.
    Product {
        x: &'a B,
        /// A part of the matrix, in panels.
        weight: Table<'a, B>,
        bias: Option<&'a B>,
        rows: usize,
        /// Width of a row of `out`, which other parts of the matrix fill too.
        columns: usize,
        add: bool,
        out: &'a B,
    },
    /// Norms of q's and k's heads where the model has them, rotation, and the write of keys and values to their places.
    Heads {
        /// `[rows, q | k | v]`.
        qkv: &'a B,
        /// `[rows, cosines | sines]`, half a head's width each.
        angles: &'a B,
        /// Place of each row's key and value.
        places: &'a B,
        /// Weights of q's norm and of k's.
        norms: Option<&'a B>,
        eps: f32,
        shape: AttentionShape,
        rows: usize,
        /// `[rows, heads · head_dim]`.
        queries: &'a B,
        /// `[places, k | v]`.
        cache: &'a B,
        /// The format of the cache, to which keys and values are rounded.
        kv: WeightDtype,
    },
    /// Causal attention of the tiles' query vectors over the keys on their paths.
    Attend {
        queries: &'a B,
        cache: &'a B,
        kv: WeightDtype,
        /// Paths of all sequences: numbers of blocks of `block` places.
        paths: &'a B,
        block: usize,
        /// [`Tile`]s, [`TILE_WORDS`] words each.
        tiles: &'a B,
        count: usize,
        /// The first so many tiles have at most [`NARROW_VECTORS`].
        narrow: usize,
        /// Most keys that a query sees.
        longest: usize,
        shape: AttentionShape,
        rows: usize,
        out: &'a B,
        /// `[rows, heads]`: logarithms of the softmaxes' sums, which the backward pass reads.
        log_sums: &'a B,
    },
    /// `out = silu(gate) · up` for rows `[gate | up]`.
    Swiglu { x: &'a B, rows: usize, inner: usize, out: &'a B },
    /// `out [rows, 3]`: log-probability of each row's target, entropy and margin; NaN if a logit is not finite.
    /// `targets [rows, 4]`: [`Target::to_words`](crate::packing::Target::to_words).
    Logprob { logits: &'a B, targets: &'a B, rows: usize, vocab: usize, out: &'a B },
    /// Draws a token from each row. `draws [rows, 2]`: one over the temperature, 0 for the likeliest token, and the key
    /// of the noise. `out [rows, 3]`: the token, its log-probability, and that under the tempered distribution.
    Draw { logits: &'a B, draws: &'a B, rows: usize, vocab: usize, out: &'a B },
    /// The gradient of [`Op::Product`]'s input, `out = g[.., first..] · weight`, added to what is there if `add`.
    InputsBack { g: &'a B, columns: usize, weight: Table<'a, B>, rows: usize, add: bool, out: &'a B },
    /// The gradient of its weight, `out[n] += Σ_r g[r, first + n] · x[r]`.
    WeightsBack { g: &'a B, columns: usize, x: &'a B, rows: usize, out: Table<'a, B> },
    /// The gradient of [`Op::Norm`], added to `dx`, and each row's share of the weight's.
    NormBack { x: &'a B, weight: &'a B, g: &'a B, eps: f32, rows: usize, width: usize, dx: &'a B, shares: &'a B },
    /// The gradient of [`Op::Attend`] over a packed batch, whose rows are the places of keys.
    AttendBack {
        queries: &'a B,
        cache: &'a B,
        kv: WeightDtype,
        mixed: &'a B,
        log_sums: &'a B,
        /// `[rows, heads · head_dim]`.
        g: &'a B,
        paths: &'a B,
        tiles: &'a B,
        count: usize,
        /// Most keys that a query sees.
        longest: usize,
        /// The queries that see each tile of keys: see [`super::paths::KeyVisibility`].
        seen: &'a B,
        key_tiles: usize,
        shape: AttentionShape,
        rows: usize,
        /// Scratch, `[rows, heads]`.
        deltas: &'a B,
        dqueries: &'a B,
        /// `[rows, k | v]` in f32. The gradient passes through the rounding of keys and values unchanged.
        dcache: &'a B,
    },
    /// The gradient of [`Op::Heads`], and each row's share of the norms' weights.
    HeadsBack {
        qkv: &'a B,
        angles: &'a B,
        norms: Option<&'a B>,
        eps: f32,
        shape: AttentionShape,
        rows: usize,
        dqueries: &'a B,
        dcache: &'a B,
        dqkv: &'a B,
        /// `[rows · heads, head_dim]` of q, then of k.
        shares: &'a B,
    },
    /// The gradient of [`Op::Swiglu`], and its result again.
    SwigluBack { x: &'a B, g: &'a B, rows: usize, inner: usize, dx: &'a B, out: &'a B },
    /// Logits to their gradient in place, from the gradients `[rows, 2]` of log-probability and entropy.
    LogprobBack { logits: &'a B, targets: &'a B, g: &'a B, rows: usize, vocab: usize },
    /// `out[at + c] += Σ_r x[from + r · width + c]`.
    Columns { x: &'a B, from: usize, rows: usize, width: usize, out: &'a B, at: usize },
    /// Adds rows of `x` to rows of `out`: `lists` has for each of `count` rows its number and the end of its list, and
    /// then the lists.
    Gather { x: &'a B, lists: &'a B, count: usize, out: Table<'a, B> },
    /// Sums of squares from `out[at]` on, each of [`SQUARES_PER_SUM`] numbers; NaN where one is not finite.
    Squares { x: &'a B, words: usize, out: &'a B, at: usize },
    /// Rounds numbers to bf16, to the nearest and between two to the even one: two to a word, or each as f32.
    Round { x: &'a B, words: usize, halves: bool, out: &'a B },
    /// AdamW's update of weights and moments in place.
    AdamW { scalars: Scalars, g: &'a B, words: usize, value: &'a B, m: &'a B, v: &'a B },
}

/// How the numbers of a table lie in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Layout {
    /// Rows one after the other, in f32.
    Rows,
    /// In panels of 32 rows, as [`crate::kernels::matmul::Packed`] has them.
    F32,
    /// The same in bf16, as [`crate::kernels::rounded::Rounded`] has them.
    Bf16,
    /// The same in Q8_0.
    Q8,
}

impl Layout {
    /// Words that so many rows take.
    pub(crate) fn words(self, rows: usize, width: usize) -> usize {
        let all = rows.next_multiple_of(PANEL);
        match self {
            Self::Rows => rows * width,
            Self::F32 => all * width,
            Self::Bf16 => all * width / 2,
            Self::Q8 => all * width / 4 + all * width.div_ceil(BLOCK),
        }
    }
}

/// Consecutive rows of a table.
pub(crate) struct Table<'a, B> {
    pub(crate) data: &'a B,
    /// Number of the first row. Operators pass over rows of other parts.
    pub(crate) first: usize,
    pub(crate) rows: usize,
    pub(crate) width: usize,
    pub(crate) layout: Layout,
}

impl<B> Table<'_, B> {
    /// Words that it takes.
    pub(crate) fn words(&self) -> usize {
        self.layout.words(self.rows, self.width)
    }
}

/// Query vectors of one sequence that share a head of keys: vector `v` is head `v % group` of new token `v / group`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tile {
    /// Row of the sequence's first new token.
    pub(crate) row: u32,
    /// Position of that token.
    pub(crate) position: u32,
    /// Place in the list of paths where the sequence's path begins.
    pub(crate) path: u32,
    /// The tile's first vector.
    pub(crate) first: u32,
    /// Number of vectors, at most [`WIDE_VECTORS`].
    pub(crate) vectors: u32,
}

impl Tile {
    /// The tile as a device reads it.
    pub(crate) fn to_words(self) -> [u32; TILE_WORDS] {
        [self.row, self.position, self.path, self.first, self.vectors]
    }

    /// Reads what [`Tile::to_words`] wrote.
    pub(crate) fn from_words(words: [u32; TILE_WORDS]) -> Self {
        let [row, position, path, first, vectors] = words;
        Self { row, position, path, first, vectors }
    }
}

/// Words of one token's keys and values in one layer's cache.
pub(crate) fn place_words(shape: AttentionShape, kv: WeightDtype) -> usize {
    match kv {
        WeightDtype::F32 => 2 * shape.kv_len(),
        WeightDtype::Bf16 => shape.kv_len(),
    }
}

/// Length of the parts of a reduction over `inner` values. It follows from the matrix alone, so that products of few
/// rows and of many add in the same order.
pub(crate) fn part_len(inner: usize) -> usize {
    inner.div_ceil(PARTS_MAX).next_multiple_of(PART_STEP).max(PART_STEP)
}

impl<B> Op<'_, B> {
    /// The operator's name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Rows { .. } => "rows",
            Self::Norm { .. } => "norm",
            Self::Product { .. } => "product",
            Self::Heads { .. } => "heads",
            Self::Attend { .. } => "attend",
            Self::Swiglu { .. } => "swiglu",
            Self::Logprob { .. } => "logprob",
            Self::Draw { .. } => "draw",
            Self::InputsBack { .. } => "inputs_back",
            Self::WeightsBack { .. } => "weights_back",
            Self::NormBack { .. } => "norm_back",
            Self::AttendBack { .. } => "attend_back",
            Self::HeadsBack { .. } => "heads_back",
            Self::SwigluBack { .. } => "swiglu_back",
            Self::LogprobBack { .. } => "logprob_back",
            Self::Columns { .. } => "columns",
            Self::Gather { .. } => "gather",
            Self::Squares { .. } => "squares",
            Self::Round { .. } => "round",
            Self::AdamW { .. } => "adamw",
        }
    }
}
