//! vLLM as one of the node's engines.

use super::external;
use super::turns::Sleeper;
use parking_lot::Mutex;
use starling_core::blobs::ModelWeights;
use starling_core::compute::{ComputeError, Engine, SmallFiles};
use starling_engine::{EngineError, GenerateRequest, InferenceStats, ScoreRequest, ScoreSink, TokenSink};
use starling_external::{ModelDir, Python, SamplerOptions, SamplerWeights, VllmSampler};
use starling_protocol::{Hash, PolicyVersion};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Sampler {
    vllm: VllmSampler,
    python: Python,
    files: SmallFiles,
    /// The served base by its hash: adapters on it are swapped without a reload.
    base: Mutex<(Hash, Arc<ModelDir>)>,
    /// All that vLLM takes, with its KV cache.
    memory_bytes: u64,
}

impl Sampler {
    pub(super) fn start(
        options: SamplerOptions,
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        memory_bytes: u64,
    ) -> Result<Self, ComputeError> {
        let python = options.python.clone();
        let base = ModelDir::create(&python, files, &weights.base.files).map_err(external)?;
        let first = SamplerWeights { base: base.clone(), adapters: weights.adapters.clone() };
        let vllm = match VllmSampler::start(options.clone(), &first, version.0) {
            // vLLM has no adapters for some architectures and precisions, which can still be trained in full.
            Err(why) if first.adapters.is_none() => {
                tracing::warn!("vLLM is started once more, without room for adapters: {why}");
                VllmSampler::start(SamplerOptions { max_lora_rank: 0, ..options }, &first, version.0)
            }
            started => started,
        };
        let vllm = vllm.map_err(external)?;
        let base = Mutex::new((weights.base.manifest.hash, base));
        Ok(Self { vllm, python, files: files.clone(), base, memory_bytes })
    }
}

impl Engine for Sampler {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.vllm.generate(request, sink)
    }

    fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        self.vllm.score(request, sink)
    }

    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        let (mut served, hash) = (self.base.lock(), weights.base.manifest.hash);
        let base = match served.0 == hash {
            true => served.1.clone(),
            false => ModelDir::create(&self.python, &self.files, &weights.base.files).map_err(external)?,
        };
        let next = SamplerWeights { base, adapters: weights.adapters.clone() };
        self.vllm.swap_weights(&next, version.0).map_err(external)?;
        *served = (hash, next.base);
        Ok(())
    }

    fn failure(&self) -> Option<String> {
        self.vllm.failure()
    }

    fn name(&self) -> &str {
        self.vllm.name()
    }

    fn numeric_class(&self) -> &str {
        self.vllm.numeric_class()
    }

    fn weights_bytes(&self) -> u64 {
        self.memory_bytes
    }

    fn queue(&self) -> usize {
        let stats = self.vllm.stats();
        stats.running + stats.waiting
    }

    fn stats(&self) -> InferenceStats {
        self.vllm.stats()
    }
}

/// A sampler that cannot sleep or wake reports a failure, and is restarted.
impl Sleeper for Sampler {
    fn sleep(&self) {
        drop(self.vllm.sleep());
    }

    fn wake(&self) {
        drop(self.vllm.wake());
    }
}
