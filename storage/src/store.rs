//! The trait: ordered bytes in column families, atomic batches, stated durability.

use crate::error::StoreError;
use starling_protocol::files::FileBytes;
use std::fmt;
use std::sync::Arc;

/// A column family: one ordered key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Chunks of weights and files, by hash.
    Blobs,
    /// Length of each chunk, by hash: tells whether the chunk is here, without reading it.
    BlobIndex,
    /// Sealed rollouts, by id.
    Rollouts,
    /// Index: job, rollout id.
    RolloutsByJob,
    /// Consumed rollouts, by id.
    Consumed,
    /// Committed steps, by model and version.
    Models,
    /// Raft log entries, by group and index.
    RaftLog,
    /// Raft metadata, by group and name.
    RaftMeta,
    /// Rollouts that this gateway acknowledged, by id.
    Acknowledged,
    /// Values that were found corrupt, by family and key: for people to look at.
    Quarantine,
    /// Known nodes: a cache, which the node may use as it likes.
    Nodes,
    /// Format version and single values of the node.
    Meta,
}

impl Family {
    /// All families, in the order of their declaration.
    pub const ALL: [Self; 12] = [
        Self::Blobs,
        Self::BlobIndex,
        Self::Rollouts,
        Self::RolloutsByJob,
        Self::Consumed,
        Self::Models,
        Self::RaftLog,
        Self::RaftMeta,
        Self::Acknowledged,
        Self::Quarantine,
        Self::Nodes,
        Self::Meta,
    ];

    /// Name of the column family on disk.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Blobs => "blobs",
            Self::BlobIndex => "blob_index",
            Self::Rollouts => "rollouts",
            Self::RolloutsByJob => "rollouts_by_job",
            Self::Consumed => "consumed",
            Self::Models => "models",
            Self::RaftLog => "raft_log",
            Self::RaftMeta => "raft_meta",
            Self::Acknowledged => "acknowledged",
            Self::Quarantine => "quarantine",
            Self::Nodes => "nodes",
            Self::Meta => "meta",
        }
    }

    /// Whether the family holds large values. Bulk data is refused once the disk is down to its reserve, of which the
    /// small families (votes, log, consumed set) may use the most.
    #[must_use]
    pub fn is_bulk(self) -> bool {
        matches!(self, Self::Blobs | Self::Rollouts)
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The failures that a write survives once it has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Durability {
    /// In the log, not synced: survives the death of the process, perhaps not of the machine. After a power failure a
    /// prefix of the buffered writes is left, never a later one without an earlier one.
    Buffered,
    /// In the log and synced: survives both, and so does every write that returned before this one began.
    /// Concurrent callers share one sync.
    Synced,
}

/// One change of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets the value of a key.
    Put(Family, Vec<u8>, Vec<u8>),
    /// Deletes a key; a missing key is no error.
    Delete(Family, Vec<u8>),
    /// Deletes the keys from the first up to the second, which stays.
    DeleteRange(Family, Vec<u8>, Vec<u8>),
}

/// Changes that happen together or not at all, across families. Later ones win over earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    ops: Vec<Op>,
}

impl Batch {
    /// A batch without changes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
    /// Adds a put to the batch.
    pub fn put(&mut self, family: Family, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.ops.push(Op::Put(family, key.into(), value.into()));
    }
    /// Adds the deletion of a key, which may be missing.
    pub fn delete(&mut self, family: Family, key: impl Into<Vec<u8>>) {
        self.ops.push(Op::Delete(family, key.into()));
    }
    /// Adds the deletion of the keys `from <= key < to`; none when `to <= from`.
    pub fn delete_range(&mut self, family: Family, from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) {
        let (from, to) = (from.into(), to.into());
        if from < to {
            self.ops.push(Op::DeleteRange(family, from, to));
        }
    }
    /// The changes in the order in which they were added.
    #[must_use]
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }
    pub(crate) fn into_ops(self) -> Vec<Op> {
        self.ops
    }
    /// Whether the batch has no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
    /// Bytes of the keys and values to be put.
    #[must_use]
    pub fn put_bytes(&self) -> u64 {
        let len = |op: &Op| match op {
            Op::Put(_, k, v) => (k.len() + v.len()) as u64,
            Op::Delete(..) | Op::DeleteRange(..) => 0,
        };
        self.ops.iter().map(len).sum()
    }
    /// Whether the batch puts a value into a bulk family.
    pub(crate) fn puts_bulk(&self) -> bool {
        self.ops.iter().any(|op| matches!(op, Op::Put(f, ..) if f.is_bulk()))
    }
}

/// One change of the files that a store keeps beside its families.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOp<'a> {
    /// Announces a file of so many bytes: changes nothing, and fails as a write if they have no room.
    Expect(u64),
    /// Writes into a file, which is created if it is missing. A power failure may lose the bytes.
    Write {
        /// The file's name.
        name: &'a str,
        /// Place of the first byte; a gap before it reads as zeros.
        offset: u64,
        /// The bytes.
        bytes: &'a [u8],
    },
    /// Makes a file durable and then gives it another name, atomically and durably. A file of that name is replaced.
    Rename {
        /// The file's name.
        from: &'a str,
        /// Its new name.
        to: &'a str,
    },
    /// Deletes a file, which may be missing. Those who have mapped it can still read it.
    Remove(&'a str),
}

/// A key and its value.
pub type KeyValue = (Vec<u8>, Vec<u8>);

/// Ordered bytes in column families. Keys compare as bytes.
///
/// A read sees every write that returned before it began, from any thread, and all of a batch or nothing of it
/// (per call: two calls may see different states).
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// The value of `key`.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] when the database's own checksum fails, [`StoreError::Database`] otherwise.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;

    /// Makes all changes of `batch`, or none. An empty batch with [`Durability::Synced`] makes the earlier writes
    /// durable.
    ///
    /// # Errors
    /// [`StoreError::DiskFull`], [`StoreError::ReadOnly`], [`StoreError::NeedsReopen`] or [`StoreError::Database`].
    /// Only after the last may the batch be there, as a whole, after a restart.
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError>;

    /// The first `limit` pairs with `from <= key < to`, ascending; `None` means up to the last key.
    ///
    /// # Errors
    /// As [`Store::get`].
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, limit: usize) -> Result<Vec<KeyValue>, StoreError>;

    /// The pair with the greatest key below `end`.
    ///
    /// # Errors
    /// As [`Store::get`].
    fn last_key_before(&self, family: Family, end: &[u8]) -> Result<Option<KeyValue>, StoreError>;

    /// Changes a file.
    ///
    /// # Errors
    /// [`StoreError::DiskFull`], [`StoreError::QuotaReached`], [`StoreError::NoRoom`], [`StoreError::ReadOnly`] or
    /// [`StoreError::Io`].
    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError>;

    /// Asks whether files of so many bytes would have room. Unlike [`FileOp::Expect`], a refusal is no failed write.
    ///
    /// # Errors
    /// [`StoreError::NoRoom`] or [`StoreError::DiskFull`] with the numbers, or [`StoreError::Io`].
    fn check_room(&self, len_bytes: u64) -> Result<(), StoreError>;

    /// Up to `len` bytes of a file from `offset` on; `None` if there is no such file.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    fn read_file(&self, name: &str, offset: u64, len: usize) -> Result<Option<Vec<u8>>, StoreError>;

    /// The content of a file, without reading it into memory; `None` if there is no such file.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    fn map_file(&self, name: &str) -> Result<Option<Arc<dyn FileBytes>>, StoreError>;

    /// Names and lengths of all files, ascending by name.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    fn list_files(&self) -> Result<Vec<(String, u64)>, StoreError>;

    /// Bytes that the store takes up, files and logs included; an estimate good enough for quotas and people.
    ///
    /// # Errors
    /// [`StoreError::Io`] when the directory cannot be read.
    fn size_bytes(&self) -> Result<u64, StoreError>;

    /// Bytes of each family's files, as far as the store knows them.
    fn family_bytes(&self) -> Vec<(Family, u64)> {
        Vec::new()
    }

    /// Memory of the store itself: write buffers, caches, metadata of its files. On a node that writes little it takes
    /// hours to grow to the limits of its options.
    fn memory_bytes(&self) -> u64 {
        0
    }

    /// Bytes of bulk data that may still be put before one is refused for the quota or the disk's reserve;
    /// `None` when nothing limits them.
    ///
    /// # Errors
    /// [`StoreError::Io`] when the file system does not say.
    fn headroom_bytes(&self) -> Result<Option<u64>, StoreError>;

    /// Gives the space of deleted values back to the file system; that of large ones comes back in no other way. Copies
    /// all remaining large values: worth it after deleting much, not after each delete.
    ///
    /// # Errors
    /// As [`Store::write`].
    fn reclaim(&self) -> Result<(), StoreError>;

    /// Makes every earlier write durable and leaves little to replay at the next start.
    ///
    /// # Errors
    /// As [`Store::write`].
    fn flush(&self) -> Result<(), StoreError>;
}

/// A store shared between threads.
pub type SharedStore = Arc<dyn Store>;

// `&SharedStore` can be passed where `&dyn Store` is expected.
impl<S: Store + ?Sized> Store for Arc<S> {
    crate::passes_on!(shared => (**shared));

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        (**self).write(batch, durability)
    }
    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError> {
        (**self).change_file(op)
    }
}
