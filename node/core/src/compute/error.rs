//! The error of engines and trainers.

use starling_engine::memory::Shortage;
use starling_engine::{CheckpointError, EngineError, TrainError};
use std::sync::Arc;

/// An engine or a trainer did not start, or did not do its work.
///
/// The text goes into statuses and to peers, so it includes the cause, which is therefore not also a `source`.
#[derive(Debug, thiserror::Error)]
pub enum ComputeError {
    /// The configuration or the weights cannot be read. The same bytes will fail again.
    #[error("{part}: {cause}")]
    Checkpoint { part: &'static str, cause: CheckpointError },
    /// The trainer failed at `part` of its start or of a step.
    #[error("{part}: {cause}")]
    Train { part: &'static str, cause: TrainError },
    /// The device's memory does not hold the model, or its trainer.
    #[error("it {0}")]
    Memory(Box<Shortage>),
    /// A file changed while it was read.
    #[error(transparent)]
    File(std::io::Error),
    /// The engine refused or failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The engine dropped a request without finishing it. Another engine may continue it.
    #[error("the engine stopped")]
    EngineStopped,
    /// The operating system gave the trainer no thread.
    #[error("cannot start the trainer's thread: {0}")]
    Thread(std::io::Error),
    /// The trainer could not be built, or was lost between steps. Every step reports this same error.
    #[error(transparent)]
    NotBuilt(Arc<Self>),
    /// The trainer did not take the step. Nothing was changed.
    #[error("the trainer's thread is busy or gone")]
    TrainerBusy,
    /// The trainer dropped a step without finishing it.
    #[error("the trainer ended")]
    TrainerEnded,
    /// An external trainer did not start, or has lost its state. That is no fault of a batch: another trainer must begin
    /// at the committed version.
    #[error("{0}")]
    TrainerLost(Box<dyn std::error::Error + Send + Sync>),
    /// The error of a device that another crate implements, such as the simulator's.
    #[error(transparent)]
    External(Box<dyn std::error::Error + Send + Sync>),
}

impl ComputeError {
    pub(crate) fn is_trainer_lost(&self) -> bool {
        match self {
            Self::NotBuilt(cause) => cause.is_trainer_lost(),
            other => matches!(other, Self::TrainerLost(_)),
        }
    }

    pub(super) fn checkpoint(part: &'static str) -> impl FnOnce(CheckpointError) -> Self {
        move |cause| Self::Checkpoint { part, cause }
    }

    pub(super) fn train(part: &'static str) -> impl FnOnce(TrainError) -> Self {
        move |cause| Self::Train { part, cause }
    }
}
