//! The built-in trainer on a thread of its own, so that steps never hold up the async runtime.

use super::{ComputeError, Saved, StepInput, StepTrainer, Stepped, TrainerStart};
use crate::blobs::WeightFiles;
use starling_engine::{ComputeDevice, StepReport, Trainer, TrainerConfig, lora};
use starling_storage::files::FilesWriter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use tokio::sync::oneshot;

/// Work that may wait: the save of an optimizer state, and the step behind it.
const WAITING_MAX: usize = 2;

/// Gets the trainer, or the reason why there is none.
type Work = Box<dyn FnOnce(Result<&mut Trainer, ComputeError>) + Send>;

/// Handle of the thread, which ends when the handle drops.
pub(super) struct TrainerThread {
    work: SyncSender<Work>,
    stop: Arc<AtomicBool>,
}

impl Drop for TrainerThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl TrainerThread {
    /// Loads the model on the new thread; errors come with the first step.
    pub(super) fn spawn(
        config_json: Vec<u8>,
        mut start: TrainerStart,
        options: TrainerConfig,
        device: ComputeDevice,
    ) -> Result<Self, ComputeError> {
        let stop = Arc::<AtomicBool>::default();
        let stops = stop.clone();
        let (work, queue) = sync_channel::<Work>(WAITING_MAX);
        let run = move || {
            // Declared first, so dropped last: the place is free only when the trainer's memory is.
            let _place = start.place.take();
            let mut trainer = build(&config_json, &start, options, device).map_err(Arc::new);
            if let Ok(trainer) = &mut trainer {
                trainer.stop_when(stops);
            }
            drop(start);
            for work in queue {
                work(trainer.as_mut().map_err(|error| ComputeError::NotBuilt(error.clone())));
            }
        };
        std::thread::Builder::new().name("starling-trainer".into()).spawn(run).map_err(ComputeError::Thread)?;
        Ok(Self { work, stop })
    }

    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Trainer) -> Result<T, ComputeError> + Send + 'static,
    ) -> oneshot::Receiver<Result<T, ComputeError>> {
        let (answer, done) = oneshot::channel();
        let work: Work = Box::new(move |trainer| drop(answer.send(trainer.and_then(work))));
        if let Err(TrySendError::Full(work) | TrySendError::Disconnected(work)) = self.work.try_send(work) {
            work(Err(ComputeError::TrainerBusy));
        }
        done
    }
}

impl StepTrainer for TrainerThread {
    fn step(&self, input: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        self.run(move |trainer| {
            trainer.set_learning_rate(input.learning_rate);
            // A batch whose groups all have equal rewards has no gradient: it is consumed, and the weights stay as they
            // are.
            let report = match input.samples.is_empty() {
                true => StepReport::default(),
                false => trainer.step(&input.samples).map_err(ComputeError::train("step"))?,
            };
            Ok(Stepped { adapters: trainer.published_adapters().map_err(ComputeError::train("adapters"))?, report })
        })
    }

    fn save(&self, part: Saved, mut writer: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
        self.run(move |trainer| {
            match part {
                Saved::Weights => trainer.write_weights(&mut writer).map_err(ComputeError::train("weights"))?,
                Saved::OptimizerState => {
                    trainer.write_optimizer_state(&mut writer).map_err(ComputeError::train("optimizer state"))?;
                }
            }
            Ok(writer)
        })
    }
}

fn build(
    config_json: &[u8],
    start: &TrainerStart,
    options: TrainerConfig,
    device: ComputeDevice,
) -> Result<Trainer, ComputeError> {
    let parsed = |part, files: &WeightFiles| files.parsed(config_json).map_err(ComputeError::checkpoint(part));
    let has_adapters = options.lora.is_some();
    let (config, base) = parsed("weights", &start.weights.base)?;
    let mut trainer = Trainer::new(config, &base, options, &device).map_err(ComputeError::train("trainer"))?;
    match &start.optimizer_state {
        Some(state) if !has_adapters && lora::has_adapters(state.first()) => {
            tracing::info!("optimizer starts without moments: those at hand belong to a former job's adapters");
        }
        Some(state) => {
            trainer.load_optimizer_state(state.first()).map_err(ComputeError::train("optimizer state"))?;
            state.check().map_err(ComputeError::File)?;
        }
        None => {}
    }
    if let Some(adapters) = &start.weights.adapters {
        trainer.load_adapters(adapters).map_err(ComputeError::train("adapters"))?;
    }
    if let Some(reference) = &start.reference {
        let (_, reference) = parsed("reference weights", reference)?;
        trainer.set_reference(&reference).map_err(ComputeError::train("reference weights"))?;
    }
    trainer.measure_peak().map_err(ComputeError::train("trainer"))?;
    Ok(trainer)
}
