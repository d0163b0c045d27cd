//! A node's computation when PyTorch samples and trains some models, and the built-in engine the others.

use super::residents::Residents;
use super::trainer::{self, Setbacks};
use super::{FLOPS_PER_GPU_BYTE, TorchEngine, tokens_per_s};
use crate::{TorchPlan, TorchSampler, TorchSamplerOptions};
use parking_lot::Mutex;
use starling_compute::{
    Capabilities, Compute, ComputeError, Engine, ModelNeed, ModelSize, ModelWeights, Outlook, SmallFiles, StandIn,
    StepTrainer, TrainerConfig, TrainerHealth, TrainerStart, TrainerThread, TrainingMemory, UnusedGpu,
};
use starling_protocol::job::TrainerSpec;
use starling_protocol::{ModelName, PolicyVersion};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A GPU that shares the main memory has about a tenth of a card's operations for each byte.
const SHARED_MEMORY_DIVISOR: u64 = 10;

pub struct WithTorch {
    builtin: Arc<dyn Compute>,
    torch: Arc<TorchEngine>,
    cpu_flops_per_s: u64,
    residents: Arc<Residents>,
    /// The models that have their part of the memory.
    reserved: Mutex<Vec<ModelNeed>>,
    setbacks: Mutex<BTreeMap<Option<ModelName>, Arc<Setbacks>>>,
}

impl std::fmt::Debug for WithTorch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WithTorch").field("torch", &self.torch).finish_non_exhaustive()
    }
}

impl WithTorch {
    #[must_use]
    pub fn new(builtin: Arc<dyn Compute>, torch: Arc<TorchEngine>, cpu_flops_per_s: u64) -> Self {
        let (residents, reserved, setbacks) = Default::default();
        Self { builtin, torch, cpu_flops_per_s, residents, reserved, setbacks }
    }

    /// PyTorch's models, and those of the built-in engine.
    fn divide(&self, needs: &[ModelNeed]) -> (Vec<ModelNeed>, Vec<ModelNeed>) {
        needs.iter().cloned().partition(|need| self.torch.takes(&need.config))
    }

    /// What the other models and their trainers take.
    fn others_bytes(&self, model: Option<&ModelName>) -> u64 {
        let all = self.reserved.lock().clone();
        let own = all.iter().find(|need| need.outlook.model.as_ref() == model);
        own.map_or(0, |own| ModelNeed { base: None, ..own.clone() }.others_bytes(self, &all))
    }
}

/// The plan is known once the device is chosen.
fn planned(plan: Option<TorchPlan>) -> Result<TorchPlan, ComputeError> {
    plan.ok_or_else(|| ComputeError::External("PyTorch has not chosen its device yet".into()))
}

impl Compute for WithTorch {
    fn start_engine(
        &self,
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        outlook: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        let config = files.get("config.json").map_or(&[][..], Vec::as_slice);
        if !self.torch.takes(config) {
            return self.builtin.start_engine(files, weights, version, outlook);
        }
        let (python, device) = self.torch.choose()?.clone();
        let size = ModelSize {
            others_bytes: self.others_bytes(outlook.model.as_ref()),
            ..ModelSize::of(config, &weights.base)
        };
        let plan = planned(self.torch.plan(size, None)?)?;
        tracing::info!("starting {device}, as {}: {plan}", self.torch.reason());
        let (trainer, losses) = (&self.torch.options.trainer, self.torch.losses.clone());
        let options =
            TorchSamplerOptions { python, device, threads: trainer.threads, nice: trainer.nice, plan, losses };
        Ok(Arc::new(TorchSampler::start(options, config, weights, version)?))
    }

    fn start_trainer(
        &self,
        config: &[u8],
        mut start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        if !self.torch.takes(config) {
            return self.builtin.start_trainer(config, start, spec);
        }
        let (torch, residents, config, spec) =
            (self.torch.clone(), self.residents.clone(), config.to_vec(), spec.clone());
        let setbacks = self.setbacks.lock().entry(start.model.clone()).or_default().clone();
        let (place, starting) = (start.place.take(), TrainerHealth::Starting("PyTorch is starting".into()));
        // llama.cpp may serve the model, and then the device has not been chosen yet.
        let build = move |stop| {
            let (python, device) = torch.choose().map_err(trainer::lost)?.clone();
            let size = ModelSize { others_bytes: start.others_bytes, ..ModelSize::of(&config, &start.weights.base) };
            let plan = torch.fitting_plan(size, Some(&spec)).and_then(planned).map_err(trainer::lost)?;
            tracing::info!("starting PyTorch's trainer: {plan}");
            let setup = trainer::Setup {
                limit: None,
                python,
                placement: device.placement(torch.options.trainer.threads),
                remote: None,
                model: start.model.clone(),
                plan: plan.shared,
                config: TrainerConfig { seed: start.seed, ..torch.options.trainer.with(&spec) },
                files: trainer::files(&mut start, &config),
                setbacks,
                residents,
            };
            setup.start(&start, stop)
        };
        Ok(Box::new(TrainerThread::spawn(place, starting, build)?))
    }

    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        if !self.torch.takes(model.config) {
            return self.builtin.training_memory(model, spec);
        }
        match self.torch.fitting_plan(model, Some(spec)) {
            Ok(None) => Ok(TrainingMemory { needed_bytes: 0, free_bytes: None }),
            Ok(Some(TorchPlan { shared, .. })) => {
                let needed_bytes = shared.sampler_bytes + shared.trainer_bytes;
                Ok(TrainingMemory { needed_bytes, free_bytes: Some(needed_bytes + shared.activation_bytes) })
            }
            Err(ComputeError::Memory(short)) => {
                Ok(TrainingMemory { needed_bytes: short.needed_bytes, free_bytes: Some(short.free_bytes) })
            }
            Err(error) => Err(error),
        }
    }

    fn check_fit(&self, model: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<(), ComputeError> {
        match self.torch.takes(model.config) {
            true => self.torch.fitting_plan(model, trainer).map(drop),
            false => self.builtin.check_fit(model, trainer),
        }
    }

    fn fits_together(&self, needs: &[ModelNeed]) -> bool {
        let (own, others) = self.divide(needs);
        if own.is_empty() {
            return self.builtin.fits_together(needs);
        }
        // Each model has its own processes, so they share no weights.
        let all: Vec<_> = own.into_iter().map(|need| ModelNeed { base: None, ..need }).chain(others.clone()).collect();
        self.builtin.fits_together(&others) && ModelNeed::fit_side_by_side(self, &all)
    }

    fn reserve(&self, needs: &[ModelNeed]) {
        *self.reserved.lock() = needs.to_vec();
        trainer::forget_unplanned(&mut self.setbacks.lock(), needs);
        self.builtin.reserve(&self.divide(needs).1);
    }

    fn capabilities(&self) -> Capabilities {
        let is_only = self.torch.options.takes_all;
        Capabilities {
            takes_other_architectures: true,
            reloads_in_place: is_only,
            needs_all_files: false,
            needs_supervision: true,
            has_sampler_mismatch: is_only,
        }
    }

    fn rating(&self, model: ModelSize<'_>) -> Option<u32> {
        if !self.torch.takes(model.config) {
            return self.builtin.rating(model);
        }
        let gpu = self.torch.device().and_then(|device| device.gpu.as_ref());
        let of_gpu = gpu.map(|gpu| {
            gpu.total_bytes * FLOPS_PER_GPU_BYTE / if gpu.shares_memory { SHARED_MEMORY_DIVISOR } else { 1 }
        });
        Some(tokens_per_s(model, of_gpu, self.cpu_flops_per_s))
    }

    fn stand_in(&self, config: &[u8]) -> Option<StandIn> {
        self.builtin.stand_in(config)
    }

    fn unused_gpu(&self) -> Option<UnusedGpu> {
        let own = self.torch.device().and_then(|device| device.warning.clone());
        own.map(|why| UnusedGpu { why, lacks_room: false }).or_else(|| self.builtin.unused_gpu())
    }
}
