//! How vLLM and PyTorch share a GPU, or main memory: decided before any weight is read.

mod capacity;
mod shortage;
mod sizes;
#[cfg(test)]
mod tests;

pub use capacity::Capacity;
pub use shortage::{PlanRemedy, PlanShortage};

use crate::Gpu;
use sizes::{PROCESS_BYTES, Sizes};
use starling_engine::ModelShape;
use starling_engine::memory::Bytes;
use starling_engine::tensor_files::Dtype;
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use std::fmt;

/// Tokens of the sequence that a device must be able to serve, and of the sample that it must be able to train on.
const LEAST_TOKENS: usize = 512;
/// A trainer runs beside the sampler by preference only if samples of this length fit, and twice as many tokens in
/// the KV cache.
const USEFUL_TOKENS: usize = 4096;
/// The CPU is too slow for more than a few sequences at once, and its memory is also that of all other programs.
const CPU_CACHE_CONTEXTS: u64 = 4;
const CPU_CACHE_BYTES_MIN: u64 = 256 << 20;

/// A model on a machine.
#[derive(Clone, Copy, Debug)]
pub struct PlanInput<'a> {
    pub shape: &'a ModelShape,
    /// Length of the files of its weights.
    pub weights_len_bytes: u64,
    /// The precision in those files; `None` counts as 16 bits.
    pub stored_dtype: Option<Dtype>,
    /// The precision of the computation.
    pub dtype: WeightDtype,
    /// The job's, if there is one.
    pub trainer: Option<&'a TrainerSpec>,
    /// With the memory that was free before any engine started; empty for the CPU.
    pub gpus: &'a [Gpu],
    /// Main memory that was free then.
    pub host_free_bytes: u64,
    /// Memory that other models take of the sampler's device.
    pub others_bytes: u64,
    /// `--cache-memory`.
    pub cache_bytes: Option<u64>,
}

/// How sampler and trainer share the devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// Both stay in the memory of one device.
    SideBySide,
    /// One GPU holds one of them at a time, and main memory the other.
    InTurns,
    SeparateGpus,
    /// There is no job, or its trainer does not fit.
    ServeOnly,
}

/// Where the engines run, and with how much memory. vLLM starts before a job is known, so nothing about the sampler
/// depends on the trainer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub sharing: Sharing,
    /// `None` for the CPU.
    pub sampler_gpu: Option<u32>,
    /// `None` for the CPU, or without a trainer.
    pub trainer_gpu: Option<u32>,
    /// One copy of the weights, in the precision of the computation.
    pub weights_bytes: u64,
    pub kv_cache_bytes: u64,
    /// Tokens of the longest sequence that the KV cache holds, at most the model's context.
    pub context_len: usize,
    /// All that vLLM takes, with weights and KV cache.
    pub sampler_bytes: u64,
    /// What the trainer takes without activations.
    pub trainer_bytes: u64,
    /// What is left for the activations and logits of the trainer's passes.
    pub activation_bytes: u64,
    /// Tokens of the longest sample whose activations fit with gradient checkpointing, at most the model's context.
    pub longest_sample: usize,
    /// Why the job's trainer does not fit.
    pub cannot_train: Option<PlanShortage>,
}

/// A way to share the devices, with what it leaves to the trainer.
#[derive(Clone, Copy)]
struct Arrangement {
    sharing: Sharing,
    gpu: Option<u32>,
    free_bytes: u64,
    /// What the sampler holds of that while the trainer computes.
    held_bytes: u64,
}

impl Plan {
    /// The first that holds samples of 4,096 tokens of: separate GPUs, side by side, and in turns. If none does, the one
    /// that holds the longest, or else serving only.
    ///
    /// # Errors
    /// When the model cannot even be served.
    pub fn new(input: PlanInput<'_>) -> Result<Self, PlanShortage> {
        let mut plan = Self::without_remedies(input).map_err(|shortage| shortage.with_remedies(input))?;
        plan.cannot_train = plan.cannot_train.map(|shortage| shortage.with_remedies(input));
        Ok(plan)
    }

    fn without_remedies(input: PlanInput<'_>) -> Result<Self, PlanShortage> {
        let sizes = Sizes::new(&input);
        let mut gpus: Vec<&Gpu> = input.gpus.iter().collect();
        // Whole GiB, so that equal GPUs keep their order.
        gpus.sort_by_key(|gpu| std::cmp::Reverse(gpu.free_bytes >> 30));
        let gpu = gpus.first().map(|gpu| gpu.index);
        let free_bytes = gpus.first().map_or(input.host_free_bytes, |gpu| gpu.free_bytes);
        let free_bytes = free_bytes.saturating_sub(input.others_bytes);
        let least_cache = sizes.kv_cache(LEAST_TOKENS).max(input.cache_bytes.unwrap_or(0));
        let needed_bytes = sizes.sampler().saturating_add(least_cache);
        if needed_bytes > free_bytes {
            return Err(PlanShortage { needed_bytes, free_bytes, gpu, remedies: Vec::new() });
        }
        let kv_cache_bytes = match input.cache_bytes {
            Some(_) => least_cache,
            None => default_cache_bytes(&sizes, free_bytes, &gpus, input.host_free_bytes).max(least_cache),
        };
        let plan = Self {
            sharing: Sharing::ServeOnly,
            sampler_gpu: gpu,
            trainer_gpu: None,
            weights_bytes: sizes.weights(),
            kv_cache_bytes,
            context_len: sizes.context_len(kv_cache_bytes),
            sampler_bytes: sizes.sampler() + kv_cache_bytes,
            trainer_bytes: 0,
            activation_bytes: 0,
            longest_sample: 0,
            cannot_train: None,
        };
        let Some(trainer) = input.trainer else { return Ok(plan) };
        let trainer_bytes = sizes.trainer(trainer);
        let beside = Arrangement { sharing: Sharing::SideBySide, gpu, free_bytes, held_bytes: plan.sampler_bytes };
        let separate = gpus.get(1).map(|second| Arrangement {
            sharing: Sharing::SeparateGpus,
            gpu: Some(second.index),
            free_bytes: second.free_bytes,
            held_bytes: 0,
        });
        let host_bytes = sizes.host_for_turns(trainer);
        // The engine that waits keeps its CUDA context.
        let turns = gpu
            .filter(|_| host_bytes <= input.host_free_bytes && plan.sampler_bytes + PROCESS_BYTES <= free_bytes)
            .map(|_| Arrangement { sharing: Sharing::InTurns, held_bytes: PROCESS_BYTES, ..beside });
        let all = [separate, Some(beside), turns].into_iter().flatten();
        let room = |way: &Arrangement| way.free_bytes.saturating_sub(way.held_bytes);
        let needs = |tokens| trainer_bytes.saturating_add(sizes.activations(tokens));
        let useful = all.clone().find(|way| room(way) >= needs(USEFUL_TOKENS));
        let way = useful.or_else(|| all.max_by_key(room)).unwrap_or(beside);
        if room(&way) < needs(LEAST_TOKENS) {
            let needed_bytes = way.held_bytes.saturating_add(needs(LEAST_TOKENS));
            let mut remedies = Vec::new();
            if gpu.is_some() && host_bytes > input.host_free_bytes {
                remedies.push(PlanRemedy::HostMemory(host_bytes));
            }
            let shortage = PlanShortage { needed_bytes, free_bytes: way.free_bytes, gpu: way.gpu, remedies };
            return Ok(Self { cannot_train: Some(shortage), ..plan });
        }
        let activation_bytes = room(&way) - trainer_bytes;
        let longest_sample = sizes.longest_sample(activation_bytes);
        Ok(Self { sharing: way.sharing, trainer_gpu: way.gpu, trainer_bytes, activation_bytes, longest_sample, ..plan })
    }
}

/// The trainer for which room is left before a job is known.
fn usual_lora() -> LoraSpec {
    LoraSpec { rank: 16, alpha: 32.0, targets: vec![LoraTarget::AllLinear] }
}

/// The KV cache where the operator has set none. `gpus` begins with the sampler's.
fn default_cache_bytes(sizes: &Sizes<'_>, free_bytes: u64, gpus: &[&Gpu], host_free_bytes: u64) -> u64 {
    let (left, useful) = (free_bytes - sizes.sampler(), sizes.kv_cache(2 * USEFUL_TOKENS));
    let lora = TrainerSpec { lora: Some(usual_lora()), ..TrainerSpec::default() };
    let trainer = |tokens| sizes.trainer(&lora).saturating_add(sizes.activations(tokens));
    let beside = |tokens| left.saturating_sub(trainer(tokens));
    let can_take_turns = sizes.host_for_turns(&lora) <= host_free_bytes;
    let is_shared = match gpus {
        [] => true,
        [_, second, ..] if second.free_bytes >= trainer(USEFUL_TOKENS) => false,
        _ => beside(if can_take_turns { USEFUL_TOKENS } else { LEAST_TOKENS }) >= useful,
    };
    let bytes = if is_shared {
        // The rest is for longer samples, or a larger trainer.
        (beside(USEFUL_TOKENS) / 3).max(useful.min(left))
    } else {
        // The rest is for the context of a trainer that waits for its turn, and for errors of the estimate.
        left.saturating_sub(PROCESS_BYTES) / 8 * 7
    };
    match gpus {
        [] => {
            let modest = sizes.kv_cache(usize::MAX).saturating_mul(CPU_CACHE_CONTEXTS).min(left / 4);
            bytes.min(modest.max(useful)).max(CPU_CACHE_BYTES_MIN.min(left / 2))
        }
        _ => bytes,
    }
}

/// A device for people.
fn place(gpu: Option<u32>) -> String {
    gpu.map_or("the CPU".into(), |index| format!("GPU {index}"))
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "vLLM takes {} on {} (weights {}, KV cache {}) for contexts of up to {} tokens",
            Bytes(self.sampler_bytes),
            place(self.sampler_gpu),
            Bytes(self.weights_bytes),
            Bytes(self.kv_cache_bytes),
            self.context_len
        )?;
        let how = match (self.sharing, &self.cannot_train) {
            (Sharing::ServeOnly, None) => return Ok(()),
            (Sharing::ServeOnly, Some(shortage)) => return write!(f, "; it only serves, as training {shortage}"),
            (Sharing::SideBySide, _) => "side by side with it".into(),
            (Sharing::InTurns, _) => "in turns with it".into(),
            (Sharing::SeparateGpus, _) => format!("on {}", place(self.trainer_gpu)),
        };
        write!(
            f,
            "; PyTorch trains {how}, with {} and up to {} of activations, on samples of up to {} tokens",
            Bytes(self.trainer_bytes),
            Bytes(self.activation_bytes),
            self.longest_sample
        )
    }
}
