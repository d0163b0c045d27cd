//! A node's computation when llama.cpp is one of its samplers. It cannot train, so the node's other engine does.

use crate::{Gpu, LlamaOptions, LlamaSampler};
use parking_lot::Mutex;
use starling_checkpoint::ModelShape;
use starling_compute::{
    Capabilities, Compute, ComputeError, Engine, ModelNeed, ModelSize, ModelWeights, Outlook, SmallFiles, StandIn,
    StepTrainer, TrainerStart, TrainingMemory, UnusedGpu,
};
use starling_protocol::PolicyVersion;
use starling_protocol::job::TrainerSpec;
use std::sync::Arc;

/// Which models llama.cpp serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preference {
    Always,
    /// Those that the built-in engine cannot serve, and on a GPU also 4-bit bases and a volunteer's LoRA jobs. A server
    /// that may train otherwise keeps the built-in engine, which shares its weights with the trainer.
    BeforeBuiltin,
    /// Those that vLLM cannot serve.
    AfterVllm,
}

pub struct WithLlama {
    other: Arc<dyn Compute>,
    preference: Preference,
    options: LlamaOptions,
    gpu: Option<Gpu>,
    /// Of llama.cpp's device, when the node started.
    free_bytes: u64,
    /// Engines start one at a time, so that each finds what the others have left.
    starting: Mutex<()>,
}

impl std::fmt::Debug for WithLlama {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WithLlama").field("options", &self.options).finish_non_exhaustive()
    }
}

impl WithLlama {
    /// `gpu` is that of [`crate::Runtime::gpu`].
    #[must_use]
    pub fn new(other: Arc<dyn Compute>, preference: Preference, options: LlamaOptions, gpu: Option<&Gpu>) -> Self {
        let free_bytes = gpu.map_or_else(|| starling_machine::memory().free_bytes, |gpu| gpu.free_bytes);
        Self { other, preference, options, gpu: gpu.cloned(), free_bytes, starting: Mutex::default() }
    }

    /// Whether llama.cpp serves a model, and not the other engine.
    ///
    /// # Errors
    /// If neither can.
    pub fn serves(&self, size: ModelSize<'_>, outlook: &Outlook) -> Result<bool, ComputeError> {
        let own = self.options.plan(size, self.gpu.as_ref(), self.free_bytes, outlook.lora_rank);
        let is_int4 = ModelShape::from_json(size.config).is_ok_and(|shape| shape.is_int4);
        let is_better = self.gpu.is_some() && (is_int4 || !outlook.may_train && outlook.lora_rank.is_some());
        match (self.preference, own, self.other.check_fit(size, None)) {
            (Preference::Always, own, _) => own.map(|_| true),
            (preference, own, Ok(())) => Ok(own.is_ok() && is_better && preference == Preference::BeforeBuiltin),
            (_, Ok(_), Err(_)) => Ok(true),
            (Preference::BeforeBuiltin, Err(error), Err(_)) | (Preference::AfterVllm, Err(_), Err(error)) => Err(error),
        }
    }

    /// The models that llama.cpp serves, and those of the other engine.
    fn divide(&self, needs: &[ModelNeed]) -> (Vec<ModelNeed>, Vec<ModelNeed>) {
        needs.iter().cloned().partition(|need| self.serves(need.size(), &need.outlook).unwrap_or(false))
    }
}

impl Compute for WithLlama {
    fn start_engine(
        &self,
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        outlook: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        let config = files.get("config.json").map_or(&[][..], Vec::as_slice);
        let _starting = self.starting.lock();
        match self.serves(ModelSize::of(config, &weights.base), &outlook)? {
            true => Ok(Arc::new(LlamaSampler::start(&self.options, config, weights, version, outlook.lora_rank)?)),
            false => self.other.start_engine(files, weights, version, outlook),
        }
    }

    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        self.other.start_trainer(config, start, spec)
    }

    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        // A family that only llama.cpp knows fits into no memory, and `check_fit` says why.
        Ok(self
            .other
            .training_memory(model, spec)
            .unwrap_or(TrainingMemory { needed_bytes: u64::MAX, free_bytes: Some(0) }))
    }

    fn check_fit(&self, model: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<(), ComputeError> {
        match trainer {
            Some(_) => self.other.check_fit(model, trainer),
            None => self.serves(model, &Outlook::default()).map(drop),
        }
    }

    fn fits_together(&self, needs: &[ModelNeed]) -> bool {
        let (own, others) = self.divide(needs);
        if own.is_empty() {
            return self.other.fits_together(needs);
        }
        // Each model has a process of llama.cpp to itself, so they share no weights.
        let all: Vec<_> = own.into_iter().map(|need| ModelNeed { base: None, ..need }).chain(others.clone()).collect();
        self.other.fits_together(&others) && ModelNeed::fit_side_by_side(self, &all)
    }

    fn reserve(&self, needs: &[ModelNeed]) {
        self.other.reserve(&self.divide(needs).1);
    }

    fn capabilities(&self) -> Capabilities {
        let (other, is_only) = (self.other.capabilities(), self.preference == Preference::Always);
        Capabilities {
            takes_other_architectures: true,
            reloads_in_place: is_only || other.reloads_in_place,
            needs_supervision: true,
            has_sampler_mismatch: is_only || other.has_sampler_mismatch,
            ..other
        }
    }

    fn rating(&self, model: ModelSize<'_>) -> Option<u32> {
        self.other.rating(model)
    }

    fn stand_in(&self, config: &[u8]) -> Option<StandIn> {
        self.other.stand_in(config)
    }

    fn unused_gpu(&self) -> Option<UnusedGpu> {
        self.other.unused_gpu().filter(|_| self.gpu.is_none())
    }
}
