//! The errors of engines and trainers.

use crate::memory::Shortage;
use starling_checkpoint::CheckpointError;
use starling_protocol::formula::FormulaFault;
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

impl From<Shortage> for ComputeError {
    fn from(shortage: Shortage) -> Self {
        Self::Memory(Box::new(shortage))
    }
}

impl ComputeError {
    pub fn is_trainer_lost(&self) -> bool {
        match self {
            Self::NotBuilt(cause) => cause.is_trainer_lost(),
            other => matches!(other, Self::TrainerLost(_)),
        }
    }

    /// Whether the model's own files are at fault, so that every server would fail.
    #[must_use]
    pub fn is_defect_of_model(&self) -> bool {
        match self {
            Self::NotBuilt(cause) => cause.is_defect_of_model(),
            Self::TrainerLost(cause) | Self::External(cause) => {
                cause.downcast_ref().is_some_and(Self::is_defect_of_model)
                    || matches!(cause.downcast_ref(), Some(TrainError::Checkpoint(cause)) if cause.is_defect())
            }
            Self::Checkpoint { cause, .. }
            | Self::Train { cause: TrainError::Checkpoint(cause), .. }
            | Self::Engine(EngineError::Weights(cause)) => cause.is_defect(),
            _ => false,
        }
    }

    /// The fault of the job's loss formula, if that is what failed.
    #[must_use]
    pub fn formula_fault(&self) -> Option<&FormulaFault> {
        if let TrainError::Formula(fault) = self.of_training()? { Some(fault) } else { None }
    }

    /// Whether a loss or a gradient was not finite, for which the samples or the device may be at fault.
    #[must_use]
    pub fn is_not_finite(&self) -> bool {
        matches!(self.of_training(), Some(TrainError::Formula(_) | TrainError::NonFinite { .. }))
    }

    fn of_training(&self) -> Option<&TrainError> {
        match self {
            Self::Train { cause, .. } => Some(cause),
            Self::External(cause) | Self::TrainerLost(cause) => cause.downcast_ref(),
            _ => None,
        }
    }

    pub fn external(cause: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::External(Box::new(cause))
    }

    pub fn checkpoint(part: &'static str) -> impl FnOnce(CheckpointError) -> Self {
        move |cause| Self::Checkpoint { part, cause }
    }

    pub fn train(part: &'static str) -> impl FnOnce(TrainError) -> Self {
        move |cause| Self::Train { part, cause }
    }
}

/// A GPU cannot do what was asked, or does nothing any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GpuError {
    /// The GPU has no room. Nothing was allocated.
    #[error("the GPU's memory is full: {} MiB more were asked for", .asked_bytes.div_ceil(1 << 20))]
    OutOfMemory { asked_bytes: u64 },
    /// The driver has no buffers of this length.
    #[error("the GPU's driver has buffers of up to {limit_bytes} bytes, and {asked_bytes} were asked for")]
    TooLong { asked_bytes: u64, limit_bytes: u64 },
    /// The driver gave the device up, or another program ended it.
    #[error("the GPU was lost: {what}")]
    Lost { what: String },
    /// The driver refused a command.
    #[error("the GPU's driver refused a command: {what}")]
    Refused { what: String },
    /// An operator's operand is too short: the engine's own mistake.
    #[error("operator {operator}, `{operand}`: expected {expected} words, got {got}")]
    Operand { operator: &'static str, operand: &'static str, expected: usize, got: usize },
    /// Weights are not what they should be on their way to the GPU: the engine's own mistake.
    #[error("the GPU got no weights: {what}")]
    Weights { what: String },
    /// The self-test found another result than the processor's.
    #[error("it computes wrongly: operator {operator}: {what}")]
    Wrong { operator: String, what: String },
}

impl GpuError {
    /// Whether the GPU works and has too little room.
    #[must_use]
    pub fn lacks_room(&self) -> bool {
        matches!(self, Self::OutOfMemory { .. } | Self::TooLong { .. })
    }
}

impl From<candle_core::Error> for GpuError {
    fn from(e: candle_core::Error) -> Self {
        Self::Weights { what: e.to_string() }
    }
}

/// Generating or scoring failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The waiting queue is full. Retry later or elsewhere; nothing was queued.
    #[error("waiting queue: expected fewer than {limit} requests, got {waiting}")]
    Busy { waiting: usize, limit: usize },
    /// The request has no prompt token. The caller's fault.
    #[error("field `prompt`: expected at least one token, got none")]
    EmptyPrompt,
    /// A token id is outside the vocabulary. The caller's fault.
    #[error("field `{field}`: expected ids below {vocab_size}, got {got} at index {index}")]
    TokenOutOfRange {
        /// `prompt` or `tokens`.
        field: &'static str,
        index: usize,
        got: u32,
        vocab_size: usize,
    },
    /// The prompt leaves no room for one new token. The caller's fault.
    #[error("field `{field}`: expected at most {limit} tokens, got {got}")]
    TooLong {
        /// `prompt` or `tokens`.
        field: &'static str,
        got: usize,
        limit: usize,
    },
    /// The sequence is within the model's context, and longer than this GPU's memory holds. Retry elsewhere.
    #[error(
        "this server's GPU has capacity for sequences of {limit} tokens; longer ones need a larger GPU or --device cpu"
    )]
    NoRoom { limit: usize },
    /// A sampling or engine option is out of range. The caller's fault.
    #[error("field `{field}`: expected {expected}, got {got}")]
    InvalidOption { field: &'static str, expected: &'static str, got: String },
    /// The model produced NaN or infinite logits: its weights are broken. The sequence ends; the engine goes on.
    #[error("logits of policy version {policy_version}: expected finite values, got NaN or infinity")]
    NonFiniteLogits { policy_version: u64 },
    /// A grammar does not compile, is too large, or cannot go on. The caller's fault.
    #[error("{reason}")]
    Grammar {
        /// In llguidance's words.
        reason: String,
    },
    /// An image cannot be decoded, or has other tokens than the prompt. The caller's fault.
    #[error("{reason}")]
    Image { reason: String },
    /// The engine has ended, or ended while this sequence ran.
    #[error("the inference engine has stopped")]
    Stopped,
    /// The engine's own invariant broke during a forward pass; the affected sequences were dropped.
    #[error("the forward pass failed: {what}")]
    Internal { what: String },
    /// Threads could not be started.
    #[error("worker threads could not be started: {what}")]
    Threads { what: String },
    /// The weights do not fit the configuration.
    #[error("weights were refused")]
    Weights(#[from] CheckpointError),
    /// The GPU failed. It is not used any more: a new engine computes on the processor.
    #[error(transparent)]
    Gpu(#[from] GpuError),
    /// A tensor operation failed on the device.
    #[error("tensor operation failed")]
    Tensor(#[from] candle_core::Error),
}

impl EngineError {
    /// Whether another engine may take a request that this one refused.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Busy { .. } | Self::Stopped | Self::NoRoom { .. })
    }
}

/// A training call failed. Weights and optimizer state are as before the call, unless the trainer is `Lost`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TrainError {
    /// A field of a sample is invalid. The caller's fault.
    #[error("sample {sample}, field `{field}`: expected {expected}, got {got}")]
    Sample {
        /// Index in the batch.
        sample: usize,
        field: &'static str,
        expected: String,
        got: String,
    },
    /// No token of the batch trains. The caller's fault.
    #[error("batch of {samples} samples: expected at least one trained token, got none")]
    NothingToTrain { samples: usize },
    /// An option is out of range. The caller's fault.
    #[error("trainer option `{field}`: expected {expected}, got {got}")]
    InvalidOption { field: &'static str, expected: &'static str, got: String },
    /// The algorithm's parts do not go together. The caller's fault.
    #[error(transparent)]
    Algorithm(#[from] starling_protocol::job::JobError),
    /// The loss, a log-probability or a gradient is NaN or infinite.
    #[error("{what}: expected a finite value, got {got}")]
    NonFinite {
        /// `loss`, `gradient norm`, …
        what: &'static str,
        got: f64,
    },
    /// The job's loss formula cannot be computed. Another attempt would find the same.
    #[error(transparent)]
    Formula(Box<FormulaFault>),
    /// The trainer was told to stop.
    #[error("the step was stopped")]
    Stopped,
    /// An external trainer has ended, hangs, lacks memory or is half updated. That is not the batch's fault: start a
    /// new trainer from the committed version, and give it the same batch.
    #[error("the trainer was lost: {why}")]
    Lost { why: String },
    /// An external trainer cannot train this model in this way, however often it is started.
    #[error("the model cannot be trained: {why}")]
    Unsupported { why: String },
    /// Threads could not be started.
    #[error("worker threads could not be started: {what}")]
    Threads { what: String },
    /// The device does not compute.
    #[error("the device does not compute")]
    Device(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The GPU failed during a step. The processor computes it again, so no caller sees this.
    #[error(transparent)]
    Gpu(#[from] GpuError),
    /// Weights, adapters or optimizer state do not fit, or could not be written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// A tensor operation failed on the device.
    #[error("tensor operation failed")]
    Tensor(#[from] candle_core::Error),
}

impl From<FormulaFault> for TrainError {
    fn from(fault: FormulaFault) -> Self {
        Self::Formula(Box::new(fault))
    }
}
