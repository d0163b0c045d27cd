//! Which GPUs vLLM takes: how many replicas, and over how many GPUs each one divides the model.

use super::sizes::Sizes;
use super::{LEAST_TOKENS, PlanInput, USEFUL_TOKENS};
use crate::{Devices, Gpu};

/// With a smaller KV cache few long episodes run at once, so two GPUs serve more together than as two replicas.
const ROOMY_TOKENS: usize = 65_536;

pub(super) struct Serving<'a> {
    pub(super) replicas: Vec<Devices>,
    /// The freest of its GPUs, which a trainer may share.
    pub(super) first: Option<&'a Gpu>,
    /// The GPU with the least free memory among its own.
    pub(super) fullest: Option<u32>,
    /// What each of its processes has, as all get the same.
    pub(super) free_bytes: u64,
    /// The GPUs that are left, the freest first.
    pub(super) rest: Vec<&'a Gpu>,
}

impl<'a> Serving<'a> {
    /// vLLM gets the freer half of the GPUs, or all but those of `--train-gpus`, and more only if the model needs them.
    pub(super) fn new(input: &PlanInput<'a>, sizes: &Sizes<'_>) -> Self {
        let asked = input.parallelism;
        let mut gpus: Vec<&Gpu> = input.gpus.iter().collect();
        if gpus.is_empty() {
            let (size, replicas) = (asked.tensor_parallel.unwrap_or(1), asked.replicas.unwrap_or(1));
            let free_bytes = input.host_free_bytes.saturating_sub(input.others_bytes) / (size * replicas) as u64;
            return Self {
                replicas: vec![Devices::Cpu(size); replicas],
                first: None,
                fullest: None,
                free_bytes,
                rest: gpus,
            };
        }
        // Whole GiB, so that equal GPUs keep their order.
        gpus.sort_by_key(|gpu| std::cmp::Reverse(gpu.free_bytes >> 30));
        let most = gpus.len().saturating_sub(asked.train_gpus.unwrap_or(0)).max(1);
        let usual = if asked.train_gpus.is_some() { most } else { gpus.len().div_ceil(2) };
        let fullest = |count: usize| gpus.iter().take(count).min_by_key(|gpu| gpu.free_bytes);
        let free = |count| fullest(count).map_or(0, |gpu| gpu.free_bytes.saturating_sub(input.others_bytes));
        let holds = |size: usize, replicas: usize, tokens: usize| {
            let sizes = sizes.divided_by(size);
            let cache = input.cache_bytes.unwrap_or_else(|| sizes.kv_cache(tokens));
            sizes.sampler().saturating_add(cache) <= free(size * replicas)
        };
        let (all, least) = (asked.tensor_parallel_sizes(input.shape, most), asked.replicas.unwrap_or(1));
        let within = all.iter().filter(|size| *size * least <= usual);
        let roomy = within.clone().map(|size| (*size, ROOMY_TOKENS));
        let useful = within.rev().map(|size| (*size, 2 * USEFUL_TOKENS));
        let mut choices = roomy.chain(useful).chain(all.iter().map(|size| (*size, LEAST_TOKENS)));
        let largest = (all.last().copied().unwrap_or(1), LEAST_TOKENS);
        let (size, tokens) = choices.find(|(size, tokens)| holds(*size, least, *tokens)).unwrap_or(largest);
        let fitting = || (1..=usual / size).rev().find(|replicas| holds(size, *replicas, tokens));
        let count = (size * asked.replicas.or_else(fitting).unwrap_or(1)).min(gpus.len());
        let (own, rest) = gpus.split_at(count);
        Self {
            replicas: own.chunks(size).map(numbered).collect(),
            first: Some(own[0]),
            fullest: fullest(count).map(|gpu| gpu.index),
            free_bytes: free(count),
            rest: rest.to_vec(),
        }
    }

    pub(super) fn tensor_parallel_size(&self) -> usize {
        self.replicas[0].processes()
    }

    pub(super) fn processes(&self) -> u64 {
        (self.replicas.len() * self.tensor_parallel_size()) as u64
    }
}

pub(super) fn numbered(gpus: &[&Gpu]) -> Devices {
    Devices::Gpus(gpus.iter().map(|gpu| gpu.index).collect())
}
