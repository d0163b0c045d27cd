//! Models that this node serves: their weights follow the committed version.
//!
//! One task, the `supervisor`, owns the state of every `model`. [`Hosting`] sends it events, and answers queries from
//! the snapshot that it publishes.

mod admission;
mod candidate;
mod failures;
mod fitness;
mod following;
mod generation;
mod loading;
mod measure;
mod model;
mod scoring;
mod strangers;
mod supervisor;

use crate::blobs::Mirror;
use crate::runtime::spawn;
use crate::services::Services;
use crate::watch;
use failures::Failures;
use following::Duty;
use loading::Hosted;
use parking_lot::Mutex;
use starling_compute::{Capabilities, Compute, ComputeError, DevicePermit, InferenceStats, ModelSize, UnusedGpu};
use starling_protocol::ModelName;
use starling_protocol::record::{Fitness, HostedModel, UnservedModel};
use starling_protocol::signed::Signer;
use starling_protocol::volunteers::{ExcludedCalls, VolunteerStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use supervisor::{EVENTS_MAX, Event, Message, Snapshot, Status, Supervisor};
use tokio::sync::{RwLock, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// While it lives, clients are told that this server trains.
pub(crate) struct TrainingGuard(Arc<Hosting>);

impl Drop for TrainingGuard {
    fn drop(&mut self) {
        self.0.trainings.fetch_sub(1, Ordering::Relaxed);
    }
}

/// All models that this node serves.
pub struct Hosting {
    services: Services,
    signer: Arc<dyn Signer>,
    compute: Arc<dyn Compute>,
    events: mpsc::Sender<Message>,
    snapshot: watch::Receiver<Snapshot>,
    /// Grows with every change that the node's record should announce.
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
    /// The number of gradients that are being computed.
    trainings: AtomicUsize,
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
    /// Starts the supervisor, which serves no model yet; `compute` starts the engines.
    pub(crate) fn start(
        services: Services,
        signer: Arc<dyn Signer>,
        compute: Arc<dyn Compute>,
        trainers: Arc<RwLock<()>>,
        mirror: Option<Arc<dyn Mirror>>,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        let (published, snapshot) = watch::channel(Snapshot::default());
        let hosting = Arc::new(Self {
            services,
            signer,
            compute,
            events,
            snapshot,
            changed: watch::channel(0).0,
            measuring: tokio::sync::Mutex::default(),
            trainers,
            paused: watch::channel(false).0,
            places: strangers::UntrustedPermits::default(),
            as_volunteer: Mutex::default(),
            trainings: AtomicUsize::new(0),
            mirror,
            mirrored: Mutex::default(),
        });
        drop(spawn(shutdown.run_until_cancelled_owned(Supervisor::new(hosting.clone(), published).run(inbox))));
        hosting
    }

    /// Returns once the snapshot shows what follows from `event`, or the node ends.
    async fn tell(&self, model: &ModelName, event: Event) {
        let (handled, done) = oneshot::channel();
        if self.events.send((model.clone(), event, handled)).await.is_ok() {
            let _is_dropped = done.await;
        }
    }

    /// Notes that the model's state, its leader or its engine may have changed, and waits for the supervisor's decision.
    pub(crate) async fn note_change(&self, model: &ModelName) {
        self.tell(model, Event::Changed).await;
    }

    /// Notes that somebody asks for `model`, which loads it if there is room.
    async fn note_request(&self, model: &ModelName, is_served: bool) {
        // A job's requests must not keep its models needed beyond its end.
        let is_needed_by_job = self.snapshot.borrow().needed_by_jobs.contains(model);
        if !is_needed_by_job {
            self.tell(model, Event::Requested { is_served }).await;
        }
    }

    /// Serves nothing while `paused`, and frees the memory of all models. Answers under way end at once; their callers
    /// go on at other servers.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.replace(paused);
    }

    /// Waits until the trainers of other models that have lost their place have freed their memory, and calls `waiting`
    /// meanwhile.
    pub(crate) async fn await_departing_trainers(&self, model: &ModelName, waiting: impl Fn()) {
        let mut snapshot = self.snapshot.clone();
        while snapshot.borrow_and_update().has_departing_trainer(model) {
            waiting();
            if snapshot.changed().await.is_err() {
                return;
            }
        }
    }

    /// Reserves memory for the trainer of the model's running job while the result lives; `None` if other jobs have it.
    pub(crate) async fn admit_trainer(&self, model: &ModelName, config: &[u8]) -> Option<DevicePermit> {
        let (config, states) = (Arc::new(config.to_vec()), self.services.groups.state(model)?);
        self.tell(model, Event::Followed { duty: Duty::Member, config, states }).await;
        let (reply, permit) = oneshot::channel();
        self.tell(model, Event::TrainerAsks(reply)).await;
        permit.await.ok()
    }

    /// Notes that a trainer computes a gradient, for any model.
    pub(crate) fn begin_training(self: &Arc<Self>) -> TrainingGuard {
        self.trainings.fetch_add(1, Ordering::Relaxed);
        TrainingGuard(self.clone())
    }

    /// Whether completions of `model` would take time from a trainer now.
    fn competes_with_trainer(&self, model: &ModelName) -> bool {
        self.trainings.load(Ordering::Relaxed) > 0
            && self.get(model).is_some_and(|it| it.engine.shares_device_with_trainer())
    }

    fn of_status<T>(&self, model: &ModelName, read: impl FnOnce(&Status) -> Option<T>) -> Option<T> {
        self.snapshot.borrow().models.get(model).and_then(read)
    }

    fn get(&self, model: &ModelName) -> Option<Hosted> {
        self.of_status(model, |status| status.hosted.clone()).filter(|_| !self.paused.get())
    }

    /// The served models and their versions, for the node record.
    #[must_use]
    pub fn list(&self) -> Vec<HostedModel> {
        // The record that announces a pause may be written before the supervisor has heard of it.
        let (is_paused, snapshot) = (self.paused.get(), self.snapshot.borrow());
        let hosted = |(model, status): (&ModelName, &Status)| {
            let h = status.hosted.as_ref().filter(|_| !is_paused && !status.is_reassigned)?;
            let failure = status.trainer_failures.as_ref().and_then(Failures::trainer_pause);
            // Another server should lead a job whose trainer would have to wait here.
            let is_full = snapshot.admitted.waits.contains_key(model);
            Some(HostedModel {
                model: model.clone(),
                id: self.services.model_id(model),
                version: h.version,
                queue: u32::try_from(h.engine.queue()).unwrap_or(u32::MAX),
                fitness: if failure.is_some() || is_full { Fitness::TooSmall } else { h.fitness },
                engine: h.engine.name().to_owned(),
                numeric_class: h.engine.numeric_class().to_owned(),
                takes_images: h.engine.vision().is_some(),
                cannot_train: failure.or_else(|| h.shortage.clone()),
            })
        };
        let mut all: Vec<_> = snapshot.models.iter().filter_map(hosted).collect();
        if all.len() > admission::LOADED_MAX {
            // A full record leaves out the last ones.
            all.sort_by_key(|hosted| !snapshot.needed_by_jobs.contains(&hosted.model));
        }
        all
    }

    /// The models that this node is to serve and does not, apart from those that it loads unasked. Those that
    /// somebody waits for come first.
    #[must_use]
    pub fn unserved(&self) -> Vec<UnservedModel> {
        let snapshot = self.snapshot.borrow();
        let mut all: Vec<_> = snapshot.models.values().filter_map(|status| status.unserved.clone()).collect();
        all.sort_by_key(|it| !it.restarts && !snapshot.needed_by_jobs.contains(&it.model));
        all
    }

    /// The reason why this node cannot serve `model`, if that lasts.
    #[must_use]
    pub fn why_unfit(&self, model: &ModelName) -> Option<String> {
        let snapshot = self.snapshot.borrow();
        let unserved = snapshot.models.get(model)?.unserved.as_ref()?;
        (!unserved.restarts && !snapshot.admitted.waits.contains_key(model)).then(|| unserved.reason.clone())
    }

    /// The reason why a request finds no engine for `model`.
    fn not_served(&self, model: &ModelName) -> String {
        let not_yet = || format!("model {model} is not served here yet");
        // An engine's last lines may quote other callers' requests.
        let unserved = self.of_status(model, |status| status.unserved.clone());
        unserved.map_or_else(not_yet, |it| format!("model {model}: {}", it.reason.lines().next().unwrap_or_default()))
    }

    /// Whether an engine is starting or loading another base, so that its memory changes.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.snapshot.borrow().is_loading
    }

    /// Whether `model` is loaded, or is being loaded.
    #[must_use]
    pub fn is_admitted(&self, model: &ModelName) -> bool {
        self.snapshot.borrow().admitted.get(model).is_some()
    }

    /// Whether the running trainer of `model` must give its memory to an earlier job.
    pub(crate) fn is_trainer_displaced(&self, model: &ModelName) -> bool {
        self.snapshot.borrow().admitted.waits.contains_key(model)
    }

    /// The memory that the other admitted models and their trainers take.
    pub(crate) fn others_bytes(&self, model: &ModelName) -> u64 {
        let snapshot = self.snapshot.borrow();
        let own = snapshot.models.get(model).and_then(|status| status.need.as_ref());
        own.map_or(0, |own| own.others_bytes(&*self.compute, &snapshot.admitted.needs))
    }

    /// What the engine of each served model did since it started, and does now.
    #[must_use]
    pub fn stats(&self) -> Vec<(ModelName, InferenceStats)> {
        let snapshot = self.snapshot.borrow();
        snapshot
            .models
            .iter()
            .filter_map(|(name, it)| Some((name.clone(), it.hosted.as_ref()?.engine.stats())))
            .collect()
    }

    /// Signals when a model or its version changed.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.receiver()
    }

    /// Those of this node's engine.
    #[must_use]
    pub fn capabilities(&self) -> Capabilities {
        self.compute.capabilities()
    }

    /// Refuses a model that this node's device could not even serve alone.
    ///
    /// # Errors
    /// As [`Compute::check_fit`].
    pub fn check_fit(&self, model: &ModelName, config: &[u8], weights_len_bytes: u64) -> Result<(), ComputeError> {
        let fits = self.compute.check_fit(ModelSize { config, weights_len_bytes, others_bytes: 0 }, None);
        fits.inspect_err(|why| tracing::debug!(%model, "the device cannot serve the model: {why}"))
    }

    /// The GPU of this machine that is not used, if there is one.
    #[must_use]
    pub fn unused_gpu(&self) -> Option<UnusedGpu> {
        self.compute.unused_gpu()
    }
}

/// Returns once the node is paused.
async fn until_paused(mut pauses: watch::Receiver<bool>) {
    if pauses.wait_for(|is_paused| *is_paused).await.is_err() {
        std::future::pending::<()>().await;
    }
}
