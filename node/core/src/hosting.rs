//! Models that this node serves: their weights follow the committed version.

mod admission;
mod candidate;
mod fitness;
mod following;
mod generation;
mod measure;
mod mirrored;
mod on_demand;
mod scoring;
mod strangers;
mod troubles;

use crate::blobs::{BlobError, Blobs, Mirror};
use crate::constraints::Constraints;
use crate::runtime::{Stopped, blocking, spawn};
use crate::services::Services;
use crate::watch;
use candidate::LoadDecision;
use fitness::trainer_of;
use following::Duty;
use parking_lot::Mutex;
use starling_checkpoint::lora;
use starling_compute::{
    Capabilities, Compute, ComputeError, Engine, InferenceStats, ModelSize, ModelWeights, SmallFiles, UnusedGpu,
    WeightFiles,
};
use starling_protocol::control::ModelState;
use starling_protocol::job::WeightDtype;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::{Fitness, HostedModel, UnservedModel};
use starling_protocol::signed::Signer;
use starling_protocol::volunteers::{ExcludedCalls, VolunteerStatus};
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::RwLock;
use troubles::Troubles;

/// How often a server looks at its engines, and at what it has to serve.
const LOOK_EVERY: std::time::Duration = std::time::Duration::from_secs(1);

/// How long an untrusted server lets its completions end before it unloads their version.
const DRAIN_LIMIT: std::time::Duration = std::time::Duration::from_secs(300);

/// The pause before weights or files that could not be fetched are asked for again.
const FETCH_AGAIN: std::time::Duration = std::time::Duration::from_millis(500);

const LOADING_FOR_REQUEST: &str = "it is being loaded for a request";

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
    /// The device was divided anew during the load, which begins again if the model still has a place.
    #[error("the plan for the device's memory has changed")]
    Outdated,
    /// The node ends.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A served model: its engine, and what its receipts need.
#[derive(Clone)]
struct Hosted {
    engine: Arc<dyn Engine>,
    config: Arc<Vec<u8>>,
    /// Kept open, so that the next version and the trainer find the same base.
    base: Arc<WeightFiles>,
    version: PolicyVersion,
    fitness: Fitness,
    /// Why the fitness is [`Fitness::TooSmall`].
    shortage: Option<String>,
    constraints: Arc<Constraints>,
}

/// The `dtype` of the running job, or else of the last one that trained the model or its source.
fn dtype_of(state: &ModelState) -> WeightDtype {
    let job = state.running_job().or_else(|| state.jobs.iter().rfind(|job| job.steps > 0));
    let of_source = || state.fork.as_ref().map(|fork| fork.source.spec.trainer.dtype);
    job.map(|job| job.spec.trainer.dtype).or_else(of_source).unwrap_or(WeightDtype::F32)
}

/// While it lives, clients are told that this server trains.
pub(crate) type TrainingGuard = Arc<()>;

/// All models that this node serves.
pub struct Hosting {
    blobs: Blobs,
    signer: Arc<dyn Signer>,
    compute: Arc<dyn Compute>,
    /// It is locked before `models`, and that before `troubles`.
    candidates: Mutex<on_demand::Candidates>,
    /// Held by the task that runs [`Hosting::supervise`].
    supervising: tokio::sync::Mutex<()>,
    models: Mutex<BTreeMap<ModelName, Hosted>>,
    troubles: Mutex<Troubles>,
    /// Grows with every change of [`Hosting::list`]'s versions.
    changed: watch::Sender<u64>,
    /// Devices are measured for one model at a time.
    measuring: tokio::sync::Mutex<()>,
    /// See [`crate::leader::LeaderContext::trainers`].
    trainers: Arc<RwLock<()>>,
    /// Whether this node gives no compute now.
    paused: watch::Sender<bool>,
    places: strangers::UntrustedPermits,
    /// What the leader of each model last said of this node as a volunteer.
    as_volunteer: Mutex<BTreeMap<ModelName, (VolunteerStatus, ExcludedCalls)>>,
    /// Each thread that loads a base into an engine holds a clone.
    loads: Arc<()>,
    /// Each [`TrainingGuard`] holds a clone.
    trainings: Arc<()>,
    mirror: Option<Arc<dyn Mirror>>,
    /// The models for which the mirror was asked.
    mirrored: Mutex<BTreeSet<ModelName>>,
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
        mirror: Option<Arc<dyn Mirror>>,
    ) -> Arc<Self> {
        let (changed, _) = watch::channel(0);
        Arc::new(Self {
            blobs,
            signer,
            compute,
            candidates: Mutex::default(),
            supervising: tokio::sync::Mutex::default(),
            models: Mutex::new(BTreeMap::new()),
            troubles: Mutex::default(),
            changed,
            measuring: tokio::sync::Mutex::default(),
            trainers,
            paused: watch::channel(false).0,
            places: strangers::UntrustedPermits::default(),
            as_volunteer: Mutex::default(),
            loads: Arc::default(),
            trainings: Arc::default(),
            mirror,
            mirrored: Mutex::default(),
        })
    }

    /// Serves nothing while `paused`, and frees the memory of all models. Answers under way end at once; their callers
    /// go on at other servers.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.replace(paused);
        self.admit();
    }

    /// Whether an engine is starting or loading another base, so that its memory changes.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        Arc::strong_count(&self.loads) > 1
    }

    /// Notes that a trainer computes a gradient, for any model.
    pub(crate) fn begin_training(&self) -> TrainingGuard {
        self.trainings.clone()
    }

    /// Whether completions of `model` would take time from a trainer now.
    fn competes_with_trainer(&self, model: &ModelName) -> bool {
        Arc::strong_count(&self.trainings) > 1
            && self.get(model).is_some_and(|it| it.engine.shares_device_with_trainer())
    }

    /// The served models and their versions, for the node record.
    #[must_use]
    pub fn list(&self) -> Vec<HostedModel> {
        let candidates = self.candidates.lock();
        let hosted = |(model, h): (&ModelName, &Hosted)| {
            let failure = self.troubles.lock().trainer_pause(model);
            // Another server should lead a job whose trainer would have to wait here.
            let is_full = candidates.admitted.waits.contains_key(model);
            HostedModel {
                model: model.clone(),
                version: h.version,
                queue: u32::try_from(h.engine.queue()).unwrap_or(u32::MAX),
                fitness: if failure.is_some() || is_full { Fitness::TooSmall } else { h.fitness },
                engine: h.engine.name().to_owned(),
                numeric_class: h.engine.numeric_class().to_owned(),
                takes_images: h.engine.vision().is_some(),
                cannot_train: failure.or_else(|| h.shortage.clone()),
            }
        };
        let mut all: Vec<_> = self.models.lock().iter().map(hosted).collect();
        all.retain(|hosted| candidates.all.get(&hosted.model).is_none_or(|candidate| !candidate.is_draining));
        if all.len() > admission::LOADED_MAX {
            // A full record leaves out the last ones.
            all.sort_by_cached_key(|hosted| !candidates.is_needed_by_job(&hosted.model));
        }
        all
    }

    /// The models that this node is to serve and does not, apart from those that it loads unasked. Those that
    /// somebody waits for come first.
    #[must_use]
    pub fn unserved(&self) -> Vec<UnservedModel> {
        let candidates = self.candidates.lock();
        let mut all: Vec<_> = self.troubles.lock().unserved().cloned().collect();
        all.sort_by_cached_key(|it| !it.restarts && !candidates.is_needed_by_job(&it.model));
        all
    }

    /// The reason why this node cannot serve `model`, if that lasts.
    #[must_use]
    pub fn why_unfit(&self, model: &ModelName) -> Option<String> {
        let unserved = self.troubles.lock().why_unserved(model)?;
        (!unserved.restarts && self.memory_wait(model).is_none()).then_some(unserved.reason)
    }

    /// Those of this node's engine.
    #[must_use]
    pub fn capabilities(&self) -> Capabilities {
        self.compute.capabilities()
    }

    /// The reason why a request finds no engine for `model`.
    fn not_served(&self, model: &ModelName) -> String {
        let not_yet = || format!("model {model} is not served here yet");
        // An engine's last lines may quote other callers' requests.
        let unserved = self.troubles.lock().why_unserved(model);
        unserved.map_or_else(not_yet, |it| format!("model {model}: {}", it.reason.lines().next().unwrap_or_default()))
    }

    /// Refuses a model that this node's device could not even serve alone.
    ///
    /// # Errors
    /// As [`Compute::check_fit`].
    pub fn check_fit(&self, model: &ModelName, config: &[u8], weights_len_bytes: u64) -> Result<(), ComputeError> {
        let fits = self.compute.check_fit(ModelSize { config, weights_len_bytes, others_bytes: 0 }, None);
        fits.inspect_err(|why| tracing::debug!(%model, "the device cannot serve the model: {why}"))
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

    /// Ends engines that have failed or are outdated. Their models are loaded again, after a pause if they have failed.
    fn replace_failed(&self) {
        let has_ended = |_: &ModelName, h: &mut Hosted| h.engine.is_outdated() || h.engine.failure().is_some();
        let ended: Vec<_> = self.models.lock().extract_if(.., has_ended).collect();
        for (model, Hosted { engine, .. }) in ended {
            match engine.failure().filter(|_| !engine.is_outdated()) {
                Some(why) => {
                    let why = self.unused_gpu().map_or(why.clone(), |unused| format!("{why}: {}", unused.why));
                    self.troubles.lock().note_engine_failure(&model, &why);
                }
                None => self.note_loading(&model, "its engine starts again, with a new plan for the device's memory"),
            }
            drop(engine);
            self.change(|_| ());
            self.with_candidate(&model, |candidate| candidate.place.modify(|_| true));
        }
    }

    /// Tells clients why they wait for `model`, and that it will come.
    fn note_loading(&self, model: &ModelName, why: &str) {
        if self.troubles.lock().note_loading(model, why) {
            tracing::info!(%model, "{why}");
            self.change(|_| ());
        }
    }

    fn unload(&self, model: &ModelName) {
        if self.models.lock().contains_key(model) {
            tracing::info!(%model, "no longer served here");
            self.change(|models| drop(models.remove(model)));
        }
    }

    fn get(&self, model: &ModelName) -> Option<Hosted> {
        self.models.lock().get(model).cloned()
    }

    /// Follows `state` until its sender is gone: loads each committed version and swaps it in, for as long as the model
    /// is admitted (I7).
    async fn follow(
        self: Arc<Self>,
        (model, duty): (ModelName, Duty),
        mut state: watch::Receiver<Arc<ModelState>>,
        services: &Services,
    ) {
        let peers = || services.models.sources_of(&model);
        let excluded = (!services.groups.may_serve(&model)).then_some("--serve-models does not list this model");
        self.set_unfit(&model, excluded.map(str::to_owned));
        // A model's name stands for one architecture, so its configuration is read once.
        let config = loop {
            let Ok(now) = state.wait_for(|state| state.weights.is_some() && !state.dropped).await else { return };
            match self.config(&now, &peers()).await {
                Ok(config) => break Arc::new(config),
                Err(error) => tracing::warn!(%model, %error, "cannot serve yet, trying again"),
            }
            tokio::time::sleep(FETCH_AGAIN).await;
        };
        let mut places = self.register(services, (&model, duty), config.clone(), state.clone());
        // The merged weights for a job that follows one with adapters, until its first step names them.
        let mut merged: Option<(PolicyVersion, Arc<WeightFiles>)> = None;
        loop {
            let now = state.borrow_and_update().clone();
            self.admit();
            let place = places.borrow_and_update().clone();
            let is_admitted = place == LoadDecision::Admitted;
            if self.get(&model).is_some_and(|hosted| !hosted.engine.suits(dtype_of(&now))) {
                tracing::info!(%model, "the job computes in another precision, so the engine starts again");
                self.change(|models| drop(models.remove(&model)));
            }
            if let Some(weights) = now.weights.as_ref().filter(|_| is_admitted) {
                let served = self.get(&model).map(|h| h.version);
                let pause = self.troubles.lock().engine_pause(&model);
                if let Some(pause) = pause {
                    tokio::time::sleep(pause.min(LOOK_EVERY)).await;
                    continue;
                }
                if served != Some(now.version) {
                    let loaded = tokio::select! {
                        biased;
                        _ = places.wait_for(|place| *place != LoadDecision::Admitted) => None,
                        loaded = Box::pin(self.load((&model, duty), &now, (weights, &config), services)) => Some(loaded),
                    };
                    match loaded {
                        // The next engine plans with the memory that the abandoned one still holds.
                        None => {
                            while self.is_loading() {
                                tokio::time::sleep(LOOK_EVERY / 10).await;
                            }
                        }
                        // Former weights are the collector's to delete: a job may still need them.
                        Some(Ok(())) => {
                            tracing::info!(%model, version = %now.version, "serving");
                            self.set_unfit(&model, None);
                            if duty == Duty::Member {
                                self.judge_device(&model, &state.get());
                            }
                        }
                        Some(Err(HostError::Outdated)) => {}
                        Some(Err(HostError::Engine(why)))
                            if served.is_none() || self.capabilities().needs_supervision =>
                        {
                            let ended = self.models.lock().remove(&model);
                            if served.is_none() || ended.is_some() {
                                self.troubles.lock().note_engine_failure(&model, &why.to_string());
                            }
                            self.change(|_| ());
                        }
                        Some(Err(e)) => {
                            tracing::warn!(%model, version = %now.version, error = %e, "cannot serve yet, trying again");
                            tokio::time::sleep(FETCH_AGAIN).await;
                        }
                    }
                    continue;
                }
            }
            match (excluded, place) {
                (Some(_), _) => {}
                (None, LoadDecision::Admitted | LoadDecision::Unloaded) => self.set_unfit(&model, None),
                (None, LoadDecision::Unfit(why)) => self.set_unfit(&model, Some(why)),
                (None, LoadDecision::Waiting(why)) => {
                    if self.troubles.lock().note_unfit(&model, why.clone()) {
                        tracing::info!(%model, "{why}");
                        self.change(|_| ());
                    }
                }
            }
            // Another job's steps will lead on from the merged weights: whoever serves the model makes them, so that
            // nobody has to send them.
            let job_begins =
                is_admitted && now.running_job().is_some_and(|job| job.started.is_some() && job.begins_afresh());
            merged.take_if(|(version, _)| !job_begins || *version != now.version);
            if let Some(weights) = now.weights.as_ref().filter(|_| job_begins && merged.is_none()) {
                let made = self.blobs.open_merged(weights, now.weights_delta.as_ref(), &peers()).await;
                let failed =
                    |e: &BlobError| tracing::warn!(%model, error = %e, "the last job's adapters are not merged");
                merged = made.inspect_err(failed).ok().map(|files| (now.version, files));
            }
            if is_admitted && duty == Duty::Member {
                self.judge_device(&model, &now);
            }
            tokio::select! {
                biased;
                changed = state.changed() => if changed.is_err() { return },
                changed = places.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Holds the tasks and agents that `state` names: a node that hosts the model may have to lead it when all others
    /// are gone, and clients ask it for agents. A task set may take long, so the weights do not wait for this.
    async fn hold_jobs_files(
        &self,
        model: &ModelName,
        mut state: watch::Receiver<Arc<ModelState>>,
        peers: impl Fn() -> Vec<NodeId> + Send,
    ) {
        let mut held = BTreeSet::new();
        loop {
            let now = state.borrow_and_update().clone();
            let files = now.task_sets().chain(now.agents.manifests()).filter(|m| !held.contains(&m.hash));
            for file in files.cloned().collect::<Vec<_>>() {
                match self.blobs.hold(&file, &peers()).await {
                    Ok(()) => drop(held.insert(file.hash)),
                    Err(e) => {
                        tracing::warn!(%model, error = %e, "this server does not hold a job's tasks or agents yet")
                    }
                }
            }
            if state.changed().await.is_err() {
                return;
            }
        }
    }

    async fn load(
        self: &Arc<Self>,
        (model, duty): (&ModelName, Duty),
        state: &ModelState,
        (weights, config): (&Manifest, &Arc<Vec<u8>>),
        services: &Services,
    ) -> Result<(), HostError> {
        let peers = &services.models.sources_of(model);
        let config = config.clone();
        let delta = state.weights_delta.as_ref();
        let base = state.made_by_adapters().map_or(weights, |made| &made.base);
        let weights_len_bytes = base.len_bytes;
        if self.get(model).is_none() {
            if self.with_candidate(model, |candidate| candidate.is_awaited) == Some(true) {
                self.note_loading(model, LOADING_FOR_REQUEST);
            } else if self.why_unfit(model).is_some() {
                self.set_unfit(model, None);
            }
            Box::pin(self.try_mirror((model, state), base, peers)).await?;
        }
        let lacks_only_adapters = crate::blobs::is_traded_apart(state) && self.get(model).is_some();
        let models = &services.models;
        let swarm = if lacks_only_adapters { models.adapter_swarm_of(model) } else { models.swarm_of(model) };
        let shared = self.blobs.among(swarm);
        let opened = ModelWeights { dtype: dtype_of(state), ..shared.open_version(weights, delta, peers).await? };
        // Slower servers fetch them from here.
        self.blobs.prefer([weights].into_iter().chain(delta.map(|delta| &delta.patch)));
        let spec = opened.adapters.as_deref().and_then(|adapters| lora::published_spec(adapters).ok());
        self.with_candidate(model, |candidate| candidate.adapter_rank = spec.map(|spec| spec.rank));
        self.admit();
        let mut hosted = self.get(model);
        // A swap holds both bases for a moment. Without room for that, completions under way go on at other servers.
        let is_in_the_way = |old: &mut Hosted| {
            let others_bytes = self.others_bytes(model).saturating_add(old.engine.weights_bytes());
            let size = ModelSize { config: &config, weights_len_bytes, others_bytes };
            !self.capabilities().reloads_in_place
                && old.base.files_hash != opened.base.files_hash
                && self.compute.check_fit(size, None).is_err()
        };
        if let Some(old) = hosted.take_if(is_in_the_way) {
            tracing::info!(%model, "two versions do not fit in memory, so the old one is unloaded first");
            self.change(|models| drop(models.remove(model)));
            // No other server can continue what a volunteer has begun.
            let until = tokio::time::Instant::now() + DRAIN_LIMIT;
            while duty == Duty::Guest && old.engine.queue() > 0 && tokio::time::Instant::now() < until {
                tokio::time::sleep(LOOK_EVERY / 10).await;
            }
        }
        let is_first = hosted.is_none();
        // The files of the model are fetched too: a server must be able to give them to a gateway when the nodes that
        // made them are gone.
        let mut files = SmallFiles::from([("config.json".to_owned(), config.to_vec())]);
        for (file, manifest) in state.files.iter().filter(|_| is_first) {
            if self.capabilities().needs_all_files {
                files.insert(file.clone(), self.blobs.fetch(manifest, peers).await?);
            } else if let Err(e) = self.blobs.hold(manifest, peers).await {
                tracing::warn!(%model, file, error = %e, "this server does not hold a file of the model");
            }
        }
        if is_first {
            self.await_departing_trainers(model, || ()).await;
        }
        let (compute, version) = (self.compute.clone(), state.version);
        let outlook = self.candidates.lock().admitted.get(model).ok_or(HostError::Outdated)?.outlook.clone();
        let constraints = Arc::new(Constraints::new(state.files.get("tokenizer.json").cloned()));
        let is_new_base = hosted.as_ref().is_none_or(|old| old.base.files_hash != opened.base.files_hash);
        let loading = is_new_base.then(|| self.loads.clone());
        let loaded = blocking(move || {
            let _loading = loading;
            match hosted {
                Some(h) => match h.engine.swap_weights(&opened, version) {
                    Ok(()) => Ok(Hosted { version, base: opened.base, ..h }),
                    Err(_) if h.engine.is_outdated() => Err(HostError::Outdated),
                    Err(why) => Err(HostError::Engine(why)),
                },
                None => {
                    let engine = compute.start_engine(&files, &opened, version, outlook).map_err(HostError::Engine)?;
                    let (fitness, shortage) = (Fitness::Unknown, None);
                    Ok(Hosted { engine, config, base: opened.base, version, fitness, shortage, constraints })
                }
            }
        })
        .await??;
        self.with_candidate(model, |it| it.need.as_mut().map(|need| need.served_bytes = loaded.engine.weights_bytes()));
        self.change(|models| {
            // The device may have been measured meanwhile.
            let now = models.get(model).unwrap_or(&loaded);
            let (fitness, shortage) = (now.fitness, now.shortage.clone());
            models.insert(model.clone(), Hosted { fitness, shortage, ..loaded });
        });
        if is_first && duty == Duty::Member {
            // A job may have come while the engine started.
            let newest = services.groups.state(model).map(|states| states.get());
            drop(spawn(self.clone().measure(model.clone(), trainer_of(newest.as_deref().unwrap_or(state)))));
        }
        Ok(())
    }

    fn set_unfit(&self, model: &ModelName, why: Option<String>) {
        let is_news = match &why {
            Some(why) => self.troubles.lock().note_unfit(model, why.clone()),
            None => self.troubles.lock().note_fine(model),
        };
        if is_news {
            why.inspect(|why| tracing::error!(%model, "{why}"));
            self.change(|_| ());
        }
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<ModelName, Hosted>)) {
        change(&mut self.models.lock());
        self.changed.modify(|n| {
            *n += 1;
            true
        });
    }

    /// The model's `config.json`.
    async fn config(&self, state: &ModelState, peers: &[NodeId]) -> Result<Vec<u8>, HostError> {
        let file = "config.json";
        let manifest = state.files.get(file).ok_or(HostError::File { file, reason: "missing".into() })?;
        Ok(self.blobs.fetch(manifest, peers).await?)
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
