//! Errors of a store, each with its consequence and the way on.

use crate::schema::FORMAT_VERSION_MIN;
use crate::store::Family;
use starling_protocol::RolloutId;
use starling_protocol::manifest::ManifestError;
use std::path::{Path, PathBuf};

/// A store could not do as asked. After a failed write all reads show the same as before, except where a variant says
/// otherwise.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process, or another handle in this one, has the store open. Nothing changed. Retryable once
    /// the other is gone; the operator's fault.
    #[error("store {path} is open elsewhere: does a node run on its directory already?")]
    Locked {
        /// The store's directory.
        path: PathBuf,
    },
    /// There is no store at the path, and the caller did not ask to create one. Permanent.
    #[error("there is no store at {path}")]
    Missing {
        /// The path that the caller named.
        path: PathBuf,
    },
    /// The disk has no room left beyond its reserve. Nothing changed, reads still work, and so do deletes as
    /// long as any space is left. Retryable once room was made; nobody's fault.
    #[error("disk full at {path}: {free_bytes} bytes free, {reserve_bytes} are kept in reserve")]
    DiskFull {
        /// The store's directory.
        path: PathBuf,
        /// Free bytes of the file system at the last look.
        free_bytes: u64,
        /// Bytes that this kind of data must leave free.
        reserve_bytes: u64,
    },
    /// The store holds as many bytes as it was allowed to. Nothing changed, reads and deletes work. Retryable once
    /// something was deleted or the quota raised; nobody's fault.
    #[error("quota of store {path} reached: {used_bytes} bytes used, {quota_bytes} allowed")]
    QuotaReached {
        /// The store's directory.
        path: PathBuf,
        /// Bytes that the store takes up, at most a second old.
        used_bytes: u64,
        /// The limit of [`RocksOptions::quota_bytes`](crate::RocksOptions::quota_bytes).
        quota_bytes: u64,
    },
    /// A file would not fit below the quota or the disk's reserve. Nothing of it was written. Retryable once room was
    /// made.
    #[error(
        "{} MiB are to be stored, and store {path} has room for {} MiB: free some disk space, raise --store-quota, or \
         choose a --data directory on a larger disk",
        .needed_bytes.div_ceil(1 << 20), .room_bytes >> 20
    )]
    NoRoom {
        /// The store's directory.
        path: PathBuf,
        /// Length of the file.
        needed_bytes: u64,
        /// Bytes that the store still takes.
        room_bytes: u64,
    },
    /// A stored value is not what was written, by the database's checksum or by its hash. Nothing changed and
    /// nothing wrong was returned. Not retryable here: fetch the value from another holder and put it again,
    /// which replaces the bad copy.
    #[error("corrupt value in {family}, key {key}: {reason}")]
    Corrupt {
        /// The family that has the value.
        family: Family,
        /// The key in hexadecimal.
        key: String,
        /// The checksum or hash that differs, for people.
        reason: String,
    },
    /// The database's own files do not fit together. Nothing changed. Permanent: move the directory away and
    /// let the node fetch its data again.
    #[error("store {path} is damaged")]
    Damaged {
        /// The store's directory.
        path: PathBuf,
        /// The database's error, which names the file.
        source: rocksdb::Error,
    },
    /// The write-ahead log has lost more than its last write. Nothing changed. Permanent until the store is
    /// [salvaged](crate::salvage).
    #[error(
        "store {path} has a damaged log: {reason}; `starling store fsck --data \"{}\"` recovers what was written before",
        .path.parent().unwrap_or(.path).display()
    )]
    DamagedLog {
        /// The store's directory, which lies in the node's.
        path: PathBuf,
        /// The log and the place in it, for people.
        reason: String,
    },
    /// The store was written by a much older or by a newer version of Starling. Nothing changed. Permanent for this
    /// binary.
    #[error(
        "store {path}: format {got}, this program knows {FORMAT_VERSION_MIN} to {expected}: start {}, or this \
         program with another --data folder",
        match .release {
            Some(release) => format!("release {release}, which wrote it"),
            None => "the program that wrote it".into(),
        }
    )]
    Format {
        /// The store's directory.
        path: PathBuf,
        /// The format version that this binary writes.
        expected: u32,
        /// The store's format version; 0 when it has none although it holds data.
        got: u32,
        /// The release that gave the store its format. Formats before 9 do not say.
        release: Option<String>,
    },
    /// The store has a column family that this binary does not know: it is newer. Nothing changed. Permanent
    /// for this binary.
    #[error("store {path} has the column family {name:?}, which this binary does not know")]
    UnknownFamily {
        /// The store's directory.
        path: PathBuf,
        /// Name of the unknown column family.
        name: String,
    },
    /// The store was opened for reading. Nothing changed. Permanent; the caller's fault.
    #[error("store {path} is open for reading only")]
    ReadOnly {
        /// The store's directory.
        path: PathBuf,
    },
    /// The bytes to be stored under a rollout's id are not that rollout. Nothing changed, not even the rest of
    /// the same call. Permanent; whoever sent the bytes is at fault.
    #[error("rollout {expected}: the bytes to store have hash {got}")]
    WrongId {
        /// The id under which the bytes were to be stored.
        expected: RolloutId,
        /// blake3 of the bytes given.
        got: RolloutId,
    },
    /// A manifest does not describe the bytes of its chunks. Nothing changed. Permanent; the maker of the manifest is
    /// at fault.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// Log entries to append do not follow each other. Nothing changed. Permanent; the caller's fault.
    #[error("log entry {got} after {before}, expected {expected}")]
    LogGap {
        /// Index of the entry before.
        before: u64,
        /// The index that must follow.
        expected: u64,
        /// The index given.
        got: u64,
    },
    /// An earlier write failed half-way (the disk was full to the last byte, or failed), and this handle takes
    /// no more writes. Nothing changed, reads work. Not retryable here: drop the handle and open the store again.
    #[error("store {path} must be opened again before it takes writes")]
    NeedsReopen {
        /// The store's directory.
        path: PathBuf,
        /// The database's error of the write that failed.
        source: rocksdb::Error,
    },
    /// The database failed in another way. A write may or may not be there after a restart. Retry once, then
    /// stop the node: the cause is most often a failing disk.
    #[error("{operation} in store {path}")]
    Database {
        /// The operation that failed, for people.
        operation: &'static str,
        /// The store's directory.
        path: PathBuf,
        /// The database's error, with its cause.
        source: rocksdb::Error,
    },
    /// The operating system refused something outside the database. Nothing changed. Retryable if the cause is.
    #[error("{operation} {path}")]
    Io {
        /// The operation that failed, for people.
        operation: &'static str,
        /// The file or directory that it was tried on.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
}

impl StoreError {
    /// Whether the same call may succeed later without repair of the store.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Locked { .. }
                | Self::DiskFull { .. }
                | Self::QuotaReached { .. }
                | Self::NoRoom { .. }
                | Self::Database { .. }
                | Self::Io { .. }
        )
    }

    pub(crate) fn io(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Io { operation, path: path.to_path_buf(), source }
    }

    pub(crate) fn corrupt(family: Family, key: &[u8], reason: impl Into<String>) -> Self {
        Self::Corrupt { family, key: crate::schema::hex(key), reason: reason.into() }
    }
}
