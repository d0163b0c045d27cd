//! Weights as mapped files: written, opened, and merged with their adapters.

use super::{BlobError, Blobs};
use crate::runtime::blocking;
use parking_lot::Mutex;
use starling_checkpoint::lora::{self, MergePrecision};
use starling_checkpoint::tensor_files::SINGLE_FILE;
use starling_compute::{ModelWeights, WeightFiles};
use starling_protocol::files::{FileBytes, NamedFiles};
use starling_protocol::lora::LoraSpec;
use starling_protocol::manifest::{Content, DeltaManifest, Manifest};
use starling_protocol::{Hash, NodeId};
use starling_storage::SharedStore;
use starling_storage::files::{self, FilesWriter};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use tokio::sync::OwnedMutexGuard;

/// Lists whose chunks are remembered: those of the versions that untrusted servers may read, and of their deltas. Each
/// takes some 50 bytes for each MiB of its files, 0.8 MiB for 8B parameters.
const LISTS_MAX: usize = 64;

/// Work on weights that is done once while others wait for it. A transfer waits only for one from the same peers: the
/// peers of another may be silent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    Fetch(Hash, Vec<NodeId>),
    Patch(Hash, Vec<NodeId>),
    Open(Hash),
    Merge(Hash),
}

/// What a node remembers about files, so that none is fetched, hashed or merged twice at a time.
#[derive(Debug, Default)]
pub(super) struct FileRegistry {
    locks: Mutex<BTreeMap<Work, Weak<tokio::sync::Mutex<()>>>>,
    open: Mutex<BTreeMap<Hash, Weak<WeightFiles>>>,
    /// See [`Blobs::keep`].
    kept: Mutex<Vec<Weak<[Manifest]>>>,
    /// Merged weights, by the hash of the adapted ones.
    merged: Mutex<BTreeMap<Hash, Weak<WeightFiles>>>,
    /// The chunks of the files of the lists that were asked for last.
    chunks: Mutex<VecDeque<(Hash, Arc<BTreeSet<Hash>>)>>,
}

fn remember<K: Ord, T>(all: &mut BTreeMap<K, Weak<T>>, key: K, value: &Arc<T>) {
    all.retain(|_, value| value.strong_count() > 0);
    all.insert(key, Arc::downgrade(value));
}

impl FileRegistry {
    /// Waits until nobody else does `work`.
    pub(super) async fn lock(&self, work: Work) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            let lock = locks.get(&work).and_then(Weak::upgrade).unwrap_or_default();
            remember(&mut locks, work, &lock);
            lock
        };
        lock.lock_owned().await
    }
}

/// The files under `key` in `all`, if they are still in use and unchanged.
fn intact(all: &Mutex<BTreeMap<Hash, Weak<WeightFiles>>>, key: Hash) -> Option<Arc<WeightFiles>> {
    let files = all.lock().get(&key).and_then(Weak::upgrade)?;
    files.check().inspect_err(|error| tracing::error!(%error, "a file of weights is checked again")).ok()?;
    Some(files)
}

impl Blobs {
    /// A sink for new files, which [`Blobs::finish`] stores.
    #[must_use]
    pub fn writer(&self) -> FilesWriter {
        FilesWriter::new(self.store.clone())
    }

    /// Refuses files of so many bytes that the store has no room for.
    ///
    /// # Errors
    /// Both numbers, and what would help.
    pub async fn check_room(&self, len_bytes: u64) -> Result<(), BlobError> {
        self.in_store(move |store| store.check_room(len_bytes)).await
    }

    /// Stores what `writer` took, durably, and returns its manifest.
    ///
    /// # Errors
    /// [`BlobError::Store`].
    pub async fn finish(&self, writer: FilesWriter) -> Result<Manifest, BlobError> {
        Ok(blocking(move || writer.finish()).await??)
    }

    /// The files of `manifest`, fetched from `peers` where they are missing or corrupt here.
    ///
    /// # Errors
    /// As [`Blobs::fetch`].
    pub async fn open(&self, manifest: &Manifest, peers: &[NodeId]) -> Result<Arc<WeightFiles>, BlobError> {
        if let Some(open) = intact(&self.registry.open, manifest.hash) {
            return Ok(open);
        }
        self.hold(manifest, peers).await?;
        let _alone = self.registry.lock(Work::Open(manifest.hash)).await;
        if let Some(open) = intact(&self.registry.open, manifest.hash) {
            return Ok(open);
        }
        let (mut files, mut files_hash, mut adapters) = (NamedFiles::new(), manifest.hash, None);
        if manifest.content == Content::Bytes {
            files.insert(SINGLE_FILE.into(), self.map(manifest, peers).await?);
        } else {
            let mut list = self.fetch_list(manifest, peers).await?;
            if let Some(file) = list.files.remove(WeightFiles::ADAPTERS) {
                (files_hash, adapters) = (list.encode().1.hash, Some(Box::pin(self.fetch(&file, peers)).await?.into()));
            }
            for (name, file) in list.files {
                files.insert(name, self.map(&file, peers).await?);
            }
        }
        let open = Arc::new(WeightFiles { manifest: manifest.clone(), files, files_hash, adapters });
        remember(&mut self.registry.open.lock(), manifest.hash, &open);
        Ok(open)
    }

    /// Maps one file. It may have to be mended first, or to be copied out of the database, where stores of former
    /// formats keep weights.
    async fn map(&self, file: &Manifest, peers: &[NodeId]) -> Result<Arc<dyn FileBytes>, BlobError> {
        let manifest = file.clone();
        let map = move |store: &SharedStore| files::map_checked(store, &manifest);
        if let Some(mapped) = self.in_store(map.clone()).await? {
            return Ok(mapped);
        }
        self.hold_file(file, peers, &self.fetches.begin(file, file.chunks.len())).await?;
        let gone = || BlobError::Unavailable { chunk: file.hash, tried: "deleted or damaged while it was read".into() };
        self.in_store(map).await?.ok_or_else(gone)
    }

    /// The weights of the version that a log names by `weights` and `delta`: adapters stay unmerged, and whole weights
    /// come by way of the delta where that is shorter.
    ///
    /// # Errors
    /// As [`Blobs::fetch`].
    pub async fn open_version(
        &self,
        weights: &Manifest,
        delta: Option<&DeltaManifest>,
        peers: &[NodeId],
    ) -> Result<ModelWeights, BlobError> {
        let adapters = match (weights.content, delta) {
            (Content::Adapted, Some(delta)) => {
                self.hold(&delta.patch, peers).await?;
                self.fetch_adapters(&delta.patch, peers).await?
            }
            // A single file does not say whether adapters make it. Their patch may be lost once others have merged it.
            (Content::Bytes, Some(delta)) if !self.is_held(weights).await? => {
                self.fetch_adapters(&delta.patch, peers).await.ok().flatten()
            }
            _ => None,
        };
        if let Some((adapters, delta)) = adapters.zip(delta) {
            return Ok(ModelWeights { adapters: Some(adapters.into()), ..self.open(&delta.base, peers).await?.into() });
        }
        self.hold_either_way(weights, delta, peers).await?;
        Ok(self.open(weights, peers).await?.into())
    }

    /// [`Blobs::open_version`] with the adapters merged and the result stored, for the job that follows theirs. Every
    /// node gets the same bytes. They become [`WeightFiles::adapters`] instead if the base has 4 bits, or if that job
    /// trains `continued` adapters of the same shape.
    ///
    /// # Errors
    /// As [`Blobs::fetch`], or [`BlobError::Patch`] if the adapters do not fit.
    pub async fn open_merged(
        &self,
        weights: &Manifest,
        delta: Option<&DeltaManifest>,
        continued: Option<&LoraSpec>,
        peers: &[NodeId],
    ) -> Result<Arc<WeightFiles>, BlobError> {
        let ModelWeights { base, adapters, .. } = self.open_version(weights, delta, peers).await?;
        let Some(adapters) = adapters else { return Ok(base) };
        let are_lists = weights.content != Content::Bytes && base.manifest.list().is_some();
        let is_continued = continued.is_some_and(|own| lora::published_spec(&adapters).is_ok_and(|it| it == *own));
        if base.is_int4() || are_lists && is_continued {
            if base.manifest == *weights {
                return Ok(base);
            }
            let beside = Box::pin(self.put_beside(&base.manifest, adapters)).await?;
            return self.open(&beside, peers).await;
        }
        let _alone = self.registry.lock(Work::Merge(weights.hash)).await;
        if let Some(merged) = intact(&self.registry.merged, weights.hash) {
            return Ok(merged);
        }
        let mut writer = self.writer();
        let merge = move || lora::merge_files(&base.files, &adapters, PRECISION, &mut writer).map(|()| writer);
        let writer = blocking(merge).await?.map_err(|e| BlobError::Patch(e.to_string()))?;
        let merged = self.finish(writer).await?;
        // A single file is named by its log, and is fetched if the merge has not made it.
        let merged = self.open(if weights.content == Content::Bytes { weights } else { &merged }, peers).await?;
        remember(&mut self.registry.merged.lock(), weights.hash, &merged);
        Ok(merged)
    }

    /// Stores `adapters` as those of `base`, which is here, and whose files the result shares.
    ///
    /// # Errors
    /// [`BlobError::Store`].
    pub async fn put_beside(&self, base: &Manifest, adapters: Arc<[u8]>) -> Result<Manifest, BlobError> {
        let (list, mut writer) = (self.fetch_list(base, &[]).await?, self.writer());
        let write = move || {
            writer.begin(WeightFiles::ADAPTERS, adapters.len() as u64)?;
            writer.append(&adapters)?;
            writer.finish_beside(list)
        };
        Ok(blocking(write).await??)
    }

    /// The adapters of a version, without fetching its base.
    ///
    /// # Errors
    /// As [`Blobs::fetch`].
    pub async fn adapters_of(
        &self,
        weights: &Manifest,
        delta: Option<&DeltaManifest>,
        peers: &[NodeId],
    ) -> Result<Option<Vec<u8>>, BlobError> {
        match (delta, weights.content) {
            (Some(delta), _) => self.fetch_adapters(&delta.patch, peers).await,
            (None, Content::Files { .. }) => {
                match self.fetch_list(weights, peers).await?.files.get(WeightFiles::ADAPTERS) {
                    Some(file) => self.fetch(file, peers).await.map(Some),
                    None => Ok(None),
                }
            }
            (None, _) => Ok(None),
        }
    }

    /// Keeps the collector from deleting `manifests` while the result lives. No log names them during their transfer,
    /// however long that takes.
    pub(crate) fn keep(&self, manifests: &[Manifest], delta: Option<&DeltaManifest>) -> Arc<[Manifest]> {
        let manifests = manifests.iter().chain(delta.map(|delta| &delta.patch)).cloned().collect();
        let mut kept = self.registry.kept.lock();
        kept.retain(|other| other.strong_count() > 0);
        kept.push(Arc::downgrade(&manifests));
        manifests
    }

    /// The manifests of the files that are open or [kept](Blobs::keep).
    pub(crate) fn in_use(&self) -> Vec<Manifest> {
        let mut all = self.registry.kept.lock().iter().filter_map(Weak::upgrade).collect::<Vec<_>>().concat();
        all.extend(self.registry.open.lock().values().filter_map(Weak::upgrade).map(|open| open.manifest.clone()));
        all
    }

    /// The chunks of the files of `manifest`, if it describes files and their list is here.
    fn listed_chunks(&self, manifest: &Manifest) -> Option<Arc<BTreeSet<Hash>>> {
        manifest.list()?;
        if let Some((_, chunks)) = self.registry.chunks.lock().iter().find(|(list, _)| *list == manifest.hash) {
            return Some(chunks.clone());
        }
        // A list is short and read once, so this may run on a thread of the runtime.
        let list = files::list_of(&self.store, manifest).ok()??;
        let chunks: Arc<BTreeSet<_>> = Arc::new(list.files.into_values().flat_map(|file| file.chunks).collect());
        let mut known = self.registry.chunks.lock();
        known.push_front((manifest.hash, chunks.clone()));
        known.truncate(LISTS_MAX);
        Some(chunks)
    }

    /// All chunks of `manifest`, as far as this node knows them.
    pub(crate) fn chunks_of(&self, manifest: &Manifest) -> Vec<Hash> {
        manifest.chunks.iter().chain(self.listed_chunks(manifest).as_deref().into_iter().flatten()).copied().collect()
    }

    /// Whether `chunk` is among [`Blobs::chunks_of`].
    pub(crate) fn names_chunk(&self, manifest: &Manifest, chunk: Hash) -> bool {
        manifest.chunks.contains(&chunk) || self.listed_chunks(manifest).is_some_and(|chunks| chunks.contains(&chunk))
    }
}

/// A merge is written in the `dtype` of the job that trained the adapters: in bf16 small updates would be rounded away.
const PRECISION: MergePrecision = MergePrecision::Described;
