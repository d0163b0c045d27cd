//! What the node and the worker send each other over the worker's standard input and output. Each call gets one reply.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_batching::{Chunk, Edit, Sizes};
use std::io::{self, BufRead, Write};
use std::path::PathBuf;

/// Begins a message. No text has this byte, so whatever a driver prints is skipped.
const MARK: u8 = 0xff;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// The first call. Its reply is an `Option<Gpu>`.
    Open { directory: PathBuf, uses_gpu: bool, threads: usize, nice: i32 },
    /// Replaces the model. Its reply is the number of tokens in the KV cache, which is less if memory lacks.
    Load { file: PathBuf, sizes: Sizes, is_f32: bool },
    /// Replaces the adapters.
    Adapt(Option<PathBuf>),
    /// Its reply is a [`starling_batching::PassOutcome`].
    Pass { edits: Vec<Edit>, chunks: Vec<Chunk> },
}

/// The GPU that llama.cpp computes on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// Such as `vulkan`.
    pub backend: String,
    pub name: String,
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// Whether its memory is the machine's main memory, as with integrated GPUs and Macs.
    pub shares_memory: bool,
}

impl std::fmt::Display for Gpu {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({}, {} free)", self.name, self.backend, starling_compute::memory::Bytes(self.free_bytes))
    }
}

/// The encoded value, or why the call has failed.
pub(crate) type Reply = Result<Vec<u8>, String>;

pub(crate) fn send(out: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_stdvec(message).map_err(io::Error::other)?;
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    out.write_all(&[&[MARK][..], &len.to_le_bytes(), &bytes].concat())?;
    out.flush()
}

pub(crate) fn receive<T: DeserializeOwned>(input: &mut impl BufRead) -> io::Result<T> {
    let mut len = [0; 4];
    input.skip_until(MARK)?;
    input.read_exact(&mut len)?;
    let mut bytes = vec![0; u32::from_le_bytes(len) as usize];
    input.read_exact(&mut bytes)?;
    postcard::from_bytes(&bytes).map_err(io::Error::other)
}
