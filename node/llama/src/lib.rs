//! llama.cpp as a sampler. A child process loads the pinned libllama, computes logits and draws from them; the node
//! schedules the sequences and follows their grammars.

mod bindings;
mod compute;
mod gguf_cache;
mod install;
mod link;
mod messages;
mod model;
mod passes;
mod plan;
mod release;
mod sampler;
pub mod worker;

pub use compute::{Preference, WithLlama};
pub use install::{Source, install, installed};
pub use link::{DeviceChoice, Runtime};
pub use messages::Gpu;
pub use plan::{Plan, PlanInput};
pub use sampler::{LlamaOptions, LlamaSampler};

use starling_checkpoint::CheckpointError;
use starling_compute::ComputeError;

/// The release of llama.cpp whose structures `bindings.rs` has.
pub const BUILD: u32 = 9222;
pub const INSTALL_COMMAND: &str = "starling engine install llama.cpp";

/// llama.cpp cannot be installed or started, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum LlamaError {
    #[error("llama.cpp is not installed: run `{INSTALL_COMMAND}`, or name its directory with --llama-cpp-lib")]
    NotInstalled,
    #[error("cannot install llama.cpp: {0}")]
    Install(String),
    /// With the last lines of its output.
    #[error("llama.cpp: {0}")]
    Worker(String),
    /// The sampler has ended with this failure.
    #[error(transparent)]
    Stopped(#[from] starling_batching::BatchingError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error("cannot write llama.cpp's files or start its process: {0}")]
    Io(#[from] std::io::Error),
}

impl From<LlamaError> for ComputeError {
    fn from(error: LlamaError) -> Self {
        Self::External(Box::new(error))
    }
}
