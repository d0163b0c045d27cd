//! A sampler on an unpatched `vllm serve`, which the node starts, watches and ends.
//!
//! `requests` streams completions and scores through `client`, on the routes that `loader` has loaded and probed.
//! The two share the `server`, and a `tenant` for each of its models.

mod adapters;
mod client;
mod draw;
mod error;
mod flags;
mod images;
mod kernels;
mod launch;
mod loader;
mod old_gpus;
mod requests;
mod server;
mod slots;
mod tenant;

pub use error::SamplerError;
pub use flags::VllmFlags;
pub use kernels::WHEEL_CUDA;
pub(crate) use launch::lora_rank;
pub use old_gpus::{HeadsTooLarge, check_gpus};

use crate::{Batch, ModelDir, Placement, Python};
use client::Client;
use draw::Draws;
use launch::Directories;
use loader::{Checked, Loader};
use parking_lot::Mutex;
use requests::{Completion, Requests};
use server::Server;
use starling_checkpoint::ModelShape;
use starling_compute::memory::LEAST_TOKENS;
use starling_compute::{
    EngineError, GenerateRequest, InferenceStats, PromptImages, ScoreRequest, ScoreSink, TokenSink, Vision,
    check_token_ids,
};
use starling_protocol::image::Image;
use starling_protocol::job::WeightDtype;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tenant::Tenant;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

#[derive(Clone, Debug)]
pub struct SamplerOptions {
    pub python: Python,
    /// Several processes divide the model by tensor parallelism.
    pub placement: Placement,
    /// It must hold one sequence of `context_len` tokens.
    pub memory: SamplerMemory,
    /// Tokens of the longest sequence. Longer ones within the model's context end with [`EngineError::NoRoom`].
    pub context_len: usize,
    /// For each of its sequences up to 16 further requests wait.
    pub batch: Batch,
    /// The highest rank of adapters that a swap may bring; 0 for none.
    pub max_lora_rank: u32,
    /// The adapters that a batch may mix: at least two.
    pub adapter_slots: u32,
    /// Cancelling it ends vLLM, also during its start.
    pub retired: CancellationToken,
    /// Whether it may [sleep](VllmProcess::sleep).
    pub sleeps: bool,
    pub flags: VllmFlags,
}

/// What each of vLLM's processes may take.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SamplerMemory {
    /// A KV cache of so many bytes.
    KvCache(u64),
    /// This share of its GPU. vLLM measures what is left for the KV cache, and how long a context that holds, if
    /// `context_len` is less than the model's.
    Share(f64),
}

impl SamplerOptions {
    /// The options to try after vLLM has refused these for lack of memory; `None` if nothing useful is left.
    pub(crate) fn smaller(&self, why: &SamplerError) -> Option<Self> {
        let is_taken = why.to_string().contains(error::GPU_TAKEN);
        let Batch { sequences, pass_tokens } = self.batch;
        let memory = match self.memory {
            SamplerMemory::KvCache(bytes) => SamplerMemory::KvCache(bytes / 4 * 3),
            // Another program may have taken some of the GPU since the node measured it.
            SamplerMemory::Share(share) => SamplerMemory::Share(if is_taken { 0.85 * share } else { share }),
        };
        let (batch, context_len) =
            (Batch { sequences: sequences.div_ceil(4), pass_tokens: (pass_tokens / 2).max(256) }, self.context_len / 2);
        (context_len >= LEAST_TOKENS).then(|| Self { memory, context_len, batch, ..self.clone() })
    }

    /// The placeholder of an image, if vLLM is to take images.
    pub(crate) fn image_token(&self, model: &ModelDir) -> Option<u32> {
        model.image_token().filter(|_| !self.flags.exclude_images())
    }

    fn measures_context(&self, shape: &ModelShape) -> bool {
        matches!(self.memory, SamplerMemory::Share(_)) && self.context_len < shape.context_len
    }
}

/// How long vLLM may take before it counts as failed.
#[derive(Clone, Copy, Debug)]
pub struct SamplerTimeouts {
    /// Until it listens. The first start on a GPU compiles kernels, and may go on while their cache grows.
    pub start: Duration,
    /// For each call that loads, probes, sleeps or wakes.
    pub load: Duration,
    /// Without a computed token, while it has requests.
    pub stall: Duration,
}

impl Default for SamplerTimeouts {
    fn default() -> Self {
        Self { start: Duration::from_mins(30), load: Duration::from_mins(10), stall: Duration::from_mins(2) }
    }
}

/// One version of a model.
#[derive(Clone)]
pub struct SamplerWeights {
    pub base: Arc<ModelDir>,
    /// As a trainer publishes them.
    pub adapters: Option<Arc<[u8]>>,
}

impl std::fmt::Debug for SamplerWeights {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SamplerWeights").field("base", &self.base.path()).finish_non_exhaustive()
    }
}

/// Ends vLLM and the runtime without waiting for either, so that it may be dropped on an async thread.
#[derive(Debug)]
struct Owner {
    server: Arc<Server>,
    runtime: Option<Runtime>,
    directories: Directories,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.server.stop();
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// One vLLM, which serves models that differ only in their adapters. It ends when it is dropped.
///
/// Its methods block, and must not be called from async code.
#[derive(Debug)]
pub struct VllmProcess {
    owner: Owner,
    runtime: Handle,
    loader: Mutex<Loader>,
    shape: ModelShape,
    batch: Batch,
    image_token: Option<u32>,
    context_len: usize,
    name: String,
    numeric_class: String,
}

/// One model in a [`VllmProcess`]. Dropping it ends its running requests with [`EngineError::Stopped`].
///
/// `start` and `swap_weights` block, and must not be called from async code.
#[derive(Debug)]
pub struct VllmSampler {
    process: Arc<VllmProcess>,
    requests: Arc<Requests>,
    version: AtomicU64,
}

impl Drop for VllmSampler {
    fn drop(&mut self) {
        self.requests.tenant.leave(None);
    }
}

impl VllmProcess {
    /// Serves a further model on the same base (by [`Arc::ptr_eq`]), once its probe has passed.
    ///
    /// # Errors
    /// As [`VllmSampler::swap_weights`].
    pub fn add(self: &Arc<Self>, weights: &SamplerWeights, version: u64) -> Result<VllmSampler, SamplerError> {
        self.add_checked(Checked::new(weights)?, version)
    }

    fn add_checked(self: &Arc<Self>, first: Checked, version: u64) -> Result<VllmSampler, SamplerError> {
        let mut loader = self.loader.lock();
        let tenant = Arc::new(Tenant::new(self.owner.server.clone()));
        let vocabulary = self.owner.directories.files().join("vocabulary.json");
        let requests =
            Requests::new(tenant.clone(), self.batch.sequences, self.batch.pass_tokens, vocabulary, self.image_token);
        let sampler = VllmSampler { process: self.clone(), requests: Arc::new(requests), version: version.into() };
        loader.swap(&tenant, first, version).map(|()| sampler)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.owner.server.stopped.is_cancelled()
    }

    /// Frees the GPU: the weights move to main memory, and the KV cache is dropped. Requests wait until [`Self::wake`].
    ///
    /// # Errors
    /// `Refused` without [`SamplerOptions::sleeps`]; otherwise the sampler has failed.
    pub fn sleep(&self) -> Result<(), SamplerError> {
        self.loader.lock().sleep()
    }

    /// Takes the GPU again, whose memory must be free, and serves once the probe has passed.
    ///
    /// # Errors
    /// The sampler has failed.
    pub fn wake(&self) -> Result<(), SamplerError> {
        self.loader.lock().wake()
    }
}

impl VllmSampler {
    /// Starts vLLM, and returns once it serves and the probe has passed. `max_lora_rank` is raised to the rank of the
    /// adapters in `weights`.
    ///
    /// # Errors
    /// [`SamplerError`]; no process is left.
    pub fn start(options: SamplerOptions, weights: &SamplerWeights, version: u64) -> Result<Self, SamplerError> {
        let mut timeouts = SamplerTimeouts::default();
        if options.placement.devices.is_cpu() {
            // One forward pass over a batch of prompts or images can take a CPU minutes.
            timeouts.stall *= 10;
        }
        Self::start_with(options, timeouts, weights, version)
    }

    /// [`VllmSampler::start`] with other timeouts.
    ///
    /// # Errors
    /// As there.
    pub fn start_with(
        mut options: SamplerOptions,
        timeouts: SamplerTimeouts,
        weights: &SamplerWeights,
        version: u64,
    ) -> Result<Self, SamplerError> {
        let (first, shape) = (Checked::new(weights)?, weights.base.shape().clone());
        options.max_lora_rank = lora_rank(options.max_lora_rank.max(first.rank()));
        options.context_len = options.context_len.min(shape.context_len);
        if !(1..=65_536).contains(&options.batch.sequences) {
            return Err(SamplerError::refused("sequences", "1 to 65536", options.batch.sequences));
        }
        if options.context_len < 2 {
            return Err(SamplerError::refused("context_len", "at least 2", options.context_len));
        }
        if options.max_lora_rank > 0
            && !options.placement.devices.is_cpu()
            && options.placement.dtype == WeightDtype::F32
        {
            return Err(SamplerError::refused(
                "--engine-dtype",
                "bf16, as vLLM has no adapters in f32 on a GPU",
                "f32",
            ));
        }
        let directories = Directories::create(&options.python.scratch())?;
        let client = Client::new(directories.socket())?;
        let server = Arc::new(Server::new(
            client,
            launch::spawn(&options, &weights.base, &first.shapes, &directories)?,
            &options,
        ));
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("starling-vllm").enable_all().build()?;
        let handle = runtime.handle().clone();
        let owner = Owner { server: server.clone(), runtime: Some(runtime), directories };
        let watched = server.clone();
        handle.spawn(async move { tokio::join!(watched.watch(timeouts.stall), watched.follow_metrics()) });
        let release = handle.block_on(listening(&server, timeouts.start, &options.python.home()))?;
        if !options.placement.devices.is_cpu() {
            let measured =
                handle.block_on(server.client.max_model_len()).map_err(|error| server.fail(error))?.saturating_sub(1);
            if measured < LEAST_TOKENS.min(options.context_len) {
                return Err(
                    server.fail(format_args!("vLLM has room for a context of only {measured} tokens in its KV cache"))
                );
            }
            options.context_len = measured.min(shape.context_len);
        }

        let files = owner.directories.files().to_owned();
        let process = VllmProcess {
            owner,
            shape,
            batch: options.batch,
            image_token: options.image_token(&weights.base),
            context_len: options.context_len,
            name: format!("vllm {release}"),
            numeric_class: numeric_class(&release, &options),
            loader: Mutex::new(Loader::start(server, handle.clone(), options, timeouts.load, files, &first)?),
            runtime: handle,
        };
        Arc::new(process).add_checked(first, version)
    }

    /// Queues a request and returns at once; tokens arrive at `sink` as they are drawn. `max_tokens` is cut down to what
    /// fits behind the prompt.
    ///
    /// # Errors
    /// As the built-in engine's `InferenceEngine::generate`.
    pub fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.generate_with(request, PromptImages::new(), sink)
    }

    /// Whether it serves as [`Vision`].
    #[must_use]
    pub fn takes_images(&self) -> bool {
        self.requests.image_token.is_some()
    }

    /// Queues a sequence whose tokens are to be scored, and returns at once.
    ///
    /// # Errors
    /// As the built-in engine's `InferenceEngine::score`.
    pub fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        check_token_ids(self.process.shape.vocab_size, "tokens", &request.tokens, self.process.shape.context_len)?;
        if request.tokens.len() > self.process.context_len {
            return Err(EngineError::NoRoom { limit: self.process.context_len });
        }
        let top = usize::from(request.top).clamp(1, self.process.shape.vocab_size);
        let caller = self.requests.admit(sink, |sink| sink.finish(Err(EngineError::Stopped)))?;
        let requests = self.requests.clone();
        self.process.runtime.spawn(async move { requests.score(request, top, caller).await });
        Ok(())
    }

    /// Replaces the weights; requests that are queued after this call get only the new ones.
    ///
    /// With the same base (by [`Arc::ptr_eq`]) nothing pauses, and running completions keep their version until the
    /// swap after this one. With another base they wait for the reload, and continue with the new version. During sleep
    /// the weights are loaded on waking.
    ///
    /// # Errors
    /// Files that cannot be read and adapters that do not fit their base change nothing. After all other errors the
    /// sampler has [failed](Self::failure), also where a new one could load these weights: with a higher rank, other
    /// tensors or another configuration, or with another base than its process's other models have. Those go on.
    pub fn swap_weights(&self, weights: &SamplerWeights, version: u64) -> Result<(), SamplerError> {
        let next = Checked::new(weights)?;
        let mut loader = self.process.loader.lock();
        loader.swap(&self.requests.tenant, next, version)?;
        self.version.store(version, Relaxed);
        Ok(())
    }

    /// The process that serves it, to which further models can be added.
    #[must_use]
    pub fn process(&self) -> &Arc<VllmProcess> {
        &self.process
    }

    /// Why it serves no more, with vLLM's last lines. Its requests have ended with a retryable error.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.requests.tenant.failure()
    }

    pub(crate) fn shares_process(&self) -> bool {
        self.requests.tenant.has_neighbours()
    }

    /// Tokens of the longest sequence that it takes.
    #[must_use]
    pub fn context_len(&self) -> usize {
        self.process.context_len
    }

    /// Such as `vllm 0.35.0`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.process.name
    }

    /// Such as `vllm-0.35-cuda-bf16`. Samplers of one class agree up to rounding, not bit for bit.
    #[must_use]
    pub fn numeric_class(&self) -> &str {
        &self.process.numeric_class
    }

    /// The counters at this moment. Those of prompts and of the KV cache are the process's, and up to a second old.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts that Prometheus has as floats")]
    pub fn stats(&self) -> InferenceStats {
        let (metrics, running) = (*self.process.owner.server.metrics.lock(), self.requests.running.load(Relaxed));
        InferenceStats {
            running,
            waiting: self.requests.len().saturating_sub(running),
            generated_tokens: self.requests.generated_tokens.load(Relaxed),
            prompt_tokens: (metrics.prompt_tokens - metrics.cached_tokens) as u64,
            cached_tokens: metrics.cached_tokens as u64,
            cache_used: (metrics.cache_used * 1000.0) as usize,
            policy_version: self.version.load(Relaxed),
        }
    }
}

impl Vision for VllmSampler {
    fn expand(&self, image: Arc<Image>) -> oneshot::Receiver<Result<Vec<u32>, EngineError>> {
        let ((mut done, tokens), requests) = (oneshot::channel(), self.requests.clone());
        self.process.runtime.spawn(async move {
            tokio::select! {
                result = requests.expand(&image) => drop(done.send(result)),
                () = done.closed() => {}
            }
        });
        tokens
    }

    fn generate_with(
        &self,
        request: GenerateRequest,
        images: PromptImages,
        sink: Box<dyn TokenSink>,
    ) -> Result<(), EngineError> {
        let GenerateRequest { prompt, sampling, constraint } = request;
        let wanted = prompt.len().saturating_add(sampling.max_tokens as usize).min(self.process.shape.context_len);
        let draws = Draws::new(sampling, prompt.len(), constraint.is_some(), self.process.shape.vocab_size)?;
        check_token_ids(self.process.shape.vocab_size, "prompt", &prompt, self.process.shape.context_len - 1)?;
        if prompt.len() >= self.process.context_len {
            return Err(EngineError::NoRoom { limit: self.process.context_len });
        }
        let end = wanted.min(self.process.context_len);
        let completion = Completion { tokens: prompt, images, end, is_cramped: end < wanted, draws, constraint };
        let caller = self.requests.admit(sink, |sink| sink.finish(Err(EngineError::Stopped)))?;
        let requests = self.requests.clone();
        self.process.runtime.spawn(async move { requests.generate(completion, caller).await });
        Ok(())
    }
}

/// Waits until vLLM responds, and returns its release.
async fn listening(server: &Server, limit: Duration, caches: &std::path::Path) -> Result<String, SamplerError> {
    let started = Instant::now();
    let (mut measured, mut cached_bytes, mut is_compiling) = (started, None, false);
    loop {
        if let Ok(release) = server.client.version().await {
            return Ok(release);
        }
        if measured.elapsed() > limit / 6 {
            let len_bytes = crate::install::len_bytes(caches);
            is_compiling = cached_bytes.replace(len_bytes).is_some_and(|before| len_bytes > before);
            measured = Instant::now();
        }
        if server.stopped.is_cancelled() || started.elapsed() > limit && !is_compiling {
            return Err(server.fail(format_args!("vLLM did not start in {limit:?}")));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn numeric_class(release: &str, SamplerOptions { placement, flags, .. }: &SamplerOptions) -> String {
    let minor = release.split('.').take(2).collect::<Vec<_>>().join(".");
    let device = if placement.devices.is_cpu() { "cpu" } else { "cuda" };
    let dtype = match placement.dtype {
        _ if flags.0.iter().any(|flag| flag == kernels::FLOAT16) => "f16",
        WeightDtype::Bf16 => "bf16",
        WeightDtype::F32 => "f32",
    };
    format!("vllm-{minor}-{device}-{dtype}")
}
