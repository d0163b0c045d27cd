//! The scheduler's calls of the sampler's process. `worker/sampler.py` has a method for each.

use super::TorchSamplerOptions;
use crate::torch::link::{CallError, Link};
use crate::torch::{LOADED_BYTES_PER_S, PATIENCE};
use crate::{ModelDir, Probe};
use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use starling_batching::{BatchingError, Cache, Chunk, Edit, Output, PassOutcome, Worker};
use starling_checkpoint::{CheckpointError, lora};
use starling_compute::TrainError;
use starling_protocol::job::WeightDtype;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

#[derive(Debug, Serialize)]
#[serde(tag = "call", rename_all = "snake_case")]
enum Call<'a> {
    /// Replaces the base, and empties all slots. Answered with [`Loaded`].
    Load { path: &'a Path, dtype: WeightDtype, probe: &'a [u32], vocab_size: usize, memory_bytes: Option<u64> },
    /// The payload has published adapters, or nothing.
    Adapt { scale: f32 },
    /// The reply's payload has a row of logits for each output, in the precision of the computation.
    Compute { edits: &'a [Edit], chunks: Vec<Tokens<'a>> },
}

#[derive(Debug, Serialize)]
struct Tokens<'a> {
    slot: usize,
    tokens: &'a [u32],
    outputs: usize,
}

#[derive(Debug, Deserialize)]
struct Loaded {
    is_recurrent: bool,
}

#[derive(Debug)]
pub(super) struct Files {
    /// `None` keeps the base.
    pub(super) base: Option<Arc<ModelDir>>,
    pub(super) adapters: Option<Adapters>,
}

#[derive(Debug)]
pub(super) struct Adapters {
    published: Arc<[u8]>,
    scale: f32,
}

impl Adapters {
    pub(super) fn new(published: Arc<[u8]>) -> Result<Self, CheckpointError> {
        Ok(Self { scale: lora::scale(&lora::published_spec(&published)?), published })
    }
}

pub(super) struct Passes {
    link: Link,
    /// Kept, as the worker may have mapped its files.
    base: Option<Arc<ModelDir>>,
    dtype: WeightDtype,
    vocab_size: usize,
    memory_bytes: Option<u64>,
    cache: Cache,
    /// The tokens in each slot, once the worker has made `edits`.
    lens: Vec<usize>,
    edits: Vec<Edit>,
    /// The last pass's logits, in words of f32 so that they are aligned.
    logits: Vec<f32>,
    drawing: rayon::ThreadPool,
    losses: Arc<AtomicU32>,
}

pub(super) fn failure(error: impl Into<CallError>) -> BatchingError {
    BatchingError::Worker(match error.into() {
        CallError::OutOfMemory(text) => format!("PyTorch's sampler ran out of memory: {text}"),
        CallError::Other(TrainError::Unsupported { why }) => format!("PyTorch cannot sample from this model: {why}"),
        CallError::Other(TrainError::Lost { why }) => why,
        CallError::Other(_) => "PyTorch was stopped".into(),
    })
}

impl Passes {
    pub(super) fn new(
        link: Link,
        TorchSamplerOptions { device, threads, nice, plan, losses, .. }: &TorchSamplerOptions,
        vocab_size: usize,
    ) -> Result<Self, rayon::ThreadPoolBuildError> {
        Ok(Self {
            link,
            base: None,
            dtype: device.dtype,
            vocab_size,
            memory_bytes: plan.sampler_limit_bytes,
            cache: Cache { tokens: plan.sizes.cache_tokens, is_recurrent: true },
            lens: vec![0; plan.sizes.slots],
            edits: Vec::new(),
            logits: Vec::new(),
            drawing: starling_machine::threads::pool(*threads, *nice, "draw")?,
            losses: losses.clone(),
        })
    }

    /// The tokens that the cache holds after a pass. Those that decode are padded to the longest of them.
    fn tokens_after(&self, chunks: &[Chunk]) -> usize {
        let decoding = chunks.iter().filter(|chunk| chunk.tokens.len() == 1).map(|chunk| chunk.start);
        let longest = decoding.clone().max().unwrap_or(0);
        let added: usize = chunks.iter().map(|chunk| chunk.tokens.len()).sum();
        self.lens.iter().sum::<usize>() + added + decoding.map(|len| longest - len).sum::<usize>()
    }

    /// Reads `rows` of logits into `self.logits`, and returns the bytes of one.
    fn compute(&mut self, chunks: &[Chunk], rows: usize) -> Result<usize, CallError> {
        let row_bytes = self.vocab_size * if self.dtype == WeightDtype::Bf16 { 2 } else { 4 };
        let chunks = chunks.iter().map(|it| Tokens { slot: it.slot, tokens: &it.tokens, outputs: it.outputs.len() });
        self.link.begin(&Call::Compute { edits: &self.edits, chunks: chunks.collect() }, 0, PATIENCE)?;
        self.edits.clear();
        self.link.reply::<()>(rows * row_bytes)?;
        self.logits.resize(self.logits.len().max((rows * row_bytes).div_ceil(4)), 0.0);
        self.link.receive(&mut bytemuck::cast_slice_mut(&mut self.logits)[..rows * row_bytes])?;
        Ok(row_bytes)
    }
}

impl Worker for Passes {
    const NAME: &'static str = "PyTorch's sampler";
    type Weights = Files;

    fn load(&mut self, Files { base, adapters }: Files) -> Result<Cache, BatchingError> {
        if let Some(base) = base {
            let Self { dtype, vocab_size, memory_bytes, .. } = *self;
            let load =
                Call::Load { path: base.path(), dtype, probe: &Probe::tokens(vocab_size), vocab_size, memory_bytes };
            let bytes: u64 = base.weights().values().map(|file| file.bytes().len() as u64).sum();
            let patience = 2 * PATIENCE + Duration::from_secs(bytes / LOADED_BYTES_PER_S);
            let Loaded { is_recurrent } = self.link.call(&load, &[], patience).map_err(failure)?;
            (self.cache.is_recurrent, self.base) = (is_recurrent, Some(base));
            self.edits.clear();
        }
        let (scale, payload) = adapters.as_ref().map_or((0.0, &[][..]), |it| (it.scale, &it.published));
        self.link.call::<()>(&Call::Adapt { scale }, payload, PATIENCE).map_err(failure)?;
        Ok(self.cache)
    }

    fn pass(&mut self, edits: Vec<Edit>, chunks: Vec<Chunk>) -> Result<PassOutcome, BatchingError> {
        for edit in edits {
            let (Edit::Truncate { slot, len } | Edit::Share { to: slot, len, .. }) = edit;
            self.lens[slot] = len;
            self.edits.push(edit);
        }
        // A lack of memory within a pass would leave some layers' caches ahead of the others.
        if self.tokens_after(&chunks) > self.cache.tokens {
            return Ok(PassOutcome::CacheFull);
        }
        chunks.iter().for_each(|chunk| self.lens[chunk.slot] += chunk.tokens.len());
        let row_bytes =
            self.compute(&chunks, chunks.iter().map(|chunk| chunk.outputs.len()).sum()).map_err(|error| {
                self.losses
                    .fetch_add((!matches!(error, CallError::Other(TrainError::Stopped))).into(), Ordering::Relaxed);
                failure(error)
            })?;
        let dtype = self.dtype;
        let evaluate = |(output, row): (Output, &[u8])| match dtype {
            WeightDtype::F32 => output.evaluate(bytemuck::cast_slice(row)),
            WeightDtype::Bf16 => {
                let widened = row.as_chunks().0.iter().map(|&[low, high]| f32::from_le_bytes([0, 0, low, high]));
                output.evaluate(&widened.collect::<Vec<_>>())
            }
        };
        let outputs: Vec<_> = chunks.into_iter().flat_map(|chunk| chunk.outputs).collect();
        let rows = bytemuck::cast_slice::<_, u8>(&self.logits).par_chunks(row_bytes);
        Ok(PassOutcome::Computed(self.drawing.install(|| outputs.into_par_iter().zip(rows).map(evaluate).collect())))
    }

    fn check(&mut self) -> Result<(), BatchingError> {
        self.link.check().map_err(failure)
    }

    fn end(&mut self) {
        self.link.lose("the sampler has ended");
    }
}
