//! Estimates of the memory that vLLM and PyTorch take. `tests/cuda_stub` compares them with what their CUDA builds
//! allocate.
//!
//! A peer chooses the shape, so all arithmetic saturates.

use super::cache::Cache;
use super::sampler::{EPISODE_TOKENS, STEP_EPISODES};
use super::{Batch, PlanInput, USEFUL_TOKENS, USUAL_LORA_RANK};
use starling_checkpoint::ModelShape;
use starling_compute::memory::TrainerTensors;
use starling_protocol::job::{TrainerSpec, WeightDtype};

/// An engine's process without tensors: on a GPU its CUDA context, kernels and graphs, on the CPU its libraries.
pub(super) const PROCESS_BYTES: u64 = 1 << 30;
/// The main memory of both engines' processes when they compute on a GPU.
pub(super) const HOST_PROCESSES_BYTES: u64 = 6 << 30;
/// What stays free on vLLM's GPU, for what no warm-up shows. vLLM would keep as much of a share that is the whole GPU.
pub(super) const MARGIN_BYTES: u64 = 1 << 30;
/// With vLLM's graphs and workspaces. The context of the node's measurement has made room for its own.
const SAMPLER_GPU_BYTES: u64 = MARGIN_BYTES + (1 << 29);
/// Rows of logits that vLLM has at a time when it scores a prompt.
const SCORED_ROWS: usize = 1024;
/// The bytes of each logit of a sequence with its copies in f32.
const SAMPLED_LOGIT_BYTES: u64 = 10;
/// An upper estimate of the trainer's chunk of logits. It includes the gradient of a trained output layer of up to 1.1 GiB.
const LOGITS_CHUNK: u64 = 1 << 26;
const LOGIT_BYTES: u64 = 24;
/// Adapters of further models may take this part of the memory that vLLM has beyond a useful KV cache.
const SPARE_SLOTS_DIVISOR: u64 = 32;
/// The most models for which vLLM has slots. The requests of more take turns.
const SLOTTED_MODELS_MAX: u64 = 4;
/// About the most that the two sides of one matrix sum to, in units of the hidden size.
const MATRIX_WIDTHS: u64 = 5;

/// What a layer's backward pass takes more without bf16, in values of 16 bits for each value of a token's queries.
const EMULATED_QUERY_VALUES: u64 = 16;

/// NCCL's buffers in a process that computes together with others.
const COLLECTIVES_BYTES: u64 = 1 << 29;
/// Sequences of the longest context that count as any number of them.
const CONTEXTS_MAX: usize = 4;

#[derive(Clone, Copy)]
pub(super) struct Sizes<'a> {
    shape: &'a ModelShape,
    /// Without those that stay packed in 4 bits.
    parameters: u64,
    packed_bytes: u64,
    /// Bytes of a value in the precision of the computation.
    value_bytes: u64,
    /// The sampler's tensor parallel size. Its sizes are those of one process.
    shards: u64,
    is_on_cpu: bool,
    /// Whether a GPU has no bf16, so that the trainer's layers are not compiled, and compute their attention in f32.
    emulates_bf16: bool,
    pub(super) batch: Batch,
    /// A model takes two, as completions of its previous version end beside those of the current one.
    pub(super) adapter_slots: u32,
}

fn product<const N: usize>(factors: [u64; N]) -> u64 {
    factors.into_iter().fold(1, u64::saturating_mul)
}

fn sum<const N: usize>(terms: [u64; N]) -> u64 {
    terms.into_iter().fold(0, u64::saturating_add)
}

/// The GPU's memory that is gained by moving so many bytes of activations off it. Those that stay are short-lived, and
/// fragment the memory more.
pub(crate) fn offloading_saves(bytes: u64) -> u64 {
    bytes / 4 * 3
}

fn process(processes: u64) -> u64 {
    if processes > 1 { PROCESS_BYTES + COLLECTIVES_BYTES } else { PROCESS_BYTES }
}

/// The parameters in `len_bytes` of weights. Training changes their files and may change their precision, which must not
/// change the plan, so the configuration counts wherever the length agrees with it in 16 or 32 bits.
fn parameters(input: &PlanInput<'_>, len_bytes: u64) -> u64 {
    let ModelShape { parameters, embedding_parameters, is_wrapped, is_int4, layers, hidden_size, .. } = *input.shape;
    // The configuration's count leaves out the norms of the layers, of their queries and keys, and of the output.
    let (hidden, head) = (hidden_size as u64, (input.shape.query_size / input.shape.attention_heads.max(1)) as u64);
    let with_norms = sum([parameters, product([2, layers as u64, sum([hidden, head])]), hidden]);
    // A file may also have a copy of tied embeddings.
    let readings = [2, 4].map(|bytes| [0, embedding_parameters].map(|copy| (len_bytes / bytes).saturating_sub(copy)));
    match readings.as_flattened().iter().find(|count| count.abs_diff(parameters) < parameters / 100) {
        Some(count) if !is_wrapped && !is_int4 => (*count).clamp(parameters, with_norms),
        _ => len_bytes.saturating_mul(8) / input.stored_dtype.map_or(16, |dtype| dtype.bitsize() as u64),
    }
}

impl<'a> Sizes<'a> {
    pub(super) fn new(input: &PlanInput<'a>) -> Self {
        let value_bytes = match input.dtype {
            WeightDtype::F32 => 4,
            WeightDtype::Bf16 => 2,
        };
        let packed_bytes = if input.shape.is_int4 { input.shape.int4_bytes() } else { 0 };
        Self {
            shape: input.shape,
            parameters: parameters(input, input.weights_len_bytes.saturating_sub(packed_bytes)),
            packed_bytes,
            value_bytes,
            shards: 1,
            is_on_cpu: input.gpus.is_empty(),
            emulates_bf16: value_bytes == 2 && input.gpus.iter().any(|gpu| gpu.compute_capability < (8, 0)),
            batch: Batch::most(input.gpus.first()),
            adapter_slots: 2,
        }
    }

    pub(super) fn divided_by(&self, tensor_parallel_size: usize) -> Self {
        Self { shards: tensor_parallel_size as u64, ..*self }
    }

    pub(super) fn with_batch(&self, batch: Batch) -> Self {
        Self { batch, ..*self }
    }

    /// With slots for further models, as far as they take little of `free_bytes`.
    pub(super) fn with_spare_slots(&self, free_bytes: u64) -> Self {
        let spare_bytes = free_bytes.saturating_sub(sum([self.sampler(), self.kv_cache(2 * USEFUL_TOKENS)]));
        let model_bytes = product([self.adapted(2 * USUAL_LORA_RANK, u64::MAX), self.value_bytes]).max(1);
        let models = (1 + spare_bytes / SPARE_SLOTS_DIVISOR / model_bytes).min(SLOTTED_MODELS_MAX);
        Self { adapter_slots: 2 * u32::try_from(models).unwrap_or(1), ..*self }
    }

    pub(super) fn served_weights(&self) -> u64 {
        self.weights() / self.shards
    }

    pub(super) fn weights(&self) -> u64 {
        sum([product([self.parameters, self.value_bytes]), self.packed_bytes])
    }

    /// vLLM without its KV cache.
    pub(super) fn sampler(&self) -> u64 {
        let Batch { sequences, pass_tokens } = self.batch;
        let [hidden, mlp, vocab] =
            [self.shape.hidden_size, self.shape.mlp_size, self.shape.vocab_size].map(|n| n as u64);
        let layer = product([pass_tokens as u64, sum([4 * hidden, mlp.saturating_mul(3)]), self.value_bytes]);
        let scored = product([self.within(SCORED_ROWS.min(pass_tokens)), vocab, self.value_bytes]);
        let pass = layer.max(scored).max(product([sequences as u64, vocab, SAMPLED_LOGIT_BYTES]));
        let adapters = product([self.adapted(self.adapter_slots * USUAL_LORA_RANK, u64::MAX), self.value_bytes]);
        let own = if self.is_on_cpu {
            process(self.shards)
        } else {
            process(self.shards) - PROCESS_BYTES + SAMPLER_GPU_BYTES
        };
        sum([own, self.served_weights(), adapters, pass])
    }

    pub(super) fn cache(&self) -> Cache {
        Cache::new(self.shape, self.value_bytes, self.shards, self.is_on_cpu)
    }

    /// A KV cache for `tokens` in all.
    pub(super) fn kv_cache(&self, tokens: usize) -> u64 {
        self.cache().bytes_for(1, tokens.min(CONTEXTS_MAX * self.shape.context_len))
    }

    /// A KV cache for the episodes of a usual step.
    pub(super) fn step_cache(&self) -> u64 {
        self.cache().bytes_for(STEP_EPISODES, EPISODE_TOKENS.min(self.shape.context_len))
    }

    /// A KV cache for a step at a job's defaults: 16 prompts of up to 255 tokens, each with 8 completions of 256. A
    /// completion also has its own copy of its prompt's last block.
    pub(super) fn default_step_cache(&self) -> u64 {
        sum([self.cache().bytes_for(16, 255), self.cache().bytes_for(16 * 8, 256 + 63)])
    }

    pub(super) fn context_len(&self, kv_cache_bytes: u64) -> usize {
        self.tokens(self.cache().tokens_in(kv_cache_bytes))
    }

    fn tensors(&self, spec: &TrainerSpec) -> TrainerTensors {
        let adapters = spec.lora.as_ref().map(|lora| match lora.is_all_linear() {
            true => self.adapted(lora.rank, u64::MAX),
            false => self.adapted(lora.rank, lora.targets.len() as u64),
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
        // One 4-bit matrix is expanded at a time. Without the fused kernel, its integers take two bytes each beside it.
        let ModelShape { is_int4, hidden_size, mlp_size, .. } = *self.shape;
        let expanded = product([is_int4.into(), hidden_size as u64, mlp_size as u64, self.value_bytes + 2]);
        sum([process(ranks as u64), sharded, expanded, if ranks > 1 { self.gathered(spec) } else { 0 }])
    }

    /// PyTorch keeps them in main memory, in the precision in which they were published.
    pub(super) fn former_versions(&self, spec: &TrainerSpec) -> u64 {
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

    /// The parameters of adapters on at most so many `matrices` of each layer. Each adds the rank times its two sides.
    fn adapted(&self, rank: u32, matrices: u64) -> u64 {
        let ModelShape { hidden_size, query_size, mlp_size, attention_heads, kv_heads, .. } = *self.shape;
        let [hidden, query, mlp] = [hidden_size, query_size, mlp_size].map(|n| n as u64);
        let keys = product([query / attention_heads.max(1) as u64, kv_heads as u64]);
        let all = sum([7 * hidden, product([2, query]), product([2, keys]), product([3, mlp])]);
        product([rank.into(), all.min(product([matrices, MATRIX_WIDTHS, hidden])), self.shape.layers as u64])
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

    /// A pass over `tokens` with gradient checkpointing, as `torch/passes.rs` counts it, and the tenth that a trainer
    /// leaves free on a GPU.
    pub(super) fn activations(&self, tokens: usize) -> u64 {
        let [held, peak] = self.trained_token().map(|bytes| product([self.within(tokens), bytes]));
        let bytes = sum([held, self.logits()]).max(peak);
        if self.is_on_cpu { bytes } else { sum([bytes, bytes.div_ceil(9)]) }
    }

    /// With up to `offload_bytes` of main memory for the inputs of the layers.
    pub(super) fn longest_sample(&self, activation_bytes: u64, offload_bytes: u64) -> usize {
        let bytes = if self.is_on_cpu { activation_bytes } else { activation_bytes / 10 * 9 };
        let [held, peak] = self.trained_token();
        let fitting = |offloaded: u64| {
            let [held, peak] = [held, peak].map(|bytes| bytes.saturating_sub(offloading_saves(offloaded)).max(1));
            (bytes.saturating_sub(self.logits()) / held).min(bytes / peak)
        };
        let offloaded =
            product([self.shape.layers.saturating_sub(2) as u64, self.shape.hidden_size as u64, self.value_bytes]);
        self.tokens(fitting(0).max(fitting(offloaded).min(offload_bytes / offloaded.max(1))))
    }

    fn logits(&self) -> u64 {
        LOGIT_BYTES * product([self.shape.context_len as u64, self.shape.vocab_size as u64]).min(LOGITS_CHUNK)
    }

    /// What a token holds while the logits are computed, which is mostly the input of each layer, and what it takes in
    /// the backward pass of one layer. Only a GPU's allocator has been measured, so the CPU gets a wide margin.
    fn trained_token(&self) -> [u64; 2] {
        let ModelShape { layers, hidden_size, mlp_size, query_size, .. } = *self.shape;
        let [layers, hidden, mlp, query] = [layers, hidden_size, mlp_size, query_size].map(|n| n as u64);
        let (held, layer) =
            (product([layers + 8, hidden]), sum([6 * hidden, mlp.saturating_mul(7), query.saturating_mul(3)]));
        // A recurrent state has a row of the values of all heads for each of a key's 128 dimensions.
        let layer = sum([layer, 4 * (self.shape.state_size as u64 / 128)]);
        let layer = sum([layer, if self.emulates_bf16 { query.saturating_mul(EMULATED_QUERY_VALUES) } else { 0 }]);
        let peak = sum([held, product([layer, if self.is_on_cpu { 2 } else { 1 }])]);
        [if self.is_on_cpu { peak } else { held }, peak].map(|values| product([values, self.value_bytes]).max(1))
    }

    fn within(&self, tokens: usize) -> u64 {
        tokens.min(self.shape.context_len) as u64
    }

    fn tokens(&self, fitting: u64) -> usize {
        usize::try_from(fitting).unwrap_or(usize::MAX).min(self.shape.context_len)
    }
}
