//! What a leader and a contributor say to each other, through [`Service::Parts`](starling_protocol::wire::Service).

use serde::{Deserialize, Serialize};
use starling_compute::train::batch::BatchSize;
use starling_compute::train::parts::PackedSamples;
use starling_compute::train::shared::PartReport;
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::shared_step::{Ability, NoPart};
use starling_protocol::{Hash, JobId, ModelName, PolicyVersion, Term};

/// A call from the leader of `term`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartsCall {
    pub model: ModelName,
    pub term: Term,
    pub job: JobId,
    pub ask: PartsAsk,
}

/// The calls of one step, in their order. `attempt` counts the shared steps that the leader has begun.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PartsAsk {
    /// Start a trainer if there is none, and load these versions: the step's own one first, then those before it.
    Prepare { versions: Vec<VersionWeights> },
    /// Add the gradient of a part, at the `weights` that were prepared, to the attempt's sum.
    Part { attempt: u64, weights: Hash, planned: BatchSize, index: usize, samples: PackedSamples },
    /// Close the attempt's sum.
    Finish { attempt: u64 },
    /// Send one piece of the closed sum.
    Read { attempt: u64, piece: usize },
}

/// A committed version, as the log names its weights.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VersionWeights {
    pub version: PolicyVersion,
    pub weights: Manifest,
    pub delta: Option<DeltaManifest>,
    /// Whether the job begins on these weights. Every trainer derives the same first adapters from the job's seed.
    pub is_start: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PartsReply {
    Piece(serde_bytes::ByteBuf),
    Ready(Ability),
    Computed(Box<PartReport>),
    /// The sum has the gradients of these parts at these weights, and comes in so many pieces.
    Summed {
        weights: Hash,
        parts: Vec<usize>,
        pieces: usize,
    },
    Failed(PartsFailure),
}

/// Why a server gives no sum.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PartsFailure {
    pub kind: NoPart,
    pub cause: String,
}

impl PartsFailure {
    pub(super) fn new(kind: NoPart, cause: impl ToString) -> Self {
        Self { kind, cause: cause.to_string() }
    }

    /// A failure after which the server may be asked again.
    pub(super) fn passing(cause: impl ToString) -> Self {
        Self::new(NoPart::Failed, cause)
    }
}
