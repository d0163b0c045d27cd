//! Chunks from many peers at once, as [`Transfer`] plans it.

use super::{BlobError, Blobs};
use crate::runtime::{Stopped, blocking};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use starling_protocol::codec::{decode, encode};
use starling_protocol::transfer::{Outcome, Transfer};
use starling_protocol::wire::{BlobCall, BlobReply, CALL_LEN_BYTES_MAX, Service};
use starling_protocol::{Hash, NodeId, Timestamp};
use starling_storage::blobs::put_new_blobs;
use starling_storage::files::PartialFile;
use starling_storage::{Batch, Durability, Store, StoreError};
use starling_transport::distance::allowance;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Chunks in one write: 8 MiB.
const CHUNKS_PER_WRITE: usize = 8;
/// Chunks that came and are not written yet; no more are asked for beyond. With those in flight and in the write, a
/// transfer takes (32 + 32 + 8) × 1 MiB = 72 MiB at most.
const UNWRITTEN_MAX: usize = 32;
const DIAL_LIMIT: Duration = Duration::from_secs(5);
/// Longest text about the peers' failures, in bytes.
const TRIED_LEN_MAX: usize = 2000;

pub(super) struct PeerResponse {
    peer: NodeId,
    chunk: Hash,
    pub(super) outcome: Outcome,
    pub(super) bytes: Bytes,
    pub(super) message: Option<String>,
}

/// Where fetched chunks go.
#[derive(Clone, Debug)]
pub(super) enum Target {
    Database,
    File(Arc<PartialFile>),
}

impl Target {
    pub(super) fn write(&self, store: &dyn Store, chunks: &[(Hash, Bytes)]) -> Result<(), StoreError> {
        match self {
            Self::Database => put_new_blobs(store, chunks, Durability::Buffered),
            Self::File(file) => chunks.iter().try_for_each(|(hash, bytes)| file.write(store, *hash, bytes)),
        }
    }

    /// Makes what was written durable.
    pub(super) fn finish(&self, store: &dyn Store) -> Result<(), StoreError> {
        match self {
            // The log orders all writes: one sync makes the buffered ones before it durable.
            Self::Database => store.write(Batch::new(), Durability::Synced),
            Self::File(file) => file.finish(store),
        }
    }
}

/// Fetches `missing` from `peers` and stores them durably. `came` hears the length of each chunk.
///
/// After an error or a drop, the chunks that were written need not be fetched again.
pub(super) async fn fetch_chunks(
    blobs: &Blobs,
    (missing, target): (Vec<Hash>, Target),
    peers: &[NodeId],
    came: impl Fn(usize) + Send,
) -> Result<(), BlobError> {
    let local = blobs.transport.local();
    let mut transfer = Transfer::new(missing, peers.iter().copied().filter(|p| *p != local));
    let mut asked = FuturesUnordered::new();
    let mut unwritten: Vec<(Hash, Bytes)> = Vec::new();
    let mut writing: Option<BoxFuture<'static, Result<Result<(), StoreError>, Stopped>>> = None;
    let mut tried = String::new();
    let started = Instant::now();
    loop {
        let now = Timestamp(0) + started.elapsed();
        while unwritten.len() < UNWRITTEN_MAX
            && let Some((peer, chunk)) = transfer.poll_request(now)
        {
            asked.push(get(blobs, peer, chunk, transfer.limit()));
        }
        if transfer.is_done() {
            // Duplicate requests must not keep their permits during the last writes.
            asked.clear();
        }
        if writing.is_none() && !unwritten.is_empty() {
            let part: Vec<_> = unwritten.drain(..unwritten.len().min(CHUNKS_PER_WRITE)).collect();
            let (store, target) = (blobs.store.clone(), target.clone());
            writing = Some(Box::pin(blocking(move || target.write(&store, &part))));
        }
        if writing.is_none() && (transfer.is_done() || transfer.in_flight() == 0) {
            break;
        }
        let write_done = async {
            match &mut writing {
                Some(w) => w.await,
                None => std::future::pending().await,
            }
        };
        let overdue = transfer.poll_timeout(now).map(|at| started + at.since(Timestamp(0)));
        let overdue = async {
            match overdue {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            done = write_done => {
                writing = None;
                done??;
            }
            Some(a) = asked.next() => {
                if transfer.handle(a.peer, a.chunk, a.outcome) {
                    came(a.bytes.len());
                    unwritten.push((a.chunk, a.bytes));
                }
                if let Some(message) = a.message.filter(|_| tried.len() < TRIED_LEN_MAX) {
                    if a.outcome == Outcome::Wrong {
                        tracing::warn!(peer = %a.peer.short(), chunk = %a.chunk.short(), "wrong bytes for a chunk; this peer is not asked again");
                    }
                    tried.push_str(&format!("[{}: {message}] ", a.peer.short()));
                }
            }
            () = overdue => {}
        }
    }
    match transfer.a_missing_chunk() {
        None => blobs.in_store(move |store| target.finish(store)).await,
        Some(chunk) => {
            if tried.is_empty() {
                "no peer known that could have it".clone_into(&mut tried);
            }
            Err(BlobError::Unavailable { chunk, tried })
        }
    }
}

impl Blobs {
    /// The time that a call to `peer` gets for its distance.
    pub(crate) fn allowance(&self, peer: NodeId) -> Duration {
        allowance(self.transport.round_trip(peer))
    }
}

/// Returns once `peer` cannot be dialled, or its connection has closed. The limit of a request allows for a slow link, and
/// would outlast a partition by far.
async fn unreachable(blobs: &Blobs, peer: NodeId) {
    let mut deadline = Instant::now() + DIAL_LIMIT;
    loop {
        if blobs.transport.is_connected(peer) {
            deadline = Instant::now();
        } else if Instant::now() > deadline {
            return;
        }
        tokio::time::sleep(DIAL_LIMIT / 10).await;
    }
}

pub(super) async fn get(blobs: &Blobs, peer: NodeId, chunk: Hash, limit: Duration) -> PeerResponse {
    let since = Instant::now();
    let failed =
        |outcome, message: String| PeerResponse { peer, chunk, outcome, bytes: Bytes::new(), message: Some(message) };
    let call = encode(&BlobCall::Get(chunk)).into();
    let reply = tokio::select! {
        biased;
        reply = blobs.deadlines.call(&*blobs.transport, peer, Service::Blobs, call, limit) => reply,
        () = unreachable(blobs, peer) => return failed(Outcome::Failed, "there is no connection to it".into()),
    };
    let body = match reply {
        Ok(body) => body,
        Err(e) => return failed(Outcome::Failed, e.to_string()),
    };
    if let Some(bytes) = BlobReply::chunk_in(&body).map(|b| body.slice_ref(b)) {
        // Hashing takes a fifth of a millisecond a chunk: not on the threads that move messages.
        return match blocking(move || (Hash::of(&bytes), bytes)).await {
            Ok((got, bytes)) if got == chunk => {
                PeerResponse { peer, chunk, outcome: Outcome::Came { after: since.elapsed() }, bytes, message: None }
            }
            Ok(_) => failed(Outcome::Wrong, "bytes with another hash".into()),
            Err(stopped) => failed(Outcome::Failed, stopped.to_string()),
        };
    }
    match decode("blob reply", &body, CALL_LEN_BYTES_MAX) {
        Ok(BlobReply::Missing(_)) => failed(Outcome::Lacks, "does not have it".into()),
        Ok(BlobReply::Refused(why)) => failed(Outcome::Failed, why),
        Ok(_) => failed(Outcome::Failed, "an answer to another question".into()),
        Err(e) => failed(Outcome::Failed, e.to_string()),
    }
}
