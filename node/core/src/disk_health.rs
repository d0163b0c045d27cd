//! Whether this node's disk takes writes: noticed where writes fail, so that no part of the node has to report it.
//!
//! A leader whose disk is full can store no new weights, and one whose disk fails cannot even log: it must not keep the
//! leadership that another could use. `consensus` asks here before it stands, and when it leads.
//!
//! Some failures only end when the store is opened again (see [`StoreError::NeedsReopen`]), which takes a new process:
//! the node's program waits for [`WatchedStore::lost`].

use parking_lot::{Mutex, MutexGuard};
use starling_storage::FileOp;
use starling_storage::{Batch, Durability, SharedStore, Store, StoreError, blobs, passes_on};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Length of a probe. A disk with room for a few bytes only must fail it, or a leader would stand again.
const PROBE_LEN_BYTES: usize = 256 << 10;
/// A store whose probes fail for so long although its disk has room does not recover by itself: RocksDB stops writing
/// for good after some errors of its background work.
const STUCK_MAX: Duration = Duration::from_secs(60);

/// A store that remembers that a write failed until [`WatchedStore::probe`] has succeeded.
#[derive(Clone, Debug)]
pub struct WatchedStore {
    inner: SharedStore,
    failing: Arc<Mutex<Option<String>>>,
    /// The time since which probes fail for another reason than a full disk.
    stuck: Arc<Mutex<Option<Instant>>>,
    lost: CancellationToken,
}

impl WatchedStore {
    /// Watches over `store`.
    #[must_use]
    pub fn new(store: SharedStore) -> Self {
        Self { inner: store, failing: Arc::default(), stuck: Arc::default(), lost: CancellationToken::new() }
    }
    /// The error of the last write that failed, unless a probe has succeeded since.
    #[must_use]
    pub fn failing(&self) -> Option<String> {
        self.lock().clone()
    }
    /// Writes as much as a chunk of weights, synced, and removes it again. Blocks.
    ///
    /// # Errors
    /// As [`Store::write`].
    pub fn probe(&self) -> Result<(), StoreError> {
        let probe = vec![0xA5; PROBE_LEN_BYTES];
        let hash = blobs::put_blob(&self.inner, &probe, Durability::Synced);
        let probed = hash.and_then(|hash| blobs::delete_blobs(&self.inner, [hash]).map(drop));
        let mut stuck = self.stuck.lock();
        match &probed {
            Ok(()) => {
                *stuck = None;
                *self.lock() = None;
            }
            Err(StoreError::DiskFull { .. } | StoreError::QuotaReached { .. }) => *stuck = None,
            Err(StoreError::NeedsReopen { .. }) => self.lost.cancel(),
            Err(_) if stuck.get_or_insert_with(Instant::now).elapsed() >= STUCK_MAX => self.lost.cancel(),
            Err(_) => {}
        }
        probed
    }
    /// Waits until the store takes no more writes in this process, and returns the reason.
    pub async fn lost(&self) -> String {
        self.lost.cancelled().await;
        self.failing().unwrap_or_else(|| "its last write failed".into())
    }
    /// Notes a write that failed because of the disk.
    fn watched(&self, written: Result<(), StoreError>) -> Result<(), StoreError> {
        if let Err(
            error @ (StoreError::DiskFull { .. }
            | StoreError::NoRoom { .. }
            | StoreError::NeedsReopen { .. }
            | StoreError::Database { .. }
            | StoreError::Io { .. }),
        ) = &written
        {
            let text = in_words(error);
            let mut failing = self.lock();
            if failing.as_ref() != Some(&text) {
                tracing::warn!(error = text, "the store does not take writes");
                *failing = Some(text);
            }
            if matches!(error, StoreError::NeedsReopen { .. }) {
                self.lost.cancel();
            }
        }
        written
    }
    fn lock(&self) -> MutexGuard<'_, Option<String>> {
        self.failing.lock()
    }
}

/// An error with its causes, on one line.
fn in_words(error: &StoreError) -> String {
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(c) = cause {
        text = format!("{text}: {c}");
        cause = c.source();
    }
    text
}

impl Store for WatchedStore {
    passes_on!(watched => watched.inner);

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        self.watched(self.inner.write(batch, durability))
    }
    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError> {
        self.watched(self.inner.change_file(op))
    }
}
