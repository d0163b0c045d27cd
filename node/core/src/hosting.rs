//! Models that this node serves: their weights follow the committed version.

mod following;
mod generation;
mod scoring;
mod strangers;

use crate::blobs::{BlobError, Blobs};
use crate::compute::{Compute, ComputeError, DevicePermit, Engine, measure};
use crate::constraints::Constraints;
use crate::runtime::{Stopped, blocking, spawn};
use crate::watch;
use following::Duty;
use parking_lot::Mutex;
use starling_engine::InferenceStats;
use starling_engine::device::UnusedGpu;
use starling_protocol::control::ModelState;
use starling_protocol::job::TrainerSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::{Fitness, HostedModel};
use starling_protocol::signed::Signer;
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::RwLock;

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
