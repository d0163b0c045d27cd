//! Whether and how fast this server trains the models that it serves.

use super::loading::Hosted;
use super::measure::measure;
use super::supervisor::Event;
use super::{Hosting, until_paused};
use starling_compute::{Compute, ComputeError, DevicePermit, ModelSize};
use starling_protocol::ModelName;
use starling_protocol::control::ModelState;
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::Fitness;
use std::sync::Arc;

impl Hosting {
    /// Why this server does not start a trainer for `model` now.
    pub(crate) fn training_obstacle(&self, model: &ModelName) -> Option<String> {
        if let Some(why) = self.snapshot.borrow().admitted.waits.get(model) {
            return Some(why.clone());
        }
        let unfit = self.why_unfit(model).map(|why| format!("waiting for a server that can train the model: {why}"));
        unfit.or_else(|| self.of_status(model, |status| status.trainer_failures.as_ref()?.trainer_pause()))
    }

    /// Whether this server's device can train a model with these settings, once no other job needs it.
    ///
    /// # Errors
    /// [`ComputeError::Memory`] with what it lacks, or why its engine does not take the model.
    pub fn check_training(
        &self,
        config: &[u8],
        weights_len_bytes: u64,
        trainer: &TrainerSpec,
    ) -> Result<(), ComputeError> {
        self.compute.check_fit(ModelSize { config, weights_len_bytes, others_bytes: 0 }, Some(trainer))
    }

    /// Lets another server lead for a while.
    pub(crate) async fn note_trainer_failure(&self, model: &ModelName, why: String) {
        self.tell(model, Event::TrainerFailed(why)).await;
    }

    /// The cause with which the last trainer for `model` failed, unless a step has succeeded since.
    pub(crate) fn trainer_failure(&self, model: &ModelName) -> Option<String> {
        self.of_status(model, |status| status.trainer_failures.as_ref()?.why.lines().next().map(str::to_owned))
    }

    pub(crate) async fn note_step(&self, model: &ModelName) {
        // Most steps follow no failure, and need not wait for the supervisor.
        if self.of_status(model, |status| status.trainer_failures.clone()).is_some() {
            self.tell(model, Event::Stepped).await;
        }
    }

    /// Measures how fast this node's device trains `model`, for its record; not while a job trains and leaves no room
    /// for it.
    pub(super) async fn measure(self: Arc<Self>, model: ModelName, trainer: TrainerSpec) {
        let _one_at_a_time = self.measuring.lock().await;
        // The snapshot may not show the engine yet whose start has led here.
        self.note_change(&model).await;
        // The engine is not kept, so that it can be unloaded meanwhile.
        let Some((config, base)) = self.get(&model).map(|hosted| (hosted.config, hosted.base)) else { return };
        let size = ModelSize::of(&config, &base);
        let memory = |others_bytes| self.compute.training_memory(ModelSize { others_bytes, ..size }, &trainer);
        let is_tight = memory(0).is_ok_and(|alone| alone.fits())
            && memory(self.others_bytes(&model)).is_ok_and(|shared| !shared.fits_twice());
        let alone: Option<DevicePermit> = if is_tight {
            let Ok(alone) = self.trainers.clone().try_write_owned() else { return };
            Some(Arc::new(alone))
        } else {
            None
        };
        let fitness = tokio::select! {
            biased;
            () = until_paused(self.paused.receiver()) => return, // measured when the model is loaded again
            fitness = measure(&self.compute, size, base.clone(), &trainer, alone.clone()) => fitness,
        };
        tracing::info!(%model, ?fitness, "the device was measured");
        self.tell(&model, Event::Measured(fitness, Box::new(trainer))).await;
    }
}

impl Hosted {
    /// Looks whether the device has room for the running job's trainer, as jobs differ in that. Returns whether it has
    /// room again, and so is to be measured.
    pub(super) fn judge_device(&mut self, compute: &dyn Compute, model: &ModelName, state: &ModelState) -> bool {
        let trainer = trainer_of(state);
        let Ok(memory) = compute.training_memory(ModelSize::of(&self.config, &self.base), &trainer) else {
            return false;
        };
        let had_room = self.fitness != Fitness::TooSmall;
        if had_room != memory.fits() {
            if had_room && state.running_job().is_some() {
                tracing::warn!(%model, ?memory, "the device is too small for the job's trainer");
            }
            self.set_fitness(compute, if had_room { Fitness::TooSmall } else { Fitness::Unknown }, &trainer);
        }
        !had_room && memory.fits()
    }

    pub(super) fn set_fitness(&mut self, compute: &dyn Compute, fitness: Fitness, trainer: &TrainerSpec) {
        self.fitness = fitness;
        self.shortage = (fitness == Fitness::TooSmall).then(|| {
            let why = compute.check_fit(ModelSize::of(&self.config, &self.base), Some(trainer)).err();
            why.map_or_else(|| "its device has too little memory".into(), |why| why.to_string())
        });
    }
}

/// The trainer's settings of the running job, or of the newest, or of the one from which the model was forked.
pub(super) fn trainer_of(state: &ModelState) -> TrainerSpec {
    let own = state.running_job().or(state.jobs.last()).map(|job| job.spec.trainer_spec());
    own.or_else(|| state.fork.as_ref().map(|fork| fork.source.spec.trainer_spec())).unwrap_or_default()
}
