//! Modelled devices: engines and trainers whose results are hashes and whose work takes virtual time.
//!
//! They share these properties with real devices: tokens follow from weights and prompt; sequences share the device; a
//! step's weights follow from the weights before it and from every sample; the optimizer's state counts its steps.

use super::checks::{CLAIMED_LOGPROB, Checker, PICKED};
use super::gpu::Gpu;
use super::liar::Lies;
use super::recorder::Recorder;
use super::watermark::Watermark;
use crate::event::{Event, NodeIx};
use crate::scenario::{Device, Lie};
use crate::throughput::Work;
use parking_lot::Mutex;
use starling_compute::{
    Capabilities, Compute, ComputeError, Engine, EngineError, FinishReason, GenerateRequest, ModelSize, ModelWeights,
    Outlook, PromptImages, Sample, SampledToken, Saved, SharingTrainer, SmallFiles, StepInput, StepReport, StepTrainer,
    Stepped, TokenSink, TrainerStart, TrainingMemory, Vision,
};
use starling_core::runtime::spawn;
use starling_memory_network::STAND_IN_LEN_BYTES;
use starling_protocol::image::Image;
use starling_protocol::job::TrainerSpec;
use starling_protocol::manifest::{FileList, Manifest};
use starling_protocol::wire::Delay;
use starling_protocol::{Hash, ModelName, PolicyVersion};
use starling_storage::files::FilesWriter;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// Number of requests, waiting or running, at which new ones are refused, as on a real engine.
const QUEUE_MAX: usize = 1024;
/// Number of token ids.
const VOCABULARY: u32 = 256;
/// Tokens of the steps by which devices are measured; those of a job have more.
const MEASURED_TOKENS: usize = 256;
/// Memory that a trainer reports.
const TRAINER_GIB: u64 = 4;
/// Most tokens that come together if they are faster than the clock ticks.
const BURST_MAX: u32 = 8;

/// Factor by which a device is slow; 1 is the speed of its class. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Slowness(Arc<AtomicU64>);

impl Slowness {
    pub(crate) fn none() -> Self {
        Self(Arc::new(AtomicU64::new(1.0_f64.to_bits())))
    }
    pub(crate) fn set(&self, factor: f64) {
        self.0.store(factor.to_bits(), Ordering::Relaxed);
    }
    fn stretch(&self, d: Duration) -> Duration {
        d.mul_f64(self.factor())
    }
    fn factor(&self) -> f64 {
        f64::from_bits(self.0.load(Ordering::Relaxed))
    }
}

/// A node's device.
#[derive(Clone, Debug)]
pub(crate) struct SimCompute {
    pub(crate) node: NodeIx,
    pub(crate) device: Device,
    pub(crate) slowness: Slowness,
    pub(crate) gpu: Option<Arc<Gpu>>,
    pub(crate) adapter_mib: u32,
    /// Whether it seems to take no time for the short steps by which devices are measured.
    pub(crate) boasts: bool,
    /// Whether the jobs check strangers.
    pub(crate) checks: bool,
    /// The lies of a stranger whose tokens are checked; `None` for other nodes.
    pub(crate) as_volunteer: Option<Vec<Arc<Lies>>>,
    pub(crate) recorder: Recorder,
}

/// `config.json` of a simulated model: it holds the model's name, so that events can name the model.
pub(crate) fn config_of(model: &ModelName) -> Vec<u8> {
    serde_json::json!({ "simulated": model }).to_string().into_bytes()
}

/// The first file of a simulated model's weights; any others stand in for adapters.
pub(crate) const WEIGHTS_FILE: &str = "model.safetensors";

/// The hash by which a log must name weights with these bytes.
pub(crate) fn hash_of_weights(bytes: &[u8]) -> Hash {
    FileList { files: [(WEIGHTS_FILE.to_owned(), Manifest::of(bytes))].into() }.encode().1.hash
}

fn model_of(config: &[u8]) -> Result<ModelName, Box<dyn std::error::Error + Send + Sync>> {
    let value: serde_json::Value = serde_json::from_slice(config).map_err(|e| format!("config.json: {e}"))?;
    let name = value["simulated"].as_str().ok_or("config.json: field `simulated`: missing")?;
    Ok(ModelName::new(name)?)
}

/// When an engine or a trainer works: a built-in one at once and for ever.
#[derive(Clone, Copy)]
pub(super) struct Life {
    pub(super) ready_at: Instant,
    dies_at: Option<Instant>,
}

impl Life {
    fn begin(device: &Device) -> Self {
        let (now, external) = (Instant::now(), device.external);
        let ready_at = now + Duration::from_millis(external.map_or(0, |e| e.start_ms));
        Self { ready_at, dies_at: external.map(|e| now + Duration::from_secs(e.lifetime_s)) }
    }

    fn is_over(self) -> bool {
        self.dies_at.is_some_and(|at| at <= Instant::now())
    }
}

impl Compute for SimCompute {
    fn capabilities(&self) -> Capabilities {
        let external = self.device.external.is_some();
        Capabilities {
            reloads_in_place: external,
            needs_all_files: external,
            needs_supervision: external,
            ..Capabilities::default()
        }
    }

    fn start_engine(
        &self,
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        _: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        let engine = SimEngine {
            compute: self.clone(),
            model: model_of(&files["config.json"]).map_err(ComputeError::External)?,
            weights: Arc::new(Mutex::new((hash_of_weights(weights.base.first()), version))),
            queue: Arc::default(),
            life: Arc::new(Mutex::new(Life::begin(&self.device))),
        };
        engine.record_served(weights);
        Ok(Arc::new(engine))
    }

    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        let model = model_of(config).map_err(ComputeError::External)?;
        let TrainerStart { weights, optimizer_state, .. } = start;
        let steps = match optimizer_state.map(|state| <[u8; 8]>::try_from(state.first())) {
            None => 0,
            Some(Ok(bytes)) => u64::from_le_bytes(bytes),
            Some(Err(_)) => return Err(ComputeError::External("optimizer state: expected 8 bytes".into())),
        };
        let checker = Checker::new(spec);
        let inner = Arc::new(Mutex::new(TrainerState { weights: weights.base.first().to_vec(), steps, checker }));
        Ok(Box::new(SimTrainer { compute: self.clone(), model, inner, life: Life::begin(&self.device) }))
    }

    fn can_share_steps(&self, _spec: &TrainerSpec) -> bool {
        self.adapter_mib > 0 && self.gpu.is_some()
    }

    fn training_memory(&self, model: ModelSize<'_>, _spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        model_of(model.config).map_err(ComputeError::External)?;
        let gib = |n: u64| n << 30;
        Ok(TrainingMemory { needed_bytes: gib(TRAINER_GIB), free_bytes: Some(gib(self.device.memory_gib)) })
    }
}

struct SimEngine {
    compute: SimCompute,
    model: ModelName,
    weights: Arc<Mutex<(Hash, PolicyVersion)>>,
    queue: Arc<AtomicUsize>,
    life: Arc<Mutex<Life>>,
}

impl SimEngine {
    fn weights(&self) -> (Hash, PolicyVersion) {
        *self.weights.lock()
    }
    fn record_served(&self, loaded: &ModelWeights) {
        let files = loaded.base.files.iter().map(|(name, file)| (name.clone(), Manifest::of(file.bytes()))).collect();
        let (weights, (_, version)) = (FileList { files }.encode().1.hash, self.weights());
        self.compute.gpu.iter().for_each(|gpu| gpu.clear_cache());
        let (node, model) = (self.compute.node, self.model.clone());
        self.compute.recorder.record(Event::Served { node, model, version, weights });
    }
}

/// Counts a sequence while it lives.
struct Queued(Arc<AtomicUsize>);

impl Drop for Queued {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Vision for SimEngine {
    fn expand(&self, _image: Arc<Image>) -> oneshot::Receiver<Result<Vec<u32>, EngineError>> {
        let (answer, tokens) = oneshot::channel();
        drop(answer.send(Ok(vec![0; 16])));
        tokens
    }

    fn generate_with(
        &self,
        request: GenerateRequest,
        _images: PromptImages,
        sink: Box<dyn TokenSink>,
    ) -> Result<(), EngineError> {
        self.generate(request, sink)
    }
}

impl Engine for SimEngine {
    fn vision(&self) -> Option<&dyn Vision> {
        Some(self)
    }

    fn generate(&self, request: GenerateRequest, mut sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        if request.prompt.is_empty() {
            return Err(EngineError::EmptyPrompt);
        }
        let waiting = self.queue.load(Ordering::Relaxed);
        if waiting >= QUEUE_MAX {
            return Err(EngineError::Busy { waiting, limit: QUEUE_MAX });
        }
        if self.compute.as_volunteer.is_some() && request.sampling.top_k > 0 {
            self.compute.recorder.record(Event::AskedUncheckable { node: self.compute.node });
        }
        self.queue.fetch_add(1, Ordering::Relaxed);
        let queued = Queued(self.queue.clone());
        let (served, watermark) = (self.weights.clone(), Watermark::of(&self.model));
        let (compute, queue, life) = (self.compute.clone(), self.queue.clone(), self.life.clone());
        drop(spawn(async move {
            let _queued = queued;
            let chance = (request.sampling.seed % 1000) as f64 / 1000.0;
            let picks = compute.as_volunteer.iter().flatten().any(|lies| lies.should_lie(Lie::PickTokens, chance));
            let max = request.sampling.max_tokens;
            let mut n = 0;
            let mut sequence = None;
            if let Some(gpu) = &compute.gpu {
                let Some((admitted, computed)) = gpu.admit(&request, &mut *sink).await else { return };
                compute.recorder.meter(|meter, _| meter.prefill_computed += computed as u64);
                sequence = Some(admitted);
            }
            let draws_after = |sampled: u32| {
                let (weights, version) = *served.lock();
                let mut draws = Draws::new(weights, request.sampling.seed, &request.prompt, request.sampling.drawn);
                draws.skip(sampled);
                (draws, version)
            };
            let (mut draws, mut version) = draws_after(0);
            // vLLM keeps the former adapters for one more version. A volunteer's engine may not.
            let kept_versions = u64::from(!request.sampling.recomputes_after_swap);
            while n < max {
                let life = *life.lock();
                if life.is_over() {
                    return sink.finish(Err(EngineError::Stopped));
                }
                if Instant::now() < life.ready_at {
                    if !sink.progress(Delay::Loading) {
                        return;
                    }
                    sleep_until(life.ready_at.min(Instant::now() + Duration::from_secs(1))).await;
                    continue;
                }
                let since = compute.recorder.now();
                let burst = if let Some(sequence) = &mut sequence {
                    let needs_new_weights = served.lock().1.steps() > version.steps() + kept_versions;
                    if let Some(computed) = sequence.recompute(needs_new_weights) {
                        compute.recorder.meter(|meter, _| meter.prefill_computed += computed as u64);
                        (draws, version) = draws_after(n);
                    }
                    match sequence.burst(max - n, compute.slowness.factor()).await {
                        Ok(burst) => burst,
                        Err(delay) if sink.progress(delay) => continue,
                        Err(_) => return,
                    }
                } else {
                    let share = queue.load(Ordering::Relaxed).max(1) as f64 / f64::from(compute.device.tokens_per_s);
                    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "clamped")]
                    let burst = (0.004 / share).clamp(1.0, f64::from(BURST_MAX)) as u32;
                    sleep(compute.slowness.stretch(Duration::from_secs_f64(share * f64::from(burst)))).await;
                    burst
                };
                compute.recorder.meter(|meter, now| {
                    meter.note_busy(compute.node, Work::Generation, since..now);
                    *meter.sampled.entry(compute.node).or_default() += u64::from(burst.min(max - n));
                });
                for _ in 0..burst.min(max - n) {
                    n += 1;
                    let mut token = draws.next(version);
                    token.logprob = watermark.put_on(token.logprob);
                    token.sampling_logprob = token.logprob;
                    if compute.as_volunteer.is_some() {
                        (token.logprob, token.sampling_logprob) = (CLAIMED_LOGPROB, CLAIMED_LOGPROB);
                        token.id = if picks && n == max { PICKED } else { token.id };
                    }
                    sequence.iter_mut().for_each(|sequence| sequence.tokens.push(token.id));
                    if !sink.token(token) {
                        return;
                    }
                }
            }
            sink.finish(Ok(FinishReason::Length));
        }));
        Ok(())
    }

    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        *self.weights.lock() = (hash_of_weights(weights.base.first()), version);
        self.record_served(weights);
        if let Some(external) = self.compute.device.external {
            let mut life = self.life.lock();
            life.ready_at = life.ready_at.max(Instant::now() + Duration::from_millis(external.reload_ms));
        }
        Ok(())
    }

    fn shares_device_with_trainer(&self) -> bool {
        self.compute.gpu.is_some()
    }

    fn failure(&self) -> Option<String> {
        self.life.lock().is_over().then(|| "its process has ended".into())
    }

    fn queue(&self) -> usize {
        self.queue.load(Ordering::Relaxed)
    }
}

/// Draws tokens that follow from weights, prompt and seed.
pub(super) struct Draws {
    reader: blake3::OutputReader,
}

impl Draws {
    pub(super) fn new(weights: Hash, seed: u64, prompt: &[u32], drawn: u32) -> Self {
        let mut h = blake3::Hasher::new();
        h.update(&weights.0);
        h.update(&seed.to_le_bytes());
        // An answer that another server began continues with the draws that would have come next.
        let drawn = drawn as usize;
        for id in &prompt[..prompt.len().saturating_sub(drawn)] {
            h.update(&id.to_le_bytes());
        }
        let mut reader = h.finalize_xof();
        reader.set_position(4 * drawn as u64);
        Self { reader }
    }
    fn skip(&mut self, tokens: u32) {
        self.reader.set_position(self.reader.position() + 4 * u64::from(tokens));
    }
    pub(super) fn next(&mut self, version: PolicyVersion) -> SampledToken {
        let mut bytes = [0; 4];
        self.reader.fill(&mut bytes);
        let logprob = -0.05 - f32::from(bytes[3]) / 64.0;
        let id = u32::from(bytes[0]) % VOCABULARY;
        SampledToken {
            id,
            logprob,
            sampling_logprob: logprob,
            masked_logprob: None,
            policy_version: version.0,
            forced: false,
            top: Vec::new(),
        }
    }
}

pub(super) struct TrainerState {
    pub(super) weights: Vec<u8>,
    steps: u64,
    pub(super) checker: Checker,
}

#[derive(Clone)]
pub(super) struct SimTrainer {
    pub(super) compute: SimCompute,
    model: ModelName,
    pub(super) inner: Arc<Mutex<TrainerState>>,
    pub(super) life: Life,
}

impl SimTrainer {
    /// Takes the time that the gradient of `samples` needs.
    pub(super) async fn take_time(&self, samples: &[Sample]) -> Result<(), ComputeError> {
        let Self { compute, life, model, .. } = self;
        if let tokens @ 1.. = Watermark::of(model).foreign_in(samples) {
            compute.recorder.record(Event::TrainedOnForeign { node: compute.node, model: model.clone(), tokens });
        }
        if Instant::now() < life.ready_at {
            sleep_until(life.ready_at).await;
        }
        let tokens: usize = samples.iter().map(|s| s.tokens.len()).sum();
        let takes_ms = if compute.boasts && tokens <= MEASURED_TOKENS { 1 } else { compute.device.train_ms };
        let since = compute.recorder.now();
        match &compute.gpu {
            Some(gpu) => gpu.train(samples, compute.slowness.factor()).await,
            None => sleep(compute.slowness.stretch(Duration::from_millis(takes_ms))).await,
        }
        if samples.iter().any(|sample| sample.episode.is_some()) {
            compute.recorder.meter(|meter, now| meter.note_busy(compute.node, Work::Training, since..now));
        }
        if life.is_over() { Err(ComputeError::TrainerLost("its process has ended".into())) } else { Ok(()) }
    }

    /// Makes new weights that follow from the old ones and from `gradient`. `checked` is the checker's report.
    pub(super) fn update(&self, gradient: &[u8], trained_tokens: u64, checked: Option<StepReport>) -> Stepped {
        let mut state = self.inner.lock();
        if let Some(report) = checked.as_ref().filter(|_| self.compute.checks) {
            let tokens =
                |is_refused| report.checks.iter().filter(|c| c.is_refused == is_refused).map(|c| c.margins.len()).sum();
            self.compute.recorder.record(Event::Trained {
                node: self.compute.node,
                tokens: report.trained_tokens,
                passed: tokens(false),
                refused: tokens(true),
                is_poisoned: state.checker.is_poisoned,
            });
        }
        state.steps += 1;
        // A step changes some of the bytes, as a small update of weights does.
        let mut new = vec![0; state.weights.len().min(4096)];
        blake3::Hasher::new().update(&state.weights).update(gradient).finalize_xof().fill(&mut new);
        state.weights[..new.len()].copy_from_slice(&new);
        let checks = checked.map(|report| report.checks).unwrap_or_default();
        Stepped {
            adapters: None,
            report: StepReport { trained_tokens, changed: true, checks, ..StepReport::default() },
        }
    }

    async fn step_alone(self, input: StepInput) -> Result<Stepped, ComputeError> {
        // The short steps by which a device is measured take no turn.
        let takes_turn = self.compute.adapter_mib > 0 && input.samples.iter().any(|sample| sample.episode.is_some());
        if let Some(gpu) = self.compute.gpu.as_ref().filter(|_| takes_turn) {
            gpu.take_turn().await;
        }
        self.take_time(&input.samples).await?;
        if input.samples.iter().flat_map(|sample| &sample.images).any(|span| !input.images.contains_key(&span.image)) {
            return Err(ComputeError::External("an image of the batch is missing".into()));
        }
        let checked = self.compute.checks.then(|| {
            let TrainerState { weights, checker, .. } = &mut *self.inner.lock();
            checker.step(hash_of_weights(weights), &input.samples)
        });
        let checked = checked.transpose().map_err(|why| ComputeError::External(why.into()))?;
        // Devices round differently, so two branches never reach the same weights, even from the same episodes.
        let mut gradient = self.compute.node.0.to_le_bytes().to_vec();
        for s in &input.samples {
            gradient.extend([s.advantage].iter().chain(&s.token_advantages).flat_map(|a| a.to_le_bytes()));
            gradient.extend(s.tokens.iter().flat_map(|id| id.to_le_bytes()));
        }
        Ok(self.update(&gradient, input.samples.iter().flat_map(Sample::trained).count() as u64, checked))
    }
}

impl StepTrainer for SimTrainer {
    fn step(&self, input: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        let (answer, done) = oneshot::channel();
        let trainer = self.clone();
        drop(spawn(async move { drop(answer.send(trainer.step_alone(input).await)) }));
        done
    }

    fn sharing(&self) -> Option<&dyn SharingTrainer> {
        Some(self)
    }

    fn save(&self, part: Saved, mut writer: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
        let state = self.inner.lock();
        let (name, bytes) = match part {
            Saved::Weights => (WEIGHTS_FILE, &state.weights[..]),
            Saved::OptimizerState => ("optimizer.safetensors", &state.steps.to_le_bytes()[..]),
        };
        let mut write =
            |name: &str, bytes: &[u8]| writer.begin(name, bytes.len() as u64).and_then(|()| writer.append(bytes));
        let mut written = write(name, bytes);
        if matches!(part, Saved::Weights) && self.compute.adapter_mib > 0 {
            let (mut random, mut chunk) = (blake3::Hasher::new().update(bytes).finalize_xof(), [0; STAND_IN_LEN_BYTES]);
            for i in 0..self.compute.adapter_mib {
                random.fill(&mut chunk);
                // With new names there is no delta to the version before.
                written = written.and_then(|()| write(&format!("stand-in-{}-{i}", Hash::of(&chunk).short()), &chunk));
            }
        }
        let (answer, done) = oneshot::channel();
        let _received = answer.send(written.map(|()| writer).map_err(|e| ComputeError::External(e.into())));
        done
    }
}
