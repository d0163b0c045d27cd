//! A model's weights in a device's memory.

use std::sync::Arc;

use starling_checkpoint::{Architecture, LlamaConfig};
use starling_compute::GpuError;

use super::Gpu;
use super::adapters::{GpuAdapters, Linear};
use super::matrix::Matrix;
use super::ops::{Memory, Op};
use crate::cpu::model::Holding;
use crate::kernels::attention::AttentionShape;
use crate::kernels::rope::RopeTable;
use crate::params::{attention_shape, head_index, last_norm_index, norm_eps, params_per_layer, rope_table};
use crate::weights::Param;

/// One decoder layer; `qkv` and `gate_up` are the fused matrices.
pub(crate) struct Layer<'a, M> {
    /// Index of its first parameter.
    pub(crate) first: usize,
    pub(crate) norm1: &'a M,
    pub(crate) qkv: Linear<'a, M>,
    /// Of q, k and v (Qwen2).
    pub(crate) bias: Option<&'a M>,
    /// Of q's heads and of k's (Qwen3).
    pub(crate) head_norms: Option<&'a M>,
    pub(crate) output: Linear<'a, M>,
    pub(crate) norm2: &'a M,
    pub(crate) gate_up: Linear<'a, M>,
    pub(crate) down: Linear<'a, M>,
}

/// All weights, with what else a pass needs to know.
pub(crate) struct GpuModel<M> {
    pub(crate) shape: AttentionShape,
    pub(crate) rope: Arc<RopeTable>,
    pub(crate) eps: f32,
    pub(crate) hidden: usize,
    pub(crate) inner: usize,
    pub(crate) vocab: usize,
    /// Number of layers.
    pub(crate) layers: usize,
    architecture: Architecture,
    params_per_layer: usize,
    /// The fused parameters, in the order of [`crate::params::fused_spans`].
    pub(crate) params: Vec<Matrix<M>>,
    /// Index of the last norm among them.
    pub(crate) last_norm_index: usize,
    /// Index of the output layer: 0, the embeddings, if tied.
    pub(crate) head_index: usize,
}

impl GpuModel<Vec<u32>> {
    /// Packs fused parameters in main memory, for a device with buffers of up to `longest` words.
    pub(crate) fn pack(
        longest: usize,
        cfg: &LlamaConfig,
        params: &[Param],
        holding: Holding,
    ) -> Result<Self, GpuError> {
        Self::made(cfg, params, |t| Matrix::pack(longest, t, holding))
    }
}

impl<M> GpuModel<M> {
    /// Copies fused parameters to the device, one after the other.
    pub(crate) fn new<G: Gpu<Memory = M>>(
        gpu: &G,
        cfg: &LlamaConfig,
        params: &[Param],
        holding: Holding,
    ) -> Result<Self, GpuError> {
        Self::made(cfg, params, |t| Matrix::load(gpu, t, holding))
    }

    fn made(
        cfg: &LlamaConfig,
        params: &[Param],
        matrix: impl Fn(&Param) -> Result<Matrix<M>, GpuError>,
    ) -> Result<Self, GpuError> {
        Ok(Self {
            shape: attention_shape(cfg),
            rope: rope_table(cfg),
            eps: norm_eps(cfg),
            hidden: cfg.hidden_size,
            inner: cfg.intermediate_size,
            vocab: cfg.vocab_size,
            layers: cfg.num_hidden_layers,
            architecture: cfg.architecture,
            params_per_layer: params_per_layer(cfg),
            params: params.iter().map(matrix).collect::<Result<_, _>>()?,
            last_norm_index: last_norm_index(cfg),
            head_index: head_index(cfg),
        })
    }

    /// The same model with other memory for each part of its weights.
    pub(crate) fn with<N>(&self, memory: impl Fn(&M) -> Result<N, GpuError>) -> Result<GpuModel<N>, GpuError> {
        self.map(|matrix| matrix.with(&memory))
    }

    /// The same model with other weights.
    pub(crate) fn map<N>(
        &self,
        param: impl Fn(&Matrix<M>) -> Result<Matrix<N>, GpuError>,
    ) -> Result<GpuModel<N>, GpuError> {
        Ok(GpuModel {
            params: self.params.iter().map(param).collect::<Result<_, _>>()?,
            rope: Arc::clone(&self.rope),
            shape: self.shape,
            eps: self.eps,
            hidden: self.hidden,
            inner: self.inner,
            vocab: self.vocab,
            layers: self.layers,
            architecture: self.architecture,
            params_per_layer: self.params_per_layer,
            last_norm_index: self.last_norm_index,
            head_index: self.head_index,
        })
    }

    /// Takes new weights, one tensor after the other, in the memory that it has.
    pub(crate) fn take<G: Gpu<Memory = M>>(&mut self, gpu: &G, new: GpuModel<Vec<u32>>) -> Result<(), GpuError>
    where
        M: Memory,
    {
        self.params.iter_mut().zip(new.params).try_for_each(|(old, new)| old.take(gpu, new))
    }

    pub(crate) fn layer<'a>(&'a self, l: usize, adapters: &'a GpuAdapters<M>) -> Layer<'a, M> {
        let first = 1 + l * self.params_per_layer;
        let param = |i: usize| &self.params[first + i];
        let extra = |architecture| (self.architecture == architecture).then(|| param(6).vector());
        Layer {
            first,
            norm1: param(0).vector(),
            qkv: adapters.on(self, first + 1),
            bias: extra(Architecture::Qwen2),
            head_norms: extra(Architecture::Qwen3),
            output: adapters.on(self, first + 2),
            norm2: param(3).vector(),
            gate_up: adapters.on(self, first + 4),
            down: adapters.on(self, first + 5),
        }
    }

    /// The weights of the last norm.
    pub(crate) fn norm(&self) -> &M {
        self.params[self.last_norm_index].vector()
    }

    /// The output layer.
    pub(crate) fn head(&self) -> &Matrix<M> {
        &self.params[self.head_index]
    }

    /// Adds the copy of tokens' embeddings to `ops`.
    pub(crate) fn embed<'a>(&'a self, ids: &'a M, rows: usize, out: &'a M, ops: &mut Vec<Op<'a, M>>) {
        self.params[0].rows(ids, rows, out, ops);
    }
}
