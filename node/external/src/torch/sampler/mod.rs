//! transformers' own model as a sampler. Its process returns logits, and the node schedules and draws.

mod passes;

use super::TorchDevice;
use super::link::Link;
use crate::{ModelDir, Python, TorchPlan};
use parking_lot::Mutex;
use passes::{Files, Passes};
use starling_batching::{Batcher, Swap};
use starling_checkpoint::ModelShape;
use starling_compute::{
    ComputeError, Engine, EngineError, GenerateRequest, InferenceStats, ModelWeights, ScoreRequest, ScoreSink,
    TokenSink,
};
use starling_protocol::{Hash, PolicyVersion};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// What a [`TorchSampler`] starts from.
#[derive(Clone, Debug)]
pub struct TorchSamplerOptions {
    pub python: Python,
    pub device: TorchDevice,
    pub threads: usize,
    /// Of the threads that draw.
    pub nice: i32,
    pub plan: TorchPlan,
    /// Counts the samplers that were lost in a pass, perhaps for lack of memory.
    pub losses: Arc<AtomicU32>,
}

/// Dropping it ends its process.
#[derive(Debug)]
pub struct TorchSampler {
    batcher: Batcher<Files>,
    python: Python,
    config: Vec<u8>,
    /// The hash of the loaded base's files.
    base: Mutex<Option<Hash>>,
    stop: Arc<AtomicBool>,
    process_id: u32,
    bytes: u64,
    name: String,
    numeric_class: String,
}

impl TorchSampler {
    /// Loads the weights, and compares passes with and without a cache. Blocks.
    ///
    /// # Errors
    /// When the model is refused, or PyTorch fails.
    pub fn start(
        options: TorchSamplerOptions,
        config: &[u8],
        weights: &ModelWeights,
        version: PolicyVersion,
    ) -> Result<Self, ComputeError> {
        let shape = ModelShape::from_json(config).map_err(ComputeError::checkpoint("config.json"))?;
        let (TorchSamplerOptions { python, device, threads, plan, .. }, stop) =
            (&options, Arc::<AtomicBool>::default());
        let link = Link::start(python, &device.placement(*threads), &["--sample".into()], stop.clone());
        let link = link.map_err(|error| ComputeError::external(passes::failure(error)))?;
        let process_id = link.process_id();
        let passes = Passes::new(link, &options, shape.vocab_size).map_err(ComputeError::external)?;
        let sampler = Self {
            batcher: Batcher::start(passes, &shape, plan.sizes).map_err(ComputeError::external)?,
            python: python.clone(),
            config: config.to_vec(),
            base: Mutex::default(),
            stop,
            process_id,
            bytes: plan.shared.sampler_bytes,
            name: format!("torch {}", device.version),
            numeric_class: device.numeric_class(),
        };
        sampler.swap_weights(weights, version)?;
        Ok(sampler)
    }

    #[must_use]
    pub fn process_id(&self) -> u32 {
        self.process_id
    }
}

impl Drop for TorchSampler {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Engine for TorchSampler {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.batcher.generate(request, sink)
    }

    fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        self.batcher.score(request, sink)
    }

    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        let (mut loaded, hash) = (self.base.lock(), Some(weights.base.files_hash));
        let files = [("config.json".to_owned(), self.config.clone())].into();
        let base = (*loaded != hash).then(|| ModelDir::create(&self.python, &files, &weights.base.files));
        let base = base.transpose().map_err(ComputeError::external)?;
        let adapters = weights.adapters.clone().map(passes::Adapters::new).transpose();
        let swap = Swap {
            has_new_base: base.is_some(),
            weights: Files { base, adapters: adapters.map_err(ComputeError::checkpoint("adapters"))? },
            probe: weights.probe(),
            // The worker's own check is stricter.
            tests_device: false,
            version: version.0,
        };
        self.batcher.swap(swap).map_err(ComputeError::external)?;
        *loaded = hash;
        Ok(())
    }

    fn failure(&self) -> Option<String> {
        self.batcher.failure().map(|why| why.to_string())
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn numeric_class(&self) -> &str {
        &self.numeric_class
    }

    fn weights_bytes(&self) -> u64 {
        self.bytes
    }

    fn queue(&self) -> usize {
        let stats = self.stats();
        stats.running + stats.waiting
    }

    fn stats(&self) -> InferenceStats {
        self.batcher.stats()
    }
}
