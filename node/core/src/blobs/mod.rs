//! Weights, model files and task sets as content-addressed chunks: serving, fetching, placing on other nodes.
//!
//! ```text
//! hold ─▶ what is missing here ─▶ asked of many peers at once ─▶ hashed ─▶ written to a file, or to the database if small
//!      └▶ or: delta fetched ─▶ applied to the former weights ─▶ checked against the manifest ─▶ written
//! ```

mod delta;
mod fetching;
mod mirror;
mod offers;
mod serve;
mod swarm;
mod transfer;
mod uplink;
mod weights;

pub use fetching::Fetched;
pub use mirror::{Mirror, MirroredFiles};
pub(crate) use offers::Traders;
pub(crate) use swarm::{Swarm, is_traded_apart};

use crate::TransferError;
use crate::deadlines::Deadlines;
use crate::runtime::{Stopped, blocking};
use crate::slow_peers::SlowPeers;
use fetching::{Fetches, Fetching};
use starling_protocol::codec::{DecodeError, decode, encode};
use starling_protocol::manifest::{DeltaManifest, FileList, Manifest, ManifestError};
use starling_protocol::node_status::SlowPeer;
use starling_protocol::wire::{BlobCall, BlobReply, CALL_LEN_BYTES_MAX, HAVE_MAX, Service};
use starling_protocol::{Hash, NodeId};
use starling_storage::files::{self, FilesWriter, PartialFile, SMALL_LEN_BYTES_MAX};
use starling_storage::{Family, SharedStore, StoreError, blobs};
use starling_transport::{CallError, SharedTransport};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use transfer::Target;
use uplink::Uplink;
use weights::{FileRegistry, Work};

/// Limit of a [`BlobCall::Have`], which reads an index.
const HAVE_LIMIT: Duration = Duration::from_secs(5);
/// How often a value that is read and found corrupt is fetched again, in one read.
const REPAIRS_MAX: usize = 4;
/// Limit of a [`BlobCall::Hold`] beside the time that the line takes: a peer that was killed and came back under the
/// same name may still have a dead connection, and another holder is better than waiting for it to be noticed.
const HOLD_LIMIT: Duration = Duration::from_secs(5);

/// Bytes could not be fetched or placed. No wrong bytes were stored; retry with other peers.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The local store failed. The text has the store's own words, since a peer or a leader that waits must hear of a
    /// full disk.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The manifest is wrong, or the bytes that came for it are.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A peer answered nonsense.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// No peer had a chunk; the text says what each answered.
    #[error("chunk {chunk}: no peer gave it: {tried}")]
    Unavailable {
        chunk: Hash,
        /// Peers and their answers.
        tried: String,
    },
    /// A patch that is the only way to some bytes does not lead there.
    #[error("{0}")]
    Patch(String),
    /// The node ends.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Stores `bytes` durably: as a file, or in the database if they are few.
fn put(store: &SharedStore, bytes: &[u8]) -> Result<Manifest, StoreError> {
    if bytes.len() as u64 <= SMALL_LEN_BYTES_MAX {
        return blobs::put_manifest_bytes(store, bytes);
    }
    let manifest = Manifest::of(bytes);
    if !files::has_file(store, &manifest)? {
        let mut writer = FilesWriter::new(store.clone());
        writer.begin("", manifest.len_bytes)?;
        writer.append(bytes)?;
        writer.finish_unlisted()?;
    }
    Ok(manifest)
}

#[derive(Clone)]
pub struct Blobs {
    store: SharedStore,
    transport: SharedTransport,
    deadlines: Arc<Deadlines>,
    uplink: Arc<Uplink>,
    fetches: Arc<Fetches>,
    registry: Arc<FileRegistry>,
    offers: Arc<offers::Offers>,
    swarm: Option<Arc<Swarm>>,
    slow_peers: Arc<SlowPeers>,
}

impl std::fmt::Debug for Blobs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Blobs")
    }
}

impl Blobs {
    /// Blobs in `store`, exchanged with peers through `transport`.
    #[must_use]
    pub fn new(store: SharedStore, transport: SharedTransport) -> Self {
        Self {
            store,
            transport,
            deadlines: Arc::default(),
            uplink: Arc::default(),
            fetches: Arc::default(),
            registry: Arc::default(),
            offers: Arc::default(),
            swarm: None,
            slow_peers: Arc::default(),
        }
    }

    /// The peers that have offered chunks and not sent them.
    #[must_use]
    pub fn slow_peers(&self) -> Vec<SlowPeer> {
        self.slow_peers.list()
    }

    /// Runs `work` where it may wait for the disk.
    async fn in_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&SharedStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, BlobError> {
        let store = self.store.clone();
        Ok(blocking(move || work(&store)).await??)
    }

    /// Stores `bytes` durably and returns their manifest.
    ///
    /// # Errors
    /// [`BlobError::Store`].
    pub async fn put(&self, bytes: Vec<u8>) -> Result<Manifest, BlobError> {
        self.in_store(move |store| put(store, &bytes)).await
    }

    /// The bytes of `manifest`: from the local store, missing chunks from `peers`. A chunk that is corrupt here goes to
    /// quarantine and is fetched as if it were missing.
    ///
    /// # Errors
    /// [`BlobError`]; chunks that came stay stored, so a retry goes on where this stopped.
    pub async fn fetch(&self, manifest: &Manifest, peers: &[NodeId]) -> Result<Vec<u8>, BlobError> {
        let mut repairs = 0;
        loop {
            self.hold_bytes(manifest, peers).await?;
            let (store, m) = (self.store.clone(), manifest.clone());
            match blocking(move || blobs::read_manifest(&*store, &m)).await? {
                Ok(Some(bytes)) => return Ok(bytes),
                Ok(None) => {
                    return Err(BlobError::Unavailable {
                        chunk: manifest.hash,
                        tried: "deleted while it was read".into(),
                    });
                }
                Err(StoreError::Corrupt { family: Family::Blobs, key, reason }) if repairs < REPAIRS_MAX => {
                    repairs += 1;
                    let Ok(chunk) = key.parse::<Hash>() else {
                        return Err(StoreError::Corrupt { family: Family::Blobs, key, reason }.into());
                    };
                    self.set_aside(chunk, &reason).await;
                }
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// As [`Blobs::fetch`] for the manifest of one chunk, which may be here as a part of a file.
    pub(crate) async fn fetch_chunk(&self, chunk: &Manifest, peers: &[NodeId]) -> Result<Vec<u8>, BlobError> {
        let hash = chunk.hash;
        match self.in_store(move |store| blobs::get_blob(store, hash)).await {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => {}
            Err(BlobError::Store(StoreError::Corrupt { reason, .. })) => drop(self.set_aside(hash, &reason).await),
            Err(e) => return Err(e),
        }
        self.fetch(chunk, peers).await
    }

    /// Makes sure that all that `manifest` describes lies durably in the local store.
    ///
    /// # Errors
    /// [`BlobError`], as for [`Blobs::fetch`].
    pub async fn hold(&self, manifest: &Manifest, peers: &[NodeId]) -> Result<(), BlobError> {
        if manifest.list().is_none() {
            return self.hold_bytes(manifest, peers).await;
        }
        let list = self.fetch_list(manifest, peers).await?;
        let missing = self.missing(manifest).await?;
        if missing.is_empty() {
            return Ok(());
        }
        let fetching = self.fetches.begin(manifest, missing.len());
        Box::pin(self.share_files(list.files.values().cloned().collect(), peers, &fetching)).await;
        for file in list.files.values() {
            self.hold_file(file, peers, &fetching).await?;
        }
        Ok(())
    }

    async fn missing(&self, manifest: &Manifest) -> Result<Vec<Hash>, BlobError> {
        let manifest = manifest.clone();
        self.in_store(move |store| blobs::missing_chunks(store, &manifest)).await
    }

    /// Whether all that `manifest` describes is stored here.
    pub(crate) async fn is_held(&self, manifest: &Manifest) -> Result<bool, BlobError> {
        let manifest = manifest.clone();
        self.in_store(move |store| blobs::is_held(store, &manifest)).await
    }

    async fn hold_bytes(&self, manifest: &Manifest, peers: &[NodeId]) -> Result<(), BlobError> {
        manifest.check()?;
        let (missing, hash) = (self.missing(manifest).await?, manifest.hash);
        if missing.is_empty() {
            return Ok(());
        }
        let fetching = self.fetches.begin(manifest, missing.len());
        let is_large = manifest.len_bytes > SMALL_LEN_BYTES_MAX;
        if is_large || self.in_store(move |store| files::manifest_of(store, hash)).await?.is_some() {
            Box::pin(self.share_files(vec![manifest.clone()], peers, &fetching)).await;
            return self.hold_file(manifest, peers, &fetching).await;
        }
        if Box::pin(self.share(vec![(missing.clone(), Target::Database)], &fetching)).await {
            return Ok(());
        }
        transfer::fetch_chunks(self, (missing, Target::Database), peers, |len| fetching.came(len)).await
    }

    /// Makes sure that the byte string of `manifest` is stored as a file.
    async fn hold_file(&self, manifest: &Manifest, peers: &[NodeId], fetching: &Fetching) -> Result<(), BlobError> {
        let _alone = self.registry.lock(Work::Fetch(manifest.hash, peers.to_vec())).await;
        let Some(file) = self.resume(manifest).await? else { return Ok(()) };
        let wanted = (file.missing(), Target::File(file.into()));
        let Err(error) = transfer::fetch_chunks(self, wanted, peers, |len| fetching.came(len)).await else {
            return Ok(());
        };
        // A transfer from other peers writes the same bytes into the same file, and may have completed it.
        let same = manifest.clone();
        if self.in_store(move |store| files::has_file(store, &same)).await? { Ok(()) } else { Err(error) }
    }

    /// What is here of the file of `manifest`; `None` if it is whole.
    async fn resume(&self, manifest: &Manifest) -> Result<Option<PartialFile>, BlobError> {
        let file = manifest.clone();
        self.in_store(move |store| {
            (!files::has_file(store, &file)?).then(|| PartialFile::resume(store, &file)).transpose()
        })
        .await
    }

    /// The list of the files that `manifest` describes.
    async fn fetch_list(&self, manifest: &Manifest, peers: &[NodeId]) -> Result<FileList, BlobError> {
        let list = manifest.list().unwrap_or_else(|| manifest.clone());
        Ok(FileList::decode(manifest, &self.fetch(&list, peers).await?)?)
    }

    /// What this node fetches from others now.
    #[must_use]
    pub fn fetched(&self) -> Vec<Fetched> {
        self.fetches.list()
    }

    /// Has `peer` fetch `manifests` from this node and store them durably; the first one by way of `delta`, if there is
    /// one and the peer has its base.
    ///
    /// # Errors
    /// The peer's refusal or the call's failure.
    pub async fn place(
        &self,
        peer: NodeId,
        manifests: Vec<Manifest>,
        delta: Option<DeltaManifest>,
    ) -> Result<(), TransferError> {
        let (given, since) = (self.uplink.given_bytes(), Instant::now());
        let limit = HOLD_LIMIT.saturating_add(self.uplink.limit(manifests.iter().map(|m| m.len_bytes).sum()));
        let first = manifests.first().cloned();
        let call = BlobCall::Hold { manifests, from: self.transport.local(), delta };
        match self.ask(peer, &call, limit).await? {
            BlobReply::Held => {
                first.iter().for_each(|m| self.uplink.note_copied(m, given, since.elapsed()));
                Ok(())
            }
            BlobReply::Refused(peer_text) => Err(TransferError::Refused { peer_text }),
            _ => Err(TransferError::UnexpectedReply),
        }
    }

    /// Lets a new step's weights go before all else that peers fetch from here.
    pub(crate) fn prefer<'a>(&self, weights: impl IntoIterator<Item = &'a Manifest>) {
        self.uplink.prefer(weights.into_iter().flat_map(|manifest| self.chunks_of(manifest)).collect());
    }

    /// Whether `request` asks for a chunk of these.
    pub(crate) fn asks_for_preferred(&self, request: &[u8]) -> bool {
        let call = decode("blob call", request, CALL_LEN_BYTES_MAX);
        matches!(call, Ok(BlobCall::Get(chunk)) if self.uplink.goes_first(&chunk))
    }

    /// Lets `manifest`, which nobody waits for, take a part of the line only.
    pub(crate) fn defer(&self, manifest: &Manifest) {
        self.uplink.defer(self.chunks_of(manifest).into_iter().collect());
    }

    /// Bytes of all chunks that peers have fetched from here.
    pub(crate) fn given_bytes(&self) -> u64 {
        self.uplink.given_bytes()
    }

    /// The chunks among `chunks` that `peer` does not have.
    ///
    /// # Errors
    /// The peer's refusal or the call's failure.
    pub async fn missing_at(&self, peer: NodeId, chunks: Vec<Hash>) -> Result<Vec<Hash>, TransferError> {
        let (mut missing, mut rest) = (Vec::new(), chunks.as_slice());
        loop {
            let asked;
            (asked, rest) = rest.split_at(rest.len().min(HAVE_MAX));
            match self.ask(peer, &BlobCall::Have(asked.to_vec()), HAVE_LIMIT).await? {
                BlobReply::Lacks(chunks) => missing.extend(chunks),
                BlobReply::Refused(peer_text) => return Err(TransferError::Refused { peer_text }),
                _ => return Err(TransferError::UnexpectedReply),
            }
            if rest.is_empty() {
                return Ok(missing);
            }
        }
    }

    async fn ask(&self, peer: NodeId, call: &BlobCall, limit: Duration) -> Result<BlobReply, CallError> {
        let body = self.deadlines.call(&*self.transport, peer, Service::Blobs, encode(call).into(), limit).await?;
        decode("blob reply", &body, CALL_LEN_BYTES_MAX).map_err(|e| CallError::Failed { peer, reason: e.to_string() })
    }
}
