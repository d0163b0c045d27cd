//! The plan where PyTorch samples too. Both of its processes stay side by side in one device's memory, as on a CPU.

use super::sizes::PROCESS_BYTES;
use super::{Plan, PlanInput, usual_trainer};
use crate::TorchDevice;
use starling_batching::Sizes;
use starling_compute::memory::{Bytes, LEAST_TOKENS, Shortage};
use starling_protocol::job::WeightDtype;
use std::fmt;

/// The sequences of a default step.
const SLOTS_MAX: u64 = 128;
/// The tokens of each slot beyond which a larger KV cache is of little use.
const SLOT_TOKENS: u64 = 2048;
/// The cache is there twice while its sequences are stacked anew.
const COPIES: u64 = 2;
/// A lost sampler's successor has less, but not less than this.
const SHRUNK_TOKENS_MIN: u64 = 2048;

#[derive(Clone, Debug)]
pub struct TorchPlan {
    /// The division of the memory, and the trainer's part.
    pub shared: Plan,
    pub sizes: Sizes,
    /// The most that the sampler may allocate on a GPU.
    pub sampler_limit_bytes: Option<u64>,
}

impl TorchPlan {
    /// `input` has no GPUs, and the free memory of `device` as that of the host. Each of the `losses` of samplers takes a
    /// quarter of the KV cache, and half of a pass.
    ///
    /// # Errors
    /// When the model cannot even be served.
    pub fn new(input: PlanInput<'_>, device: &TorchDevice, losses: u32) -> Result<Self, Shortage> {
        let on_device = |shortage| Shortage { gpu: device.gpu.as_ref().map(|_| 0), ..shortage };
        let (shape, usual) = (input.shape, usual_trainer());
        let value_bytes = if input.dtype == WeightDtype::Bf16 { 2 } else { 4 };
        let token_bytes = (shape.cached_values_per_token.max(1) as u64).saturating_mul(COPIES * value_bytes);
        let state_bytes = (shape.state_size as u64).saturating_mul(shape.linear_attention_layers as u64 * COPIES * 4);
        let cache_bytes = match input.cache_bytes {
            Some(bytes) => bytes,
            None => {
                let least = Plan::new(PlanInput { trainer: Some(&usual), ..input }).map_err(on_device)?;
                let slot_bytes = token_bytes.saturating_mul(SLOT_TOKENS.min(shape.context_len as u64));
                let useful = slot_bytes.saturating_add(state_bytes).saturating_mul(SLOTS_MAX);
                useful.min(least.activation_bytes / 4).max(least.kv_cache_bytes)
            }
        };
        let mut shared = Plan::new(PlanInput { cache_bytes: Some(cache_bytes), ..input }).map_err(on_device)?;
        let slots = (shared.kv_cache_bytes / 2 / state_bytes.max(1)).clamp(1, SLOTS_MAX);
        let tokens = shared.kv_cache_bytes.saturating_sub(slots.saturating_mul(state_bytes)) / token_bytes;
        let tokens = (0..losses).fold(tokens, |tokens, _| (tokens / 4 * 3).max(tokens.min(SHRUNK_TOKENS_MIN)));
        let [slots, cache_tokens] = [slots, tokens].map(|count| usize::try_from(count).unwrap_or(usize::MAX));
        let prompt_tokens = if device.gpu.is_some() { 2048 } else { 1024 } >> losses.min(4);
        let sizes = Sizes { cache_tokens: cache_tokens.max(LEAST_TOKENS), pass_tokens: slots + prompt_tokens, slots };
        shared.context_len = sizes.cache_tokens.min(shape.context_len);
        shared.cannot_train = shared.cannot_train.map(on_device);
        shared.trainer = shared.trainer.map(|_| device.placement(1).devices);
        let limit = |bytes: u64| device.gpu.as_ref().map(|_| bytes);
        shared.trainer_limit_bytes =
            limit((shared.trainer_bytes + shared.activation_bytes).saturating_sub(PROCESS_BYTES));
        Ok(Self { sampler_limit_bytes: limit(shared.sampler_bytes), shared, sizes })
    }
}

impl fmt::Display for TorchPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { sampler_bytes, weights_bytes, kv_cache_bytes, context_len, .. } = self.shared;
        let [all, weights, cache] = [sampler_bytes, weights_bytes, kv_cache_bytes].map(Bytes);
        write!(
            f,
            "the sampler takes {all} (weights {weights}, KV cache {cache}) for contexts of up to {context_len} tokens"
        )?;
        self.shared.training().map_or(Ok(()), |training| write!(f, "; {training}"))
    }
}
