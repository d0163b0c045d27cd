//! The node's computation on external engines: vLLM samples and PyTorch trains. In `with_torch`, PyTorch does both.

mod bad_batch;
mod card;
mod residents;
mod routing;
mod sampler;
mod torch_engine;
mod trainer;
mod turns;
mod with_torch;

pub use torch_engine::{TorchEngine, TorchOptions};
pub use with_torch::WithTorch;

use crate::plan::USUAL_LORA_RANK;
use crate::{
    BaseInput, BasePlan, Devices, Installation, Parallelism, Placement, Plan, PlanInput, SampleLimit, SamplerMemory,
    SamplerOptions, VllmFlags, check_architecture, check_config, check_gpus, usual_trainer,
};
use card::{Booking, Member, PlannedBase};
use parking_lot::Mutex;
use residents::Residents;
use sampler::Sampler;
use starling_checkpoint::{ModelShape, declared_dtype};
use starling_compute::memory::Shortage;
use starling_compute::{
    Capabilities, Compute, ComputeError, Engine, ModelNeed, ModelSize, ModelWeights, Outlook, SmallFiles, StepTrainer,
    TrainerConfig, TrainerHealth, TrainerOptions, TrainerStart, TrainerThread, TrainingMemory,
};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_protocol::record::DeviceRecord;
use starling_protocol::words::count;
use starling_protocol::{ModelName, PolicyVersion};
use std::collections::BTreeMap;
use std::sync::Arc;
use trainer::Setbacks;

/// A model with adapters of a higher rank gets a vLLM of its own: all slots would grow to that rank, and a lack of memory
/// would then stop the other models.
const SHARED_LORA_RANK_MAX: u32 = 64;
/// Operations a second that a GPU reaches in training for each byte of its memory: 50 TFLOP/s with 24 GiB. It only has
/// to rank servers.
const FLOPS_PER_GPU_BYTE: u64 = 2000;

/// A node's settings for its external engines.
#[derive(Debug)]
pub struct ExternalOptions {
    pub parallelism: Parallelism,
    pub dtype: WeightDtype,
    pub cache_bytes: Option<u64>,
    pub vllm_flags: VllmFlags,
    pub trainer: TrainerOptions,
    /// Main memory that was free when the node started.
    pub host_free_bytes: u64,
}

/// Computes with vLLM and PyTorch.
#[derive(Debug)]
pub struct ExternalCompute {
    installation: Installation,
    options: ExternalOptions,
    cpu_flops_per_s: u64,
    residents: Arc<Residents>,
    /// Those of the planned models.
    setbacks: Mutex<BTreeMap<Option<ModelName>, Arc<Setbacks>>>,
}

/// A rating of training: a token takes six operations for each parameter, and a CPU reaches half of its peak.
fn tokens_per_s(model: ModelSize<'_>, gpu_flops_per_s: Option<u64>, cpu_flops_per_s: u64) -> u32 {
    let parameters = ModelShape::from_json(model.config).map_or(1, |shape| shape.parameters.max(1));
    u32::try_from(gpu_flops_per_s.unwrap_or(cpu_flops_per_s / 2) / 6 / parameters).unwrap_or(u32::MAX).max(1)
}

fn max_lora_rank(highest: Option<u32>) -> u32 {
    crate::vllm::lora_rank(highest.unwrap_or(0).max(USUAL_LORA_RANK))
}

impl ExternalCompute {
    /// `device` describes the CPU, and gets the description of what the engines compute on.
    pub fn new(options: ExternalOptions, installation: Installation, device: &mut DeviceRecord) -> Self {
        let cpu_flops_per_s = device.flops_per_s.unwrap_or_default();
        // Each model's engine has a class of its own.
        device.numeric_class.clear();
        if let Some(gpu) = installation.gpus.first() {
            let others = installation.gpus.len() - 1;
            let more = if others == 0 { String::new() } else { format!(" and {others} more") };
            *device = DeviceRecord {
                name: format!("cuda:{} {}{more}", gpu.index, gpu.name),
                memory_bytes: gpu.total_bytes,
                compute_capability: Some(gpu.compute_capability),
                ..DeviceRecord::default()
            };
        }
        Self { installation, options, cpu_flops_per_s, residents: Arc::default(), setbacks: Mutex::default() }
    }

    /// The outer error is the model's, the inner one this machine's.
    fn plan(&self, size: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<Result<Plan, Shortage>, ComputeError> {
        // A model that can be served at all is served whether or not a trainer fits.
        self.plan_for(size, trainer, trainer.is_some())
    }

    fn plan_for(
        &self,
        size: ModelSize<'_>,
        trainer: Option<&TrainerSpec>,
        may_train: bool,
    ) -> Result<Result<Plan, Shortage>, ComputeError> {
        check_architecture(size.config, &self.installation.architectures).map_err(ComputeError::external)?;
        let shape = &check_config(size.config).map_err(ComputeError::external)?;
        check_gpus(size.config, &self.installation.gpus, self.options.dtype).map_err(ComputeError::external)?;
        self.options.parallelism.check_model(shape).map_err(ComputeError::external)?;
        Ok(Plan::new(PlanInput { trainer, ..self.input(shape, size, may_train) }))
    }

    fn input<'a>(&'a self, shape: &'a ModelShape, size: ModelSize<'_>, may_train: bool) -> PlanInput<'a> {
        PlanInput {
            shape,
            parallelism: self.options.parallelism,
            weights_len_bytes: size.weights_len_bytes,
            stored_dtype: declared_dtype(size.config),
            dtype: self.options.dtype,
            trainer: None,
            may_train,
            gpus: &self.installation.gpus,
            host_free_bytes: self.options.host_free_bytes,
            others_bytes: size.others_bytes,
            cache_bytes: self.options.cache_bytes,
        }
    }

    /// The plan for all `needs`, with one vLLM for each base; `None` if they do not fit.
    fn plan_together(&self, needs: &[ModelNeed]) -> Option<Vec<PlannedBase>> {
        let key = |need: &ModelNeed| need.base.filter(|_| need.outlook.lora_rank <= Some(SHARED_LORA_RANK_MAX));
        let mut groups: Vec<Vec<&ModelNeed>> = Vec::new();
        for need in needs {
            let shares = |other: &ModelNeed| {
                key(need).is_some() && key(need) == key(other) && need.outlook.may_train == other.outlook.may_train
            };
            match groups.iter_mut().find(|group| shares(group[0])) {
                Some(group) => group.push(need),
                None => groups.push(vec![need]),
            }
        }
        // The bases keep their order, on which the sizes of their KV caches depend.
        let card = self.residents.card.lock();
        let place = |model: &ModelName| card.bases.iter().position(|base| base.models.contains(model));
        groups.sort_by_cached_key(|group| {
            group.iter().filter_map(|need| place(need.outlook.model.as_ref()?)).min().unwrap_or(usize::MAX)
        });
        drop(card);
        let shapes: Vec<_> = groups.iter().map(|group| check_config(&group[0].config).ok()).collect::<Option<_>>()?;
        let inputs = groups.iter().zip(&shapes).map(|(group, shape)| BaseInput {
            input: self.input(shape, group[0].size(), group[0].outlook.may_train),
            trainers: group.iter().filter_map(|need| need.trainer.as_ref()).collect(),
        });
        let plans = BasePlan::together(&inputs.collect::<Vec<_>>())?;
        let name = |need: &&ModelNeed| need.outlook.model.clone();
        let planned = groups.iter().zip(plans).map(|(group, plan)| PlannedBase {
            key: key(group[0]),
            models: group.iter().filter_map(name).collect(),
            trained: group.iter().filter(|need| need.trainer.is_some()).filter_map(name).collect(),
            max_lora_rank: max_lora_rank(group.iter().filter_map(|need| need.outlook.lora_rank).max()),
            plan,
        });
        Some(planned.collect())
    }

    /// A plan that serves the model, and trains it if there is a `trainer`.
    fn fitting_plan(&self, size: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<Plan, ComputeError> {
        let mut plan = self.plan(size, trainer)??;
        plan.cannot_train.take_if(|_| trainer.is_some()).map_or(Ok(plan), |shortage| Err(shortage.into()))
    }

    /// The options of each replica of a new vLLM.
    fn sampler_options(&self, booking: &Booking, config: &[u8], may_train: bool) -> Vec<SamplerOptions> {
        let Booking { plan, max_lora_rank, retired, .. } = booking;
        tracing::info!("starting vLLM: {plan}");
        let processes = plan.samplers.iter().map(Devices::processes).sum();
        let is_int4 = ModelShape::from_json(config).is_ok_and(|shape| shape.is_int4);
        // Replicas share their flags, because their completions have one numeric class.
        let is_used = |gpu: &&crate::Gpu| plan.samplers.iter().any(|devices| devices.gpus().contains(&gpu.index));
        let gpus: Vec<_> = self.installation.gpus.iter().filter(is_used).collect();
        let flags = self.options.vllm_flags.for_gpus(&gpus, self.installation.driver, self.options.dtype, is_int4);
        let options = |devices: &Devices| SamplerOptions {
            python: self.installation.python.clone(),
            placement: self.placement(devices.clone(), processes),
            memory: plan.gpu_share.map_or(SamplerMemory::KvCache(plan.kv_cache_bytes), SamplerMemory::Share),
            context_len: plan.context_len,
            batch: plan.batch,
            max_lora_rank: *max_lora_rank,
            adapter_slots: (plan.adapter_slots * USUAL_LORA_RANK / max_lora_rank).max(2),
            retired: retired.clone(),
            sleeps: !devices.is_cpu() && may_train,
            flags: flags.clone(),
        };
        plan.samplers.iter().map(options).collect()
    }

    /// An engine's `processes` share the node's threads.
    fn placement(&self, devices: Devices, processes: usize) -> Placement {
        Placement { devices, dtype: self.options.dtype, threads: (self.options.trainer.threads / processes).max(1) }
    }
}

impl Compute for ExternalCompute {
    fn start_engine(
        &self,
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        outlook: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        let config = files.get("config.json").map_or(&[][..], Vec::as_slice);
        let samplers = &self.residents.samplers;
        let running = |booking: &Arc<Booking>| {
            samplers.all().into_iter().find(|it| Arc::ptr_eq(&it.booking, booking) && it.are_running())
        };
        let book = || -> Result<Arc<Member>, ComputeError> {
            let Some(model) = &outlook.model else {
                let plan = self.plan_for(ModelSize::of(config, &weights.base), None, outlook.may_train)??;
                return Ok(Booking::new(plan, max_lora_rank(outlook.lora_rank), None).add(None));
            };
            let member = self.residents.card.lock().book(model, |booking| running(booking).is_some());
            member.ok_or_else(|| ComputeError::External("the plan for the device's memory has no room for it".into()))
        };
        samplers.between_turns(|| {
            loop {
                let member = book()?;
                let started = match running(&member.booking) {
                    Some(shared) => Sampler::join(shared, weights, version, member.clone()),
                    None => {
                        self.residents.settle();
                        let replicas = self.sampler_options(&member.booking, config, outlook.may_train);
                        let started = Sampler::start(&replicas, files, weights, version, member.clone());
                        started.inspect(|sampler| samplers.add(&sampler.shared))
                    }
                };
                // Otherwise the plan has changed during the start.
                if started.is_ok() || !member.outdated.is_cancelled() {
                    return Ok(Arc::new(started?) as Arc<dyn Engine>);
                }
            }
        })
    }

    fn start_trainer(
        &self,
        config: &[u8],
        mut start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        let weights_len_bytes = start.weights.base.manifest.len_bytes;
        let planned = start.model.as_ref().and_then(|model| self.residents.card.lock().plan_of_trainer(model));
        // The model is not in the plan if another engine serves it.
        let size = ModelSize { config, weights_len_bytes, others_bytes: start.others_bytes };
        let plan = planned.map_or_else(|| self.fitting_plan(size, Some(spec)), Ok)?;
        tracing::info!("starting PyTorch: {plan}");
        let limit = SampleLimit::of(self.installation.python.directory(), config, spec, &plan, &self.installation.gpus);
        let (devices, remote) = (plan.trainer.clone().unwrap_or(Devices::Cpu(1)), self.options.parallelism.remote);
        let needs = remote.map(|it| format!(", with {} at {}", count(it.count, "remote rank"), it.listen));
        let starting = TrainerHealth::Starting(format!("PyTorch is starting{}", needs.unwrap_or_default()));
        let setup = trainer::Setup {
            limit,
            python: self.installation.python.clone(),
            placement: self.placement(devices.clone(), devices.processes()),
            remote,
            model: start.model.clone(),
            plan,
            config: TrainerConfig { seed: start.seed, ..self.options.trainer.with(spec) },
            files: trainer::files(&mut start, config),
            setbacks: self.setbacks.lock().entry(start.model.clone()).or_default().clone(),
            residents: self.residents.clone(),
        };
        Ok(Box::new(TrainerThread::spawn(start.place.take(), starting, move |stop| setup.start(&start, stop))?))
    }

    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        Ok(match self.plan(model, Some(spec))?.map_or_else(Some, |plan| plan.cannot_train) {
            Some(short) => TrainingMemory { needed_bytes: short.needed_bytes, free_bytes: Some(short.free_bytes) },
            None => TrainingMemory { needed_bytes: 0, free_bytes: None },
        })
    }

    fn check_fit(&self, model: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<(), ComputeError> {
        self.fitting_plan(model, trainer).map(drop)
    }

    fn fits_together(&self, needs: &[ModelNeed]) -> bool {
        let Some(with_last) = self.plan_together(needs) else { return false };
        match needs.split_last() {
            Some((last, others)) if last.is_idle => self
                .plan_together(others)
                .is_some_and(|without| self.residents.card.lock().costs_nothing(&without, &with_last)),
            _ => true,
        }
    }

    fn reserve(&self, needs: &[ModelNeed]) {
        let bases = self.plan_together(needs).unwrap_or_default();
        self.residents.card.lock().replace(bases);
        trainer::forget_unplanned(&mut self.setbacks.lock(), needs);
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            takes_other_architectures: true,
            reloads_in_place: true,
            needs_all_files: true,
            needs_supervision: true,
            has_sampler_mismatch: true,
        }
    }

    fn rating(&self, model: ModelSize<'_>) -> Option<u32> {
        let of_gpus = self.installation.gpus.iter().map(|gpu| gpu.total_bytes * FLOPS_PER_GPU_BYTE).max();
        // The job is not known, and hardly changes which GPUs train.
        let plan = self.plan(model, Some(&usual_trainer())).ok().and_then(Result::ok);
        let ranks = plan.map_or(1, |plan| plan.ranks().max(1)) as u64;
        Some(tokens_per_s(model, of_gpus.map(|one| one * ranks), self.cpu_flops_per_s))
    }
}
