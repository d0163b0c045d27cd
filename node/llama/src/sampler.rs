//! A worker with its scheduler as one of the node's engines.

use crate::gguf_cache::GgufCache;
use crate::link::{Kernels, Link};
use crate::passes::{Files, Passes};
use crate::{BUILD, Gpu, LlamaError, Plan, PlanInput, Runtime};
use parking_lot::Mutex;
use starling_batching::{Batcher, Swap};
use starling_checkpoint::gguf_export::{GgufFamily, GgufFile, GgufPrecision};
use starling_compute::memory::usual_lora;
use starling_compute::{
    ComputeError, Engine, EngineError, GenerateRequest, InferenceStats, ModelSize, ModelWeights, ScoreRequest,
    ScoreSink, TokenSink,
};
use starling_machine::Process;
use starling_protocol::job::WeightDtype;
use starling_protocol::{Hash, PolicyVersion};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

const EXIT_LIMIT: Duration = Duration::from_secs(10);

/// A node's settings for llama.cpp.
#[derive(Clone, Debug)]
pub struct LlamaOptions {
    pub runtime: Runtime,
    pub engine_directory: PathBuf,
    /// With f32, the KV cache and weights that are stored in f32 keep that precision.
    pub dtype: WeightDtype,
    pub cache_bytes: Option<u64>,
    /// See [`PlanInput::aborts`].
    pub aborts: Arc<AtomicU32>,
}

impl LlamaOptions {
    /// The plan for a model on a device that has `free_bytes` for it and the others.
    ///
    /// # Errors
    /// For another family, or a lack of memory.
    pub fn plan(
        &self,
        size: ModelSize<'_>,
        gpu: Option<&Gpu>,
        free_bytes: u64,
        lora_rank: Option<u32>,
    ) -> Result<Plan, ComputeError> {
        Ok(Plan::new(PlanInput {
            shape: &GgufFamily::of(size.config).map_err(LlamaError::from)?.shape,
            weights_len_bytes: size.weights_len_bytes,
            dtype: self.dtype,
            is_on_gpu: gpu.is_some(),
            shares_memory: gpu.is_some_and(|gpu| gpu.shares_memory),
            aborts: self.aborts.load(Ordering::Relaxed),
            free_bytes: free_bytes.saturating_sub(size.others_bytes),
            cache_bytes: self.cache_bytes,
            lora_rank: lora_rank.unwrap_or(usual_lora().rank),
        })?)
    }
}

/// Dropping it ends the worker.
#[derive(Debug)]
pub struct LlamaSampler {
    batcher: Batcher<Files>,
    process: Arc<Process>,
    family: GgufFamily,
    config_hash: Hash,
    options: LlamaOptions,
    /// The hash of the loaded base's files.
    base: Mutex<Option<Hash>>,
    bytes: u64,
    name: String,
    numeric_class: String,
    gpu: Option<Gpu>,
}

impl LlamaSampler {
    /// Plans with the memory that is free now, and loads the weights. Blocks.
    ///
    /// # Errors
    /// When the model or its adapters do not fit, or llama.cpp fails.
    pub fn start(
        options: &LlamaOptions,
        config: &[u8],
        weights: &ModelWeights,
        version: PolicyVersion,
        lora_rank: Option<u32>,
    ) -> Result<Self, ComputeError> {
        let open = |kernels| Self::open(options, kernels, ModelSize::of(config, &weights.base), lora_rank);
        let mut sampler = open(Kernels::All)?;
        match sampler.swap(weights, version) {
            Err(LlamaError::Stopped(why)) if sampler.gpu.as_ref().is_some_and(|gpu| gpu.backend == "vulkan") => {
                tracing::warn!("llama.cpp is started once more, without its faster cooperative matrix kernels: {why}");
                // The next plan needs the memory that the killed worker holds until it has exited.
                let killed = Instant::now();
                while sampler.process.exit_status().is_none() && killed.elapsed() < EXIT_LIMIT {
                    std::thread::sleep(EXIT_LIMIT / 1000);
                }
                sampler = open(Kernels::WithoutCooperativeMatrices)?;
                sampler.swap(weights, version)?;
            }
            outcome => outcome?,
        }
        Ok(sampler)
    }

    /// A worker without weights.
    fn open(
        options: &LlamaOptions,
        kernels: Kernels,
        size: ModelSize<'_>,
        lora_rank: Option<u32>,
    ) -> Result<Self, ComputeError> {
        let family = GgufFamily::of(size.config).map_err(LlamaError::from)?;
        let (link, gpu) = Link::open(&options.runtime, kernels)?;
        let free_bytes = gpu.as_ref().map_or_else(|| starling_machine::memory().free_bytes, |gpu| gpu.free_bytes);
        let plan = options.plan(size, gpu.as_ref(), free_bytes, lora_rank)?;
        let (backend, device) = gpu.as_ref().map_or(("cpu", "the CPU"), |gpu| (&gpu.backend, &gpu.name));
        tracing::info!("starting llama.cpp on {device}: {plan}");
        let (process, is_f32) = (link.process.clone(), options.dtype == WeightDtype::F32);
        let (is_recurrent, aborts) = (family.shape.linear_attention_layers > 0, options.aborts.clone());
        let passes = Passes { link, sizes: plan.sizes, is_f32, is_recurrent, aborts };
        Ok(Self {
            batcher: Batcher::start(passes, &family.shape, plan.sizes).map_err(LlamaError::from)?,
            process,
            family,
            config_hash: Hash::of(size.config),
            options: options.clone(),
            base: Mutex::default(),
            bytes: plan.bytes,
            name: format!("llama.cpp b{BUILD}"),
            numeric_class: format!("llama.cpp-b{BUILD}-{backend}-{}", if is_f32 { "f32" } else { "f16" }),
            gpu,
        })
    }

    #[must_use]
    pub fn process_id(&self) -> u32 {
        self.process.id()
    }

    /// Completions go on while the files are written.
    fn swap(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), LlamaError> {
        let ModelWeights { base, adapters, .. } = weights;
        let (cache, mut loaded) = (GgufCache::lock(&self.options.engine_directory), self.base.lock());
        let converted = adapters.as_ref().map(|it| GgufFile::of_adapters(&self.family, &base.files, it)).transpose()?;
        let write_base = || {
            let precision =
                if self.options.dtype == WeightDtype::F32 { GgufPrecision::Own } else { GgufPrecision::Compact };
            let key = format!("{:?}", (base.files_hash.0, self.config_hash.0, precision, env!("CARGO_PKG_VERSION")));
            cache.base(
                &Hash::of(key.as_bytes()).to_string(),
                &GgufFile::of_model(&self.family, &base.files, None, precision)?,
            )
        };
        let new_base = (*loaded != Some(base.files_hash)).then(write_base).transpose()?;
        let file = converted.map(|content| cache.adapters(&content)).transpose()?;
        self.batcher.swap(Swap {
            has_new_base: new_base.is_some(),
            weights: Files { base: new_base, adapters: file.as_deref().map(Path::to_owned) },
            probe: weights.probe(),
            tests_device: self.gpu.is_some() && loaded.is_none(),
            version: version.0,
        })?;
        *loaded = Some(base.files_hash);
        Ok(())
    }
}

impl Drop for LlamaSampler {
    fn drop(&mut self) {
        self.process.kill();
    }
}

impl Engine for LlamaSampler {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.batcher.generate(request, sink)
    }

    fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        self.batcher.score(request, sink)
    }

    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        Ok(self.swap(weights, version)?)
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
