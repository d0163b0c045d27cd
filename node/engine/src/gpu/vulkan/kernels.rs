//! The shaders: for each operator one WGSL file, with constants in front that fit it to a model's shape.

use crate::gpu::ops::{KEYS_PER_PART, Layout, NARROW_VECTORS, SQUARES_PER_SUM, TILE_WORDS};
use crate::kernels::attention::AttentionShape;
use crate::kernels::matmul::PANEL;

/// A shader with the constants that it is compiled for. `halves` stands for numbers in bf16, two in a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kernel {
    Rows { layout: Layout },
    Norm,
    ProductFew { rows: u32, layout: Layout },
    ProductMany { layout: Layout },
    Heads { shape: AttentionShape, norms: bool, halves: bool },
    Attend { shape: AttentionShape, halves: bool },
    AttendWide { shape: AttentionShape, halves: bool },
    Join { shape: AttentionShape },
    Swiglu,
    Logprob,
    Draw,
    InputsBack { layout: Layout },
    WeightsBack { layout: Layout },
    NormBack,
    Deltas { shape: AttentionShape },
    QueriesBack { shape: AttentionShape, halves: bool },
    KeysBack { shape: AttentionShape, halves: bool },
    HeadsBack { shape: AttentionShape, norms: bool },
    SwigluBack,
    LogprobBack,
    Columns,
    Gather { layout: Layout },
    Squares,
    Round { halves: bool },
    AdamW,
}

const READ: bool = false;
const WRITE: bool = true;

impl Kernel {
    /// For each buffer whether the shader writes it.
    pub(crate) fn bindings(self) -> &'static [bool] {
        match self {
            Self::Rows { .. }
            | Self::Norm
            | Self::Logprob
            | Self::Draw
            | Self::InputsBack { .. }
            | Self::WeightsBack { .. }
            | Self::Deltas { .. }
            | Self::LogprobBack
            | Self::Gather { .. } => &[READ, READ, WRITE],
            Self::Join { .. } => &[READ, READ, WRITE, WRITE],
            Self::ProductFew { .. } | Self::ProductMany { .. } => &[READ, READ, READ, WRITE],
            Self::Heads { .. } | Self::AttendWide { .. } => &[READ, READ, READ, READ, WRITE, WRITE],
            Self::Attend { .. } => &[READ, READ, READ, READ, WRITE],
            Self::Swiglu | Self::Columns | Self::Squares | Self::Round { .. } => &[READ, WRITE],
            Self::AdamW => &[READ, WRITE, WRITE, WRITE],
            Self::NormBack => &[READ, READ, READ, WRITE, WRITE],
            Self::QueriesBack { .. } => &[READ, READ, READ, READ, READ, READ, READ, WRITE],
            Self::KeysBack { .. } => &[READ, READ, READ, READ, READ, READ, WRITE],
            Self::HeadsBack { .. } => &[READ, READ, READ, READ, READ, WRITE, WRITE],
            Self::SwigluBack => &[READ, READ, WRITE, WRITE],
        }
    }

    /// The shader's text.
    pub(crate) fn source(self) -> String {
        match self {
            Self::Rows { layout } => format!("{}{}", include_str!("../shaders/rows.wgsl"), weights(layout)),
            Self::Norm => include_str!("../shaders/norm.wgsl").into(),
            Self::ProductFew { rows, layout } => {
                let few = include_str!("../shaders/few.wgsl");
                format!("const ROWS = {rows}u;\n{PRODUCT}{few}{}", weights(layout))
            }
            Self::ProductMany { layout } => format!("{PRODUCT}{TILE}{}", weights(layout)),
            Self::Heads { shape, norms, halves } => {
                format!(
                    "const HALVES = {halves};\n{}{BF16}",
                    with_norms(shape, norms, include_str!("../shaders/heads.wgsl"))
                )
            }
            Self::Attend { shape, halves } => {
                format!("{}{}{KEYS}", cache(shape, halves), include_str!("../shaders/attend.wgsl"))
            }
            Self::AttendWide { shape, halves } => {
                format!(
                    "{}{}{PAIRS}{KEYS}{KEY_STEPS}",
                    cache(shape, halves),
                    include_str!("../shaders/attend_wide.wgsl")
                )
            }
            Self::Join { shape } => format!("{}{}", tiles(shape), include_str!("../shaders/join.wgsl")),
            Self::Swiglu => include_str!("../shaders/swiglu.wgsl").into(),
            Self::Logprob => format!("{}{ROW}{NOISE}", include_str!("../shaders/logprob.wgsl")),
            Self::Draw => format!("{}{ROW}{NOISE}", include_str!("../shaders/draw.wgsl")),
            Self::InputsBack { layout } => {
                format!("{}{TILE}{}", include_str!("../shaders/inputs.wgsl"), weights(layout))
            }
            Self::WeightsBack { layout } => {
                format!("{}{}{TILE}", panel(layout), include_str!("../shaders/weights.wgsl"))
            }
            Self::NormBack => include_str!("../shaders/norm_back.wgsl").into(),
            Self::Deltas { shape } => format!("{}{}", heads(shape), include_str!("../shaders/deltas.wgsl")),
            Self::QueriesBack { shape, halves } => {
                format!(
                    "{}{}{PAIRS}{KEYS}{KEY_STEPS}",
                    cache(shape, halves),
                    include_str!("../shaders/queries_back.wgsl")
                )
            }
            Self::KeysBack { shape, halves } => {
                format!("{}{}{PAIRS}", cache(shape, halves), include_str!("../shaders/keys_back.wgsl"))
            }
            Self::HeadsBack { shape, norms } => with_norms(shape, norms, include_str!("../shaders/heads_back.wgsl")),
            Self::SwigluBack => include_str!("../shaders/swiglu_back.wgsl").into(),
            Self::LogprobBack => format!("{}{ROW}", include_str!("../shaders/logprob_back.wgsl")),
            Self::Columns => include_str!("../shaders/columns.wgsl").into(),
            Self::Gather { layout } => format!("{}{}", panel(layout), include_str!("../shaders/gather.wgsl")),
            Self::Squares => {
                format!("const PER_SUM = {SQUARES_PER_SUM}u;\n{}", include_str!("../shaders/squares.wgsl"))
            }
            Self::Round { halves } => {
                format!("const HALVES = {halves};\n{}{BF16}", include_str!("../shaders/round.wgsl"))
            }
            Self::AdamW => include_str!("../shaders/adamw.wgsl").into(),
        }
    }
}

/// Parts that several shaders have.
const PRODUCT: &str = include_str!("../shaders/product.wgsl");
const TILE: &str = include_str!("../shaders/tile.wgsl");
const NOISE: &str = include_str!("../shaders/noise.wgsl");
const ROW: &str = include_str!("../shaders/row.wgsl");
const KEYS: &str = include_str!("../shaders/keys.wgsl");
const KEY_STEPS: &str = include_str!("../shaders/key_steps.wgsl");
const PAIRS: &str = include_str!("../shaders/pairs.wgsl");
const BF16: &str = include_str!("../shaders/bf16.wgsl");

/// Number of rows that lie side by side in a table of f32.
fn panel(layout: Layout) -> String {
    format!("const PANEL = {}u;\n", if layout == Layout::Rows { 1 } else { PANEL })
}

/// The reading of weights.
fn weights(layout: Layout) -> String {
    match layout {
        Layout::Rows | Layout::F32 => format!("{}{}", include_str!("../shaders/weight_f32.wgsl"), panel(layout)),
        Layout::Bf16 => include_str!("../shaders/weight_bf16.wgsl").into(),
        Layout::Q8 => include_str!("../shaders/weight_q8.wgsl").into(),
    }
}

fn with_norms(shape: AttentionShape, norms: bool, shader: &str) -> String {
    format!("const HAS_NORMS = {norms};\n{}{shader}", heads(shape))
}

fn heads(shape: AttentionShape) -> String {
    let AttentionShape { heads, kv_heads, head_dim } = shape;
    format!("const HEADS = {heads}u;\nconst KV_HEADS = {kv_heads}u;\nconst HEAD_DIM = {head_dim}u;\n")
}

/// Heads are even, and read four floats at a time where their width allows it.
fn tiles(shape: AttentionShape) -> String {
    let lanes = if shape.head_dim.is_multiple_of(4) { 4 } else { 2 };
    format!(
        "{}const LANES = {lanes}u;\nalias Lanes = vec{lanes}<f32>;\nconst VECTORS = {NARROW_VECTORS}u;\n\
         const KEYS = {KEYS_PER_PART}u;\nconst TILE_WORDS = {TILE_WORDS}u;\n",
        heads(shape)
    )
}

/// [`tiles`], and the reading of keys and values.
fn cache(shape: AttentionShape, halves: bool) -> String {
    let (stored, widened) = match (halves, shape.head_dim.is_multiple_of(4)) {
        (false, _) => ("Lanes", "piece"),
        (true, true) => ("vec2<u32>", "vec4(bf16_pair(piece.x), bf16_pair(piece.y))"),
        (true, false) => ("u32", "bf16_pair(piece)"),
    };
    format!(
        "{}alias Stored = {stored};\nfn widened(piece: Stored) -> Lanes {{ return {widened}; }}\n{}",
        tiles(shape),
        include_str!("../shaders/cache.wgsl")
    )
}
