//! Answers to peers that ask for chunks.

use super::transfer::{Target, fetch_chunks};
use super::{BlobError, Blobs, Traders};
use crate::runtime::{blocking, spawn};
use bytes::Bytes;
use futures::stream::{StreamExt, TryStreamExt};
use starling_protocol::Hash;
use starling_protocol::codec::encode;
use starling_protocol::manifest::Manifest;
use starling_protocol::wire::{BlobCall, BlobReply, HAVE_MAX};
use starling_storage::quarantine::quarantine_blob;
use starling_storage::{StoreError, blobs, files};
use starling_transport::InboundError;

/// Manifests of one call that are fetched at a time: weights and optimizer state share their syncs.
const HOLDS_AT_ONCE: usize = 2;

impl Blobs {
    /// Answers a peer.
    ///
    /// # Errors
    /// [`InboundError::Malformed`] for a call that names too many chunks.
    pub async fn on_call(&self, call: BlobCall) -> Result<Bytes, InboundError> {
        let reply = match call {
            BlobCall::Get(hash) => self.give(hash).await,
            BlobCall::Offer { wanted, count, only_new } => self.offer(Traders::Servers, wanted, count, only_new).await,
            BlobCall::Hold { manifests, from: source, delta } => {
                let _kept = self.keep(&manifests, delta.as_ref());
                let mut delta = delta;
                let holds: Vec<_> = manifests
                    .into_iter()
                    .map(|m| {
                        // The delta leads to the first manifest.
                        let delta = delta.take();
                        async move { self.hold_either_way(&m, delta.as_ref(), &[source]).await }
                    })
                    .collect();
                let held = futures::stream::iter(holds).buffered(HOLDS_AT_ONCE).try_for_each(|()| async { Ok(()) });
                match held.await {
                    Ok(()) => BlobReply::Held,
                    Err(e) => BlobReply::Refused(e.to_string()),
                }
            }
            BlobCall::Have(chunks) if chunks.len() > HAVE_MAX => {
                let why = format!("field `chunks`: expected at most {HAVE_MAX}, got {}", chunks.len());
                return Err(InboundError::Malformed(why));
            }
            BlobCall::Have(chunks) => {
                let store = self.store.clone();
                let missing = move || {
                    let mut missing = Vec::new();
                    for chunk in chunks {
                        if !blobs::has_blob(&*store, chunk)? {
                            missing.push(chunk);
                        }
                    }
                    Ok::<_, StoreError>(missing)
                };
                match blocking(missing).await {
                    Ok(Ok(missing)) => BlobReply::Lacks(missing),
                    Ok(Err(e)) => BlobReply::Refused(e.to_string()),
                    Err(e) => BlobReply::Refused(e.to_string()),
                }
            }
        };
        Ok(encode(&reply).into())
    }

    async fn give(&self, hash: Hash) -> BlobReply {
        let (store, offers) = (self.store.clone(), self.offers.clone());
        match blocking(move || offers.read(&*store, hash)).await {
            Ok(Ok(Some(bytes))) => {
                self.uplink.turn(hash).await;
                self.uplink.note_given(bytes.len());
                BlobReply::Chunk(serde_bytes::ByteBuf::from(bytes))
            }
            Ok(Ok(None)) => BlobReply::Missing(hash),
            Ok(Err(StoreError::Corrupt { reason, .. })) => {
                let files = self.set_aside(hash, &reason).await;
                // Another peer may have the chunk; the peer that asks does not wait for the repair.
                let this = self.clone();
                spawn(async move {
                    match this.repair(hash, &files).await {
                        Ok(()) => tracing::info!(chunk = %hash.short(), "corrupt chunk replaced by a peer's"),
                        Err(e) => tracing::warn!(chunk = %hash.short(), error = %e, "corrupt chunk not replaced yet"),
                    }
                });
                BlobReply::Missing(hash)
            }
            Ok(Err(e)) => BlobReply::Refused(e.to_string()),
            Err(e) => BlobReply::Refused(e.to_string()),
        }
    }

    /// Moves a corrupt chunk to quarantine, or marks the files in which it is corrupt. Returns those.
    pub(super) async fn set_aside(&self, hash: Hash, reason: &str) -> Vec<Manifest> {
        tracing::error!(chunk = %hash.short(), %reason, "a stored chunk is corrupt: quarantined");
        let marked = self.in_store(move |store| {
            quarantine_blob(store, hash)?;
            files::mark_files_with(store, hash)
        });
        let failed = |e: &BlobError| tracing::error!(chunk = %hash.short(), error = %e, "cannot quarantine it");
        marked.await.inspect_err(failed).unwrap_or_default()
    }

    /// Fetches a corrupt chunk again, into its `files` or else into the database.
    async fn repair(&self, chunk: Hash, files: &[Manifest]) -> Result<(), BlobError> {
        let peers = self.transport.connected();
        if files.is_empty() {
            return fetch_chunks(self, (vec![chunk], Target::Database), &peers, |_| {}).await;
        }
        for file in files {
            self.hold(file, &peers).await?;
        }
        Ok(())
    }
}
