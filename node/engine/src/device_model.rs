//! The Llama forward pass over packed sequences by candle operators: differentiable, on any device.

use std::sync::Arc;

use candle_core::{Device, Result, Tensor};
use starling_checkpoint::{CheckpointError, LlamaConfig};

use crate::composed::{linear_logprob, project_qkv, rms_norm, self_attention, swiglu};
use crate::kernels::attention::AttentionShape;
use crate::kernels::rope::RopeTable;
use crate::packing::PackedSequences;
use crate::params::{attention_shape, fuse, head_index, last_norm_index, layer_starts, norm_eps};
use crate::weights::{Form, Weights};

/// Fused parameters in f32 on one of candle's devices, with their adapters.
pub(crate) struct DeviceWeights {
    /// In the order of [`crate::params::fused_spans`].
    pub(crate) params: Arc<Vec<Tensor>>,
    /// For each parameter, [`crate::train::lora::Adapters::factors`]; empty without adapters.
    factors: Vec<Option<[Tensor; 2]>>,
}

impl DeviceWeights {
    /// Copies the base to the device, unless a clone of `weights` has it there already.
    pub(crate) fn new(
        cfg: &LlamaConfig,
        weights: &Weights,
        device: &Device,
    ) -> std::result::Result<Self, CheckpointError> {
        let params = weights.shared(cfg, Form::Candle(device.clone()), || fuse(cfg, weights, device))?;
        let mut factors = Vec::new();
        if let Some(adapters) = weights.adapters() {
            for (i, param) in params.iter().enumerate() {
                factors.push(adapters.factors_composed(i, param.dim(0)?, device)?);
            }
        }
        Ok(Self { params, factors })
    }

    /// Fused parameters without adapters.
    pub(crate) fn of_params(params: Vec<Tensor>) -> Self {
        Self { params: Arc::new(params), factors: Vec::new() }
    }

    pub(crate) fn device(&self) -> &Device {
        self.params[0].device()
    }

    /// `x · Wᵀ` for the matrix at `param`, with its adapters.
    pub(crate) fn product(&self, param: usize, x: &Tensor) -> Result<Tensor> {
        let out = x.matmul(&self.params[param].t()?)?;
        match self.factors.get(param) {
            Some(Some([down, up])) => out.add(&x.matmul(&down.t()?)?.matmul(&up.t()?)?),
            Some(None) | None => Ok(out),
        }
    }

    /// The residual stream `x` after the layer whose parameters begin at `first`. `attend` makes attention's result of
    /// `[tokens, q | k | v]`.
    pub(crate) fn layer(
        &self,
        cfg: &LlamaConfig,
        first: usize,
        x: &Tensor,
        attend: impl FnOnce(&Tensor) -> Result<Tensor>,
    ) -> Result<Tensor> {
        let (p, eps) = (&self.params[first..], norm_eps(cfg));
        let qkv = project_qkv(cfg, attention_shape(cfg), eps, (self, first), &rms_norm(x, &p[0], eps)?)?;
        let x = x.add(&self.product(first + 2, &attend(&qkv)?)?)?;
        let gate_up = self.product(first + 4, &rms_norm(&x, &p[3], eps)?)?;
        x.add(&self.product(first + 5, &swiglu(&gate_up)?)?)
    }
}

/// A decoder whose fused parameters are variables in training and plain tensors in scoring.
pub(crate) struct DeviceModel {
    shape: AttentionShape,
    eps: f32,
    rope: Arc<RopeTable>,
    cfg: LlamaConfig,
    weights: DeviceWeights,
}

impl DeviceModel {
    pub(crate) fn new(cfg: &LlamaConfig, weights: DeviceWeights, rope: Arc<RopeTable>) -> Self {
        Self { shape: attention_shape(cfg), eps: norm_eps(cfg), rope, cfg: cfg.clone(), weights }
    }

    /// `[rows, 3]`: the [score](starling_compute::train::driver::TokenScore) of each target.
    pub(crate) fn logprobs(&self, batch: &PackedSequences) -> Result<Tensor> {
        let (params, device) = (&self.weights.params, self.weights.device());
        let ids = Tensor::from_slice(&batch.tokens, batch.tokens.len(), device)?;
        let Some(offsets) = batch.offsets() else {
            candle_core::bail!("sequences that share prefixes are for the CPU's kernels");
        };
        let mut x = params[0].index_select(&ids, 0)?;
        for first in layer_starts(&self.cfg) {
            x = self
                .weights
                .layer(&self.cfg, first, &x, |qkv| self_attention(qkv, &offsets, self.shape, &self.rope))?;
        }
        let rows = Tensor::from_slice(&batch.rows, batch.rows.len(), device)?;
        let picked = rms_norm(&x.index_select(&rows, 0)?, &params[last_norm_index(&self.cfg)], self.eps)?;
        linear_logprob(&picked, &params[head_index(&self.cfg)], &batch.targets)
    }
}
