//! How much memory llama.cpp takes for a model, and how large its KV cache and its batches are.

use starling_batching::Sizes;
use starling_checkpoint::ModelShape;
use starling_compute::memory::{Bytes, LEAST_TOKENS, Remedy, Shortage};
use starling_protocol::job::WeightDtype;
use std::fmt;

/// llama.cpp rounds its KV cache up to a multiple of this.
const CACHE_STEP: u64 = 256;
/// A GPU that holds no longer context would refuse most agents' requests.
const LEAST_GPU_TOKENS: u64 = 2048;
/// The episodes of a usual step on a GPU. On a CPU all of the cache is resident from the start.
const GPU_TOKENS_MAX: u64 = 64 * 2048;
const CPU_TOKENS: std::ops::RangeInclusive<u64> = 4096..=32_768;
/// The driver's own buffers and pipelines.
const MARGIN_BYTES: u64 = 256 << 20;
/// What a KV cache of more than [`USEFUL_GPU_TOKENS`] leaves free beside the margin: new adapters make llama.cpp allocate
/// again, and ggml counts a heap as free that it cannot use.
const HEADROOM_BYTES: u64 = 768 << 20;
const USEFUL_GPU_TOKENS: u64 = 8192;

/// A model on a device. A peer chooses the shape, so the arithmetic is wide.
#[derive(Clone, Copy, Debug)]
pub struct PlanInput<'a> {
    pub shape: &'a ModelShape,
    pub weights_len_bytes: u64,
    pub dtype: WeightDtype,
    pub is_on_gpu: bool,
    /// Whether the GPU's memory is the main memory, which other programs and the trainer need too.
    pub shares_memory: bool,
    /// How often a worker has aborted, which it does when an allocation fails. Each time takes a quarter of the KV cache.
    pub aborts: u32,
    pub free_bytes: u64,
    /// `--cache-memory`.
    pub cache_bytes: Option<u64>,
    pub lora_rank: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    pub weights_bytes: u64,
    pub kv_cache_bytes: u64,
    /// All that it takes of the device.
    pub bytes: u64,
    pub context_len: usize,
    pub(crate) sizes: Sizes,
}

fn narrow(bytes: u128) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX).min(1 << 60)
}

impl Plan {
    /// # Errors
    /// When the model does not fit.
    pub fn new(input: PlanInput<'_>) -> Result<Self, Shortage> {
        Self::without_remedies(input).map_err(|mut shortage| {
            let shape = &ModelShape { is_int4: true, ..input.shape.clone() };
            let weights_len_bytes = shape.quantized_len_bytes(shape.parameters.saturating_mul(2), 16);
            let helps =
                !input.shape.is_int4 && Self::without_remedies(PlanInput { shape, weights_len_bytes, ..input }).is_ok();
            shortage.remedies.extend(helps.then_some(Remedy::Int4));
            shortage
        })
    }

    fn without_remedies(input: PlanInput<'_>) -> Result<Self, Shortage> {
        let PlanInput { shape, is_on_gpu, free_bytes, .. } = input;
        let [vocab, hidden, mlp, layers] =
            [shape.vocab_size, shape.hidden_size, shape.mlp_size, shape.layers].map(|n| n as u128);
        let value_bytes = if input.dtype == WeightDtype::F32 { 4 } else { 2 };
        // Each slot of a model with linear attention has its recurrent states, and a pass must not take a CPU long.
        let slots = if is_on_gpu && shape.linear_attention_layers == 0 { 64 } else { 16 };
        let pass_tokens = if is_on_gpu { 512 } else { 128 };
        let is_narrowed = value_bytes == 2 && input.weights_len_bytes / 7 > shape.parameters / 2;
        // Only the output layer is on a GPU; embeddings are looked up in main memory.
        let embeddings =
            if is_on_gpu { u128::from(shape.embedding_parameters).saturating_sub(vocab * hidden) } else { 0 };
        let weights_bytes =
            narrow(u128::from(input.weights_len_bytes >> u8::from(is_narrowed)).saturating_sub(2 * embeddings));
        // A swap holds two sets of adapters in f32.
        let adapters = 8 * u128::from(input.lora_rank) * layers * (10 * hidden + 3 * mlp);
        let states = 4 * (slots * shape.linear_attention_layers) as u128 * shape.state_size as u128 * 17 / 16;
        let buffers =
            narrow(4 * pass_tokens as u128 * (vocab + 4 * hidden + 2 * mlp) + adapters + states) + MARGIN_BYTES;
        let token_bytes = narrow(value_bytes * shape.cached_values_per_token.max(1) as u128);
        // The attention mask has a column for each token of the cache.
        let fitting_in =
            |bytes: u64| bytes.saturating_sub(weights_bytes + buffers) / (token_bytes + 6 * pass_tokens as u64);
        let fitting = fitting_in(free_bytes);
        let wanted = match input.cache_bytes {
            Some(bytes) => bytes / token_bytes,
            None if input.shares_memory => fitting_in(free_bytes / 2)
                .min((slots * shape.context_len) as u64)
                .clamp(LEAST_GPU_TOKENS, *CPU_TOKENS.end()),
            None if is_on_gpu => {
                let leaving_room =
                    fitting_in(free_bytes.saturating_sub(HEADROOM_BYTES)).max(fitting.min(USEFUL_GPU_TOKENS));
                leaving_room.min((slots * shape.context_len) as u64).clamp(LEAST_GPU_TOKENS, GPU_TOKENS_MAX)
            }
            None => (shape.context_len as u64).clamp(*CPU_TOKENS.start(), *CPU_TOKENS.end()).min(fitting / 2),
        };
        let wanted = (0..input.aborts).fold(wanted, |tokens, _| (tokens / 4 * 3).max(tokens.min(LEAST_GPU_TOKENS)));
        let tokens = (wanted / CACHE_STEP * CACHE_STEP).max(LEAST_TOKENS as u64);
        let kv_cache_bytes = narrow(u128::from(tokens) * u128::from(token_bytes));
        let buffers = buffers + narrow(u128::from(tokens) * 6 * pass_tokens as u128);
        let bytes = weights_bytes + buffers + kv_cache_bytes;
        if bytes > free_bytes {
            let parts = vec![("weights", weights_bytes), ("KV cache", kv_cache_bytes), ("buffers", buffers)];
            return Err(Shortage {
                needed_bytes: bytes,
                parts,
                free_bytes,
                gpu: is_on_gpu.then_some(0),
                ..Shortage::default()
            });
        }
        let sizes = Sizes { cache_tokens: usize::try_from(tokens).unwrap_or(usize::MAX), pass_tokens, slots };
        Ok(Self { weights_bytes, kv_cache_bytes, bytes, context_len: sizes.cache_tokens.min(shape.context_len), sizes })
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [all, weights, cache] = [self.bytes, self.weights_bytes, self.kv_cache_bytes].map(Bytes);
        write!(
            f,
            "llama.cpp takes {all} (weights {weights}, KV cache {cache}) for contexts of up to {} tokens",
            self.context_len
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_leaves_room_on_a_card_and_half_of_shared_memory() {
        let shape =
            ModelShape::from_json(include_bytes!("../../../tests/python/cuda_stub/models/qwen3-0.6b.json")).unwrap();
        let input = PlanInput {
            shape: &shape,
            weights_len_bytes: 1 << 29,
            dtype: WeightDtype::Bf16,
            is_on_gpu: true,
            shares_memory: false,
            aborts: 0,
            free_bytes: 11_000_000_000,
            cache_bytes: None,
            lora_rank: 16,
        };
        let on_card = Plan::new(input).unwrap();
        assert_eq!((input.free_bytes - on_card.bytes + MARGIN_BYTES) >> 30, 1);
        for free_bytes in [4_000_000_000, 11_000_000_000] {
            assert!(Plan::new(PlanInput { shares_memory: true, free_bytes, ..input }).unwrap().bytes <= free_bytes / 2);
        }
        assert!(
            Plan::new(PlanInput { aborts: 1, ..input }).unwrap().kv_cache_bytes <= on_card.kv_cache_bytes * 76 / 100
        );
    }
}
