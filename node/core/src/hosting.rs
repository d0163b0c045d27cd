//! Models that this node serves: weights follow the committed version, generation streams are answered.

mod following;
mod scoring;
mod strangers;

use crate::blobs::{BlobError, Blobs};
use crate::compute::{Compute, ComputeError, DevicePermit, Engine, measure};
use crate::constraints::Constraints;
use crate::pause::PAUSED;
use crate::runtime::{Stopped, blocking, spawn};
use crate::services::Services;
use crate::transport::{FrameRecv, FrameSend};
use crate::watch;
use following::Duty;
use parking_lot::Mutex;
use starling_engine::device::UnusedGpu;
use starling_engine::{
    EngineError, FinishReason as EngineFinish, GenerateRequest, InferenceStats, SampledToken, SamplingParams, TokenSink,
};
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::ModelState;
use starling_protocol::job::TrainerSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::{Fitness, HostedModel};
use starling_protocol::rollout::{Draw, FinishReason, Receipt, Sampled};
use starling_protocol::signed::Signer;
use starling_protocol::wire::{Generate, GenerateControl, GenerateFrame, TokenFrame};
use starling_protocol::{EpisodeId, ModelName, NodeId, PolicyVersion};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::{RwLock, mpsc};

/// How long after the last token a caller may still cut the turn short.
const STOP_AFTER_END: std::time::Duration = std::time::Duration::from_secs(5);
/// Most alternatives reported for one token.
const TOP_LOGPROBS_MAX: u8 = 20;
/// How often a node that may or may not have to serve a model looks at the live nodes.
const LOOK_EVERY: std::time::Duration = std::time::Duration::from_secs(1);

/// A model cannot be served here yet.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// A file of the model is missing or wrong.
    #[error("model file {file}: {reason}")]
    File {
        file: &'static str,
        /// What was expected of the file, and what came.
        reason: String,
    },
    /// Weights or files could not be fetched.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// The engine refused the weights or the configuration.
    #[error("engine: {0}")]
    Engine(ComputeError),
    /// The node ends.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A served model: its engine, and what its receipts need.
#[derive(Clone)]
struct Hosted {
    engine: Arc<dyn Engine>,
    config: Arc<Vec<u8>>,
    version: PolicyVersion,
    fitness: Fitness,
    constraints: Arc<Constraints>,
}

/// All models that this node serves.
pub struct Hosting {
    blobs: Blobs,
    signer: Arc<dyn Signer>,
    compute: Arc<dyn Compute>,
    models: Mutex<BTreeMap<ModelName, Hosted>>,
    /// Grows with every change of [`Hosting::list`]'s versions.
    changed: watch::Sender<u64>,
    /// Devices are measured for one model at a time.
    measuring: tokio::sync::Mutex<()>,
    /// See [`crate::leader::LeaderContext::trainers`].
    trainers: Arc<RwLock<()>>,
    /// Whether this node gives no compute now.
    paused: watch::Sender<bool>,
    /// Grows when engines have lost their device.
    failed: watch::Sender<u64>,
    places: strangers::UntrustedPermits,
}

impl std::fmt::Debug for Hosting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hosting")
    }
}

impl Hosting {
    /// Serves no model yet; `compute` starts the engines.
    #[must_use]
    pub fn new(
        blobs: Blobs,
        signer: Arc<dyn Signer>,
        compute: Arc<dyn Compute>,
        trainers: Arc<RwLock<()>>,
    ) -> Arc<Self> {
        let (changed, _) = watch::channel(0);
        Arc::new(Self {
            blobs,
            signer,
            compute,
            models: Mutex::new(BTreeMap::new()),
            changed,
            measuring: tokio::sync::Mutex::default(),
            trainers,
            paused: watch::channel(false).0,
            failed: watch::channel(0).0,
            places: strangers::UntrustedPermits::default(),
        })
    }

    /// Serves nothing while `paused`, and frees the memory of all models. Answers under way end at once; their callers
    /// go on at other servers.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.replace(paused);
        if paused {
            self.change(BTreeMap::clear);
        }
    }

    /// The served models and their versions, for the node record.
    #[must_use]
    pub fn list(&self) -> Vec<HostedModel> {
        let models = self.models.lock();
        models
            .iter()
            .map(|(name, h)| {
                let queue = u32::try_from(h.engine.queue()).unwrap_or(u32::MAX);
                HostedModel { model: name.clone(), version: h.version, queue, fitness: h.fitness }
            })
            .collect()
    }

    /// What the engine of each served model did since it started, and does now.
    #[must_use]
    pub fn stats(&self) -> Vec<(ModelName, InferenceStats)> {
        let models = self.models.lock();
        models.iter().map(|(name, hosted)| (name.clone(), hosted.engine.stats())).collect()
    }

    /// Signals when a model or its version changed.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.receiver()
    }

    /// The GPU of this machine that is not used, if there is one.
    #[must_use]
    pub fn unused_gpu(&self) -> Option<UnusedGpu> {
        self.compute.unused_gpu()
    }

    /// Ends engines that have lost their device. Their models are loaded again, on what is left.
    fn replace_failed(&self) {
        let has_failed = |models: &BTreeMap<ModelName, Hosted>| models.values().any(|h| h.engine.has_failed());
        if !has_failed(&self.models.lock()) {
            return;
        }
        tracing::warn!(
            why = self.unused_gpu().map(|unused| unused.why),
            "an engine has lost its device, its model is loaded again"
        );
        self.change(|models| models.retain(|_, hosted| !hosted.engine.has_failed()));
        self.failed.modify(|n| {
            *n += 1;
            true
        });
    }

    fn get(&self, model: &ModelName) -> Option<Hosted> {
        self.models.lock().get(model).cloned()
    }

    /// Follows `state` until its sender is gone: loads each committed version and swaps it in while `serves` says that
    /// this node is to host the model (I7). `peers` names nodes that may have the weights.
    async fn follow(
        self: Arc<Self>,
        (model, duty): (ModelName, Duty),
        mut state: watch::Receiver<Arc<ModelState>>,
        peers: impl Fn() -> Vec<NodeId> + Send,
        serves: impl Fn(&ModelState) -> bool + Send,
    ) {
        let mut held = BTreeSet::new();
        let mut whole = None;
        let mut pauses = self.paused.receiver();
        let mut failures = self.failed.receiver();
        loop {
            let _ = failures.borrow_and_update();
            let now = state.borrow_and_update().clone();
            let paused = *pauses.borrow_and_update();
            let is_mine = !paused && serves(&now);
            if (now.dropped || !is_mine) && self.get(&model).is_some() {
                tracing::info!(%model, dropped = now.dropped, "no longer served here");
                self.change(|models| drop(models.remove(&model)));
            }
            if let Some(weights) = now.weights.as_ref().filter(|_| is_mine) {
                let served = self.get(&model).map(|h| h.version);
                if served != Some(now.version) {
                    match self.load(&model, duty, &now, weights, &peers()).await {
                        // Former weights are the collector's to delete: a job may still need them.
                        Ok(()) => tracing::info!(%model, version = %now.version, "serving"),
                        Err(e) => {
                            tracing::warn!(%model, version = %now.version, error = %e, "cannot serve yet, trying again");
                            self.replace_failed();
                            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
                            continue;
                        }
                    }
                }
            }
            let may_lead = is_mine && duty == Duty::Member;
            // Another job's steps will lead on from weights that adapters made: whoever serves them stores them whole,
            // so that nobody has to send them.
            let lacks_whole = |m: &&Manifest| may_lead && now.made_by_adapters().is_none() && whole != Some(m.hash);
            if let Some(weights) = now.weights.as_ref().filter(lacks_whole) {
                match self.blobs.hold_either_way(weights, now.weights_delta.as_ref(), &peers()).await {
                    Ok(()) => whole = Some(weights.hash),
                    Err(e) => tracing::warn!(%model, error = %e, "this server does not hold the weights yet"),
                }
            }
            if let Some(weights) = now.weights.as_ref().filter(|_| may_lead) {
                self.judge_device(&model, &now, weights, &peers()).await;
            }
            // A node that hosts the model may have to lead it when all others are gone, and clients ask it for agents.
            let files = now.task_sets().chain(now.agents.manifests()).filter(|m| !held.contains(&m.hash));
            for file in files.cloned().collect::<Vec<_>>() {
                match self.blobs.hold(&file, &peers()).await {
                    Ok(()) => drop(held.insert(file.hash)),
                    Err(e) => {
                        tracing::warn!(%model, error = %e, "this server does not hold a job's tasks or agents yet")
                    }
                }
            }
            // The nodes that a model was moved to may come and go without an entry in its log.
            let look_again = async {
                match now.servers.is_empty() {
                    true => std::future::pending().await,
                    false => tokio::time::sleep(LOOK_EVERY).await,
                }
            };
            tokio::select! {
                biased;
                changed = state.changed() => if changed.is_err() { return },
                _ = pauses.changed() => {}
                _ = failures.changed() => {}
                () = look_again => {}
            }
        }
    }

    async fn load(
        self: &Arc<Self>,
        model: &ModelName,
        duty: Duty,
        state: &ModelState,
        weights: &Manifest,
        peers: &[NodeId],
    ) -> Result<(), HostError> {
        // Slower servers fetch them from here.
        self.blobs.prefer([weights].into_iter().chain(state.weights_delta.as_ref().map(|delta| &delta.patch)));
        let bytes = self.blobs.fetch_either_way(weights, state.weights_delta.as_ref(), peers).await?;
        let hosted = self.get(model);
        let config = if hosted.is_some() {
            None
        } else {
            // The files of the model are fetched too: a server must be able to give them to a gateway when the nodes
            // that made them are gone.
            for (file, manifest) in &state.files {
                if let Err(e) = self.blobs.hold(manifest, peers).await {
                    tracing::warn!(%model, file, error = %e, "this server does not hold a file of the model");
                }
            }
            Some(Arc::new(self.config(state, peers).await?))
        };
        let (compute, version) = (self.compute.clone(), state.version);
        let constraints = Arc::new(Constraints::new(state.files.get("tokenizer.json").cloned()));
        let measured = (config.is_some() && duty == Duty::Member).then(|| bytes.clone());
        // A model's first engine keeps the configuration: a model name stands for one architecture.
        let loaded = blocking(move || match (hosted, config) {
            (Some(h), _) => h.engine.swap_weights(&bytes, version).map(|()| Hosted { version, ..h }),
            (None, config) => {
                let config = config.unwrap_or_default();
                let engine = compute.start_engine(&config, &bytes, version)?;
                Ok(Hosted { engine, config, version, fitness: Fitness::Unknown, constraints })
            }
        })
        .await?
        .map_err(HostError::Engine)?;
        self.change(|models| {
            // The device may have been measured meanwhile.
            let fitness = models.get(model).map_or(loaded.fitness, |h| h.fitness);
            models.insert(model.clone(), Hosted { fitness, ..loaded });
        });
        if let Some(weights) = measured {
            drop(spawn(self.clone().measure(model.clone(), weights, trainer_of(state))));
        }
        Ok(())
    }

    /// Looks again whether the device has room for the running job's trainer: jobs differ in that.
    async fn judge_device(
        self: &Arc<Self>,
        model: &ModelName,
        state: &ModelState,
        weights: &Manifest,
        peers: &[NodeId],
    ) {
        let Some(hosted) = self.get(model) else { return };
        let trainer = trainer_of(state);
        let Ok(memory) = self.compute.training_memory(&hosted.config, &trainer) else { return };
        match (hosted.fitness, memory.fits()) {
            (Fitness::TooSmall, true) => {
                self.set_fitness(model, Fitness::Unknown);
                match self.blobs.fetch_either_way(weights, state.weights_delta.as_ref(), peers).await {
                    Ok(bytes) => drop(spawn(self.clone().measure(model.clone(), bytes, trainer))),
                    Err(e) => tracing::warn!(%model, error = %e, "the device is not measured"),
                }
            }
            (Fitness::Unknown | Fitness::Trains { .. } | Fitness::Newer, false) => {
                tracing::warn!(%model, ?memory, "the device is too small for the job's trainer");
                self.set_fitness(model, Fitness::TooSmall);
            }
            (Fitness::TooSmall, false) | (Fitness::Unknown | Fitness::Trains { .. } | Fitness::Newer, true) => {}
        }
    }

    fn set_fitness(&self, model: &ModelName, fitness: Fitness) {
        self.change(|models| {
            if let Some(hosted) = models.get_mut(model) {
                hosted.fitness = fitness;
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<ModelName, Hosted>)) {
        change(&mut self.models.lock());
        self.changed.modify(|n| {
            *n += 1;
            true
        });
    }

    /// Measures how fast this node's device trains `model`, for its record; not while a job trains and leaves no room
    /// for it.
    async fn measure(self: Arc<Self>, model: ModelName, weights: Vec<u8>, trainer: TrainerSpec) {
        let _one_at_a_time = self.measuring.lock().await;
        let Some(hosted) = self.get(&model) else { return };
        let memory = self.compute.training_memory(&hosted.config, &trainer);
        let alone: Option<DevicePermit> = if memory.is_ok_and(|m| m.fits() && !m.fits_twice()) {
            let Ok(alone) = self.trainers.clone().try_write_owned() else { return };
            Some(Arc::new(alone))
        } else {
            None
        };
        let fitness = tokio::select! {
            biased;
            () = until_paused(self.paused.receiver()) => return, // measured when the model is loaded again
            fitness = measure(&*self.compute, &hosted.config, weights, &trainer, alone.clone()) => fitness,
        };
        tracing::info!(%model, ?fitness, "the device was measured");
        // A job that began meanwhile may have found the device too small.
        if self.get(&model).is_some_and(|h| h.fitness == Fitness::Unknown) {
            self.set_fitness(&model, fitness);
        }
    }

    /// The model's `config.json`.
    async fn config(&self, state: &ModelState, peers: &[NodeId]) -> Result<Vec<u8>, HostError> {
        let file = "config.json";
        let manifest = state.files.get(file).ok_or(HostError::File { file, reason: "missing".into() })?;
        Ok(self.blobs.fetch(manifest, peers).await?)
    }

    /// Serves the generation stream of `from`, which began with `req`, to its end.
    ///
    /// # Errors
    /// The frame that tells the caller why the stream ends early.
    pub(crate) async fn generate(
        &self,
        services: &Services,
        from: NodeId,
        mut req: Generate,
        (send, recv): (&mut dyn FrameSend, &mut dyn FrameRecv),
    ) -> Result<(), GenerateFrame> {
        let refuse = |retryable, reason: String| GenerateFrame::Failed { retryable, reason };
        let _place = match strangers::limit(services, from, &mut req).await? {
            true => tokio::select! {
                biased;
                _gone = recv.recv() => return Ok(()),
                place = self.places.take(from) => place,
            },
            false => None,
        };
        let hosted =
            self.get(&req.model).ok_or_else(|| refuse(true, format!("model {} is not served here yet", req.model)))?;
        let constraint = hosted.constraints.of(&req, &self.blobs).await?;
        let draw = req.draw(hosted.engine.numeric_class().to_owned());
        let (tokens, mut sampled) = mpsc::channel(req.max_tokens.clamp(1, 1024) as usize + 1);
        let sampling = SamplingParams {
            temperature: req.temperature,
            top_p: req.top_p,
            top_k: req.top_k,
            min_p: req.min_p,
            penalties: req.penalties,
            logit_bias: req.logit_bias,
            seed: req.seed,
            drawn: req.drawn,
            max_tokens: req.max_tokens,
            stop_token_ids: req.stop_token_ids,
            top_logprobs: req.top_logprobs.min(TOP_LOGPROBS_MAX),
        };
        let prompt = req.prompt.clone();
        hosted
            .engine
            .generate(GenerateRequest { prompt, sampling, constraint }, Box::new(Sink { tokens }))
            .map_err(|e| refuse(e.is_retryable(), e.to_string()))?;
        drop(hosted);
        let mut turn = TurnSoFar::new(req.model, req.episode, req.prompt, draw);
        let mut paused = pin!(until_paused(self.paused.receiver()));
        loop {
            tokio::select! {
                biased;
                () = &mut paused => return Err(refuse(true, PAUSED.into())),
                control = recv.recv() => {
                    // Without a frame the caller is gone: dropping `sampled` stops the engine.
                    let Ok(Some(frame)) = control else { return Ok(()) };
                    drop(sampled);
                    return self.stop(&turn, &frame, send).await;
                }
                event = sampled.recv() => {
                    let mut frame = Vec::new();
                    let mut finished = None;
                    let mut event = event;
                    // All waiting tokens go into one frame: few at a time while the engine is slow, many when the
                    // network is.
                    loop {
                        match event {
                            Some(Event::Token(t)) => frame.push(turn.push(t)),
                            Some(Event::Finished(f)) => finished = Some(f),
                            None => finished = Some(Err(Box::new(ComputeError::EngineStopped))),
                        }
                        match (&finished, sampled.try_recv()) {
                            (None, Ok(next)) => event = Some(next),
                            _ => break,
                        }
                    }
                    if !frame.is_empty() && send.send(encode(&GenerateFrame::Tokens(frame)).into()).await.is_err() {
                        return Ok(());
                    }
                    match finished {
                        None => {}
                        Some(Ok(finish)) => {
                            let end = turn.end(&*self.signer, usize::MAX, finish);
                            let _ = send.send(encode(&end).into()).await;
                            break;
                        }
                        Some(Err(error)) => {
                            self.replace_failed();
                            return Err(refuse(true, error.to_string()));
                        }
                    }
                }
            }
        }
        // A stop text may lie in the last tokens: until the caller closes the stream, it may still ask for a receipt
        // over fewer.
        match tokio::time::timeout(STOP_AFTER_END, recv.recv()).await {
            Ok(Ok(Some(frame))) => self.stop(&turn, &frame, send).await,
            _ => Ok(()),
        }
    }

    async fn stop(&self, turn: &TurnSoFar, frame: &[u8], send: &mut dyn FrameSend) -> Result<(), GenerateFrame> {
        let GenerateControl::Stop { keep } = decode("generate control", frame, 64)
            .map_err(|e| GenerateFrame::Failed { retryable: false, reason: e.to_string() })?;
        let end = turn.end(&*self.signer, keep as usize, FinishReason::Stop);
        let _ = send.send(encode(&end).into()).await;
        Ok(())
    }
}

/// Returns once the node is paused.
async fn until_paused(mut pauses: watch::Receiver<bool>) {
    while !*pauses.borrow_and_update() {
        if pauses.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// The trainer's settings of the running job, or of the newest.
fn trainer_of(state: &ModelState) -> TrainerSpec {
    state.running_job().or(state.jobs.last()).map_or_else(TrainerSpec::default, |job| job.spec.trainer.clone())
}

enum Event {
    Token(SampledToken),
    /// The error is boxed because every queued token would otherwise take its size.
    Finished(Result<FinishReason, Box<ComputeError>>),
}

struct Sink {
    tokens: mpsc::Sender<Event>,
}

impl TokenSink for Sink {
    fn token(&mut self, t: SampledToken) -> bool {
        // A full queue means that the caller reads slower than the engine samples for 1024 tokens: the engine
        // must not wait for it, so the turn ends.
        self.tokens.try_send(Event::Token(t)).is_ok()
    }
    fn finish(self: Box<Self>, r: Result<EngineFinish, EngineError>) {
        let r = r.map_err(|e| Box::new(e.into())).map(|f| match f {
            EngineFinish::Stop => FinishReason::Stop,
            EngineFinish::Length => FinishReason::Length,
        });
        let _ = self.tokens.try_send(Event::Finished(r));
    }
}

/// The tokens that a turn's receipt will cover.
struct TurnSoFar {
    model: ModelName,
    episode: EpisodeId,
    draw: Draw,
    prompt: Vec<u32>,
    tokens: Vec<u32>,
    logprobs: Vec<f32>,
    tempered: Vec<f32>,
    versions: Vec<PolicyVersion>,
}

impl TurnSoFar {
    fn new(model: ModelName, episode: EpisodeId, prompt: Vec<u32>, draw: Draw) -> Self {
        let (tokens, logprobs, tempered, versions) = Default::default();
        Self { model, episode, draw, prompt, tokens, logprobs, tempered, versions }
    }

    fn push(&mut self, t: SampledToken) -> TokenFrame {
        let version = PolicyVersion(t.policy_version);
        self.tokens.push(t.id);
        self.logprobs.push(t.logprob);
        self.tempered.push(t.sampling_logprob);
        self.versions.push(version);
        TokenFrame { id: t.id, logprob: t.logprob, version, forced: t.forced, top: t.top }
    }

    fn end(&self, signer: &dyn Signer, keep: usize, finish: FinishReason) -> GenerateFrame {
        let n = keep.min(self.tokens.len());
        let sampled = Sampled {
            model: &self.model,
            prompt: &self.prompt,
            tokens: &self.tokens[..n],
            logprobs: &self.logprobs[..n],
            versions: &self.versions[..n],
        };
        let tokens = u32::try_from(n).unwrap_or(u32::MAX);
        let receipt = Receipt::with_tempered(signer, self.episode, self.draw.clone(), &sampled, &self.tempered[..n]);
        GenerateFrame::End { finish, tokens, receipt }
    }
}
