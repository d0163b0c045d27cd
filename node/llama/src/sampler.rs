//! A worker with its scheduler as one of the node's engines.

use crate::gguf_cache::GgufCache;
use crate::link::{Kernels, Link};
use crate::scheduler::{Command, Scheduler, State, Swap};
use crate::sequence::{Sequence, Work};
use crate::{BUILD, Gpu, LlamaError, Plan, PlanInput, Runtime};
use parking_lot::Mutex;
use starling_checkpoint::gguf_export::{GgufFamily, GgufFile, GgufPrecision};
use starling_compute::memory::usual_lora;
use starling_compute::{
    ComputeError, Engine, EngineError, GenerateRequest, InferenceStats, ModelSize, ModelWeights, Probe, ScoreRequest,
    ScoreSink, TokenSink, check_token_ids,
};
use starling_machine::Process;
use starling_protocol::job::WeightDtype;
use starling_protocol::{Hash, PolicyVersion};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Sender, channel, sync_channel};
use std::time::{Duration, Instant};

/// Requests that may wait, which also bounds the scheduler's channel: 128 MiB with 32,768 tokens each.
const WAITING_MAX: usize = 1024;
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
    commands: Sender<Command>,
    state: Arc<Mutex<State>>,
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
        let (scheduler, (commands, received)) =
            (Scheduler::new(link, family.shape.clone(), plan.sizes, is_f32), channel());
        let sampler = Self {
            commands,
            state: scheduler.state.clone(),
            process,
            family,
            config_hash: Hash::of(size.config),
            options: options.clone(),
            base: Mutex::default(),
            bytes: plan.bytes,
            name: format!("llama.cpp b{BUILD}"),
            numeric_class: format!("llama.cpp-b{BUILD}-{backend}-{}", if is_f32 { "f32" } else { "f16" }),
            gpu,
        };
        let thread = std::thread::Builder::new().name("llama-scheduler".into());
        let aborts = options.aborts.clone();
        thread.spawn(move || scheduler.run(&received, &aborts)).map_err(LlamaError::from)?;
        Ok(sampler)
    }

    #[must_use]
    pub fn process_id(&self) -> u32 {
        self.process.id()
    }

    /// Completions go on while the files are written.
    fn swap(
        &self,
        ModelWeights { base, adapters, .. }: &ModelWeights,
        version: PolicyVersion,
    ) -> Result<(), LlamaError> {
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
        let probe = match adapters {
            Some(adapters) => Probe::of_file(adapters),
            None => base.files.values().find_map(|file| Probe::of_file(file.bytes())),
        };
        let swap = Swap {
            base: new_base,
            adapters: file.as_deref().map(Path::to_owned),
            probe,
            tests_device: self.gpu.is_some() && loaded.is_none(),
            version: version.0,
        };
        let (done, outcome) = sync_channel(1);
        drop(self.commands.send(Command::Swap(swap, done)));
        outcome.recv().map_err(|_closed| LlamaError::Stopped(self.failure().unwrap_or_default()))?;
        *loaded = Some(base.files_hash);
        Ok(())
    }

    fn queue_up(&self, sequence: Sequence) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        match state.stats.waiting + state.sent {
            _ if state.failure.is_some() => Err(EngineError::Stopped),
            _ if sequence.tokens.len() > state.cache_tokens => Err(EngineError::NoRoom { limit: state.cache_tokens }),
            waiting @ WAITING_MAX.. => Err(EngineError::Busy { waiting, limit: WAITING_MAX }),
            _ => {
                state.sent += 1;
                self.commands.send(Command::Run(sequence)).map_err(|_closed| EngineError::Stopped)
            }
        }
    }
}

impl Drop for LlamaSampler {
    fn drop(&mut self) {
        self.process.kill();
    }
}

impl Engine for LlamaSampler {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        let (GenerateRequest { prompt, mut sampling, constraint }, shape) = (request, &self.family.shape);
        sampling.validate()?;
        check_token_ids(shape.vocab_size, "prompt", &prompt, shape.context_len - 1)?;
        sampling.max_tokens =
            sampling.max_tokens.min(u32::try_from(shape.context_len - prompt.len()).unwrap_or(u32::MAX));
        self.queue_up(Sequence {
            tokens: prompt,
            work: Work::Generate { sampling, constraint: constraint.map(Box::new), sink },
        })
    }

    fn score(&self, ScoreRequest { tokens, top }: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        check_token_ids(self.family.shape.vocab_size, "tokens", &tokens, self.family.shape.context_len)?;
        self.queue_up(Sequence { tokens, work: Work::Score { top: top.max(1), rows: Vec::new(), sink } })
    }

    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        Ok(self.swap(weights, version)?)
    }

    fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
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
        let state = self.state.lock();
        InferenceStats { waiting: state.stats.waiting + state.sent, ..state.stats }
    }
}
