//! Weights in the layout of the CPU kernels.

use std::sync::Arc;

use half::bf16;
use starling_checkpoint::{Architecture, CheckpointError, LlamaConfig};
use starling_compute::WeightFormat;

use super::forward::sized;
use crate::kernels::attention::{Attention, AttentionShape};
use crate::kernels::matmul::{Lhs, Packed, Panels, reduction_blocks};
use crate::kernels::rope::RopeTable;
use crate::kernels::rounded::Rounded;
use crate::kernels::{Arithmetic, elementwise, norm};
use crate::params::{attention_shape, head_index, last_norm_index, layer_starts, norm_eps};
use crate::weights::{Form, Param, Weights, interned};

/// Extras of the q, k and v projections besides their matrix.
#[derive(Clone, Debug)]
pub(crate) enum QkvExtra {
    /// No extras (Llama).
    None,
    /// A bias `[q | k | v]` (Qwen2).
    Bias(Vec<f32>),
    /// RMSNorm weights of q's heads and of k's, `head_dim` each (Qwen3).
    HeadNorms(Vec<f32>),
}

/// A weight matrix `W [n, k]`, packed for products with rows `[m, k]`.
#[derive(Clone, Debug)]
pub(crate) enum Matrix {
    /// The weights unchanged.
    F32(Arc<Packed>),
    /// The weights unchanged in half the memory, as each is a bf16 number.
    Bf16(Arc<Rounded<bf16>>, Arithmetic),
    /// Quantized weights, for integer products; for generation only.
    Q8(Arc<Rounded<i8>>),
    Adapted(Arc<Adapted>),
}

/// `W + up · down`, which is never formed: see [`crate::train::lora::Adapters::factors`].
#[derive(Debug)]
pub(crate) struct Adapted {
    base: Matrix,
    down: Matrix,
    up: Matrix,
}

/// The form in which matrices are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holding {
    /// For weights that are updated where they lie.
    F32,
    /// bf16 if every weight is a bf16 number, as in most published checkpoints; else f32.
    Exact,
    /// Rounded to bf16.
    Bf16,
    Q8,
}

impl From<WeightFormat> for Holding {
    fn from(format: WeightFormat) -> Self {
        match format {
            WeightFormat::F32 => Self::Exact,
            WeightFormat::Bf16 => Self::Bf16,
            WeightFormat::Q8_0 => Self::Q8,
        }
    }
}

impl Holding {
    /// Whether these weights are held in bf16.
    pub(crate) fn is_bf16(self, param: &Param) -> bool {
        self == Self::Bf16 || self == Self::Exact && param.is_bf16()
    }
}

impl Matrix {
    /// Packs a matrix. Rows are rounded one by one, so fusing changes nothing.
    fn new(param: &Param, holding: Holding, arithmetic: Arithmetic) -> Self {
        let (n, k) = (param.dims()[0], param.dims()[1]);
        let read = |start: usize, out: &mut [f32]| param.read(start, out);
        match holding {
            Holding::Q8 => Self::Q8(Rounded::from_reader(n, k, read).into()),
            _ if holding.is_bf16(param) => Self::Bf16(interned(Rounded::from_reader(n, k, read)), arithmetic),
            _ => Self::F32(interned(Packed::from_reader(n, k, read))),
        }
    }

    /// The matrix without its adapters.
    fn operand(&self) -> Panels<'_> {
        match self {
            Self::F32(w) => w.operand(),
            Self::Bf16(w, arithmetic) => w.operand(*arithmetic),
            Self::Q8(w) => w.operand(),
            Self::Adapted(w) => w.base.operand(),
        }
    }

    /// `(n, k)`.
    fn dims(&self) -> (usize, usize) {
        let Panels { n, k, .. } = self.operand();
        (n, k)
    }

    /// `out [m, n] = lhs [m, k] · W^T`, or `out += …` if `accumulate`.
    pub(crate) fn mul(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool) {
        self.operand().mul(lhs, out, accumulate);
        if let Self::Adapted(w) = self {
            let (n, rank) = w.up.dims();
            let mut projected = vec![0f32; out.len() / n * rank];
            w.down.mul(lhs, &mut projected, false);
            w.up.mul(Lhs::rows(&projected, rank), out, true);
        }
    }

    /// The gradient of a product's input: `out [m, k] = g [m, n] · W`, or `out += …` if `accumulate`.
    ///
    /// `W` is transposed into `pack` when its turn comes: transposed beforehand it would be another copy of the model.
    pub(crate) fn mul_back(&self, g: &[f32], pack: &mut Packed, out: &mut [f32], accumulate: bool) {
        let (n, k) = self.dims();
        if let Self::Adapted(w) = self {
            w.base.mul_back(g, pack, out, accumulate);
            let mut returned = vec![0f32; out.len() / k * w.down.dims().0];
            w.up.mul_back(g, pack, &mut returned, false);
            return w.down.mul_back(&returned, pack, out, true);
        }
        for block @ (first, _) in reduction_blocks(n) {
            pack.repack_transposed(self.operand(), block);
            pack.mul(Lhs { data: &g[first..], row_stride: n, k_stride: 1 }, out, accumulate || first > 0);
        }
    }

    /// Row `row` of `W` into `out [k]`.
    fn row(&self, row: usize, out: &mut [f32]) {
        match self {
            Self::F32(w) => w.column(row, out),
            Self::Bf16(w, _) => w.row(row, out),
            Self::Q8(w) => w.row(row, out),
            Self::Adapted(_) => unreachable!("embeddings have no adapters"),
        }
    }
}

/// One decoder layer; `qkv` and `gate_up` are the fused matrices.
#[derive(Clone, Debug)]
pub(crate) struct CpuLayer {
    /// Index of its first fused parameter.
    pub(crate) first: usize,
    pub(crate) norm1: Vec<f32>,
    pub(crate) qkv: Matrix,
    pub(crate) output: Matrix,
    pub(crate) norm2: Vec<f32>,
    pub(crate) gate_up: Matrix,
    pub(crate) down: Matrix,
    pub(crate) extra: QkvExtra,
}

impl CpuLayer {
    /// The projection of normed rows `[tokens, hidden]` to `qkv [tokens, q | k | v]`, bias included.
    pub(crate) fn project(&self, normed: &[f32], hidden: usize, qkv: &mut [f32]) {
        let bias = if let QkvExtra::Bias(bias) = &self.extra { Some(bias) } else { None };
        if let Some(bias) = bias {
            elementwise::fill_rows(bias, qkv);
        }
        self.qkv.mul(Lhs::rows(normed, hidden), qkv, bias.is_some());
    }

    /// Applies the norms of heads to projected rows in place, where the layer has them.
    pub(crate) fn norm_heads(&self, qkv: &mut [f32], shape: AttentionShape, eps: f32) {
        if let QkvExtra::HeadNorms(w) = &self.extra {
            norm::heads_forward(qkv, w, eps, shape);
        }
    }

    /// The rows that attention reads: `qkv` itself, or its normed copy in `buffer`.
    pub(crate) fn normed_heads<'a>(
        &self,
        qkv: &'a [f32],
        shape: AttentionShape,
        eps: f32,
        buffer: &'a mut Vec<f32>,
    ) -> &'a [f32] {
        if !matches!(self.extra, QkvExtra::HeadNorms(_)) {
            return qkv;
        }
        let copy = sized(buffer, qkv.len());
        copy.copy_from_slice(qkv);
        self.norm_heads(copy, shape, eps);
        copy
    }
}

/// A model that the CPU kernels can run; generation, scoring and training share it.
#[derive(Clone, Debug)]
pub(crate) struct CpuModel {
    pub(crate) shape: AttentionShape,
    pub(crate) rope: Arc<RopeTable>,
    /// That of attention, of gradients, and of matrices that are held in bf16.
    pub(crate) arithmetic: Arithmetic,
    pub(crate) eps: f32,
    pub(crate) hidden: usize,
    pub(crate) inner: usize,
    pub(crate) vocab: usize,
    /// `[vocab, hidden]`; also the output layer, where the model ties them.
    pub(crate) embeddings: Matrix,
    pub(crate) layers: Vec<CpuLayer>,
    pub(crate) norm: Vec<f32>,
    pub(crate) head: Matrix,
    /// Index of the last norm among the fused parameters.
    pub(crate) last_norm_index: usize,
    /// Index of the output layer: 0, the embeddings, if tied.
    pub(crate) head_index: usize,
    /// The model without the adapters, which others find through [`Weights::shared`] as long as it is held.
    _base: Option<Arc<Self>>,
}

impl CpuModel {
    /// The model of `weights`. The base is packed unless a clone of `weights` has that already, and only then is `rope`
    /// called. Adapters are held exactly, whatever `holding` says.
    pub(crate) fn of(
        cfg: &LlamaConfig,
        weights: &Weights,
        (holding, arithmetic): (Holding, Arithmetic),
        rope: impl FnOnce() -> Arc<RopeTable>,
    ) -> Result<Arc<Self>, CheckpointError> {
        let pack = || Ok(Self::pack(cfg, &weights.params(cfg)?, (holding, arithmetic), rope()));
        let base = weights.shared(cfg, Form::Cpu(holding, arithmetic), pack)?;
        let Some(adapters) = weights.adapters() else { return Ok(base) };
        let mut model = Self { _base: Some(Arc::clone(&base)), ..(*base).clone() };
        for layer in &mut model.layers {
            let CpuLayer { first, qkv, output, gate_up, down, .. } = layer;
            for (place, matrix) in [(1, qkv), (2, output), (4, gate_up), (5, down)] {
                let Some(factors) = adapters.factors(*first + place, matrix.dims().0)? else { continue };
                let [down, up] = factors.map(|factor| Matrix::new(&factor, Holding::Exact, arithmetic));
                *matrix = Matrix::Adapted(Arc::new(Adapted { base: matrix.clone(), down, up }));
            }
        }
        Ok(Arc::new(model))
    }

    /// Packs fused parameters, in the order of [`crate::params::fused_spans`].
    fn pack(
        cfg: &LlamaConfig,
        params: &[Param],
        (holding, arithmetic): (Holding, Arithmetic),
        rope: Arc<RopeTable>,
    ) -> Self {
        let matrix = |i: usize| Matrix::new(&params[i], holding, arithmetic);
        let layer = |first: usize| CpuLayer {
            first,
            norm1: params[first].to_vec(),
            qkv: matrix(first + 1),
            output: matrix(first + 2),
            norm2: params[first + 3].to_vec(),
            gate_up: matrix(first + 4),
            down: matrix(first + 5),
            extra: match cfg.architecture {
                Architecture::Llama => QkvExtra::None,
                Architecture::Qwen2 => QkvExtra::Bias(params[first + 6].to_vec()),
                Architecture::Qwen3 => QkvExtra::HeadNorms(params[first + 6].to_vec()),
            },
        };
        let (embeddings, last_norm_index, head_index) = (matrix(0), last_norm_index(cfg), head_index(cfg));
        Self {
            shape: attention_shape(cfg),
            rope,
            arithmetic,
            eps: norm_eps(cfg),
            hidden: cfg.hidden_size,
            inner: cfg.intermediate_size,
            vocab: cfg.vocab_size,
            head: if head_index == 0 { embeddings.clone() } else { matrix(head_index) },
            embeddings,
            layers: layer_starts(cfg).map(layer).collect(),
            norm: params[last_norm_index].to_vec(),
            last_norm_index,
            head_index,
            _base: None,
        }
    }

    pub(crate) fn attention(&self) -> Attention<'_> {
        Attention { shape: self.shape, rope: &self.rope, arithmetic: self.arithmetic }
    }

    /// The embedding of a token into `out [hidden]`.
    pub(crate) fn embed(&self, token: u32, out: &mut [f32]) {
        self.embeddings.row(token as usize, out);
    }
}
