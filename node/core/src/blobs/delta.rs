//! New weights from others and a patch: fewer bytes to send, the same result.
//!
//! The patch of files has one file for each of theirs. It holds the difference of one block after another, each behind
//! its length, so that neither side has more than a block in memory.

use super::transfer::{Target, fetch_chunks};
use super::weights::Work;
use super::{BlobError, Blobs};
use crate::runtime::blocking;
use starling_compute::WeightFiles;
use starling_protocol::NodeId;
use starling_protocol::manifest::{Content, DeltaManifest, Manifest};
use starling_storage::blobs::get_blob;
use starling_storage::delta::{self, DeltaError};
use starling_storage::files::FilesWriter;
use std::sync::Arc;

/// Bytes of a file whose difference is made at a time. The tables of a sparse difference take 2 KiB for each.
const BLOCK_LEN_BYTES: usize = 8 << 20;

impl From<DeltaError> for BlobError {
    fn from(error: DeltaError) -> Self {
        Self::Patch(error.to_string())
    }
}

/// Writes the patch from `old` to `new`. Returns `false` as soon as it cannot save a quarter, or if the files differ in
/// their names or lengths.
fn write_patch(old: &WeightFiles, new: &WeightFiles, writer: &mut FilesWriter) -> Result<bool, BlobError> {
    let lengths = |of: &WeightFiles| of.files.iter().map(|(n, f)| (n.clone(), f.bytes().len())).collect::<Vec<_>>();
    if lengths(old) != lengths(new) {
        return Ok(false);
    }
    let (mut read, mut written) = (0, 0);
    for ((name, old), new) in old.files.iter().zip(new.files.values()) {
        writer.begin(name, 0)?;
        for (before, after) in old.bytes().chunks(BLOCK_LEN_BYTES).zip(new.bytes().chunks(BLOCK_LEN_BYTES)) {
            let patch = delta::encode(before, after)?;
            (read, written) = (read + after.len(), written + patch.len());
            // A check also gives back the pages that were read. The first blocks tell whether a patch is of use.
            if old.check().and(new.check()).is_err() || written > read / 4 * 3 && read >= 4 * BLOCK_LEN_BYTES {
                return Ok(false);
            }
            writer.append(&(patch.len() as u64).to_le_bytes())?;
            writer.append(&patch)?;
        }
    }
    Ok(written <= read / 4 * 3)
}

/// Writes the files that `patch` makes of `old`.
fn write_patched(old: &WeightFiles, patch: &WeightFiles, writer: &mut FilesWriter) -> Result<(), BlobError> {
    for (name, old) in &old.files {
        let short = || BlobError::Patch(format!("the patch of {name} is missing or ends too early"));
        let mut rest = patch.files.get(name).ok_or_else(short)?.bytes();
        writer.begin(name, old.bytes().len() as u64)?;
        for old in old.bytes().chunks(BLOCK_LEN_BYTES) {
            let (len, after) = rest.split_first_chunk().ok_or_else(short)?;
            let len = usize::try_from(u64::from_le_bytes(*len)).unwrap_or(usize::MAX);
            let block;
            (block, rest) = after.split_at_checked(len).ok_or_else(short)?;
            writer.append(&delta::apply_unchecked(old, block, old.len() as u64)?)?;
        }
    }
    old.check().map_err(|e| BlobError::Patch(e.to_string()))
}

impl Blobs {
    /// Stores the delta from `base` to `new`, which is stored here, if it saves at least a quarter. `None` if it does
    /// not, or if the base is not here: nodes can do without a delta.
    ///
    /// # Errors
    /// [`BlobError::Store`] when it cannot be stored.
    pub async fn put_delta(&self, base: &Manifest, new: &Manifest) -> Result<Option<DeltaManifest>, BlobError> {
        let Ok(old) = self.open(base, &[]).await else { return Ok(None) };
        let (new, mut writer) = (self.open(new, &[]).await?, self.writer());
        let write = move || write_patch(&old, &new, &mut writer).map(|saves| saves.then_some(writer));
        let Some(writer) = blocking(write).await?? else { return Ok(None) };
        Ok(Some(DeltaManifest { base: base.clone(), patch: self.finish(writer).await? }))
    }

    /// Stores adapters as a patch.
    ///
    /// # Errors
    /// [`BlobError::Store`] when it cannot be stored.
    pub async fn put_adapters(&self, adapters: Arc<[u8]>) -> Result<Manifest, BlobError> {
        self.put(blocking(move || delta::encode_adapters(&adapters)).await??).await
    }

    /// The adapters that `patch` brings; `None` if it brings a difference.
    ///
    /// # Errors
    /// As [`Blobs::fetch`].
    pub async fn fetch_adapters(&self, patch: &Manifest, peers: &[NodeId]) -> Result<Option<Vec<u8>>, BlobError> {
        // Its first chunk tells: a difference may be as long as the weights, and of no use here.
        let (Content::Bytes, Some(&first)) = (patch.content, patch.chunks.first()) else { return Ok(None) };
        let begins = match self.in_store(move |store| get_blob(store, first)).await {
            Ok(Some(chunk)) => Some(chunk),
            Ok(None) | Err(_) => {
                fetch_chunks(self, (vec![first], Target::Database), peers, |_| {}).await?;
                self.in_store(move |store| get_blob(store, first)).await?
            }
        };
        if !begins.is_some_and(|chunk| delta::brings_adapters(&chunk)) {
            return Ok(None);
        }
        let patch = self.fetch(patch, peers).await?;
        Ok(Some(blocking(move || delta::decode_adapters(&patch)).await??))
    }

    /// [`Blobs::hold`], by way of the difference in `delta` if there is one and its base is here.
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
        if let Some(delta) = delta
            && let Err(reason) = self.hold_by_delta(manifest, delta, peers).await
        {
            tracing::info!(weights = %manifest.hash.short(), %reason, "no delta: fetching all chunks");
        }
        self.hold(manifest, peers).await
    }

    async fn hold_by_delta(&self, full: &Manifest, delta: &DeltaManifest, peers: &[NodeId]) -> Result<(), BlobError> {
        let _alone = self.registry.lock(Work::Patch(full.hash, peers.to_vec())).await;
        // The single files of release 0.2.0 have differences of another form, and are fetched whole.
        if full.content == Content::Bytes || self.missing(full).await?.is_empty() {
            return Ok(());
        }
        // The base is looked up before anything is fetched.
        if !self.is_held(&delta.base).await? {
            return Err(BlobError::Patch(format!("its base {} is not here", delta.base.hash.short())));
        }
        let old = self.open(&delta.base, &[]).await?;
        let (patch, mut writer) = (self.open(&delta.patch, peers).await?, self.writer());
        let writer = blocking(move || write_patched(&old, &patch, &mut writer).map(|()| writer)).await??;
        let made = self.finish(writer).await?;
        // What was stored has its own hash (I10), and is an orphan if that is another.
        if made == *full { Ok(()) } else { Err(BlobError::Patch("it leads to other weights".into())) }
    }
}
