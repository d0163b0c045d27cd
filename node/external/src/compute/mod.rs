//! The node's computation on external engines: vLLM samples and PyTorch trains.

mod bad_batch;
mod routing;
mod sampler;
mod trainer;
mod turns;

use crate::torch::SmallerPasses;
use crate::{
    Devices, Installation, Parallelism, Placement, Plan, PlanInput, SampleLimit, SamplerMemory, SamplerOptions,
    Sharing, VllmFlags, check_architecture, check_config, usual_trainer,
};
use bad_batch::BadBatch;
use parking_lot::Mutex;
use sampler::Sampler;
use starling_checkpoint::{ModelShape, declared_dtype};
use starling_compute::memory::Shortage;
use starling_compute::{
    Capabilities, Compute, ComputeError, Engine, ModelSize, ModelWeights, Outlook, SmallFiles, StepTrainer,
    TrainerConfig, TrainerHealth, TrainerOptions, TrainerStart, TrainerThread, TrainingMemory,
};
use starling_protocol::PolicyVersion;
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_protocol::record::DeviceRecord;
use starling_protocol::words::count;
use std::sync::Arc;
use turns::Samplers;

/// The rank up to which vLLM takes adapters without a restart, if the model has no LoRA job at its start. Its kernels
/// compute the whole rank, whatever an adapter has.
const USUAL_LORA_RANK: u32 = 16;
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
    samplers: Arc<Samplers<Sampler>>,
    bad_batch: Arc<BadBatch>,
    /// The limit of a pass since ranks ran out of memory.
    smaller_passes: Arc<Mutex<Option<SmallerPasses>>>,
}

fn external(cause: impl std::error::Error + Send + Sync + 'static) -> ComputeError {
    ComputeError::External(Box::new(cause))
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
        let (samplers, bad_batch, smaller_passes) = Default::default();
        Self { installation, options, cpu_flops_per_s, samplers, bad_batch, smaller_passes }
    }

    /// The outer error is the model's, the inner one this machine's.
    fn plan(&self, size: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<Result<Plan, Shortage>, ComputeError> {
        // A model that can be served at all is served whether or not a trainer fits.
        let may_train = trainer.is_some() && self.samplers.all().iter().all(|sampler| sampler.may_train);
        self.plan_for(size, trainer, may_train)
    }

    fn plan_for(
        &self,
        size: ModelSize<'_>,
        trainer: Option<&TrainerSpec>,
        may_train: bool,
    ) -> Result<Result<Plan, Shortage>, ComputeError> {
        check_architecture(size.config, &self.installation.architectures).map_err(external)?;
        let shape = &check_config(size.config).map_err(external)?;
        self.options.parallelism.check_model(shape).map_err(external)?;
        Ok(Plan::new(PlanInput {
            shape,
            parallelism: self.options.parallelism,
            weights_len_bytes: size.weights_len_bytes,
            stored_dtype: declared_dtype(size.config),
            dtype: self.options.dtype,
            trainer,
            may_train,
            gpus: &self.installation.gpus,
            host_free_bytes: self.options.host_free_bytes,
            others_bytes: size.others_bytes,
            cache_bytes: self.options.cache_bytes,
        }))
    }

    /// A plan that serves the model, and trains it if there is a `trainer`.
    fn fitting_plan(&self, size: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<Plan, ComputeError> {
        let mut plan = self.plan(size, trainer)??;
        plan.cannot_train.take_if(|_| trainer.is_some()).map_or(Ok(plan), |shortage| Err(shortage.into()))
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
        let size = ModelSize {
            config: files.get("config.json").map_or(&[], Vec::as_slice),
            weights_len_bytes: weights.base.manifest.len_bytes,
            others_bytes: self.samplers.all().iter().map(|sampler| sampler.weights_bytes()).sum(),
        };
        let plan = self.plan_for(size, None, outlook.may_train)??;
        tracing::info!("starting vLLM: {plan}");
        let processes = plan.samplers.iter().map(Devices::processes).sum();
        let is_int4 = ModelShape::from_json(size.config).is_ok_and(|shape| shape.is_int4);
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
            max_lora_rank: outlook.lora_rank.unwrap_or(USUAL_LORA_RANK),
            sleeps: !devices.is_cpu() && outlook.may_train,
            flags: flags.clone(),
        };
        let replicas: Vec<_> = plan.samplers.iter().map(options).collect();
        Ok(self
            .samplers
            .start(|| Sampler::start(&replicas, files, weights, version, plan.device_bytes(), outlook.may_train))?)
    }

    fn start_trainer(
        &self,
        config: &[u8],
        mut start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        let weights_len_bytes = start.weights.base.manifest.len_bytes;
        let plan =
            self.fitting_plan(ModelSize { config, weights_len_bytes, others_bytes: start.others_bytes }, Some(spec))?;
        tracing::info!("starting PyTorch: {plan}");
        let limit = SampleLimit::of(self.installation.python.directory(), config, spec, &plan, &self.installation.gpus);
        let (devices, remote) = (plan.trainer.unwrap_or(Devices::Cpu(1)), self.options.parallelism.remote);
        let needs = remote.map(|it| format!(", with {} at {}", count(it.count, "remote rank"), it.listen));
        let starting = TrainerHealth::Starting(format!("PyTorch is starting{}", needs.unwrap_or_default()));
        let setup = trainer::Setup {
            limit,
            python: self.installation.python.clone(),
            placement: self.placement(devices.clone(), devices.processes()),
            remote,
            memory_bytes: plan.trainer_limit_bytes,
            offload_bytes: plan.offload_bytes,
            config: TrainerConfig {
                seed: start.seed,
                // On a GPU the trainer measures what is left.
                activation_bytes: devices.is_cpu().then_some(plan.activation_bytes),
                ..self.options.trainer.with(spec)
            },
            files: std::mem::take(&mut start.processor_files)
                .into_iter()
                .chain([("config.json".to_owned(), config.to_vec())])
                .collect(),
            bad_batch: self.bad_batch.clone(),
            smaller_passes: self.smaller_passes.clone(),
            turns: matches!(plan.sharing, Sharing::InTurns).then(|| self.samplers.clone()),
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
        let parameters = ModelShape::from_json(model.config).map_or(1, |shape| shape.parameters.max(1));
        // The job is not known, and hardly changes which GPUs train.
        let plan = self.plan(model, Some(&usual_trainer())).ok().and_then(Result::ok);
        let ranks = plan.map_or(1, |plan| plan.ranks().max(1)) as u64;
        // A token takes six operations for each parameter, and a CPU reaches half of its peak.
        let tokens_per_s = of_gpus.map_or(self.cpu_flops_per_s / 2, |one| one * ranks) / 6 / parameters;
        Some(u32::try_from(tokens_per_s).unwrap_or(u32::MAX).max(1))
    }
}
