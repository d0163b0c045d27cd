//! Estimates of the memory that vLLM and PyTorch take. None has been compared with a measurement on a GPU.
//!
//! A peer chooses the shape, so all arithmetic saturates.

use super::PlanInput;
use starling_engine::ModelShape;
use starling_protocol::job::{TrainerSpec, WeightDtype};

/// An engine's process without tensors: on a GPU its CUDA context, kernels and graphs, on the CPU its libraries.
pub(super) const PROCESS_BYTES: u64 = 1 << 30;
/// The main memory of both engines' processes when they compute on a GPU.
const HOST_PROCESSES_BYTES: u64 = 6 << 30;
/// Tokens of one of vLLM's passes. Scoring takes logits for all of them.
const SAMPLER_PASS_TOKENS: usize = 2048;
/// Values that one of vLLM's layers computes for a token, in units of the hidden size.
const SAMPLER_LAYER_WIDTHS: u64 = 20;
/// Values that a layer keeps for its backward pass, in the same units: 29.4 were measured for Qwen3-4B's proportions.
const TRAINER_LAYER_WIDTHS: u64 = 30;
/// Logits that the trainer has at a time, and the bytes of each with its probability and their gradients.
const LOGITS_CHUNK: u64 = 1 << 26;
const LOGIT_BYTES: u64 = 24;
/// vLLM has slots for two adapters of rank 64.
const SAMPLER_RANKS: u32 = 2 * 64;
/// The sides of all matrices of a layer, in units of the hidden size.
const ALL_LINEAR_WIDTHS: u64 = 24;
/// A parameter that is trained: its value, gradient and two moments in f32.
const TRAINED_BYTES: u64 = 16;

pub(super) struct Sizes<'a> {
    shape: &'a ModelShape,
    parameters: u64,
    /// Bytes of a value in the precision of the computation.
    value_bytes: u64,
}

fn product<const N: usize>(factors: [u64; N]) -> u64 {
    factors.into_iter().fold(1, u64::saturating_mul)
}

fn sum<const N: usize>(terms: [u64; N]) -> u64 {
    terms.into_iter().fold(0, u64::saturating_add)
}

impl<'a> Sizes<'a> {
    pub(super) fn new(input: &PlanInput<'a>) -> Self {
        let stored_bits = input.stored_dtype.map_or(16, |dtype| dtype.bitsize() as u64);
        let value_bytes = match input.dtype {
            WeightDtype::F32 => 4,
            WeightDtype::Bf16 => 2,
        };
        Self { shape: input.shape, parameters: input.weights_len_bytes.saturating_mul(8) / stored_bits, value_bytes }
    }

    pub(super) fn weights(&self) -> u64 {
        product([self.parameters, self.value_bytes])
    }

    /// vLLM without its KV cache.
    pub(super) fn sampler(&self) -> u64 {
        let layer = product([SAMPLER_LAYER_WIDTHS, self.shape.hidden_size as u64, self.value_bytes]);
        let pass = product([self.within(SAMPLER_PASS_TOKENS), layer + 4 * self.shape.vocab_size as u64]);
        let adapters = product([self.adapted(SAMPLER_RANKS, ALL_LINEAR_WIDTHS), self.value_bytes]);
        sum([PROCESS_BYTES, self.weights(), adapters, pass])
    }

    /// A KV cache for one sequence of `tokens`.
    pub(super) fn kv_cache(&self, tokens: usize) -> u64 {
        product([self.within(tokens), self.cached_token()])
    }

    pub(super) fn context_len(&self, kv_cache_bytes: u64) -> usize {
        self.tokens(kv_cache_bytes / self.cached_token())
    }

    /// With an eighth more for the blocks that vLLM reserves or fills in part, and for the states of linear attention.
    fn cached_token(&self) -> u64 {
        let bytes = product([self.shape.cached_values_per_token.max(1) as u64, self.value_bytes]);
        bytes.saturating_add(bytes / 8)
    }

    /// PyTorch without activations.
    pub(super) fn trainer(&self, spec: &TrainerSpec) -> u64 {
        let trained = match &spec.lora {
            Some(lora) if lora.is_all_linear() => self.adapted(lora.rank, ALL_LINEAR_WIDTHS),
            Some(lora) => self.adapted(lora.rank, (5 * lora.targets.len() as u64).min(ALL_LINEAR_WIDTHS)),
            None => self.parameters,
        };
        // In f32 the weights of the computation are the trained values themselves.
        let computed = if spec.lora.is_none() && self.value_bytes == 4 { 0 } else { self.weights() };
        let reference = if spec.lora.is_none() && spec.algorithm.needs_reference() { self.weights() } else { 0 };
        sum([PROCESS_BYTES, computed, reference, product([trained, TRAINED_BYTES])])
    }

    /// The parameters of adapters. Each matrix adds the rank times its two sides, which in a layer sum to `widths`.
    fn adapted(&self, rank: u32, widths: u64) -> u64 {
        product([rank.into(), widths, self.shape.hidden_size as u64, self.shape.layers as u64])
    }

    /// Main memory for engines that take turns. vLLM keeps the memory of its sleep when it wakes.
    pub(super) fn host_for_turns(&self, spec: &TrainerSpec) -> u64 {
        sum([HOST_PROCESSES_BYTES, self.weights(), self.trainer(spec)])
    }

    /// A pass over `tokens` with gradient checkpointing.
    pub(super) fn activations(&self, tokens: usize) -> u64 {
        sum([self.logits(), product([self.within(tokens), self.trained_token()])])
    }

    pub(super) fn longest_sample(&self, activation_bytes: u64) -> usize {
        self.tokens(activation_bytes.saturating_sub(self.logits()) / self.trained_token())
    }

    fn logits(&self) -> u64 {
        LOGIT_BYTES * product([self.shape.context_len as u64, self.shape.vocab_size as u64]).min(LOGITS_CHUNK)
    }

    /// The input of every layer, and the values of one layer with gradients of twice their size.
    fn trained_token(&self) -> u64 {
        product([self.shape.layers as u64 + 3 * TRAINER_LAYER_WIDTHS, self.shape.hidden_size as u64, self.value_bytes])
            .max(1)
    }

    fn within(&self, tokens: usize) -> u64 {
        tokens.min(self.shape.context_len) as u64
    }

    fn tokens(&self, fitting: u64) -> usize {
        usize::try_from(fitting).unwrap_or(usize::MAX).min(self.shape.context_len)
    }
}
