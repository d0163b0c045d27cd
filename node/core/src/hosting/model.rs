//! The phases of one hosted model, and the work that leads from each to the next.

use super::Hosting;
use super::admission::Admitted;
use super::candidate::Candidate;
use super::failures::Failures;
use super::fitness::trainer_of;
use super::following::Duty;
use super::loading::{FETCH_AGAIN, Fetched, Hosted};
use crate::blobs::BlobError;
use crate::runtime::{Stopped, blocking, spawn};
use crate::task::Task;
use futures::FutureExt;
use starling_checkpoint::lora;
use starling_compute::{ComputeError, Engine, ModelNeed, WeightFiles};
use starling_protocol::ModelName;
use starling_protocol::control::ModelState;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;

/// How long an untrusted server lets its completions end before it unloads their version.
const DRAIN_LIMIT: Duration = Duration::from_secs(300);

pub(super) enum Phase {
    /// Nothing needs the model here.
    Unloaded,
    /// It is needed, and other models have the memory.
    Waiting(String),
    /// This server may not serve it, or could not even alone.
    Unfit(String),
    /// It has a place and no engine yet. The reason says what became of the last one.
    Loading(Option<String>),
    /// Its engine takes requests, also while the next version is loaded (I7).
    Serving(Hosted),
    /// Its engine is in the way of the next version, and only finishes its completions.
    Draining { engine: Arc<dyn Engine>, until: Instant },
    /// It keeps its place, and is loaded again at [`Model::retry_at`].
    Failed(String),
}

impl Phase {
    pub(super) fn is_admitted(&self) -> bool {
        !matches!(self, Self::Unloaded | Self::Waiting(_) | Self::Unfit(_))
    }

    pub(super) fn hosted(&self) -> Option<&Hosted> {
        if let Self::Serving(hosted) = self { Some(hosted) } else { None }
    }

    /// What clients are told of a model that is not served; nothing if it is loaded unasked.
    pub(super) fn reason(&self, is_awaited: bool) -> Option<&str> {
        match self {
            Self::Unloaded | Self::Serving(_) => None,
            Self::Waiting(why) | Self::Unfit(why) | Self::Loading(Some(why)) | Self::Failed(why) => Some(why),
            Self::Loading(None) | Self::Draining { .. } => is_awaited.then_some("it is being loaded for a request"),
        }
    }
}

/// A model has one of these at a time, so its next engine never starts beside an abandoned one.
enum Work {
    Fetching(Task<Result<Fetched, BlobError>>),
    /// The version waits for memory.
    Fetched(Fetched),
    /// A thread starts an engine or swaps its weights. It cannot be stopped, so an abandoned one is still awaited.
    Starting {
        task: Task<Result<Result<Hosted, ComputeError>, Stopped>>,
        is_new_base: bool,
        is_abandoned: bool,
    },
    Merging(Task<Merged>),
}

/// The merged weights for a job that follows one with adapters, which are kept open until its first step names them.
struct Merged {
    state: Arc<ModelState>,
    /// After a failure, they are merged again for the next state.
    files: Option<Arc<WeightFiles>>,
}

pub(super) struct Model {
    name: ModelName,
    /// `None` while this server does not follow the model, or lacks its configuration.
    pub(super) candidate: Option<Candidate>,
    pub(super) phase: Phase,
    work: Option<Work>,
    /// No work begins before this time.
    pub(super) retry_at: Option<Instant>,
    /// The last cause of a retry that the log has got.
    logged_cause: String,
    merged: Option<Merged>,
    engine_failures: Option<Failures>,
    /// Those since the last step.
    pub(super) trainer_failures: Option<Failures>,
}

impl Model {
    pub(super) fn new(name: ModelName) -> Self {
        let (candidate, work, retry_at, logged_cause, merged, engine_failures, trainer_failures) = Default::default();
        Self {
            name,
            candidate,
            phase: Phase::Unloaded,
            work,
            retry_at,
            logged_cause,
            merged,
            engine_failures,
            trainer_failures,
        }
    }

    pub(super) fn is_loading_base(&self) -> bool {
        matches!(self.work, Some(Work::Starting { is_new_base: true, .. }))
    }

    /// Whether a thread still holds memory for an engine that nobody wants.
    pub(super) fn has_abandoned_engine(&self) -> bool {
        matches!(self.work, Some(Work::Starting { is_abandoned: true, .. }))
    }

    /// Gives up the engine, and also the load if `next` has no place.
    pub(super) fn unload(&mut self, next: Phase) {
        if let Some(Work::Starting { is_abandoned, .. }) = &mut self.work {
            *is_abandoned = true;
        }
        if !next.is_admitted() {
            self.phase.hosted().inspect(|_| tracing::info!(model = %self.name, "no longer served here"));
            self.work.take_if(|work| !matches!(work, Work::Starting { .. }));
            self.merged = None;
        }
        self.phase = next;
    }

    fn fail(&mut self, why: String) {
        let failures = Failures::after(self.engine_failures.take(), why, Instant::now());
        self.unload(Phase::Failed(failures.describe("engine")));
        self.retry_at = Some(failures.retry_at());
        self.engine_failures = Some(failures);
    }

    /// Takes the next step, unless that is the start of an engine.
    pub(super) fn advance(&mut self, hosting: &Arc<Hosting>, admitted: &Admitted) {
        let now = Instant::now();
        self.retry_at.take_if(|at| *at <= now);
        match &self.phase {
            Phase::Serving(Hosted { engine, .. }) if engine.is_outdated() => {
                let why = "its engine starts again, with a new plan for the device's memory";
                self.unload(Phase::Loading(Some(why.into())));
            }
            Phase::Serving(Hosted { engine, .. }) => {
                if let Some(why) = engine.failure() {
                    self.fail(hosting.unused_gpu().map_or(why.clone(), |unused| format!("{why}: {}", unused.why)));
                }
            }
            Phase::Draining { engine, until } if engine.queue() == 0 || *until <= now => {
                self.phase = Phase::Loading(None);
            }
            Phase::Failed(why) if self.retry_at.is_none() => self.phase = Phase::Loading(Some(why.clone())),
            _ => {}
        }
        let (Some(candidate), None) = (&self.candidate, self.retry_at) else { return };
        let (state, duty) = (candidate.state.clone(), candidate.duty);
        let Some(need) = admitted.get(&self.name) else { return };
        self.work = match self.work.take() {
            None => self.next_work(hosting, state),
            Some(Work::Fetched(fetched)) => {
                if let Some(old) = self.phase.hosted()
                    && fetched.displaces(old, &*hosting.compute, need, &admitted.needs)
                {
                    tracing::info!(model = %self.name, "two versions do not fit in memory, so the old one is unloaded first");
                    // No other server can continue what a volunteer has begun.
                    self.phase = match duty == Duty::Guest && old.engine.queue() > 0 {
                        true => Phase::Draining { engine: old.engine.clone(), until: now + DRAIN_LIMIT },
                        false => Phase::Loading(None),
                    };
                }
                Some(match matches!(self.phase, Phase::Loading(_)) && fetched.files.is_none() {
                    true => Work::Fetching(Task::spawn(hosting.clone().fetch_files(self.name.clone(), fetched))),
                    false => Work::Fetched(fetched),
                })
            }
            running => running,
        };
    }

    /// What an admitted model still lacks for `state`.
    fn next_work(&mut self, hosting: &Arc<Hosting>, state: Arc<ModelState>) -> Option<Work> {
        if self.phase.hosted().is_some_and(|hosted| !hosted.engine.suits(state.dtype())) {
            tracing::info!(model = %self.name, "the job computes in another precision, so the engine starts again");
            self.phase = Phase::Loading(None);
        }
        let (hosting, model) = (hosting.clone(), self.name.clone());
        let served = self.phase.hosted().map(|hosted| hosted.version);
        if served != Some(state.version) {
            let weights = state.weights.clone()?;
            return Some(Work::Fetching(Task::spawn(hosting.fetch_weights(model, state, weights, served.is_some()))));
        }
        let job_begins = state.running_job().is_some_and(|job| job.started.is_some() && job.begins_afresh());
        self.merged.take_if(|merged| {
            let is_retried = merged.files.is_none() && !Arc::ptr_eq(&merged.state, &state);
            !job_begins || merged.state.version != state.version || is_retried
        });
        let merge = async move { Merged { files: hosting.merge(model, state.clone()).await, state } };
        (job_begins && self.merged.is_none()).then(|| Work::Merging(Task::spawn(merge)))
    }

    /// Hands a fetched version to the engine. A new engine starts only if `is_memory_free`.
    pub(super) fn start(&mut self, hosting: &Hosting, need: &ModelNeed, is_memory_free: bool) {
        let may_start = self.phase.hosted().is_some() || matches!(self.phase, Phase::Loading(_)) && is_memory_free;
        let is_due = |work: &mut Work| may_start && self.retry_at.is_none() && matches!(work, Work::Fetched(_));
        let Some(Work::Fetched(fetched)) = self.work.take_if(is_due) else { return };
        let (old, compute, need) = (self.phase.hosted().cloned(), hosting.compute.clone(), need.clone());
        let is_new_base = old.as_ref().is_none_or(|old| fetched.has_other_base_than(old));
        // One model's files must not end the supervisor, and with it all other models.
        let load = AssertUnwindSafe(move || fetched.load(old, &*compute, need));
        let panicked = |_| Err(ComputeError::External("it has panicked while it loaded the weights".into()));
        let task = Task::spawn(blocking(move || catch_unwind(load).unwrap_or_else(panicked)));
        self.work = Some(Work::Starting { task, is_new_base, is_abandoned: false });
    }

    /// Takes in the end of the model's trainer or of its work.
    pub(super) fn poll_end(&mut self, hosting: &Arc<Hosting>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(candidate) = &mut self.candidate
            && candidate.trainer.take_if(|trainer| trainer.ended.poll_unpin(cx).is_ready()).is_some()
        {
            return Poll::Ready(());
        }
        match &mut self.work {
            Some(Work::Fetching(task)) => {
                let fetched = ready!(task.poll_unpin(cx));
                self.work = fetched.map_err(|e| self.retry_soon(&e)).ok().map(Work::Fetched);
                if let (Some(Work::Fetched(fetched)), Some(candidate)) = (&self.work, &mut self.candidate) {
                    let spec = fetched.weights.adapters.as_deref().and_then(|it| lora::published_spec(it).ok());
                    candidate.adapter_rank = spec.map(|spec| spec.rank);
                }
            }
            Some(Work::Starting { task, is_abandoned, .. }) => {
                let started = ready!(task.poll_unpin(cx)).ok().filter(|_| !*is_abandoned);
                self.work = None;
                if let Some(started) = started {
                    self.on_started(hosting, started);
                }
            }
            Some(Work::Merging(task)) => {
                self.merged = Some(ready!(task.poll_unpin(cx)));
                self.work = None;
            }
            Some(Work::Fetched(_)) | None => return Poll::Pending,
        }
        Poll::Ready(())
    }

    fn on_started(&mut self, hosting: &Arc<Hosting>, started: Result<Hosted, ComputeError>) {
        match (started, self.phase.hosted()) {
            // Former weights are the collector's to delete: a job may still need them.
            (Ok(mut loaded), old) => {
                tracing::info!(model = %self.name, version = %loaded.version, "serving");
                let is_new_engine = old.is_none();
                if let Some(old) = old {
                    // The device may have been measured meanwhile.
                    (loaded.fitness, loaded.shortage) = (old.fitness, old.shortage.clone());
                }
                if let Some(need) = self.candidate.as_mut().and_then(|candidate| candidate.need.as_mut()) {
                    need.served_bytes = loaded.engine.weights_bytes();
                }
                self.phase = Phase::Serving(loaded);
                self.judge_device(hosting, is_new_engine);
            }
            // That is no failure, and `advance` replaces the engine.
            (Err(_), Some(old)) if old.engine.is_outdated() => {}
            (Err(why), Some(_)) if !hosting.capabilities().needs_supervision => self.retry_soon(&why),
            (Err(why), _) => self.fail(why.to_string()),
        }
    }

    fn retry_soon(&mut self, error: &dyn std::fmt::Display) {
        if std::mem::replace(&mut self.logged_cause, error.to_string()) != self.logged_cause {
            tracing::warn!(model = %self.name, %error, "cannot serve yet, trying again");
        }
        self.retry_at = self.retry_at.max(Some(Instant::now() + FETCH_AGAIN));
    }

    /// Looks again whether the device has room for the newest job's trainer, and measures it if that is news.
    pub(super) fn judge_device(&mut self, hosting: &Arc<Hosting>, is_new_engine: bool) {
        let candidate = self.candidate.as_ref().filter(|candidate| candidate.duty == Duty::Member);
        let (Phase::Serving(hosted), Some(candidate)) = (&mut self.phase, candidate) else { return };
        let state = candidate.states.get();
        if hosted.judge_device(&*hosting.compute, &self.name, &state) || is_new_engine {
            drop(spawn(hosting.clone().measure(self.name.clone(), trainer_of(&state))));
        }
    }
}
