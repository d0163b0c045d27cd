//! llama.cpp as a sampler. A child process loads the pinned libllama, computes logits and draws from them; the node
//! schedules the sequences and follows their grammars.

mod bindings;
mod compute;
mod gguf_cache;
mod install;
mod link;
mod messages;
mod model;
mod plan;
mod release;
mod sampler;
mod scheduler;
mod self_test;
mod sequence;
mod slots;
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
    #[error("{0}")]
    Stopped(String),
    #[error(
        "llama.cpp's log-probabilities differ from those in the trainer by {0:.3} nats a token, which rounding does not explain"
    )]
    Probe(f32),
    #[error(
        "llama.cpp computes wrong values on this GPU: a batch of {sequences} sequences differs from single tokens by {nats:.2} nats a token; update its driver, or pass --device cpu"
    )]
    SelfTest { sequences: usize, nats: f32 },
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
