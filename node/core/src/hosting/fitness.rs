//! Whether and how fast this server trains the models that it serves.

use super::measure::measure;
use super::{Hosting, until_paused};
use crate::runtime::spawn;
use starling_compute::{ComputeError, DevicePermit, ModelSize};
use starling_protocol::ModelName;
use starling_protocol::control::ModelState;
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::Fitness;
use std::sync::Arc;

impl Hosting {
    /// Why this server does not start a trainer for `model` now.
    pub(crate) fn training_obstacle(&self, model: &ModelName) -> Option<String> {
        self.admit();
        if let Some(why) = self.memory_wait(model) {
            return Some(why);
        }
        let unfit = self.why_unfit(model).map(|why| format!("waiting for a server that can train the model: {why}"));
        unfit.or_else(|| self.troubles.lock().trainer_pause(model))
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
    pub(crate) fn note_trainer_failure(&self, model: &ModelName, why: String) {
        self.troubles.lock().note_trainer_failure(model, why);
        self.change(|_| ());
    }

    pub(crate) fn trainer_failure(&self, model: &ModelName) -> Option<String> {
        self.troubles.lock().trainer_failure(model).map(str::to_owned)
    }

    pub(crate) fn note_step(&self, model: &ModelName) {
        self.troubles.lock().note_step(model);
    }

    /// Looks again whether the device has room for the running job's trainer: jobs differ in that.
    pub(super) fn judge_device(self: &Arc<Self>, model: &ModelName, state: &ModelState) {
        let Some(hosted) = self.get(model) else { return };
        let trainer = trainer_of(state);
        let size = ModelSize::of(&hosted.config, &hosted.base);
        let Ok(memory) = self.compute.training_memory(size, &trainer) else { return };
        match (hosted.fitness, memory.fits()) {
            (Fitness::TooSmall, true) => {
                self.set_fitness(model, Fitness::Unknown, &trainer);
                drop(spawn(self.clone().measure(model.clone(), trainer)));
            }
            (Fitness::Unknown | Fitness::Trains { .. }, false) => {
                if state.running_job().is_some() {
                    tracing::warn!(%model, ?memory, "the device is too small for the job's trainer");
                }
                self.set_fitness(model, Fitness::TooSmall, &trainer);
            }
            (Fitness::TooSmall, false) | (Fitness::Unknown | Fitness::Trains { .. }, true) => {}
        }
    }

    fn set_fitness(&self, model: &ModelName, fitness: Fitness, trainer: &TrainerSpec) {
        let shortage = self.get(model).filter(|_| fitness == Fitness::TooSmall).map(|hosted| {
            let size = ModelSize::of(&hosted.config, &hosted.base);
            let why = self.compute.check_fit(size, Some(trainer)).err();
            why.map_or_else(|| "its device has too little memory".into(), |why| why.to_string())
        });
        self.change(|models| {
            if let Some(hosted) = models.get_mut(model) {
                (hosted.fitness, hosted.shortage) = (fitness, shortage);
            }
        });
    }

    /// Measures how fast this node's device trains `model`, for its record; not while a job trains and leaves no room
    /// for it.
    pub(super) async fn measure(self: Arc<Self>, model: ModelName, trainer: TrainerSpec) {
        let _one_at_a_time = self.measuring.lock().await;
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
        // A job that began meanwhile may have found the device too small.
        if self.get(&model).is_some_and(|h| h.fitness == Fitness::Unknown) {
            self.set_fitness(&model, fitness, &trainer);
        }
    }
}

/// The trainer's settings of the running job, or of the newest, or of the one from which the model was forked.
pub(super) fn trainer_of(state: &ModelState) -> TrainerSpec {
    let own = state.running_job().or(state.jobs.last()).map(|job| job.spec.trainer_spec());
    own.or_else(|| state.fork.as_ref().map(|fork| fork.source.spec.trainer_spec())).unwrap_or_default()
}
