//! A model's base weights from a source outside the mesh. The mesh's hashes decide, so the source needs no trust, and
//! whatever it does not bring comes from peers.

use super::fetching::Fetching;
use super::weights::Work;
use super::{BlobError, Blobs};
use async_trait::async_trait;
use starling_compute::SmallFiles;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Manifest};
use starling_protocol::{Hash, NodeId};
use starling_storage::SharedStore;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Limit of finding the files, and of each chunk.
const READ_LIMIT: Duration = Duration::from_secs(60);

/// A source of weights outside the mesh, such as the Hugging Face Hub.
#[async_trait]
pub trait Mirror: Send + Sync + 'static {
    /// The files of the weights with the hash `base`, of the model that has these other `files`.
    ///
    /// # Errors
    /// The reason why the mirror does not have them, or must not be asked for them.
    async fn find(&self, files: SmallFiles, base: Hash) -> Result<Box<dyn MirroredFiles>, String>;
}

/// The files of one model on a [`Mirror`].
#[async_trait]
pub trait MirroredFiles: Send {
    /// A part of a file. The parts of each file are read in ascending order.
    ///
    /// # Errors
    /// The cause, after any retries.
    async fn read(&mut self, file: &str, range: Range<u64>) -> Result<Vec<u8>, String>;
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum MirrorError {
    #[error("{0}")]
    Unavailable(String),
    #[error("no answer came within {READ_LIMIT:?}")]
    Silent(#[from] tokio::time::error::Elapsed),
    #[error("{file} has other bytes at offset {offset} than the mesh's model")]
    Differs { file: String, offset: u64 },
    #[error(transparent)]
    Blob(#[from] BlobError),
}

impl Blobs {
    /// Fetches from `mirror` what is missing here of `base`. Its list of files comes from `peers`.
    pub(crate) async fn hold_mirrored(
        &self,
        mirror: &dyn Mirror,
        (base, small_files): (&Manifest, SmallFiles),
        peers: &[NodeId],
    ) -> Result<(), MirrorError> {
        let list = self.fetch_list(base, peers).await?;
        let fetching = self.fetches.begin(base, self.missing(base).await?.len());
        let found = timeout(READ_LIMIT, mirror.find(small_files, base.hash)).await?;
        let (mut source, mut outcome) = (found.map_err(MirrorError::Unavailable)?, Ok(()));
        for file in &list.files {
            match self.copy_file(&mut *source, file, peers, &fetching).await {
                // The import may have changed one file, such as the index, and left the others as they were.
                differs @ Err(MirrorError::Differs { .. }) => outcome = differs,
                other => other?,
            }
        }
        self.offers.forget_finished();
        outcome
    }

    async fn copy_file(
        &self,
        source: &mut dyn MirroredFiles,
        (name, manifest): (&String, &Manifest),
        peers: &[NodeId],
        fetching: &Fetching,
    ) -> Result<(), MirrorError> {
        let _alone = self.registry.lock(Work::Fetch(manifest.hash, peers.to_vec())).await;
        let Some(file) = self.resume(manifest).await?.map(Arc::new) else { return Ok(()) };
        let mut missing: BTreeSet<Hash> = file.missing().into_iter().collect();
        let offsets = (0..).step_by(CHUNK_LEN_BYTES);
        for (&chunk, offset) in manifest.chunks.iter().zip(offsets) {
            if !missing.remove(&chunk) {
                continue;
            }
            let range = offset..manifest.len_bytes.min(offset + CHUNK_LEN_BYTES as u64);
            let bytes = timeout(READ_LIMIT, source.read(name, range)).await?.map_err(MirrorError::Unavailable)?;
            let (len, target) = (bytes.len(), file.clone());
            let write = move |store: &SharedStore| {
                (Hash::of(&bytes) == chunk).then(|| target.write(store, chunk, &bytes)).transpose()
            };
            self.in_store(write).await?.ok_or_else(|| MirrorError::Differs { file: name.clone(), offset })?;
            fetching.came(len);
            self.offers.note_written(chunk, &file);
        }
        Ok(self.in_store(move |store| file.finish(store)).await?)
    }
}
