//! The memory plan: the peak memory of serving and training a model, predicted before any weight is read.
//!
//! The numbers are those of the memory that tensors live in: main memory, or the GPU's with CUDA. They count what the
//! process allocates, and not the mapped files of weights, whose pages the kernel takes back when it needs them. What
//! fits on a Vulkan GPU is planned by [`crate::GpuPlan`].

pub(crate) mod activations;
mod shortage;
#[cfg(test)]
mod tests;

use starling_compute::memory::{Bytes, LEAST_TOKENS, Shortage, TrainerTensors, breakdown};
use starling_protocol::job::WeightDtype;

pub use activations::Pass;

use crate::device::ComputeDevice;
use crate::infer::InferenceOptions;
use crate::kernels::attention::BLOCK;
use crate::params::attention_shape;
use crate::train::lora::LoraLayout;
use activations::Activations;
use starling_checkpoint::LlamaConfig;
use starling_compute::TrainerConfig;
use starling_compute::WeightFormat;

/// The part of the memory for passes that stays free for the rest of the node, such as the rollouts of a batch.
const SPARE_SHARE: u64 = 16;

/// A model on a device.
#[derive(Clone, Copy, Debug)]
pub struct MemoryPlan<'a> {
    pub model: &'a LlamaConfig,
    /// Bytes of a parameter as the engine holds the stored weights unchanged: 2 if they are bf16, else 4.
    pub stored_bytes: u64,
    pub device: &'a ComputeDevice,
    /// The weight format and the bounds of the engine that serves the model.
    pub inference: &'a InferenceOptions,
}

/// What an engine serves at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    pub sequences: usize,
    /// Tokens of each sequence.
    pub tokens: usize,
}

impl Load {
    /// As much as the engine's options allow.
    pub const FULL: Self = Self { sequences: usize::MAX, tokens: usize::MAX };
    /// Nothing: the engine has only been started.
    pub const IDLE: Self = Self { sequences: 0, tokens: 0 };
    const LEAST: Self = Self { sequences: 1, tokens: LEAST_TOKENS };
}

/// The parts of a peak of memory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUse {
    /// The served weights, which a trainer of adapters shares.
    pub weights: u64,
    pub kv_cache: u64,
    /// Activations and logits of a pass of inference.
    pub inference_buffers: u64,
    /// The trained values with their gradients and moments, and the trainer's own copies of weights.
    pub trainer_state: u64,
    /// Activations of a training pass and their gradients.
    pub activations: u64,
    /// What an integrated GPU takes from main memory for training, beside the host's copies.
    pub integrated_gpu: u64,
}

impl MemoryUse {
    /// Each part with its name for people.
    #[must_use]
    pub fn parts(&self) -> [(&'static str, u64); 6] {
        [
            ("weights", self.weights),
            ("KV cache", self.kv_cache),
            ("inference buffers", self.inference_buffers),
            ("trainer state", self.trainer_state),
            ("activations", self.activations),
            ("integrated GPU", self.integrated_gpu),
        ]
    }

    /// The sum of all parts.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.parts().into_iter().fold(0, |sum, (_, bytes)| sum.saturating_add(bytes))
    }
}

impl std::fmt::Display for MemoryUse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", Bytes(self.total()), breakdown(&self.parts()))
    }
}

impl MemoryPlan<'_> {
    /// The peak of an engine under `load`.
    #[must_use]
    pub fn serving(&self, load: Load) -> MemoryUse {
        self.serving_in(self.stored_bytes, load)
    }

    /// The peak of an engine under `load` and of a trainer beside it, whose largest pass is `pass`.
    #[must_use]
    pub fn training(&self, load: Load, trainer: &TrainerConfig, pass: Pass) -> MemoryUse {
        let published_bytes = match trainer.dtype {
            _ if trainer.lora.is_some() => self.stored_bytes,
            WeightDtype::F32 => 4,
            WeightDtype::Bf16 => 2,
        };
        MemoryUse {
            trainer_state: self.trainer_state(trainer, published_bytes),
            activations: Activations::new(self.model, trainer, self.device.tensors()).bytes(pass),
            integrated_gpu: self.device.gpu_main_memory_bytes(self.model, trainer.lora.as_ref()),
            ..self.serving_in(published_bytes, load)
        }
    }

    /// The least that serving takes: the weights and one short sequence.
    #[must_use]
    pub fn least_serving(&self) -> MemoryUse {
        self.serving(Load::LEAST)
    }

    /// The least that a job takes: a short sample with checkpointing, beside an engine whose KV cache has filled up.
    #[must_use]
    pub fn least_training(&self, trainer: &TrainerConfig) -> MemoryUse {
        let tokens = LEAST_TOKENS.min(self.model.max_position_embeddings);
        self.training(Load::FULL, trainer, Pass { tokens, trained_tokens: tokens, checkpointing: true })
    }

    /// Refuses a model that cannot be served in `free_bytes`.
    ///
    /// # Errors
    /// Both numbers, and what would help.
    pub fn check_serving(&self, free_bytes: u64) -> Result<(), Shortage> {
        shortage::check(self, None, free_bytes)
    }

    /// Refuses a job that cannot be trained in `free_bytes`, which were free before the model was loaded.
    ///
    /// # Errors
    /// Both numbers, and what would help.
    pub fn check_training(&self, trainer: &TrainerConfig, free_bytes: u64) -> Result<(), Shortage> {
        shortage::check(self, Some(trainer), free_bytes)
    }

    /// [`TrainerConfig::activation_bytes`]: most of what engine and trainer leave of `free_bytes`, which were free before the
    /// model was loaded.
    #[must_use]
    pub fn activation_bytes(&self, trainer: &TrainerConfig, free_bytes: u64) -> u64 {
        let left = free_bytes.saturating_sub(MemoryUse { activations: 0, ..self.least_training(trainer) }.total());
        left - left / SPARE_SHARE
    }

    /// Tokens of the longest sample that can be trained on in `free_bytes`, at most the model's context.
    #[must_use]
    pub fn longest_sample(&self, trainer: &TrainerConfig, free_bytes: u64) -> usize {
        let activations = Activations::new(self.model, trainer, self.device.tensors());
        activations.most_tokens(self.activation_bytes(trainer, free_bytes)).min(self.model.max_position_embeddings)
    }

    /// [`InferenceOptions::cache_bytes`] where the operator has set none: a quarter of what the weights leave of
    /// `free_bytes`, or a sixth if they take more than half, so that a trainer of adapters still has room.
    #[must_use]
    pub fn default_cache_bytes(&self, free_bytes: u64) -> u64 {
        let left = free_bytes.saturating_sub(self.serving(Load::IDLE).weights);
        left / if left < free_bytes / 2 { 6 } else { 4 }
    }

    /// [`MemoryPlan::serving`] of weights that have `exact_bytes` a parameter unless the format rounds them.
    fn serving_in(&self, exact_bytes: u64, load: Load) -> MemoryUse {
        let (model, options) = (self.model, self.inference);
        let parameters = model.parameter_count();
        let matrices = match options.weight_format {
            _ if !self.device.tensors().is_cpu() => 4 * parameters,
            WeightFormat::F32 => exact_bytes * parameters,
            WeightFormat::Bf16 => 2 * parameters,
            WeightFormat::Q8_0 => parameters / 8 * 9,
        };
        let (sequences, tokens) = (load.sequences as u64, load.tokens.min(model.max_position_embeddings) as u64);
        let logits = sequences.min(options.max_batch as u64) * model.vocab_size as u64;
        if self.is_in_gpu_memory(matrices) {
            return MemoryUse { inference_buffers: 4 * logits, ..MemoryUse::default() };
        }
        let shape = attention_shape(model);
        let row = 2 * model.hidden_size + shape.qkv_len() + shape.q_len() + 3 * model.intermediate_size;
        let rows = sequences.saturating_mul(tokens).min(options.max_batch_tokens as u64);
        let sequence = tokens.div_ceil(BLOCK as u64) * options.host_layout(model).block_bytes();
        // A sequence that runs alone may outgrow the cache. A full load does not count on that.
        let limit = options.host_cache_bytes(model).max(if load.sequences == 1 { sequence } else { 0 });
        MemoryUse {
            weights: matrices + rope_bytes(model),
            kv_cache: sequences.saturating_mul(sequence).min(limit),
            // A product of few rows is computed beside its output.
            inference_buffers: 4 * (rows * row as u64 + 2 * logits),
            ..MemoryUse::default()
        }
    }

    /// Whether a Vulkan GPU has memory of its own for so many bytes of weights; the processor serves larger ones.
    fn is_in_gpu_memory(&self, bytes: u64) -> bool {
        self.device.gpu().is_some_and(|gpu| !gpu.vulkan.uses_main_memory() && bytes < gpu.vulkan.memory().total)
    }

    /// What a trainer holds beside the served weights and a pass.
    fn trainer_state(&self, trainer: &TrainerConfig, published_bytes: u64) -> u64 {
        let parameters = self.model.parameter_count();
        let adapters = trainer.lora.as_ref().map(|spec| LoraLayout::new(self.model, spec).parameter_count());
        let tensors = TrainerTensors::new(parameters, adapters, &trainer.algorithm, trainer.former_versions as u64);
        // Several updates keep the state before them, as any of them may fail, and compute with weights that no engine has.
        let rollback = if trainer.minibatches > 1 { (12 + published_bytes) * tensors.trained } else { 0 };
        // Adapters are also held as published, and packed for the forward pass.
        let copies = adapters.map_or(published_bytes * tensors.former, |adapters| 8 * adapters + 4 * tensors.former);
        let own_weights = match (&trainer.lora, self.inference.weight_format) {
            // Autograd computes gradients of the frozen base too.
            (Some(_), _) if !self.device.tensors().is_cpu() => 4 * parameters,
            (_, WeightFormat::F32) => 0,
            (_, WeightFormat::Bf16) if published_bytes == 2 => 0,
            _ if self.is_in_gpu_memory(published_bytes * parameters) => 0,
            _ => published_bytes * parameters,
        };
        tensors.optimizer_bytes() + rollback + copies + own_weights + self.stored_bytes * tensors.reference
    }
}

/// Bytes of the cosines and sines of all positions.
fn rope_bytes(model: &LlamaConfig) -> u64 {
    4 * (model.max_position_embeddings * model.head_dim) as u64
}
