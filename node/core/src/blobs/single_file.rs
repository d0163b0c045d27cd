//! The layout of models that former releases made, [`Layout::SingleFile`](starling_protocol::manifest::Layout): all that
//! their nodes need beyond what files need.
//!
//! A version is one safetensors file. With adapters the log names the hash of the merged file, which nobody stores, and
//! a difference is one compressed frame over the whole file.

use super::weights::PRECISION;
use super::{BlobError, Blobs, put};
use crate::runtime::blocking;
use starling_checkpoint::lora;
use starling_compute::WeightFiles;
use starling_protocol::files::FileSink;
use starling_protocol::ids::Hasher;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Content, DeltaManifest, FileList, Manifest};
use starling_protocol::{Hash, NodeId};
use starling_storage::delta;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;

/// The name under which the file is opened.
pub(super) const NAME: &str = "model.safetensors";

/// The manifest of the only file in `list`.
pub(super) fn only(list: FileList) -> Result<Manifest, BlobError> {
    let count = list.files.len();
    let several = || BlobError::Patch(format!("a model of a former release has one file of weights, got {count}"));
    list.files.into_values().next().filter(|_| count == 1).ok_or_else(several)
}

/// Computes the manifest of a file without storing it.
#[derive(Default)]
struct Describing {
    whole: Hasher,
    chunk: Hasher,
    chunks: Vec<Hash>,
    len_bytes: usize,
}

impl Write for Describing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_LEN_BYTES - self.len_bytes % CHUNK_LEN_BYTES)];
        self.whole.update(bytes);
        self.chunk.update(bytes);
        self.len_bytes += bytes.len();
        if self.len_bytes / CHUNK_LEN_BYTES > self.chunks.len() {
            self.chunks.push(std::mem::take(&mut self.chunk).finish());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl FileSink for Describing {
    fn create(&mut self, _name: &str, _len_bytes: u64) -> io::Result<&mut dyn Write> {
        Ok(self)
    }
}

impl Describing {
    fn finish(mut self) -> Manifest {
        self.chunks.extend((!self.len_bytes.is_multiple_of(CHUNK_LEN_BYTES)).then(|| self.chunk.finish()));
        let (len_bytes, hash) = (self.len_bytes as u64, self.whole.finish());
        Manifest { len_bytes, hash, chunks: self.chunks, content: Content::Bytes }
    }
}

/// Whether base, patch and result, which lie in memory as a whole, are backed by chunks that a node had to have: a
/// manifest of some bytes can name one chunk again and again.
fn is_plausible(full: &Manifest, DeltaManifest { base, patch }: &DeltaManifest) -> bool {
    let is_backed = |m: &Manifest| 2 * m.chunks.iter().collect::<BTreeSet<_>>().len() >= m.chunks.len();
    full.len_bytes / 2 <= base.len_bytes && patch.len_bytes <= full.len_bytes && is_backed(base) && is_backed(patch)
}

impl Blobs {
    /// The manifest of the file that `adapters` make when they are merged into `base`.
    ///
    /// # Errors
    /// [`BlobError::Patch`] if they do not fit.
    pub(crate) async fn describe_merged(base: Arc<WeightFiles>, adapters: Arc<[u8]>) -> Result<Manifest, BlobError> {
        let mut sink = Describing::default();
        let merge = move || lora::merge_files(&base.files, &adapters, PRECISION, &mut sink).map(|()| sink.finish());
        blocking(merge).await?.map_err(|e| BlobError::Patch(e.to_string()))
    }

    /// Stores the difference from `old` to `new`, if it saves a quarter.
    pub(super) async fn put_frame(
        &self,
        old: Arc<WeightFiles>,
        new: Arc<WeightFiles>,
    ) -> Result<Option<Manifest>, BlobError> {
        self.in_store(move |store| {
            let patch = delta::encode(old.first(), new.first()).ok();
            patch.filter(|patch| patch.len() <= new.first().len() / 4 * 3).map(|patch| put(store, &patch)).transpose()
        })
        .await
    }

    /// Stores the file that the difference of `delta` makes of `old`.
    pub(super) async fn apply_frame(
        &self,
        old: Arc<WeightFiles>,
        (full, delta): (&Manifest, &DeltaManifest),
        peers: &[NodeId],
    ) -> Result<Manifest, BlobError> {
        if !is_plausible(full, delta) {
            return Err(BlobError::Patch("it takes more memory than weights and their like have".into()));
        }
        let (patch, full, store) = (self.fetch(&delta.patch, peers).await?, full.clone(), self.store.clone());
        let apply = move || {
            let new = delta::apply(&old.manifest, old.first(), &patch, &full);
            Ok(put(&store, &new.map_err(|e| BlobError::Patch(e.to_string()))?)?)
        };
        blocking(apply).await?
    }
}
