//! The task that owns all hosted models. It gathers their claims, carries out what `admission` decides, and publishes
//! the result. It awaits nothing but its next event.

use super::Hosting;
use super::admission::{Admitted, Claim, needed_by_jobs};
use super::candidate::Candidate;
use super::failures::Failures;
use super::following::Duty;
use super::loading::Hosted;
use super::model::{Model, Phase};
use crate::watch;
use starling_compute::{DevicePermit, ModelNeed};
use starling_protocol::ModelName;
use starling_protocol::control::ModelState;
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::{Fitness, UnservedModel};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// Each sender awaits its event, so this is room for 96 models in use, their 96 leaders and 64 requests. Others wait.
pub(super) const EVENTS_MAX: usize = 256;
/// How often the supervisor looks for what changes without an event: leaders, live nodes, the age of requests, and
/// engines that die while nobody asks them.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const EXCLUDED: &str = "--serve-models does not list this model";

pub(super) enum Event {
    /// The operator does not let this server serve the model.
    Excluded,
    /// The model becomes a candidate, unless it is one.
    Followed {
        duty: Duty,
        config: Arc<Vec<u8>>,
        states: watch::Receiver<Arc<ModelState>>,
    },
    Unfollowed,
    /// Its state, its leader or its engine may have changed.
    Changed,
    Requested {
        is_served: bool,
    },
    /// The reply is dropped if there is no room.
    TrainerAsks(oneshot::Sender<DevicePermit>),
    TrainerFailed(String),
    Stepped,
    Measured(Fitness, Box<TrainerSpec>),
}

/// The sender is dropped once the snapshot shows what follows from the event.
pub(super) type Message = (ModelName, Event, oneshot::Sender<()>);

#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) models: BTreeMap<ModelName, Status>,
    pub(super) admitted: Arc<Admitted>,
    pub(super) needed_by_jobs: BTreeSet<ModelName>,
    /// The models whose trainers still have memory that is now meant for others.
    departing_trainers: Vec<ModelName>,
    pub(super) is_loading: bool,
}

impl Snapshot {
    pub(super) fn has_departing_trainer(&self, model: &ModelName) -> bool {
        self.departing_trainers.iter().any(|other| other != model)
    }
}

/// What readers know of a model.
#[derive(Default)]
pub(super) struct Status {
    pub(super) hosted: Option<Hosted>,
    pub(super) unserved: Option<UnservedModel>,
    pub(super) need: Option<ModelNeed>,
    /// As [`Candidate::is_reassigned`].
    pub(super) is_reassigned: bool,
    pub(super) trainer_failures: Option<Failures>,
}

impl Status {
    fn of(name: &ModelName, model: &Model) -> Self {
        let (candidate, restarts) = (model.candidate.as_ref(), model.phase.is_admitted());
        let reason = model.phase.reason(candidate.is_some_and(|it| it.is_awaited));
        Self {
            hosted: model.phase.hosted().cloned(),
            unserved: reason.map(|why| UnservedModel { model: name.clone(), reason: why.to_owned(), restarts }),
            need: candidate.and_then(|it| it.need.clone()),
            is_reassigned: candidate.is_some_and(|it| it.is_reassigned),
            trainer_failures: model.trainer_failures.clone(),
        }
    }

    /// The part that the node's record announces at once.
    fn news(&self) -> impl PartialEq {
        (self.hosted.as_ref().map(|it| (it.version, it.fitness)), &self.unserved, &self.trainer_failures)
    }
}

pub(super) struct Supervisor {
    hosting: Arc<Hosting>,
    published: watch::Sender<Snapshot>,
    models: BTreeMap<ModelName, Model>,
    /// The claims from which `admitted` follows.
    claims: Vec<Claim>,
    admitted: Arc<Admitted>,
}

impl Supervisor {
    pub(super) fn new(hosting: Arc<Hosting>, published: watch::Sender<Snapshot>) -> Self {
        Self { hosting, published, models: BTreeMap::new(), claims: Vec::new(), admitted: Arc::default() }
    }

    pub(super) async fn run(mut self, mut inbox: mpsc::Receiver<Message>) {
        let (mut pauses, mut look_at) = (self.hosting.paused.receiver(), Instant::now());
        loop {
            let mut messages = Vec::new();
            let mut has_changed = tokio::select! {
                biased;
                () = sleep_until(look_at), if !self.models.is_empty() => true,
                _ = pauses.changed() => true,
                () = poll_fn(|cx| self.poll_ends(cx)) => true,
                _ = inbox.recv_many(&mut messages, EVENTS_MAX) => false,
            };
            let mut senders = Vec::new();
            for (model, event, sender) in messages {
                has_changed |= self.handle(&model, event);
                senders.push(sender);
            }
            if has_changed {
                self.step();
                let retries = self.models.values().filter_map(|model| model.retry_at);
                look_at = retries.fold(Instant::now() + LOOK_EVERY, Instant::min);
            }
            drop(senders);
        }
    }

    fn poll_ends(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let ends = self.models.values_mut().map(|model| model.poll_end(&self.hosting, cx));
        if ends.filter(Poll::is_ready).count() > 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns whether anything has to be decided anew. Most requests change nothing.
    fn handle(&mut self, name: &ModelName, event: Event) -> bool {
        // Requests may name any model, so only these events add one.
        if matches!(event, Event::Excluded | Event::Followed { .. }) {
            self.models.entry(name.clone()).or_insert_with(|| Model::new(name.clone()));
        }
        let Some(model) = self.models.get_mut(name) else { return false };
        match (event, &mut model.candidate) {
            (Event::Excluded, _) => model.unload(Phase::Unfit(EXCLUDED.into())),
            (Event::Followed { duty, config, states }, None) => {
                model.candidate = Some(Candidate::new(name.clone(), duty, config, states, &self.hosting.services));
            }
            (Event::Unfollowed, _) => {
                model.candidate = None;
                model.unload(Phase::Unloaded);
            }
            (Event::Changed, _) => {}
            (Event::Requested { is_served }, Some(candidate)) => return candidate.note_request(is_served),
            (Event::TrainerAsks(reply), Some(candidate)) => candidate.trainer_request = Some(reply),
            (Event::TrainerFailed(why), _) => {
                model.trainer_failures = Some(Failures::after(model.trainer_failures.take(), why, Instant::now()));
            }
            (Event::Stepped, _) => model.trainer_failures = None,
            (Event::Measured(fitness, trainer), _) => match &mut model.phase {
                // A job that began meanwhile may have found the device too small.
                Phase::Serving(hosted) if hosted.fitness == Fitness::Unknown => {
                    hosted.set_fitness(&*self.hosting.compute, fitness, &trainer);
                }
                _ => return false,
            },
            (Event::Followed { .. }, Some(_)) | (Event::Requested { .. } | Event::TrainerAsks(_), None) => {
                return false;
            }
        }
        true
    }

    fn step(&mut self) {
        self.admit();
        self.models.values_mut().for_each(|model| model.advance(&self.hosting, &self.admitted));
        // The former snapshot holds the engines that were just unloaded, so nothing gets their memory before it is gone.
        self.publish();
        let has_abandoned_engine = self.models.values().any(Model::has_abandoned_engine);
        for (name, model) in &mut self.models {
            if let Some(candidate) = &mut model.candidate {
                candidate.answer_trainer(!self.admitted.waits.contains_key(name));
            }
            if let Some(need) = self.admitted.get(name) {
                let has_departing_trainer = self.hosting.snapshot.borrow().has_departing_trainer(name);
                model.start(&self.hosting, need, !has_abandoned_engine && !has_departing_trainer);
            }
        }
        let is_loading = self.models.values().any(Model::is_loading_base);
        self.published.modify(|snapshot| std::mem::replace(&mut snapshot.is_loading, is_loading) != is_loading);
    }

    /// Decides anew which models have a place, and unloads the others.
    fn admit(&mut self) {
        let Hosting { services, compute, paused, .. } = &*self.hosting;
        let is_paused = paused.get();
        let mut claims = Vec::new();
        for model in self.models.values_mut() {
            if model.candidate.as_mut().is_some_and(|candidate| candidate.refresh(&**compute)) {
                model.judge_device(&self.hosting, false);
            }
            let Some(candidate) = &mut model.candidate else { continue };
            let mut claim = candidate.claim(services, &model.phase);
            claim.need.take_if(|_| is_paused);
            claims.push(((claim.demand, !model.phase.is_admitted(), Reverse(candidate.used_at)), claim));
        }
        claims.sort_by_key(|(order, _)| *order);
        let claims: Vec<Claim> = claims.into_iter().map(|(_, claim)| claim).collect();
        if claims != self.claims {
            let admitted = Admitted::decide(&claims, |needs| compute.fits_together(needs));
            if admitted.needs != self.admitted.needs {
                compute.reserve(&admitted.needs);
            }
            (self.admitted, self.claims) = (Arc::new(admitted), claims);
        }
        for Claim { model: name, need, .. } in &self.claims {
            let Some(model) = self.models.get_mut(name) else { continue };
            let Some(candidate) = &mut model.candidate else { continue };
            let next = if self.admitted.get(name).is_some() {
                Phase::Loading(None)
            } else if let Some(why) = self.admitted.waits.get(name) {
                Phase::Waiting(why.clone())
            } else if !services.groups.may_serve(name) {
                Phase::Unfit(EXCLUDED.into())
            } else {
                let unfit = candidate.unfit.clone().filter(|_| !is_paused && candidate.is_chosen(services));
                unfit.map_or(Phase::Unloaded, Phase::Unfit)
            };
            // A model that had to leave comes back only on demand, or it would come and go with each other one.
            if need.is_some() {
                candidate.is_kept = !matches!(next, Phase::Unloaded);
            }
            if !(next.is_admitted() && model.phase.is_admitted()) {
                model.unload(next);
            }
        }
    }

    fn publish(&self) {
        let is_departing = |model: &Model| {
            model.candidate.as_ref().is_some_and(|it| it.is_trainer_departing(&self.hosting.services, &self.admitted))
        };
        let mut next = Snapshot {
            models: self.models.iter().map(|(name, model)| (name.clone(), Status::of(name, model))).collect(),
            admitted: self.admitted.clone(),
            needed_by_jobs: needed_by_jobs(&self.claims),
            departing_trainers: self.models.iter().filter(|it| is_departing(it.1)).map(|it| it.0.clone()).collect(),
            is_loading: self.models.values().any(Model::is_loading_base),
        };
        let (former, unknown) = (self.hosting.snapshot.borrow(), Status::default());
        let mut has_news = former.admitted.waits != next.admitted.waits;
        for (model, now) in &next.models {
            let before = former.models.get(model).unwrap_or(&unknown);
            has_news |= before.news() != now.news();
            if let Some(unserved) = now.unserved.as_ref().filter(|_| now.unserved != before.unserved) {
                match self.models[model].phase {
                    Phase::Unfit(_) => tracing::error!(%model, "{}", unserved.reason),
                    Phase::Failed(_) => tracing::warn!(%model, "{}", unserved.reason),
                    _ => tracing::info!(%model, "{}", unserved.reason),
                }
            }
        }
        drop(former);
        // An engine may take a while to end, so the former snapshot is dropped outside of the lock.
        self.published.modify(|snapshot| {
            std::mem::swap(snapshot, &mut next);
            true
        });
        drop(next);
        if has_news {
            self.hosting.changed.replace(self.hosting.changed.get() + 1);
        }
    }
}
