//! How much memory vLLM gets, and how many sequences and tokens it computes at once.

use super::serving::Serving;
use super::sizes::{MARGIN_BYTES, PROCESS_BYTES, Sizes};
use super::{Arrangement, LEAST_TOKENS, LONG_TOKENS, Plan, PlanInput, Sharing, USEFUL_TOKENS, shortage, usual_trainer};
use crate::Gpu;
use starling_compute::memory::Shortage;

/// The episodes of a step of agents, and the tokens of each. With a smaller KV cache they wait for each other.
pub(super) const STEP_EPISODES: u64 = 64;
pub(super) const EPISODE_TOKENS: usize = 2047;
/// A GPU that holds no longer context would refuse most agents' requests.
const LEAST_GPU_CONTEXT: usize = 2048;
/// The logits of each sequence take memory, so there are only as many as the KV cache holds short ones.
const SHORT_TOKENS: usize = 255;
const SEQUENCES: [usize; 7] = [1024, 256, 128, 64, 32, 16, 2];
/// The CPU is too slow for more than a few sequences at once, and its memory is also that of all other programs.
const CPU_CACHE_CONTEXTS: u64 = 4;
const CPU_CACHE_BYTES_MIN: u64 = 256 << 20;

/// The most that vLLM computes in one pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch {
    pub sequences: usize,
    pub pass_tokens: usize,
}

impl Batch {
    /// vLLM's own defaults for a GPU. A pass is the least sign of life, so it must not take a CPU long.
    pub(super) fn most(gpu: Option<&Gpu>) -> Self {
        let (sequences, pass_tokens) = match gpu.map(|gpu| (gpu.total_bytes >> 30, gpu.name.contains("A100"))) {
            None => (256, 256),
            Some((160.., _)) => (1024, 16_384),
            Some((70.., false)) => (1024, 8192),
            Some(_) => (256, 2048),
        };
        Self { sequences, pass_tokens }
    }
}

/// The plan for serving only, with the largest batch that its KV cache can fill.
pub(super) fn plan<'a>(
    input: &PlanInput<'_>,
    sizes: &Sizes<'a>,
    serving: &Serving<'_>,
) -> Result<(Sizes<'a>, Plan), Shortage> {
    let most = Batch::most(serving.first);
    let sizes = sizes.with_spare_slots(serving.free_bytes);
    let with = |sequences| {
        let sizes = sizes.with_batch(Batch { sequences, ..most });
        with_batch(input, &sizes, serving).map(|plan| (sizes, plan))
    };
    let is_filled = |(sizes, plan): &(Sizes<'_>, Plan)| {
        let (sequences, bytes) = (plan.batch.sequences as u64, plan.kv_cache_bytes);
        // The probe has a sequence of its own.
        serving.first.is_none()
            || sizes.cache().bytes_for(sequences, SHORT_TOKENS) <= bytes
                && sequences < sizes.cache().sequences_in(bytes)
    };
    let mut larger =
        SEQUENCES.into_iter().filter(|sequences| *sequences <= most.sequences).filter_map(|n| with(n).ok());
    larger.find(is_filled).map_or_else(|| with(SEQUENCES[SEQUENCES.len() - 1]), Ok)
}

fn with_batch(input: &PlanInput<'_>, sizes: &Sizes<'_>, serving: &Serving<'_>) -> Result<Plan, Shortage> {
    let is_on_gpu = serving.first.is_some();
    let least_tokens = if is_on_gpu && input.cache_bytes.is_none() { LEAST_GPU_CONTEXT } else { LEAST_TOKENS };
    let least_cache = sizes.kv_cache(least_tokens.min(input.shape.context_len)).max(input.cache_bytes.unwrap_or(0));
    let needed_bytes = sizes.sampler().saturating_add(least_cache);
    if needed_bytes > serving.free_bytes {
        return Err(shortage::of_processes(needed_bytes, serving.free_bytes, serving.fullest, serving.processes()));
    }
    let left = serving.free_bytes - sizes.sampler();
    let (kv_cache_bytes, gpu_share) =
        match input.cache_bytes.map_or_else(|| default_cache(input, sizes, serving), KvCache::Fixed) {
            KvCache::Fixed(bytes) => (bytes.max(least_cache), None),
            KvCache::AllBut(reserved) => {
                let reserved = if left.saturating_sub(reserved) >= least_cache { reserved } else { 0 };
                let own = serving.replicas.iter().flat_map(crate::Devices::gpus);
                let gpus = own.filter_map(|index| input.gpus.iter().find(|gpu| gpu.index == *index));
                let share = |gpu: &Gpu| {
                    (gpu.free_bytes - input.others_bytes - reserved - MARGIN_BYTES) as f64 / gpu.total_bytes as f64
                };
                (left - reserved, gpus.map(share).reduce(f64::min))
            }
        };
    let context_len = match sizes.context_len(kv_cache_bytes) {
        // It is a part of the key of vLLM's compile cache, and must not follow each change of the free memory.
        tokens if is_on_gpu && (1024..input.shape.context_len).contains(&tokens) => tokens / 1024 * 1024,
        tokens => tokens,
    };
    Ok(Plan {
        sharing: Sharing::ServeOnly,
        samplers: serving.replicas.clone(),
        trainer: None,
        remote_ranks: input.parallelism.remote_ranks(),
        weights_bytes: sizes.served_weights(),
        kv_cache_bytes,
        gpu_share,
        batch: sizes.batch,
        adapter_slots: sizes.adapter_slots,
        context_len,
        sampler_bytes: sizes.sampler() + kv_cache_bytes,
        trainer_bytes: 0,
        trainer_limit_bytes: None,
        trainer_leaves_gpu: false,
        activation_bytes: 0,
        offload_bytes: 0,
        longest_sample: 0,
        cannot_train: None,
    })
}

enum KvCache {
    Fixed(u64),
    /// What is left of the GPU, without so many bytes.
    AllBut(u64),
}

/// The KV cache where the operator has set none.
fn default_cache(input: &PlanInput<'_>, sizes: &Sizes<'_>, serving: &Serving<'_>) -> KvCache {
    let (left, useful) = (serving.free_bytes - sizes.sampler(), sizes.kv_cache(2 * USEFUL_TOKENS));
    let (lora, shared) = (usual_trainer(), Arrangement::beside(input, serving, 0));
    let needs = |way: &Arrangement, tokens| way.needs(input, sizes, &lora, tokens);
    if serving.first.is_none() {
        // All processes of both engines draw on one memory.
        let trainer =
            needs(&shared, USEFUL_TOKENS).saturating_mul(shared.devices.processes() as u64) / serving.processes();
        let bytes = (left.saturating_sub(trainer) / 3).max(useful.min(left));
        let modest = sizes.kv_cache(input.shape.context_len).saturating_mul(CPU_CACHE_CONTEXTS).min(left / 4);
        return KvCache::Fixed(bytes.min(modest.max(useful)).max(CPU_CACHE_BYTES_MIN.min(left / 2)));
    }
    let is_apart =
        |way: Arrangement| input.parallelism.train_gpus.is_some() || way.room() >= needs(&way, USEFUL_TOKENS);
    if !input.may_train || Arrangement::separate(input, &serving.rest).any(is_apart) {
        return KvCache::AllBut(0);
    }
    let beside = |tokens| left.saturating_sub(needs(&shared, tokens));
    let can_take_turns = input.parallelism.remote.is_none()
        && sizes.host_for_turns(&lora, serving.replicas.len()) <= input.host_free_bytes
        && shared.room() >= needs(&shared, LEAST_TOKENS).saturating_add(PROCESS_BYTES);
    let default_step = sizes.default_step_cache();
    // With linear attention each sequence has a recurrent state, so many short ones take more than fewer long ones.
    let step = sizes.step_cache().max(default_step);
    // Beyond a step's episodes, half of the memory is for longer samples or a larger trainer.
    let (roomy, tight) = (beside(LONG_TOKENS), beside(USEFUL_TOKENS));
    match can_take_turns {
        _ if roomy >= step => KvCache::Fixed(step.max(roomy / 2)),
        // Turns copy both models twice in every step, and discard the cached prompts. The margin is for larger adapters.
        _ if roomy >= default_step => KvCache::Fixed(default_step.max(roomy.saturating_sub(MARGIN_BYTES))),
        // A trainer keeps its CUDA context while it waits.
        true => KvCache::AllBut(PROCESS_BYTES),
        false if beside(LEAST_TOKENS) >= useful => KvCache::Fixed((tight / 3 * 2).min(step).max(useful)),
        false => KvCache::AllBut(0),
    }
}
