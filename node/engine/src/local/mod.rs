//! The built-in engine as a node's [`Compute`].

mod bases;
mod trainer;

pub use bases::SharedBases;

use crate::memory::{Load, MemoryPlan};
use crate::{ComputeDevice, Device, InferenceEngine, InferenceOptions, Weights};
use parking_lot::Mutex;
use starling_checkpoint::tensor_files::Dtype;
use starling_checkpoint::{LlamaConfig, ModelShape, declared_dtype};
use starling_compute::{
    Compute, ComputeError, Engine, EngineError, GenerateRequest, InferenceStats, ModelSize, ModelWeights, Outlook,
    ScoreRequest, ScoreSink, SmallFiles, StandIn, StepTrainer, TokenSink, TrainerConfig, TrainerHealth, TrainerOptions,
    TrainerStart, TrainerThread, TrainingMemory, UnusedGpu, WeightFiles,
};
use starling_protocol::PolicyVersion;
use starling_protocol::files::{FileBytes, NamedFiles};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_protocol::manifest::Manifest;
use std::sync::Arc;

/// Models beyond so many parameters are measured by a stand-in, which has about a quarter of them.
const MEASURED_PARAMETERS_MAX: u64 = 16 << 20;

/// Computes in the node's own process.
#[derive(Clone, Debug)]
pub struct LocalCompute {
    /// The device for engines and trainers.
    pub device: ComputeDevice,
    pub inference: InferenceOptions,
    /// Whether the operator has chosen the size of the KV cache; else it leaves room for the weights.
    pub cache_is_chosen: bool,
    pub trainer: TrainerOptions,
    /// Memory of the device that was free when the node started, in bytes; `None` when it is not known.
    pub memory_free_bytes: Option<u64>,
    pub bases: SharedBases,
}

impl LocalCompute {
    /// Calls `look` with the memory plan of a model on this device.
    ///
    /// # Errors
    /// When the engine does not accept the configuration.
    pub fn plan<T>(&self, size: ModelSize<'_>, look: impl FnOnce(MemoryPlan<'_>) -> T) -> Result<T, ComputeError> {
        let model = &config_of(size.config)?;
        // The files may hold a tied matrix twice. The engine widens f16 and 4-bit weights to f32.
        let is_half = size.weights_len_bytes < model.parameter_count() / 2 * 7
            && !ModelShape::from_json(size.config).is_ok_and(|shape| shape.is_int4);
        let stored_bytes = if is_half && declared_dtype(size.config) != Some(Dtype::F16) { 2 } else { 4 };
        let plan = MemoryPlan { model, stored_bytes, device: &self.device, inference: &self.inference };
        let mut inference = self.inference.clone();
        if let Some(free_bytes) = self.free_bytes(size).filter(|_| !self.cache_is_chosen && self.device.is_cpu()) {
            inference.cache_bytes = plan.default_cache_bytes(free_bytes);
        }
        Ok(look(MemoryPlan { inference: &inference, ..plan }))
    }

    fn free_bytes(&self, size: ModelSize<'_>) -> Option<u64> {
        self.memory_free_bytes.map(|free| free.saturating_sub(size.others_bytes))
    }
}

fn config_of(json: &[u8]) -> Result<LlamaConfig, ComputeError> {
    LlamaConfig::from_json(json).map_err(ComputeError::checkpoint("config.json"))
}

impl Compute for LocalCompute {
    fn start_engine(
        &self,
        files: &SmallFiles,
        stored: &ModelWeights,
        version: PolicyVersion,
        _: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        let config_json = files.get("config.json").map_or(&[][..], Vec::as_slice);
        let (config, weights) = self.bases.version(config_json, stored)?;
        let base = Mutex::new(weights.adapted(None));
        let (options, weights_bytes) = self.plan(ModelSize::of(config_json, &stored.base), |plan| {
            (InferenceOptions { dtype: stored.dtype, ..plan.inference.clone() }, plan.serving(Load::IDLE).weights)
        })?;
        let spawn =
            |config, weights, device| InferenceEngine::spawn(config, weights, version.0, options.clone(), device);
        let engine = match spawn(config.clone(), weights.clone(), self.device.clone()) {
            Err(EngineError::Gpu(why)) => {
                tracing::warn!(%why, "the GPU cannot run the model, the processor does");
                spawn(config, weights, self.device.without_gpu(&why))
            }
            other => other,
        };
        Ok(Arc::new(LocalEngine {
            engine: engine?,
            config_json: config_json.to_vec(),
            weights_bytes,
            bases: self.bases.clone(),
            base,
        }))
    }

    fn start_trainer(
        &self,
        config_json: &[u8],
        mut start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        let mut options = TrainerConfig { seed: start.seed, ..self.trainer.with(spec) };
        let size = ModelSize { others_bytes: start.others_bytes, ..ModelSize::of(config_json, &start.weights.base) };
        options.activation_bytes = self
            .plan(size, |plan| self.free_bytes(size).map(|free_bytes| plan.activation_bytes(&options, free_bytes)))?;
        let (config_json, device, bases) = (config_json.to_vec(), self.device.clone(), self.bases.clone());
        Ok(Box::new(TrainerThread::spawn(start.place.take(), TrainerHealth::Ready, move |stop| {
            let mut trainer = trainer::build(&bases, &config_json, &start, options, device)?;
            trainer.stop_when(stop);
            Ok(trainer)
        })?))
    }

    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        let least = |plan: MemoryPlan<'_>| plan.least_training(&self.trainer.with(spec)).total();
        let needed_bytes = self.plan(model, least)?;
        Ok(TrainingMemory { needed_bytes, free_bytes: self.free_bytes(model) })
    }

    fn check_fit(&self, model: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<(), ComputeError> {
        let free_bytes = self.free_bytes(model).unwrap_or(u64::MAX);
        let check = |plan: MemoryPlan<'_>| match trainer {
            Some(spec) => plan.check_training(&self.trainer.with(spec), free_bytes),
            None => plan.check_serving(free_bytes),
        };
        Ok(self.plan(model, check)??)
    }

    #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
    fn stand_in(&self, config: &[u8]) -> Option<StandIn> {
        let large = config_of(config).ok().filter(|config| config.parameter_count() > MEASURED_PARAMETERS_MAX)?;
        let small = LlamaConfig {
            vocab_size: 1024,
            hidden_size: 512,
            intermediate_size: 1536,
            num_hidden_layers: 1,
            num_attention_heads: 8,
            num_key_value_heads: 4,
            head_dim: 64,
            max_position_embeddings: 64,
            bos_token_id: None,
            eos_token_ids: Vec::new(),
            ..large.clone()
        };
        let file = Weights::random(&small, &Device::Cpu, 0).and_then(|weights| weights.to_safetensors()).ok()?;
        let manifest = Manifest::of(&file);
        let files = NamedFiles::from([("model.safetensors".into(), Arc::new(file) as Arc<dyn FileBytes>)]);
        let share = small.parameter_count() as f64 / large.parameter_count() as f64;
        Some(StandIn { config: small.to_json().into_bytes(), weights: WeightFiles::new(manifest, files).into(), share })
    }

    fn unused_gpu(&self) -> Option<UnusedGpu> {
        self.device.unused_gpu()
    }
}

struct LocalEngine {
    engine: InferenceEngine,
    config_json: Vec<u8>,
    weights_bytes: u64,
    bases: SharedBases,
    /// Held so that a trainer, and the next adapters, find what the engine has packed.
    base: Mutex<Weights>,
}

impl Engine for LocalEngine {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.engine.generate(request, sink)
    }
    fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        self.engine.score(request, sink)
    }
    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        let (_, weights) = self.bases.version(&self.config_json, weights)?;
        self.engine.swap_weights(weights.clone(), version.0)?;
        *self.base.lock() = weights.adapted(None);
        Ok(())
    }

    fn suits(&self, dtype: WeightDtype) -> bool {
        self.engine.suits(dtype)
    }
    fn weights_bytes(&self) -> u64 {
        self.weights_bytes
    }
    fn failure(&self) -> Option<String> {
        self.engine.has_failed().then(|| "the engine has lost its GPU".into())
    }
    fn numeric_class(&self) -> &str {
        self.engine.numeric_class()
    }
    fn queue(&self) -> usize {
        let stats = self.engine.stats();
        stats.running + stats.waiting
    }
    fn stats(&self) -> InferenceStats {
        self.engine.stats()
    }
}
