//! Why a sampler does not start, or does not take weights.

use starling_checkpoint::CheckpointError;
use starling_compute::TrainError;
use std::io;

/// How vLLM begins its refusal of a share that is more than is free.
pub(super) const GPU_TAKEN: &str = "Free memory on device";

/// After an error of a running sampler, [`super::VllmSampler::failure`] tells whether it still serves.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SamplerError {
    /// vLLM has ended or was ended. The text has the cause and its last lines.
    #[error("{0}")]
    Failed(String),
    #[error("cannot run {program}: {source}")]
    Spawn { program: String, source: io::Error },
    #[error("cannot write vLLM's files: {0}")]
    Io(#[from] io::Error),
    #[error("vLLM's {route} failed: {what}")]
    Call { route: &'static str, what: String },
    /// vLLM has found fault with a request.
    #[error("vLLM's {route} failed: 400 Bad Request: {what}")]
    BadRequest { route: &'static str, what: String },
    /// An option, or a tensor of the weights or adapters, is not what it must be.
    #[error("{field}: expected {expected}, got {got}")]
    Refused { field: String, expected: String, got: String },
    /// vLLM computes something else than the weights that it was given.
    #[error("the probe failed: {0}")]
    Probe(String),
    #[error("the weights cannot be read: {0}")]
    Weights(#[from] CheckpointError),
    #[error("the adapters cannot be read: {0}")]
    Adapters(#[from] TrainError),
}

impl SamplerError {
    /// Whether vLLM has refused a plan, or run out of memory with it. It tells that only in its last lines.
    pub(crate) fn is_lack_of_memory(&self) -> bool {
        let signs = [
            GPU_TAKEN,
            "out of memory",
            "KV cache is needed",
            "memory for the cache blocks",
            "Mamba cache blocks",
            "not enough GPU memory",
            "room for a context",
        ];
        matches!(self, Self::Failed(text) if signs.iter().any(|sign| text.contains(sign)))
    }

    pub(super) fn refused(field: impl ToString, expected: impl ToString, got: impl ToString) -> Self {
        Self::Refused { field: field.to_string(), expected: expected.to_string(), got: got.to_string() }
    }
}
