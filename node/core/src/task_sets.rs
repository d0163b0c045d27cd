//! Task sets among the blobs, read a chunk at a time. A node fetches only the chunks that it reads.

use crate::blobs::{BlobError, Blobs};
use crate::runtime::{Stopped, blocking};
use futures::future::join;
use parking_lot::Mutex;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Content, Manifest};
use starling_protocol::task::{TaskIndex, TaskIndexer, TaskLine, TaskSetError};
use starling_protocol::{Hash, NodeId};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Chunks that a reader keeps, 16 MiB: all of a small set, and those of a large one whose groups are being leased.
const CHUNKS_KEPT: usize = 16;

/// A task set, or a line of it, cannot be read. The texts include their causes, since they go into statuses.
#[derive(Debug, thiserror::Error)]
pub enum TaskReadError {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Set(#[from] TaskSetError),
    /// The chunks are not the bytes that their manifest, or their index, describes.
    #[error("task set: its chunks do not have the lengths, the hash or the lines that the job names")]
    OtherBytes,
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The parts of a set's chunks that make up a line, or a part of one.
#[derive(Debug)]
pub struct Span(Vec<(Manifest, Range<usize>)>);

impl Span {
    /// The span of `line` in `set`.
    #[must_use]
    pub fn new(set: &Manifest, line: TaskLine) -> Self {
        let chunk_len = CHUNK_LEN_BYTES as u64;
        let (start, end) = (line.offset, line.offset + u64::from(line.len_bytes));
        let part = |number: u64| {
            let within = |offset: u64| usize::try_from(offset.saturating_sub(number * chunk_len).min(chunk_len)).ok();
            Some((chunk_of(set, number)?, within(start)?..within(end)?))
        };
        Self((start / chunk_len..end.div_ceil(chunk_len)).filter_map(part).collect())
    }
}

/// One chunk of `set` as a blob of its own.
fn chunk_of(set: &Manifest, number: u64) -> Option<Manifest> {
    let (chunk_len, hash) = (CHUNK_LEN_BYTES as u64, *set.chunks.get(usize::try_from(number).ok()?)?);
    Some(Manifest {
        len_bytes: set.len_bytes.saturating_sub(number * chunk_len).min(chunk_len),
        hash,
        chunks: vec![hash],
        content: Content::Bytes,
    })
}

/// Reads task sets from this node's store, or from peers.
#[derive(Debug)]
pub struct TaskReader {
    blobs: Blobs,
    /// The chunks that were read last, the newest at the end.
    kept: Mutex<VecDeque<(Hash, Arc<Vec<u8>>)>>,
}

impl TaskReader {
    #[must_use]
    pub fn new(blobs: Blobs) -> Self {
        Self { blobs, kept: Mutex::default() }
    }

    /// The index of `set`: the `stored` one, or else one that is built from all of the set, which checks it.
    ///
    /// # Errors
    /// [`TaskReadError`]
    pub async fn index(
        &self,
        set: &Manifest,
        stored: Option<&Manifest>,
        peers: &[NodeId],
    ) -> Result<TaskIndex, TaskReadError> {
        if let Some(stored) = stored {
            let (bytes, set) = (self.blobs.fetch(stored, peers).await?, set.clone());
            return Ok(blocking(move || TaskIndex::from_bytes(&bytes, &set)).await??);
        }
        self.blobs.hold(set, peers).await?;
        let mut indexer = Box::new(TaskIndexer::new(starling_protocol::task_line::task_id));
        let read = async |number| match chunk_of(set, number) {
            Some(chunk) => self.chunk(&chunk, || peers.to_vec()).await.map(Some),
            None => Ok(None),
        };
        let (mut next, mut number) = (read(0).await?, 0);
        while let Some(bytes) = next {
            number += 1;
            let (added, following) =
                join(blocking(move || indexer.add_chunk(&bytes).map(|()| indexer)), read(number)).await;
            (indexer, next) = (added??, following?);
        }
        let (found, index) = blocking(move || indexer.finish()).await??;
        if found == *set { Ok(index) } else { Err(TaskReadError::OtherBytes) }
    }

    /// The bytes of `span`. `peers` is asked only for a chunk that is not in memory.
    ///
    /// # Errors
    /// [`TaskReadError`]
    pub async fn bytes(&self, span: &Span, peers: impl Fn() -> Vec<NodeId>) -> Result<Vec<u8>, TaskReadError> {
        let mut bytes = Vec::with_capacity(span.0.iter().map(|(_, part)| part.len()).sum());
        for (chunk, part) in &span.0 {
            bytes.extend_from_slice(
                self.chunk(chunk, &peers).await?.get(part.clone()).ok_or(TaskReadError::OtherBytes)?,
            );
        }
        Ok(bytes)
    }

    /// As [`Self::bytes`], for a whole line.
    ///
    /// # Errors
    /// [`TaskReadError`]
    pub async fn line(&self, span: &Span, peers: impl Fn() -> Vec<NodeId>) -> Result<String, TaskReadError> {
        String::from_utf8(self.bytes(span, peers).await?).map_err(|_utf8| TaskReadError::OtherBytes)
    }

    async fn chunk(&self, chunk: &Manifest, peers: impl Fn() -> Vec<NodeId>) -> Result<Arc<Vec<u8>>, TaskReadError> {
        if let Some((_, bytes)) = self.kept.lock().iter().find(|(hash, _)| *hash == chunk.hash) {
            return Ok(bytes.clone());
        }
        let bytes = Arc::new(self.blobs.fetch_chunk(chunk, &peers()).await?);
        if bytes.len() as u64 != chunk.len_bytes {
            return Err(TaskReadError::OtherBytes);
        }
        let mut kept = self.kept.lock();
        if kept.len() >= CHUNKS_KEPT {
            kept.pop_front();
        }
        kept.push_back((chunk.hash, bytes.clone()));
        Ok(bytes)
    }
}
