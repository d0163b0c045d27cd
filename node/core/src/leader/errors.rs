//! The reasons why a leader's term is interrupted.
//!
//! Their texts go into the leader's status, so they include their causes, which are therefore not also a `source`.

use crate::blobs::BlobError;
use crate::consensus::{ProposeError, ReadError};
use crate::models::LeaderError;
use crate::runtime::Stopped;
use crate::task_sets::TaskReadError;
use starling_compute::ComputeError;
use starling_protocol::control::Refusal;
use starling_protocol::formula::FormulaFault;
use starling_protocol::run::StartError;
use starling_protocol::{NodeId, PolicyVersion};

/// The leader cannot go on with its work. If it still leads, it starts the term again from the log and the stores.
#[derive(Debug, thiserror::Error)]
pub(super) enum TermError {
    #[error("this node is paused")]
    Paused,
    #[error("an earlier job needs the trainer's memory")]
    Displaced,
    #[error("another term began")]
    Superseded,
    #[error("{} was asked to lead instead", .to.short())]
    HandedOn { to: NodeId },
    #[error("the group is closed")]
    GroupClosed,
    #[error(transparent)]
    Stopped(#[from] Stopped),

    #[error("the model has no weights")]
    NoWeights,
    #[error("the model has no config.json")]
    NoConfig,
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("the weights from which the job starts: {0}")]
    StartWeights(BlobError),
    #[error("the job's adapters of version {version}: {cause}")]
    Adapters { version: PolicyVersion, cause: BlobError },
    #[error("the job's first weights, which its KL or its adapters need: {0}")]
    ReferenceWeights(BlobError),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Tasks(#[from] TaskReadError),

    #[error(transparent)]
    TrainerStart(ComputeError),
    #[error("the trainer fails: {0}")]
    TrainerFails(ComputeError),
    #[error("a 4-bit base cannot be fully fine-tuned: set `trainer.lora`")]
    FullTrainingOfInt4,
    #[error(transparent)]
    Formula(Box<FormulaFault>),
    #[error("the trainer's thread ended")]
    TrainerEnded,
    #[error("no step was running")]
    NoStep,

    #[error("nothing to place")]
    NothingToPlace,
    #[error("they are no longer whole on this node: {0}")]
    Damaged(BlobError),
    #[error("no other node takes the new weights, and another server can lead")]
    Unplaced,
    /// A step's weights found no second holder.
    #[error("the step is lost with its weights: {0}")]
    StepLost(Box<Self>),

    /// Another leader committed a step meanwhile.
    #[error("the log stands at version {logged}, which this node did not train")]
    Overtaken { logged: PolicyVersion },
    #[error("the log refused it: {0}")]
    Refused(Refusal),
    /// The entry may be committed all the same.
    #[error("outcome unknown, reading the log again: {0}")]
    OutcomeUnknown(ProposeError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Barrier(#[from] ReadError),
    /// Only the planted bug that skips fencing proposes through another leader.
    #[error(transparent)]
    Leader(#[from] LeaderError),
}
