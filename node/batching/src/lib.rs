//! Continuous batching for samplers whose [`Worker`] only computes passes: llama.cpp and PyTorch. The scheduler here has
//! the callers, their priorities and grammars, and the prefix cache.

mod batcher;
mod pass;
mod scheduler;
mod self_test;
mod sequence;
mod slots;

pub use batcher::Batcher;
pub use pass::{Chunk, Edit, Output, PassOutcome, Sizes};

use starling_compute::Probe;

/// A child process with a model and its KV cache. After an error it is gone.
pub trait Worker: Send + 'static {
    /// For messages.
    const NAME: &'static str;
    /// The files of a version.
    type Weights: Send + 'static;

    /// Replaces the weights. The edits of the next pass empty the KV cache.
    ///
    /// # Errors
    /// When the worker cannot load them.
    fn load(&mut self, weights: Self::Weights) -> Result<Cache, BatchingError>;

    /// # Errors
    /// When the worker fails.
    fn pass(&mut self, edits: Vec<Edit>, chunks: Vec<Chunk>) -> Result<PassOutcome, BatchingError>;

    /// # Errors
    /// When the process has ended since the last call.
    fn check(&mut self) -> Result<(), BatchingError>;

    /// Ends the process. It is called before a failure shows, because the next worker may be planned at once.
    fn end(&mut self);
}

/// The KV cache of a worker that has loaded a model.
#[derive(Clone, Copy, Debug)]
pub struct Cache {
    /// Fewer than planned, if memory lacks.
    pub tokens: usize,
    /// Whether a slot cannot go back, so that only all of its tokens can be reused.
    pub is_recurrent: bool,
}

/// A new version for a worker.
#[derive(Debug)]
pub struct Swap<Weights> {
    pub weights: Weights,
    /// Whether the base changes, which takes so long that waiting callers are told.
    pub has_new_base: bool,
    pub probe: Option<Probe>,
    /// Whether batches are first compared with single tokens.
    pub tests_device: bool,
    pub version: u64,
}

/// Why a sampler has ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BatchingError {
    #[error("{0}")]
    Worker(String),
    #[error("the logits of the probe are NaN or infinite in {0}")]
    NotFinite(&'static str),
    #[error(
        "{0}'s log-probabilities differ from those in the trainer by {1:.3} nats a token, which rounding does not explain"
    )]
    Probe(&'static str, f32),
    #[error(
        "the sampler computes wrong values on this GPU: a batch of {sequences} sequences differs from single tokens by {nats:.2} nats a token; update its driver, or pass --device cpu"
    )]
    SelfTest { sequences: usize, nats: f32 },
}
