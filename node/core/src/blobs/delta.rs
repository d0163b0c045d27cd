//! New weights from others and a patch: fewer bytes to send, the same result.

use super::{BlobError, Blobs};
use crate::runtime::blocking;
use starling_engine::{TrainError, lora};
use starling_protocol::manifest::{DeltaManifest, Manifest, ManifestError};
use starling_protocol::{Hash, NodeId};
use starling_storage::blobs::{get_blob, missing_chunks, put_manifest_bytes, read_manifest};
use starling_storage::delta::{self, DeltaError};
use starling_storage::{SharedStore, StoreError};
use std::collections::BTreeSet;

/// The reason why the patch did not lead to the weights.
#[derive(Debug, thiserror::Error)]
enum ShortcutError {
    /// The base is not here.
    #[error("its base {} is not here", .0.short())]
    NoBase(Hash),
    #[error("it takes more memory than weights and their like have")]
    Inflated,
    /// The weights came out right, but their chunks are not those of the manifest.
    #[error("the manifest lists other chunks than the weights have")]
    OtherChunks,
    #[error(transparent)]
    Delta(#[from] DeltaError),
    #[error(transparent)]
    Adapters(#[from] TrainError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Blob(#[from] BlobError),
}

impl Blobs {
    /// Stores the delta from `base` to `new`, whose bytes are `bytes`, if it saves at least a quarter. `None` if it
    /// does not, or if the base is not here: nodes can do without a delta.
    ///
    /// # Errors
    /// [`BlobError::Store`] when it cannot be stored.
    pub async fn put_delta(&self, base: &Manifest, bytes: Vec<u8>) -> Result<Option<DeltaManifest>, BlobError> {
        let (store, base) = (self.store.clone(), base.clone());
        let made = move || {
            let Some(old) = read_manifest(&*store, &base)? else { return Ok(None) };
            let patch = match delta::encode(&old, &bytes) {
                Ok(patch) if patch.len() <= bytes.len() / 4 * 3 => patch,
                Ok(_) => return Ok(None),
                Err(e) => {
                    tracing::warn!(error = %e, "the new weights are published without a delta");
                    return Ok(None);
                }
            };
            Ok(Some(DeltaManifest { patch: put_manifest_bytes(&*store, &patch)?, base }))
        };
        Ok(blocking(made).await?.map_err(|e: StoreError| e)?)
    }

    /// Stores adapters as a patch, which leads to the weights that they make.
    ///
    /// # Errors
    /// [`BlobError::Store`] when it cannot be stored.
    pub async fn put_adapters(&self, adapters: Vec<u8>) -> Result<Manifest, BlobError> {
        let store = self.store.clone();
        let put = move || -> Result<Manifest, ShortcutError> {
            Ok(put_manifest_bytes(&*store, &delta::encode_adapters(&adapters)?)?)
        };
        blocking(put).await?.map_err(ShortcutError::into_blob_error)
    }

    /// The adapters that `patch` brings; `None` if it brings a difference.
    ///
    /// # Errors
    /// As [`Blobs::fetch`].
    pub async fn fetch_adapters(&self, patch: &Manifest, peers: &[NodeId]) -> Result<Option<Vec<u8>>, BlobError> {
        // Its first chunk tells: a difference may be as long as the weights, and of no use here.
        let Some(first) = patch.chunks.first().copied() else { return Ok(None) };
        let store = self.store.clone();
        let read = move || get_blob(&*store, first);
        let begins = match blocking(read.clone()).await?? {
            Some(chunk) => Some(chunk),
            None => {
                super::transfer::fetch_chunks(self, vec![first], peers, |_| {}).await?;
                blocking(read).await??
            }
        };
        if !begins.is_some_and(|chunk| delta::brings_adapters(&chunk)) {
            return Ok(None);
        }
        let patch = self.fetch(patch, peers).await?;
        let unpack = move || delta::decode_adapters(&patch).map_err(ShortcutError::from);
        Ok(Some(blocking(unpack).await?.map_err(ShortcutError::into_blob_error)?))
    }

    /// The weights that adapters make, if `delta` brings some: nobody need have those weights themselves.
    async fn merged(
        &self,
        full: &Manifest,
        delta: &DeltaManifest,
        peers: &[NodeId],
    ) -> Result<Option<Vec<u8>>, ShortcutError> {
        let Some(adapters) = self.fetch_adapters(&delta.patch, peers).await? else { return Ok(None) };
        if !is_plausible(full, delta) {
            return Err(ShortcutError::Inflated);
        }
        let (base, expected) = (self.fetch(&delta.base, peers).await?, full.hash);
        let merge = move || -> Result<Vec<u8>, ShortcutError> {
            let bytes = lora::merge(&base, &adapters)?;
            let (got, len_bytes) = (Hash::of(&bytes), bytes.len());
            if got == expected { Ok(bytes) } else { Err(ManifestError::WrongHash { len_bytes, expected, got }.into()) }
        };
        blocking(merge).await.map_err(BlobError::from)?.map(Some)
    }

    /// [`Blobs::hold`], by way of `delta` if there is one and its base is here, or it brings adapters.
    ///
    /// # Errors
    /// As [`Blobs::hold`]: a delta that fails is logged, and the chunks are fetched.
    pub async fn hold_either_way(
        &self,
        manifest: &Manifest,
        delta: Option<&DeltaManifest>,
        peers: &[NodeId],
    ) -> Result<(), BlobError> {
        manifest.check()?;
        if let Some(delta) = delta {
            match self.hold_by_delta(manifest, delta, peers).await {
                Ok(()) => return Ok(()),
                Err(e) => {
                    tracing::info!(weights = %manifest.hash.short(), reason = %e, "no delta: fetching all chunks")
                }
            }
        }
        self.hold(manifest, peers).await
    }

    /// [`Blobs::fetch`], by way of `delta` if there is one and its base is here, or it brings adapters. The weights that
    /// adapters make are not stored.
    ///
    /// # Errors
    /// As [`Blobs::fetch`].
    pub async fn fetch_either_way(
        &self,
        manifest: &Manifest,
        delta: Option<&DeltaManifest>,
        peers: &[NodeId],
    ) -> Result<Vec<u8>, BlobError> {
        manifest.check()?;
        let (store, m) = (self.store.clone(), manifest.clone());
        let lies_here = blocking(move || missing_chunks(&*store, &m)).await??.is_empty();
        if let Some(delta) = delta.filter(|_| !lies_here) {
            match self.merged(manifest, delta, peers).await {
                Ok(Some(bytes)) => return Ok(bytes),
                Ok(None) => {}
                Err(e) => tracing::info!(weights = %manifest.hash.short(), reason = %e, "adapters do not lead to them"),
            }
        }
        self.hold_either_way(manifest, delta, peers).await?;
        self.fetch(manifest, peers).await
    }

    async fn hold_by_delta(
        &self,
        full: &Manifest,
        delta: &DeltaManifest,
        peers: &[NodeId],
    ) -> Result<(), ShortcutError> {
        let (store, m) = (self.store.clone(), full.clone());
        let missing = blocking(move || missing_chunks(&*store, &m)).await.map_err(BlobError::from)??;
        if missing.is_empty() {
            return Ok(());
        }
        if let Some(bytes) = self.merged(full, delta, peers).await? {
            let (store, full) = (self.store.clone(), full.clone());
            return blocking(move || keep(&store, &bytes, &full)).await.map_err(BlobError::from)?;
        }
        // Equal chunks and those of an earlier attempt are here already: the delta is used only if it is shorter than
        // the rest.
        if missing.len() <= delta.patch.chunks.len() {
            return Ok(self.hold(full, peers).await?);
        }
        if !is_plausible(full, delta) {
            return Err(ShortcutError::Inflated);
        }
        // The base is looked up before anything is fetched.
        let (store, base) = (self.store.clone(), delta.base.clone());
        let missing = blocking(move || missing_chunks(&*store, &base)).await.map_err(BlobError::from)??;
        if !missing.is_empty() {
            return Err(ShortcutError::NoBase(delta.base.hash));
        }
        let patch = self.fetch(&delta.patch, peers).await?;
        let (store, base, full) = (self.store.clone(), delta.base.clone(), full.clone());
        blocking(move || apply(&store, &base, &patch, &full)).await.map_err(BlobError::from)?
    }
}

impl ShortcutError {
    /// The same for those who have no other way.
    fn into_blob_error(self) -> BlobError {
        match self {
            Self::Blob(e) => e,
            Self::Store(e) => e.into(),
            Self::Manifest(e) | Self::Delta(DeltaError::Manifest(e)) => e.into(),
            other => BlobError::Patch(other.to_string()),
        }
    }
}

/// Longest patch of weights that are shorter: adapters of a high rank on a small model.
const PATCH_LEN_MIN: u64 = 64 << 20;

/// Whether base, patch and result, which lie in memory as a whole, are backed by chunks that a node had to have: a
/// manifest of some bytes can name one chunk 65,536 times.
fn is_plausible(full: &Manifest, delta: &DeltaManifest) -> bool {
    let DeltaManifest { base, patch } = delta;
    let is_backed = |m: &Manifest| 2 * m.chunks.iter().collect::<BTreeSet<_>>().len() >= m.chunks.len();
    let is_short = patch.len_bytes <= full.len_bytes.max(PATCH_LEN_MIN);
    full.len_bytes / 2 <= base.len_bytes && is_short && is_backed(base) && is_backed(patch)
}

fn apply(store: &SharedStore, base: &Manifest, patch: &[u8], full: &Manifest) -> Result<(), ShortcutError> {
    let old = read_manifest(&**store, base)?.ok_or(ShortcutError::NoBase(base.hash))?;
    let bytes = delta::apply(base, &old, patch, full)?;
    drop(old);
    keep(store, &bytes, full)
}

/// Stores weights whose hash is right (I10): only a false list of chunks can differ.
fn keep(store: &SharedStore, bytes: &[u8], full: &Manifest) -> Result<(), ShortcutError> {
    if put_manifest_bytes(&**store, bytes)?.chunks == full.chunks { Ok(()) } else { Err(ShortcutError::OtherChunks) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::manifest::CHUNK_LEN_BYTES;

    #[test]
    fn a_delta_of_a_repeated_chunk_or_from_next_to_nothing_is_not_taken() {
        let of = |chunks: u8, len_bytes| Manifest {
            chunks: (0..chunks).map(|i| Hash([i; 32])).collect(),
            len_bytes,
            ..Manifest::of(b"")
        };
        let chunk = CHUNK_LEN_BYTES as u64;
        let (weights, patch) = (of(8, 8 * chunk), of(2, 2 * chunk));
        let repeated = Manifest { chunks: vec![Hash([1; 32]); 8], ..weights.clone() };
        let plausible = |base: &Manifest, patch: &Manifest| {
            is_plausible(&weights, &DeltaManifest { base: base.clone(), patch: patch.clone() })
        };
        assert!(plausible(&weights, &patch));
        assert!(!plausible(&repeated, &patch) && !plausible(&weights, &repeated) && !plausible(&of(1, 9), &patch));
    }
}
