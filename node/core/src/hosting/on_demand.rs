//! Loading and unloading on demand: gathers the models' claims, and carries out what `admission` decides.

use super::admission::{Admitted, Claim, LOADED_MAX};
use super::candidate::{Candidate, LoadDecision};
use super::following::Duty;
use super::{Hosting, LOOK_EVERY};
use crate::services::Services;
use crate::watch;
use starling_compute::DevicePermit;
use starling_protocol::ModelName;
use starling_protocol::control::ModelState;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// The models that this server could load, and the last decision about them.
#[derive(Default)]
pub(super) struct Candidates {
    /// Known from the first candidate on.
    services: Option<Services>,
    pub(super) all: BTreeMap<ModelName, Candidate>,
    /// The claims and the limit from which `admitted` follows.
    basis: Vec<Claim>,
    pub(super) admitted: Admitted,
}

impl Candidates {
    pub(super) fn is_needed_by_job(&self, model: &ModelName) -> bool {
        let mut jobs = self.basis.iter().filter_map(|claim| Some((&claim.model, claim.job.as_ref()?)));
        jobs.any(|(own, job)| own == model || job.helpers.contains(model) || job.partners.contains(model))
    }

    /// Whether a trainer still has memory that is now meant for `model`.
    fn has_departing_trainer(&self, model: &ModelName) -> bool {
        self.all.iter().filter(|(other, candidate)| *other != model && candidate.has_trainer()).any(|(other, it)| {
            let is_led_here = || self.services.as_ref().is_some_and(|services| it.is_led_here(services));
            it.trainer.0 != it.job_id() || self.admitted.waits.contains_key(other) && is_led_here()
        })
    }
}

/// Whether the mesh has so few models that a server loads them before anything asks for them.
fn has_few_models(services: &Services) -> bool {
    let exists = |model: &ModelName| services.groups.state(model).is_some_and(|state| !state.borrow().dropped);
    services.groups.models().into_iter().filter(exists).nth(LOADED_MAX).is_none()
        && services.models.list().len() <= LOADED_MAX
}

impl Hosting {
    /// Makes the model a candidate unless it is one, and returns the decisions about it.
    pub(super) fn register(
        &self,
        services: &Services,
        (model, duty): (&ModelName, Duty),
        config: Arc<Vec<u8>>,
        states: watch::Receiver<Arc<ModelState>>,
    ) -> watch::Receiver<LoadDecision> {
        let mut candidates = self.candidates.lock();
        candidates.services.get_or_insert_with(|| services.clone());
        let new = || Candidate::new((model.clone(), duty), config, states, has_few_models(services));
        candidates.all.entry(model.clone()).or_insert_with(new).place.receiver()
    }

    pub(super) fn with_candidate<T>(&self, model: &ModelName, act: impl FnOnce(&mut Candidate) -> T) -> Option<T> {
        self.candidates.lock().all.get_mut(model).map(act)
    }

    /// Looks for what changes without an entry in a log: leaders, live nodes, the age of requests, and engines that die
    /// while nobody asks them. Only one of its callers does so at a time. Never returns.
    pub(super) async fn supervise(&self) {
        let _only = self.supervising.lock().await;
        loop {
            sleep(LOOK_EVERY).await;
            self.admit();
        }
    }

    /// Decides anew which models are loaded, and unloads the others.
    pub(super) fn admit(&self) {
        self.admit_among(&mut self.candidates.lock());
        self.replace_failed();
    }

    fn admit_among(&self, candidates: &mut Candidates) {
        let Some(services) = candidates.services.clone() else { return };
        let is_paused = self.paused.get();
        let mut claims = Vec::new();
        for (model, candidate) in &mut candidates.all {
            let had_job = candidate.job_id().is_some();
            candidate.refresh(&*self.compute);
            if had_job && candidate.job_id().is_none() {
                candidate.used_at = Some(Instant::now());
            }
            let has_requests = self.models.lock().get(model).is_some_and(|hosted| hosted.engine.queue() > 0);
            let mut claim = candidate.claim(&services, has_requests);
            claim.need.take_if(|_| is_paused);
            claims.push(((claim.demand, !candidate.is_admitted(), Reverse(candidate.used_at)), claim));
        }
        claims.sort_by_key(|(order, _)| *order);
        let claims: Vec<Claim> = claims.into_iter().map(|(_, claim)| claim).collect();
        if claims != candidates.basis {
            let admitted = Admitted::decide(&claims, |needs| self.compute.fits_together(needs));
            if admitted.needs != candidates.admitted.needs {
                self.compute.reserve(&admitted.needs);
            }
            if admitted.waits != candidates.admitted.waits {
                self.change(|_| ());
            }
            candidates.admitted = admitted;
            candidates.basis = claims;
        }
        for Claim { model, need, .. } in &candidates.basis {
            let Some(candidate) = candidates.all.get_mut(model) else { continue };
            let place = if candidates.admitted.get(model).is_some() {
                LoadDecision::Admitted
            } else if let Some(why) = candidates.admitted.waits.get(model) {
                LoadDecision::Waiting(why.clone())
            } else {
                let unfit = candidate.unfit.clone().filter(|_| !is_paused && candidate.is_chosen(&services));
                unfit.map_or(LoadDecision::Unloaded, LoadDecision::Unfit)
            };
            // A model that had to leave comes back only on demand, or it would come and go with each other one.
            if need.is_some() {
                candidate.is_kept = place != LoadDecision::Unloaded;
            }
            if place != LoadDecision::Admitted {
                self.unload(model);
            }
            candidate.place.modify(|former| std::mem::replace(former, place) != *former);
        }
    }

    /// Notes that somebody asks for `model`, which loads it if there is room.
    pub(super) fn note_request(&self, model: &ModelName, is_served: bool) {
        let mut candidates = self.candidates.lock();
        // A job's requests must not keep its models needed beyond its end.
        if candidates.is_needed_by_job(model) {
            return;
        }
        let Some(candidate) = candidates.all.get_mut(model) else { return };
        candidate.requested_at = Some(Instant::now());
        candidate.used_at = candidate.requested_at;
        let was_awaited = std::mem::replace(&mut candidate.is_awaited, !is_served);
        if candidate.is_admitted() && self.get(model).is_none() {
            self.note_loading(model, super::LOADING_FOR_REQUEST);
        }
        drop(candidates);
        if !is_served && !was_awaited {
            self.admit();
        }
    }

    /// Whether `model` is loaded, or is being loaded.
    #[must_use]
    pub fn is_admitted(&self, model: &ModelName) -> bool {
        self.candidates.lock().admitted.get(model).is_some()
    }

    /// Why `model` or its trainer has to wait for memory.
    pub(super) fn memory_wait(&self, model: &ModelName) -> Option<String> {
        self.candidates.lock().admitted.waits.get(model).cloned()
    }

    /// Whether the running trainer of `model` must give its memory to an earlier job.
    pub(crate) fn is_trainer_displaced(&self, model: &ModelName) -> bool {
        self.memory_wait(model).is_some()
    }

    /// Reserves memory for the trainer of the model's running job while the result lives; `None` if other jobs have it.
    pub(crate) fn admit_trainer(&self, services: &Services, model: &ModelName, config: &[u8]) -> Option<DevicePermit> {
        self.register(services, (model, Duty::Member), Arc::new(config.to_vec()), services.groups.state(model)?);
        let mut candidates = self.candidates.lock();
        candidates.all.get_mut(model)?.is_trainer_offered = true;
        self.admit_among(&mut candidates);
        let has_room = !candidates.admitted.waits.contains_key(model);
        let candidate = candidates.all.get_mut(model)?;
        candidate.is_trainer_offered = false;
        let permit = has_room.then(|| Arc::new(()))?;
        candidate.trainer = (candidate.job_id(), Arc::downgrade(&permit));
        Some(permit)
    }

    /// Waits until the trainers of other models that have lost their place have freed their memory, and calls `waiting`
    /// meanwhile.
    pub(crate) async fn await_departing_trainers(&self, model: &ModelName, waiting: impl Fn()) {
        while self.candidates.lock().has_departing_trainer(model) {
            waiting();
            sleep(LOOK_EVERY / 10).await;
        }
    }

    /// The memory that the other admitted models and their trainers take.
    pub(crate) fn others_bytes(&self, model: &ModelName) -> u64 {
        let candidates = self.candidates.lock();
        let own = candidates.all.get(model).and_then(|candidate| candidate.need.as_ref());
        own.map_or(0, |own| own.others_bytes(&*self.compute, &candidates.admitted.needs))
    }
}
