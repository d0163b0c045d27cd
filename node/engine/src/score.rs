//! Log-probabilities of given tokens, which trainers and verifiers compare with the sampled ones.

use candle_core::Device;
use starling_checkpoint::LlamaConfig;
use starling_compute::train::driver::TokenScore;
use starling_compute::{EngineError, check_token_ids};
use starling_protocol::job::WeightDtype;

use crate::cpu::CpuModel;
use crate::cpu::forward::Tape;
use crate::cpu::model::Holding;
use crate::device::ComputeDevice;
use crate::device_model::{DeviceModel, DeviceWeights};
use crate::gpu::adapters::GpuAdapters;
use crate::gpu::model::GpuModel;
use crate::gpu::train::GpuPass;
use crate::kernels::Arithmetic;
use crate::packing::PackedSequences;
use crate::params::rope_table;
use crate::tensors::to_host;
use crate::weights::Weights;

/// Natural-log probability of each token given those before it; index 0 is 0.0. Runs on the calling thread.
///
/// On the CPU these are the same bits as `SampledToken::logprob` under the same weights.
///
/// # Errors
/// `EmptyPrompt`, `TokenOutOfRange`, `TooLong` for the tokens; `Weights` if they do not fit `cfg`;
/// `NonFiniteLogits` if the model is broken.
pub fn sequence_logprobs(
    cfg: &LlamaConfig,
    weights: &Weights,
    device: &Device,
    tokens: &[u32],
) -> Result<Vec<f32>, EngineError> {
    logprobs_on(cfg, weights, &device.into(), tokens)
}

/// [`sequence_logprobs`] on any device.
pub(crate) fn logprobs_on(
    cfg: &LlamaConfig,
    weights: &Weights,
    compute: &ComputeDevice,
    tokens: &[u32],
) -> Result<Vec<f32>, EngineError> {
    logprobs_with(cfg, weights, compute, WeightDtype::F32, tokens)
}

/// [`logprobs_on`], in the arithmetic of a job with this `dtype`.
pub(crate) fn logprobs_with(
    cfg: &LlamaConfig,
    weights: &Weights,
    compute: &ComputeDevice,
    dtype: WeightDtype,
    tokens: &[u32],
) -> Result<Vec<f32>, EngineError> {
    let device = compute.tensors();
    check_tokens(cfg, "tokens", tokens, cfg.max_position_embeddings)?;
    weights.check(cfg)?;
    if tokens.len() == 1 {
        return Ok(vec![0.0]);
    }
    let batch = PackedSequences::new([(tokens, vec![true; tokens.len()].as_slice())]);
    let rows = if let Some(gpu) = compute.gpu() {
        let gpu = &*gpu.vulkan;
        let mut pass = GpuPass::new(gpu, GpuModel::new(gpu, cfg, &weights.params(cfg)?, Holding::Exact)?, dtype)?;
        weights.check_files()?;
        pass.adapters = GpuAdapters::new(gpu, &pass.model, weights.adapters())?;
        pass.logprobs(&batch)?
    } else if device.is_cpu() {
        CpuModel::of(cfg, weights, (Holding::Exact, Arithmetic::of(dtype)), || rope_table(cfg))?
            .logprobs(&batch, &mut Tape::new(true))
    } else {
        let model = DeviceModel::new(cfg, DeviceWeights::new(cfg, weights, device)?, rope_table(cfg));
        TokenScore::of_rows(&to_host(&model.logprobs(&batch)?, "score")?)
    };
    let logprobs: Vec<f32> = std::iter::once(0.0).chain(rows.iter().map(|row| row.logprob)).collect();
    if logprobs.iter().all(|l| l.is_finite()) {
        Ok(logprobs)
    } else {
        Err(EngineError::NonFiniteLogits { policy_version: 0 })
    }
}

/// Checks a token sequence against a model.
pub(crate) fn check_tokens(
    cfg: &LlamaConfig,
    field: &'static str,
    tokens: &[u32],
    limit: usize,
) -> Result<(), EngineError> {
    check_token_ids(cfg.vocab_size, field, tokens, limit)
}
