//! The scheduler's calls of a worker.

use crate::LlamaError;
use crate::link::Link;
use crate::messages::Call;
use starling_batching::{BatchingError, Cache, Chunk, Edit, PassOutcome, Sizes, Worker};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// A version as GGUF files.
#[derive(Debug)]
pub(crate) struct Files {
    /// `None` keeps the base.
    pub(crate) base: Option<PathBuf>,
    pub(crate) adapters: Option<PathBuf>,
}

pub(crate) struct Passes {
    pub(crate) link: Link,
    pub(crate) sizes: Sizes,
    pub(crate) is_f32: bool,
    pub(crate) is_recurrent: bool,
    /// See [`crate::PlanInput::aborts`].
    pub(crate) aborts: Arc<AtomicU32>,
}

impl From<LlamaError> for BatchingError {
    fn from(error: LlamaError) -> Self {
        Self::Worker(error.to_string())
    }
}

impl Worker for Passes {
    const NAME: &'static str = "llama.cpp";
    type Weights = Files;

    fn load(&mut self, Files { base, adapters }: Files) -> Result<Cache, BatchingError> {
        if let Some(file) = base {
            let tokens = self.link.call(Call::Load { file, sizes: self.sizes, is_f32: self.is_f32 })?;
            if tokens < self.sizes.cache_tokens {
                tracing::warn!("llama.cpp lacks memory for its plan, so its KV cache holds only {tokens} tokens");
            }
            self.sizes.cache_tokens = tokens;
        }
        self.link.call::<()>(Call::Adapt(adapters))?;
        Ok(Cache { tokens: self.sizes.cache_tokens, is_recurrent: self.is_recurrent })
    }

    fn pass(&mut self, edits: Vec<Edit>, chunks: Vec<Chunk>) -> Result<PassOutcome, BatchingError> {
        Ok(self.link.call(Call::Pass { edits, chunks })?)
    }

    fn check(&mut self) -> Result<(), BatchingError> {
        self.link.process.exit_status().map_or(Ok(()), |_| Err(self.link.fail("its process has ended").into()))
    }

    fn end(&mut self) {
        self.aborts.fetch_add(self.link.process.has_aborted().into(), Ordering::Relaxed);
        self.link.process.kill();
    }
}
