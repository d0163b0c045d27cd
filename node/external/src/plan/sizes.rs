//! Estimates of the memory that vLLM and PyTorch take. None has been compared with a measurement on a GPU.
//!
//! A peer chooses the shape, so all arithmetic saturates.

use super::PlanInput;
use starling_checkpoint::ModelShape;
use starling_compute::memory::TrainerTensors;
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

/// NCCL's buffers in a process that computes together with others.
const COLLECTIVES_BYTES: u64 = 1 << 29;
/// Sequences of the longest context that count as any number of them.
const CONTEXTS_MAX: u64 = 4;

#[derive(Clone, Copy)]
pub(super) struct Sizes<'a> {
    shape: &'a ModelShape,
    parameters: u64,
    /// Bytes of a value in the precision of the computation.
    value_bytes: u64,
    /// The sampler's tensor parallel size. Its sizes are those of one process.
    shards: u64,
    is_on_cpu: bool,
}

fn product<const N: usize>(factors: [u64; N]) -> u64 {
    factors.into_iter().fold(1, u64::saturating_mul)
}

fn sum<const N: usize>(terms: [u64; N]) -> u64 {
    terms.into_iter().fold(0, u64::saturating_add)
}

fn process(processes: u64) -> u64 {
    if processes > 1 { PROCESS_BYTES + COLLECTIVES_BYTES } else { PROCESS_BYTES }
}

impl<'a> Sizes<'a> {
    pub(super) fn new(input: &PlanInput<'a>) -> Self {
        let stored_bits = input.stored_dtype.map_or(16, |dtype| dtype.bitsize() as u64);
        let value_bytes = match input.dtype {
            WeightDtype::F32 => 4,
            WeightDtype::Bf16 => 2,
        };
        Self {
            shape: input.shape,
            parameters: input.weights_len_bytes.saturating_mul(8) / stored_bits,
            value_bytes,
            shards: 1,
            is_on_cpu: input.gpus.is_empty(),
        }
    }

    pub(super) fn divided_by(&self, tensor_parallel_size: usize) -> Self {
        Self { shards: tensor_parallel_size as u64, ..*self }
    }

    pub(super) fn served_weights(&self) -> u64 {
        self.weights() / self.shards
    }

    fn weights(&self) -> u64 {
        product([self.parameters, self.value_bytes])
    }

    /// vLLM without its KV cache.
    pub(super) fn sampler(&self) -> u64 {
        let layer = product([SAMPLER_LAYER_WIDTHS, self.shape.hidden_size as u64, self.value_bytes]);
        let pass = product([self.within(SAMPLER_PASS_TOKENS), layer + 4 * self.shape.vocab_size as u64]);
        let adapters = product([self.adapted(SAMPLER_RANKS, ALL_LINEAR_WIDTHS), self.value_bytes]);
        sum([process(self.shards), self.served_weights(), adapters, pass])
    }

    /// A KV cache for `tokens` in all.
    pub(super) fn kv_cache(&self, tokens: usize) -> u64 {
        product([(tokens as u64).min(CONTEXTS_MAX * self.shape.context_len as u64), self.cached_token()])
    }

    pub(super) fn context_len(&self, kv_cache_bytes: u64) -> usize {
        self.tokens(kv_cache_bytes / self.cached_token())
    }

    /// With an eighth more for the blocks that vLLM reserves or fills in part, and for the states of linear attention.
    fn cached_token(&self) -> u64 {
        let bytes = product([self.shape.cached_values_per_token.max(1) as u64, self.value_bytes]);
        // Where there are fewer key-value heads than processes, several keep the same one.
        let bytes = bytes.div_ceil(self.shards.min(self.shape.kv_heads as u64));
        bytes.saturating_add(bytes / 8)
    }

    fn tensors(&self, spec: &TrainerSpec) -> TrainerTensors {
        let adapters = spec.lora.as_ref().map(|lora| match lora.is_all_linear() {
            true => self.adapted(lora.rank, ALL_LINEAR_WIDTHS),
            false => self.adapted(lora.rank, (5 * lora.targets.len() as u64).min(ALL_LINEAR_WIDTHS)),
        });
        TrainerTensors::new(self.parameters, adapters, &spec.algorithm, spec.former_versions.into())
    }

    /// One of PyTorch's `ranks` without activations.
    pub(super) fn trainer(&self, spec: &TrainerSpec, ranks: usize) -> u64 {
        let tensors = self.tensors(spec);
        // In f32 the weights of the computation are the trained values themselves.
        let computed = if spec.lora.is_none() && self.value_bytes == 4 { 0 } else { self.weights() };
        let reference = product([tensors.reference, self.value_bytes]);
        let former = if self.is_on_cpu { self.former_versions(spec) } else { 0 };
        let sharded = sum([computed, reference, former, tensors.optimizer_bytes()]) / ranks as u64;
        sum([process(ranks as u64), sharded, if ranks > 1 { self.gathered(spec) } else { 0 }])
    }

    /// PyTorch keeps them in main memory, in the precision in which they were published.
    fn former_versions(&self, spec: &TrainerSpec) -> u64 {
        product([self.tensors(spec).former, if spec.dtype == WeightDtype::Bf16 { 2 } else { 4 }])
    }

    /// Main memory for engines on GPUs whose `local` ranks keep their shards of former versions; 0 if they keep none.
    pub(super) fn host_for_former_versions(&self, spec: &TrainerSpec, local: usize, remote: usize) -> u64 {
        let shards = product([self.former_versions(spec), local as u64]) / (local + remote) as u64;
        if self.is_on_cpu || shards == 0 { 0 } else { sum([HOST_PROCESSES_BYTES, shards]) }
    }

    /// What FSDP gathers at a time: the embeddings with the output layer, and two layers. Each value is there twice, and
    /// if it is trained also as a gradient and in f32 for the sum.
    fn gathered(&self, spec: &TrainerSpec) -> u64 {
        let embeddings = self.shape.embedding_parameters.min(self.parameters);
        let layer = (self.parameters - embeddings) / self.shape.layers as u64;
        let bytes = if spec.lora.is_some() { 2 * self.value_bytes } else { 3 * self.value_bytes + 4 };
        product([sum([embeddings, layer, layer]), bytes])
    }

    /// The parameters of adapters. Each matrix adds the rank times its two sides, which in a layer sum to `widths`.
    fn adapted(&self, rank: u32, widths: u64) -> u64 {
        product([rank.into(), widths, self.shape.hidden_size as u64, self.shape.layers as u64])
    }

    /// Main memory for engines that take turns. vLLM keeps the memory of its sleep when it wakes.
    pub(super) fn host_for_turns(&self, spec: &TrainerSpec, replicas: usize) -> u64 {
        sum([
            HOST_PROCESSES_BYTES,
            product([self.weights(), replicas as u64]),
            self.trainer(spec, 1),
            self.former_versions(spec),
        ])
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
