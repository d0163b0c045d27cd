//! How vLLM and PyTorch share the GPUs, or main memory: decided before any weight is read.

mod cache;
mod capacity;
mod sampler;
mod serving;
mod shortage;
mod sizes;
#[cfg(test)]
mod tests;
mod together;
mod torch;

pub use capacity::Capacity;
pub use sampler::Batch;
pub(crate) use sizes::offloading_saves;
pub use together::{BaseInput, BasePlan};
pub use torch::TorchPlan;

use crate::{Devices, Gpu, Parallelism};
use serving::{Serving, numbered};
use sizes::{HOST_PROCESSES_BYTES, PROCESS_BYTES, Sizes};
use starling_checkpoint::ModelShape;
use starling_checkpoint::tensor_files::Dtype;
use starling_compute::memory::{Bytes, LEAST_TOKENS, Remedy, Shortage, usual_lora};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use std::fmt;

/// The rank up to which vLLM always takes adapters without a restart. Its kernels compute the whole rank, whatever an
/// adapter has.
pub(crate) const USUAL_LORA_RANK: u32 = 16;
/// A trainer is of use if samples of this length fit, and a KV cache if twice as many tokens do.
const USEFUL_TOKENS: usize = 4096;
/// Engines that could take turns run side by side only if samples of this length fit.
const LONG_TOKENS: usize = 16_384;

/// Beside a trainer, the KV cache must hold the completions of a default step in so many rounds.
const SAMPLING_ROUNDS_MAX: u64 = 3;

/// The tokens for which a job with short samples needs room. Only some prompts of a large set have been measured.
fn short_sample(spec: &TrainerSpec) -> Option<usize> {
    spec.sample_tokens_max.map(|tokens| (2 * tokens as usize).max(LEAST_TOKENS)).filter(|tokens| *tokens < LONG_TOKENS)
}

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
    /// Whether the sampler leaves room for a trainer. That of a volunteer does not.
    pub may_train: bool,
    /// With the memory that was free before any engine started; empty for the CPU.
    pub gpus: &'a [Gpu],
    /// It has passed its checks of these GPUs and of this model.
    pub parallelism: Parallelism,
    /// Main memory that was free then.
    pub host_free_bytes: u64,
    /// Memory that other models take of each of the sampler's devices.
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
/// of a lone model depends on its trainer, unless that has short samples. Sizes are those of one process, and so of one GPU.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub sharing: Sharing,
    /// The replicas of vLLM: at least one.
    pub samplers: Vec<Devices>,
    /// The trainer's ranks on this machine, if it trains.
    pub trainer: Option<Devices>,
    pub remote_ranks: usize,
    /// vLLM's weights, in the precision of the computation.
    pub weights_bytes: u64,
    pub kv_cache_bytes: u64,
    /// Where vLLM has its GPUs to itself, the share that it may take. It then measures its KV cache and its context, and
    /// those of the plan are estimates.
    pub gpu_share: Option<f64>,
    pub batch: Batch,
    /// The adapters of the usual rank that one of vLLM's batches may mix.
    pub adapter_slots: u32,
    /// Tokens of the longest sequence that the KV cache holds, at most the model's context.
    pub context_len: usize,
    /// All that vLLM takes, with weights and KV cache.
    pub sampler_bytes: u64,
    /// What the trainer takes without activations.
    pub trainer_bytes: u64,
    /// The most that it may allocate on a GPU on which other engines stay.
    pub trainer_limit_bytes: Option<u64>,
    /// Whether it waits in main memory between its steps.
    pub trainer_leaves_gpu: bool,
    /// What is left for the activations and logits of the trainer's passes.
    pub activation_bytes: u64,
    /// The main memory that the activations of a long sample on a 4-bit base may take beside that.
    pub offload_bytes: u64,
    /// Tokens of the longest sample whose activations fit with gradient checkpointing, at most the model's context.
    pub longest_sample: usize,
    /// Why the job's trainer does not fit.
    pub cannot_train: Option<Shortage>,
}

/// A way to share the devices, with what it leaves to each rank of the trainer.
#[derive(Clone)]
struct Arrangement {
    sharing: Sharing,
    devices: Devices,
    /// The GPU that has the least memory free.
    fullest: Option<u32>,
    free_bytes: u64,
    /// What other engines hold of that while the trainer computes.
    held_bytes: u64,
}

impl Arrangement {
    /// The trainer on GPUs of its own: on all that are left, and then without the fullest ones, as ranks get equal shares.
    fn separate(input: &PlanInput<'_>, rest: &[&Gpu]) -> impl Iterator<Item = Self> {
        let asked = input.parallelism.train_gpus.or(input.shape.is_int4.then_some(1));
        (1..=rest.len()).rev().filter(move |count| asked.is_none_or(|asked| asked == *count)).filter_map(move |count| {
            let fullest = rest[..count].iter().min_by_key(|gpu| gpu.free_bytes)?;
            let (devices, free_bytes) = (numbered(&rest[..count]), fullest.free_bytes);
            Some(Self {
                sharing: Sharing::SeparateGpus,
                devices,
                fullest: Some(fullest.index),
                free_bytes,
                held_bytes: 0,
            })
        })
    }

    /// The trainer on the sampler's device.
    fn beside(input: &PlanInput<'_>, serving: &Serving<'_>, sampler_bytes: u64) -> Self {
        let (devices, free_bytes, held_bytes) = match serving.first {
            Some(gpu) => (numbered(&[gpu]), gpu.free_bytes.saturating_sub(input.others_bytes), sampler_bytes),
            None => {
                let ranks = input.parallelism.train_gpus.unwrap_or(1);
                let of_rank = |bytes: u64| bytes.saturating_mul(serving.processes()) / ranks as u64;
                (Devices::Cpu(ranks), of_rank(serving.free_bytes), of_rank(sampler_bytes))
            }
        };
        Self {
            sharing: Sharing::SideBySide,
            devices,
            fullest: serving.first.map(|gpu| gpu.index),
            free_bytes,
            held_bytes,
        }
    }

    fn room(&self) -> u64 {
        self.free_bytes.saturating_sub(self.held_bytes)
    }

    /// What each rank takes without activations. Remote ranks count as equal to the local ones.
    fn trainer_bytes(&self, input: &PlanInput<'_>, sizes: &Sizes<'_>, spec: &TrainerSpec) -> u64 {
        sizes.trainer(spec, self.devices.processes() + input.parallelism.remote_ranks())
    }

    /// What each rank takes with a sample of `tokens`.
    fn needs(&self, input: &PlanInput<'_>, sizes: &Sizes<'_>, spec: &TrainerSpec, tokens: usize) -> u64 {
        self.trainer_bytes(input, sizes, spec).saturating_add(sizes.activations(tokens))
    }
}

impl Plan {
    /// The first that holds useful samples of: separate GPUs, side by side, and in turns. If none does, the one that
    /// holds the longest, or else serving only.
    ///
    /// # Errors
    /// When the model cannot even be served.
    pub fn new(input: PlanInput<'_>) -> Result<Self, Shortage> {
        let mut plan = Self::without_remedies(input).map_err(|shortage| shortage::with_remedies(shortage, input))?;
        plan.cannot_train = plan.cannot_train.map(|shortage| shortage::with_remedies(shortage, input));
        Ok(plan)
    }

    fn without_remedies(input: PlanInput<'_>) -> Result<Self, Shortage> {
        let whole = Sizes::new(&input);
        let serving = Serving::new(&input, &whole);
        let (sizes, plan) = sampler::plan(&input, &whole.divided_by(serving.tensor_parallel_size()), &serving)?;
        Ok(match input.trainer {
            // Without a job, servers are asked about full fine-tuning, which a 4-bit base never gets.
            Some(TrainerSpec { lora: None, .. }) if input.shape.is_int4 => {
                plan.with_trainer(&input, &sizes, &serving, &usual_trainer())
            }
            Some(trainer) => {
                let plan = plan.with_trainer(&input, &sizes, &serving, trainer);
                plan.without_turns(input, &sizes, &serving, trainer).unwrap_or(plan)
            }
            None => plan,
        })
    }

    /// Turns copy both models in every step. A job with short samples can do without them, if it gives up some KV cache.
    fn without_turns(
        &self,
        input: PlanInput<'_>,
        sizes: &Sizes<'_>,
        serving: &Serving<'_>,
        spec: &TrainerSpec,
    ) -> Option<Self> {
        let tokens = short_sample(spec).filter(|_| self.sharing == Sharing::InTurns && input.cache_bytes.is_none())?;
        let beside = Arrangement::beside(&input, serving, sizes.sampler());
        let cache_bytes = beside.room().checked_sub(beside.needs(&input, sizes, spec, tokens))?;
        let least_bytes = (sizes.default_step_cache() / SAMPLING_ROUNDS_MAX).max(sizes.kv_cache(2 * USEFUL_TOKENS));
        let plan = Self::without_remedies(PlanInput { cache_bytes: Some(cache_bytes), ..input }).ok()?;
        (cache_bytes >= least_bytes && plan.sharing == Sharing::SideBySide).then_some(plan)
    }

    fn with_trainer(self, input: &PlanInput<'_>, sizes: &Sizes<'_>, serving: &Serving<'_>, spec: &TrainerSpec) -> Self {
        let beside = Arrangement::beside(input, serving, self.sampler_bytes);
        let mut all: Vec<_> = Arrangement::separate(input, &serving.rest).collect();
        let host_bytes = sizes.host_for_turns(spec, serving.replicas.len());
        let may_share = all.is_empty() || input.parallelism.train_gpus.is_none();
        // Shards cannot leave their GPUs.
        let may_take_turns = may_share && serving.first.is_some() && self.remote_ranks == 0;
        all.extend(may_share.then(|| beside.clone()));
        // The engine that waits keeps its CUDA context.
        if may_take_turns && host_bytes <= input.host_free_bytes && beside.room() >= PROCESS_BYTES {
            all.push(Arrangement { sharing: Sharing::InTurns, held_bytes: PROCESS_BYTES, ..beside.clone() });
        }
        let needs = |way: &Arrangement, tokens| way.needs(input, sizes, spec, tokens);
        let has_turns = all.iter().any(|way| way.sharing == Sharing::InTurns);
        let wanted = |way: &Arrangement| {
            if has_turns && way.sharing == Sharing::SideBySide {
                short_sample(spec).unwrap_or(LONG_TOKENS)
            } else {
                USEFUL_TOKENS
            }
        };
        let useful = all.iter().find(|way| way.room() >= needs(way, wanted(way)));
        let roomiest = || all.iter().max_by_key(|way| i128::from(way.room()) - i128::from(needs(way, 0)));
        let way = useful.or_else(roomiest).unwrap_or(&beside);
        if way.room() < needs(way, LEAST_TOKENS) {
            let needed_bytes = way.held_bytes.saturating_add(needs(way, LEAST_TOKENS));
            let mut shortage =
                shortage::of_processes(needed_bytes, way.free_bytes, way.fullest, way.devices.processes() as u64);
            if may_take_turns && host_bytes > input.host_free_bytes {
                shortage.remedies.push(Remedy::HostMemory(host_bytes));
            }
            return Self { cannot_train: Some(shortage), ..self };
        }
        let former_bytes = sizes.host_for_former_versions(spec, way.devices.processes(), self.remote_ranks);
        if former_bytes > input.host_free_bytes {
            return Self {
                cannot_train: Some(shortage::of_processes(former_bytes, input.host_free_bytes, None, 1)),
                ..self
            };
        }
        let taken_bytes =
            if way.sharing == Sharing::InTurns { host_bytes } else { former_bytes.max(HOST_PROCESSES_BYTES) };
        self.trained_in(way, input, sizes, spec, taken_bytes)
    }

    /// With a trainer that fits in this `way`, while all engines have `taken_bytes` of main memory.
    fn trained_in(
        self,
        way: &Arrangement,
        input: &PlanInput<'_>,
        sizes: &Sizes<'_>,
        spec: &TrainerSpec,
        taken_bytes: u64,
    ) -> Self {
        let trainer_bytes = way.trainer_bytes(input, sizes, spec);
        let activation_bytes = way.room() - trainer_bytes;
        let offloads = input.shape.is_int4 && !way.devices.is_cpu();
        let offload_bytes = if offloads { input.host_free_bytes.saturating_sub(taken_bytes) / 4 * 3 } else { 0 };
        let (sharing, trainer, longest_sample) =
            (way.sharing, Some(way.devices.clone()), sizes.longest_sample(activation_bytes, offload_bytes));
        let shares_gpu = sharing == Sharing::SideBySide && !way.devices.is_cpu();
        let trainer_limit_bytes = shares_gpu.then(|| way.room() - PROCESS_BYTES);
        Self {
            sharing,
            trainer,
            trainer_bytes,
            trainer_limit_bytes,
            trainer_leaves_gpu: sharing == Sharing::InTurns,
            activation_bytes,
            offload_bytes,
            longest_sample,
            ..self
        }
    }

    /// Whether its trainer runs in the same way as that of `other`, and on samples that are as long or long enough.
    pub(crate) fn trains_as_well_as(&self, other: &Self) -> bool {
        (self.sharing, &self.trainer) == (other.sharing, &other.trainer)
            && self.longest_sample >= other.longest_sample.min(LONG_TOKENS)
    }

    /// The trainer's ranks on all machines; 0 if it does not train.
    #[must_use]
    pub fn ranks(&self) -> usize {
        self.trainer.as_ref().map_or(0, |local| local.processes() + self.remote_ranks)
    }

    /// What vLLM takes of each of its GPUs, or of main memory with all its processes.
    #[must_use]
    pub fn device_bytes(&self) -> u64 {
        let on_cpu = self.samplers.iter().filter(|devices| devices.is_cpu()).map(Devices::processes).sum::<usize>();
        self.sampler_bytes * on_cpu.max(1) as u64
    }
}

/// The trainer for which room is left before a job is known: LoRA of rank 16 on all linear layers.
#[must_use]
pub fn usual_trainer() -> TrainerSpec {
    TrainerSpec { lora: Some(usual_lora()), ..TrainerSpec::default() }
}

impl Plan {
    /// What vLLM does, as a clause.
    #[must_use]
    pub fn serving(&self) -> String {
        let (replicas, size) = (self.samplers.len(), self.samplers[0].processes());
        let gpus: Vec<u32> = self.samplers.iter().flat_map(Devices::gpus).copied().collect();
        let (each, all) =
            if gpus.is_empty() { ("in each process", Devices::Cpu(1)) } else { ("on each", Devices::Gpus(gpus)) };
        let taken = Bytes(self.sampler_bytes);
        let how = match (replicas, size) {
            (1, 1) => format!("takes {taken} on {all}"),
            (1, _) => format!("runs on {all} with a tensor parallel size of {size}, and takes {taken} {each}"),
            (_, 1) => format!("runs on {all} as {replicas} replicas, and takes {taken} {each}"),
            _ => format!(
                "runs on {all} as {replicas} replicas with a tensor parallel size of {size}, and takes {taken} {each}"
            ),
        };
        let (weights, cache) = (Bytes(self.weights_bytes), Bytes(self.kv_cache_bytes));
        format!("vLLM {how} (weights {weights}, KV cache {cache}) for contexts of up to {} tokens", self.context_len)
    }

    /// What PyTorch does, as a clause, if it trains.
    #[must_use]
    pub fn training(&self) -> Option<String> {
        let local = self.trainer.as_ref()?;
        let place = match self.sharing {
            Sharing::InTurns => "in turns with it".into(),
            Sharing::SeparateGpus => format!("on {local}"),
            Sharing::SideBySide | Sharing::ServeOnly => "side by side with it".into(),
        };
        let ranks = match (self.ranks(), self.remote_ranks) {
            (1, _) => ", with".into(),
            (ranks, 0) => format!(" with FSDP over {ranks} ranks, each with"),
            (ranks, remote) => format!(" with FSDP over {ranks} ranks, {remote} of them remote, each with"),
        };
        let (own, activations, tokens) = (Bytes(self.trainer_bytes), Bytes(self.activation_bytes), self.longest_sample);
        Some(format!(
            "PyTorch trains {place}{ranks} {own} and up to {activations} of activations, on samples of up to {tokens} tokens"
        ))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unfit = self.cannot_train.as_ref().map(|shortage| format!("it only serves, as training {shortage}"));
        f.write_str(&self.serving())?;
        self.training().or(unfit).map_or(Ok(()), |training| write!(f, "; {training}"))
    }
}
