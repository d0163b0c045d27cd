//! A trainer on a thread of its own, so that steps never hold up the async runtime.

use crate::train::shared::{GradientSum, SharedWork};
use crate::{
    ComputeError, DevicePermit, ModelWeights, Saved, SharingTrainer, StepInput, StepTrainer, Stepped, TrainerHealth,
};
use parking_lot::Mutex;
use starling_protocol::files::FileSink;
use starling_protocol::record::BUILTIN_ENGINE;
use starling_protocol::shared_step::Ability;
use starling_storage::files::FilesWriter;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;

/// Work that may wait: the save of an optimizer state, and the step behind it.
const WAITING_MAX: usize = 2;
/// How often an idle trainer is checked.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// [`StepTrainer`] for a trainer whose calls block.
pub trait BlockingTrainer {
    /// With `shared` it is [`SharingTrainer::lead`].
    ///
    /// # Errors
    /// Nothing has changed, unless it is [`ComputeError::TrainerLost`].
    fn step(&mut self, input: &StepInput, shared: Option<&mut SharedWork>) -> Result<Stepped, ComputeError>;

    /// [`SharingTrainer::follow`].
    ///
    /// # Errors
    /// When the trainer fails, or the adapters are not those of its job.
    fn follow(&mut self, adapters: Option<&[u8]>) -> Result<Ability, ComputeError>;

    /// [`SharingTrainer::contribute`].
    ///
    /// # Errors
    /// As a step.
    fn contribute(&mut self, work: &mut SharedWork) -> Result<GradientSum, ComputeError>;

    /// # Errors
    /// When the trainer or the sink fails.
    fn save(&mut self, part: Saved, sink: &mut dyn FileSink) -> Result<(), ComputeError>;

    /// # Errors
    /// [`ComputeError::TrainerLost`], if that has happened since the last call.
    fn check(&mut self) -> Result<(), ComputeError> {
        Ok(())
    }

    fn name(&self) -> &str {
        BUILTIN_ENGINE
    }
}

/// Gets the trainer, or the reason why there is none.
type Work = Box<dyn FnOnce(Result<&mut dyn BlockingTrainer, ComputeError>) + Send>;

/// Handle of the thread, which ends when the handle drops.
#[derive(Debug)]
pub struct TrainerThread {
    work: SyncSender<Work>,
    stop: Arc<AtomicBool>,
    name: Arc<OnceLock<String>>,
    health: Arc<Mutex<TrainerHealth>>,
}

impl Drop for TrainerThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl TrainerThread {
    /// Calls `build` on the new thread, with a flag that is set when the trainer is to stop; its errors come with the
    /// first step. `place` is held until the trainer's memory is free. `starting` is its health until it is built.
    ///
    /// # Errors
    /// [`ComputeError::Thread`].
    pub fn spawn<T: BlockingTrainer>(
        place: Option<DevicePermit>,
        starting: TrainerHealth,
        build: impl FnOnce(Arc<AtomicBool>) -> Result<T, ComputeError> + Send + 'static,
    ) -> Result<Self, ComputeError> {
        let (stop, name) = (Arc::<AtomicBool>::default(), Arc::<OnceLock<String>>::default());
        let health = Arc::new(Mutex::new(starting));
        let (stops, named, reported) = (stop.clone(), name.clone(), health.clone());
        let (work, queue) = sync_channel::<Work>(WAITING_MAX);
        let run = move || {
            // Declared first, so dropped last.
            let _place = place;
            let mut trainer = build(stops).map_err(Arc::new);
            if let Ok(trainer) = &trainer {
                named.get_or_init(|| trainer.name().to_owned());
            }
            loop {
                *reported.lock() = match &trainer {
                    Err(error) if error.is_trainer_lost() => TrainerHealth::Lost(error.clone()),
                    Ok(_) | Err(_) => TrainerHealth::Ready,
                };
                match (queue.recv_timeout(CHECK_EVERY), &mut trainer) {
                    (Ok(work), Ok(trainer)) => work(Ok(trainer)),
                    (Ok(work), Err(error)) => work(Err(ComputeError::NotBuilt(error.clone()))),
                    (Err(RecvTimeoutError::Timeout), Ok(idle)) => {
                        if let Err(error) = idle.check() {
                            trainer = Err(Arc::new(error));
                        }
                    }
                    (Err(RecvTimeoutError::Timeout), Err(_)) => {}
                    (Err(RecvTimeoutError::Disconnected), _) => return,
                }
            }
        };
        std::thread::Builder::new().name("starling-trainer".into()).spawn(run).map_err(ComputeError::Thread)?;
        Ok(Self { work, stop, name, health })
    }

    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn BlockingTrainer) -> Result<T, ComputeError> + Send + 'static,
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
        self.run(move |trainer| trainer.step(&input, None))
    }

    fn save(&self, part: Saved, mut writer: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
        self.run(move |trainer| trainer.save(part, &mut writer).map(|()| writer))
    }

    fn sharing(&self) -> Option<&dyn SharingTrainer> {
        Some(self)
    }

    fn health(&self) -> TrainerHealth {
        self.health.lock().clone()
    }

    fn name(&self) -> &str {
        self.name.get().map_or("", String::as_str)
    }
}

impl SharingTrainer for TrainerThread {
    fn lead(&self, input: StepInput, mut work: SharedWork) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        self.run(move |trainer| trainer.step(&input, Some(&mut work)))
    }

    fn follow(&self, weights: ModelWeights) -> oneshot::Receiver<Result<Ability, ComputeError>> {
        self.run(move |trainer| trainer.follow(weights.adapters.as_deref()))
    }

    fn contribute(&self, mut work: SharedWork) -> oneshot::Receiver<Result<GradientSum, ComputeError>> {
        self.run(move |trainer| trainer.contribute(&mut work))
    }
}
