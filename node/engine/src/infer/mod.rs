//! Generation with continuous batching on a thread of its own.

mod cpu;
mod device;
pub(crate) mod kv;
mod masks;
pub(crate) mod runner;
mod scheduler;
#[cfg(test)]
mod score_tests;
mod scores;
pub(crate) mod slots;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use starling_checkpoint::LlamaConfig;
use starling_compute::FinishReason;
use starling_compute::{
    EngineError, GenerateRequest, GpuError, InferenceStats, SampledToken, ScoreRequest, ScoreSink, TokenSink,
    WeightFormat,
};
use starling_protocol::job::WeightDtype;
use starling_protocol::wire::Delay;

use crate::device::{ComputeDevice, numeric_class};
use crate::gpu::Gpu as _;
use crate::gpu::plan::{self, GpuPlan};
use crate::kernels::Arithmetic;
use crate::kernels::attention::BLOCK;
use crate::score::check_tokens;
use crate::weights::Weights;
use kv::{KvLayout, Room};
use runner::{Prepared, Runner};
use scheduler::{Job, Scheduler, ScoreJob, Shared};

/// Requests that may wait for each running one; further requests are refused as busy.
///
/// At `max_batch` 64 that is 1024 requests; a prompt of 2048 tokens is 8 KiB, so the queue stays below 8 MiB.
const WAITING_PER_SLOT: usize = 16;
/// The least main memory for keys and values, unless a whole context takes less.
const HOST_CACHE_BYTES_MIN: u64 = 256 << 20;

/// Bounds and threads of an [`InferenceEngine`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InferenceOptions {
    /// Most sequences that run together. For each slot up to 16 further requests wait.
    pub max_batch: usize,
    /// Most tokens in one forward pass, at least `max_batch`. A pass has fewer where they would take more than about a
    /// second.
    pub max_batch_tokens: usize,
    /// Threads of the engine's own pool.
    pub threads: usize,
    /// Niceness of those threads, 0 to 19; above 0 they yield to the rest of the process.
    pub nice: i32,
    /// The format in which weights are held.
    pub weight_format: WeightFormat,
    /// The `dtype` of the job whose weights it serves.
    pub dtype: WeightDtype,
    /// Most memory of keys and values. Beyond it sequences wait for each other; one always runs,
    /// however long it may become. What running sequences leave free keeps prompts that later requests begin with.
    pub cache_bytes: u64,
}

impl Default for InferenceOptions {
    /// 64 sequences, 1024 tokens per pass, 2 threads, no niceness, weights in f32, 4 GiB of keys and values.
    fn default() -> Self {
        Self {
            max_batch: 64,
            max_batch_tokens: 1024,
            threads: 2,
            nice: 0,
            weight_format: WeightFormat::F32,
            dtype: WeightDtype::F32,
            cache_bytes: 4 << 30,
        }
    }
}

impl InferenceOptions {
    /// What an engine of this model would have room for on the device's GPU now; `None` without one.
    #[must_use]
    pub fn gpu_plan(&self, cfg: &LlamaConfig, device: &ComputeDevice) -> Option<Result<GpuPlan, GpuError>> {
        let bits = match self.weight_format {
            WeightFormat::F32 => 32,
            WeightFormat::Bf16 => 16,
            WeightFormat::Q8_0 => 9,
        };
        let (kv, room) = (self.compute_dtype(), self.room(cfg, device));
        Some(GpuPlan::new(&device.gpu()?.vulkan, cfg, kv, room, cfg.parameter_count() / 8 * bits))
    }

    /// The layout of keys and values in main memory.
    pub(crate) fn host_layout(&self, cfg: &LlamaConfig) -> KvLayout {
        KvLayout::new(cfg, Arithmetic::of(self.compute_dtype()))
    }

    /// The least precision that a device may use for activations, keys and values.
    pub(crate) fn compute_dtype(&self) -> WeightDtype {
        if self.weight_format == WeightFormat::F32 { self.dtype } else { WeightDtype::Bf16 }
    }

    /// Most bytes of keys and values in main memory, which only a sequence that runs alone exceeds. A whole context
    /// would be 11 GiB for Qwen3-4B, and remembered prompts would fill it.
    pub(crate) fn host_cache_bytes(&self, cfg: &LlamaConfig) -> u64 {
        let context = cfg.max_position_embeddings.div_ceil(BLOCK) as u64 * self.host_layout(cfg).block_bytes();
        self.cache_bytes.max(context.min(HOST_CACHE_BYTES_MIN))
    }

    /// Blocks of keys and values in `cache_bytes`, and at least those of the longest sequence.
    fn room(&self, cfg: &LlamaConfig, device: &ComputeDevice) -> Room {
        let block_bytes = match device.gpu() {
            Some(_) => plan::block_bytes(cfg, self.compute_dtype()),
            None => self.host_layout(cfg).block_bytes(),
        };
        let blocks = usize::try_from(self.cache_bytes / block_bytes).unwrap_or(usize::MAX);
        Room { blocks: blocks.max(cfg.max_position_embeddings.div_ceil(BLOCK)) }
    }
}

/// Handle of a running engine; clones share it, and the thread ends when the last one is dropped.
///
/// Sequences that still run then end with [`EngineError::Stopped`].
#[derive(Clone)]
pub struct InferenceEngine {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<Shared>,
    cfg: LlamaConfig,
    device: ComputeDevice,
    format: WeightFormat,
    /// See [`InferenceOptions::compute_dtype`].
    dtype: WeightDtype,
    waiting_max: usize,
    /// Whether it began on a GPU.
    on_gpu: bool,
    /// The numeric class without adapters, and with them.
    classes: [String; 2],
    has_adapters: AtomicBool,
    /// Tokens of the longest sequence: the model's context, or what a GPU has room for.
    sequence_tokens: usize,
}

/// The sink of an answer that may outgrow a GPU's memory. That is no end by length: another server can go on.
struct Cramped {
    sink: Box<dyn TokenSink>,
    limit: usize,
}

impl TokenSink for Cramped {
    fn token(&mut self, token: SampledToken) -> bool {
        self.sink.token(token)
    }

    fn progress(&mut self, delay: Delay) -> bool {
        self.sink.progress(delay)
    }

    fn finish(self: Box<Self>, result: Result<FinishReason, EngineError>) {
        self.sink.finish(match result {
            Ok(FinishReason::Length) => Err(EngineError::NoRoom { limit: self.limit }),
            other => other,
        });
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl std::fmt::Debug for InferenceEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InferenceEngine").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl InferenceEngine {
    /// Starts an engine: one scheduling thread and a pool of `opts.threads`.
    ///
    /// # Errors
    /// `InvalidOption`, `Weights` if they do not fit `cfg`, `Threads`, `Tensor`.
    pub fn spawn(
        cfg: LlamaConfig,
        weights: Weights,
        policy_version: u64,
        mut opts: InferenceOptions,
        device: impl Into<ComputeDevice>,
    ) -> Result<Self, EngineError> {
        let device = device.into();
        check_options(&opts)?;
        cfg.validate()?;
        let (mut room, mut sequence_tokens) = (opts.room(&cfg, &device), cfg.max_position_embeddings);
        if !device.tensors().is_cpu() {
            // candle's devices give each slot room for the longest sequence.
            opts.max_batch = opts.max_batch.min(room.blocks / sequence_tokens.div_ceil(BLOCK));
        }
        let prepared = Prepared::new(&cfg, &weights, &device, opts.weight_format, opts.compute_dtype())?;
        let on_gpu = matches!(prepared, Prepared::Gpu(..));
        let class = numeric_class(&device, opts.weight_format, opts.compute_dtype());
        let (classes, has_adapters) = ([class.clone(), format!("lora-{class}")], weights.adapters().is_some().into());
        if let Prepared::Gpu(gpu, _) = &prepared {
            let plan = GpuPlan::new(&gpu.vulkan, &cfg, opts.compute_dtype(), room, 0)
                .inspect_err(|why| gpu.vulkan.give_up(why))?;
            tracing::info!(parameters = cfg.parameter_count(), "{plan}");
            (room, sequence_tokens) = (plan.room, plan.sequence_tokens);
        }
        if matches!(prepared, Prepared::Cpu(_)) {
            let blocks = opts.host_cache_bytes(&cfg) / opts.host_layout(&cfg).block_bytes();
            room.blocks = usize::try_from(blocks).unwrap_or(usize::MAX).max(1);
        }
        let runner = Runner::new(&cfg, prepared, opts.max_batch, room, opts.compute_dtype())?;
        let shared = Arc::new(Shared::new(policy_version));
        let (format, dtype) = (opts.weight_format, opts.compute_dtype());
        let waiting_max = opts.max_batch.saturating_mul(WAITING_PER_SLOT);
        let scheduler = Scheduler::new(Arc::clone(&shared), runner, &cfg, opts, room.blocks, policy_version)?;
        std::thread::Builder::new()
            .name("starling-infer".into())
            .spawn(move || scheduler.run())
            .map_err(|e| EngineError::Threads { what: e.to_string() })?;
        let handle =
            Handle { shared, cfg, device, format, dtype, waiting_max, on_gpu, classes, has_adapters, sequence_tokens };
        Ok(Self { handle: Arc::new(handle) })
    }

    /// Queues a request and returns at once; tokens arrive at `sink` as they are drawn.
    ///
    /// `max_tokens` is cut down to what fits behind the prompt.
    ///
    /// # Errors
    /// `EmptyPrompt`, `TokenOutOfRange`, `TooLong`, `InvalidOption` for the request, `Busy` if the queue is full,
    /// `NoRoom`, `Stopped`. The sink is dropped without a call then.
    pub fn generate(&self, req: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        let cfg = &self.handle.cfg;
        req.sampling.validate()?;
        check_tokens(cfg, "prompt", &req.prompt, cfg.max_position_embeddings - 1)?;
        let room = cfg.max_position_embeddings - req.prompt.len();
        let max_tokens = (req.sampling.max_tokens as usize).min(room);
        let GenerateRequest { prompt, sampling, constraint } = req;
        let limit = self.handle.sequence_tokens;
        let (max_tokens, sink): (_, Box<dyn TokenSink>) = match limit.saturating_sub(prompt.len()) {
            0 => return Err(EngineError::NoRoom { limit }),
            fit if fit < max_tokens => (fit, Box::new(Cramped { sink, limit })),
            _ => (max_tokens, sink),
        };
        self.handle.shared.push(Job { prompt, sampling, constraint, max_tokens, sink }, self.handle.waiting_max)
    }

    /// Queues a sequence whose tokens are to be scored, and returns at once. It is computed beside running answers, in
    /// pieces.
    ///
    /// # Errors
    /// `EmptyPrompt`, `TokenOutOfRange`, `TooLong` for the tokens, `Busy` if the queue is full, `NoRoom`, `Stopped`.
    /// The sink is dropped without a call then.
    pub fn score(&self, req: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        let cfg = &self.handle.cfg;
        check_tokens(cfg, "tokens", &req.tokens, cfg.max_position_embeddings)?;
        if req.tokens.len() > self.handle.sequence_tokens {
            return Err(EngineError::NoRoom { limit: self.handle.sequence_tokens });
        }
        let per_token = usize::from(req.top).clamp(1, cfg.vocab_size);
        self.handle.shared.push_score(ScoreJob { tokens: req.tokens, per_token, sink }, self.handle.waiting_max)
    }

    /// Replaces the weights between two decoding steps; running sequences continue with the keys and values they have.
    ///
    /// The copy into the kernels' layout happens on the calling thread (only of the adapters if the base is the same), the
    /// exchange before the engine's next step, and with it the copy to a GPU; requests queued after this call run under
    /// the new weights only.
    ///
    /// # Errors
    /// `Weights` if they do not fit the configuration (nothing changes), `Tensor`, `Stopped`; `Gpu` if the GPU fails.
    pub fn swap_weights(&self, weights: Weights, policy_version: u64) -> Result<(), EngineError> {
        let Handle { cfg, device, format, dtype, .. } = &*self.handle;
        if let Some(why) = device.fault().filter(|_| self.handle.on_gpu) {
            return Err(why.into());
        }
        let prepared = Prepared::next(cfg, &weights, device, *format, *dtype)?;
        self.handle.has_adapters.store(weights.adapters().is_some(), Ordering::Relaxed);
        self.handle.shared.swap(prepared, policy_version)
    }

    /// Whether its GPU has failed: then it answers nothing any more. A new engine on the same device computes on the
    /// processor.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.handle.on_gpu && self.handle.device.fault().is_some()
    }

    /// The counters at this moment.
    #[must_use]
    pub fn stats(&self) -> InferenceStats {
        self.handle.shared.stats()
    }

    /// Its numeric class: engines of one class draw the same tokens from the same weights and seeds. With adapters it
    /// begins with `lora-`, as engines that merge them round differently.
    #[must_use]
    pub fn numeric_class(&self) -> &str {
        &self.handle.classes[usize::from(self.handle.has_adapters.load(Ordering::Relaxed))]
    }

    /// Whether an engine that is started for a job with this `dtype` would have the same numeric class.
    #[must_use]
    pub fn suits(&self, dtype: WeightDtype) -> bool {
        let Handle { device, format, dtype: own, .. } = &*self.handle;
        let class = |dtype| numeric_class(device, *format, dtype);
        *format != WeightFormat::F32 || dtype == *own || class(dtype) == class(*own)
    }

    /// The model's shape.
    #[must_use]
    pub fn config(&self) -> &LlamaConfig {
        &self.handle.cfg
    }
}

fn check_options(opts: &InferenceOptions) -> Result<(), EngineError> {
    let wrong = |field, expected, got: usize| Err(EngineError::InvalidOption { field, expected, got: got.to_string() });
    if !(1..=65_536).contains(&opts.max_batch) {
        return wrong("max_batch", "1 to 65536", opts.max_batch);
    }
    if opts.max_batch_tokens < opts.max_batch {
        return wrong("max_batch_tokens", "at least max_batch", opts.max_batch_tokens);
    }
    if !(1..=1024).contains(&opts.threads) {
        return wrong("threads", "1 to 1024", opts.threads);
    }
    Ok(())
}
