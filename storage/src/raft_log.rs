//! Log and metadata of one Raft group, as bytes: the caller encodes openraft's types.

use crate::error::StoreError;
use crate::schema::{log_key, model_prefix, prefix_end, raft_meta_key, split_numbered_key};
use crate::store::{Batch, Durability, Family, KeyValue, SharedStore, Store};
use starling_protocol::ModelName;

/// A group's single values beside its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RaftMeta {
    /// The vote. It must be synced before it is answered: a voter that forgot it could vote twice in one term (I1).
    Vote,
    /// The last log id known as committed; a hint, may be buffered.
    Committed,
    /// The last log id that was purged; written by [`RaftLog::purge_to`].
    LastPurged,
    /// Last applied log id, membership and the state machine's state.
    AppliedState,
    /// The newest snapshot.
    Snapshot,
    /// The branch of the group that this node is in, with those before it; absent in generation 0.
    Lineage,
    /// An earlier applied state that lacked nothing, if the present one does.
    Complete,
}

impl RaftMeta {
    /// All names, in the order of their declaration.
    pub const ALL: [Self; 7] = [
        Self::Vote,
        Self::Committed,
        Self::LastPurged,
        Self::AppliedState,
        Self::Snapshot,
        Self::Lineage,
        Self::Complete,
    ];

    /// The last part of the value's key.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Vote => "vote",
            Self::Committed => "committed",
            Self::LastPurged => "last_purged",
            Self::AppliedState => "applied_state",
            Self::Snapshot => "snapshot",
            Self::Lineage => "lineage",
            Self::Complete => "complete",
        }
    }
}

/// The log of one group in a shared store. Handles are cheap; a group has one writer at a time.
#[derive(Clone, Debug)]
pub struct RaftLog {
    store: SharedStore,
    group: ModelName,
}

impl RaftLog {
    /// The log of `group` in `store`; empty if nothing was written yet.
    #[must_use]
    pub fn new(store: SharedStore, group: ModelName) -> Self {
        Self { store, group }
    }

    /// The model whose group this is.
    #[must_use]
    pub fn group(&self) -> &ModelName {
        &self.group
    }

    /// The store, for batches that also change other families.
    #[must_use]
    pub fn store(&self) -> &SharedStore {
        &self.store
    }

    /// Appends entries, or replaces those of the same index. Raft needs [`Durability::Synced`]: it counts an
    /// acknowledged entry as held by this node.
    ///
    /// # Errors
    /// [`StoreError::LogGap`] when the indices do not follow each other; else as [`Store::write`]. Nothing is appended
    /// then.
    pub fn append(&self, entries: &[(u64, Vec<u8>)], durability: Durability) -> Result<(), StoreError> {
        for pair in entries.windows(2) {
            let (before, got) = (pair[0].0, pair[1].0);
            if before.checked_add(1) != Some(got) {
                return Err(StoreError::LogGap { before, expected: before.saturating_add(1), got });
            }
        }
        let mut batch = Batch::new();
        for (index, entry) in entries {
            batch.put(Family::RaftLog, log_key(&self.group, *index), entry.as_slice());
        }
        self.store.write(batch, durability)
    }

    /// Entries `from <= index < to`, ascending, at most `limit`.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn read(&self, from: u64, to: u64, limit: usize) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        let (from, to) = (log_key(&self.group, from), log_key(&self.group, to));
        self.store.scan(Family::RaftLog, &from, Some(&to), limit)?.into_iter().map(indexed).collect()
    }

    /// The entry with the smallest index.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn first(&self) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
        let from = log_key(&self.group, 0);
        let first = self.store.scan(Family::RaftLog, &from, Some(&self.end()), 1)?;
        first.into_iter().next().map(indexed).transpose()
    }

    /// The entry with the greatest index.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn last(&self) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
        let prefix = model_prefix(&self.group);
        let last = self.store.last_key_before(Family::RaftLog, &self.end())?;
        last.filter(|(key, _)| key.starts_with(&prefix)).map(indexed).transpose()
    }

    /// Removes the entries from `index` on, `index` included.
    ///
    /// # Errors
    /// As [`Store::write`].
    pub fn truncate_from(&self, index: u64, durability: Durability) -> Result<(), StoreError> {
        let mut batch = Batch::new();
        batch.delete_range(Family::RaftLog, log_key(&self.group, index), self.end());
        self.store.write(batch, durability)
    }

    /// Removes the entries up to `index`, `index` included, and sets [`RaftMeta::LastPurged`], together.
    ///
    /// # Errors
    /// As [`Store::write`].
    pub fn purge_to(&self, index: u64, last_purged: &[u8], durability: Durability) -> Result<(), StoreError> {
        let end = index.checked_add(1).map_or_else(|| self.end(), |next| log_key(&self.group, next));
        let mut batch = Batch::new();
        batch.delete_range(Family::RaftLog, log_key(&self.group, 0), end);
        self.put_meta_in(&mut batch, RaftMeta::LastPurged, last_purged);
        self.store.write(batch, durability)
    }

    /// The value of `name`; `None` if it was never set.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn meta(&self, name: RaftMeta) -> Result<Option<Vec<u8>>, StoreError> {
        self.store.get(Family::RaftMeta, &raft_meta_key(&self.group, name.name()))
    }

    /// Sets the value of `name`.
    ///
    /// # Errors
    /// As [`Store::write`].
    pub fn put_meta(&self, name: RaftMeta, bytes: &[u8], durability: Durability) -> Result<(), StoreError> {
        let mut batch = Batch::new();
        self.put_meta_in(&mut batch, name, bytes);
        self.store.write(batch, durability)
    }

    /// Adds the value of `name` to a batch, so that it changes together with the other rows: the applied state with the
    /// consumed set and the step (I3).
    pub fn put_meta_in(&self, batch: &mut Batch, name: RaftMeta, bytes: &[u8]) {
        batch.put(Family::RaftMeta, raft_meta_key(&self.group, name.name()), bytes);
    }

    /// Deletes log and metadata of the group, for a node that left it for good.
    ///
    /// # Errors
    /// As [`Store::write`].
    pub fn delete_all(&self, durability: Durability) -> Result<(), StoreError> {
        let mut batch = Batch::new();
        self.delete_all_in(&mut batch);
        self.store.write(batch, durability)
    }

    /// Adds the deletion of log and metadata to a batch that puts those of another branch in their place.
    pub fn delete_all_in(&self, batch: &mut Batch) {
        self.delete_log_in(batch);
        batch.delete_range(Family::RaftMeta, model_prefix(&self.group), self.end());
    }

    /// Adds the deletion of all entries to a batch.
    pub fn delete_log_in(&self, batch: &mut Batch) {
        batch.delete_range(Family::RaftLog, model_prefix(&self.group), self.end());
    }

    fn end(&self) -> Vec<u8> {
        // A name is text, so no prefix is all 0xff.
        prefix_end(&model_prefix(&self.group)).unwrap_or_default()
    }
}

/// Groups of which `store` has metadata or a log, ascending by name.
///
/// # Errors
/// As [`Store::get`]; [`StoreError::Corrupt`] for a key that names no group.
pub fn groups(store: &dyn Store) -> Result<Vec<ModelName>, StoreError> {
    let mut groups = std::collections::BTreeSet::new();
    for family in [Family::RaftMeta, Family::RaftLog] {
        let mut from = Vec::new();
        while let Some((key, _)) = store.scan(family, &from, None, 1)?.pop() {
            let group = group_of(&key).ok_or_else(|| StoreError::corrupt(family, &key, "no group"))?;
            let Some(next) = prefix_end(&model_prefix(&group)) else {
                break;
            };
            from = next;
            groups.insert(group);
        }
    }
    Ok(groups.into_iter().collect())
}

fn group_of(key: &[u8]) -> Option<ModelName> {
    let (len, rest) = key.split_first()?;
    let name = rest.get(..usize::from(*len))?;
    ModelName::new(std::str::from_utf8(name).ok()?).ok()
}

fn indexed((key, value): KeyValue) -> Result<(u64, Vec<u8>), StoreError> {
    match split_numbered_key(&key) {
        Some((_, index)) => Ok((index, value)),
        None => Err(StoreError::corrupt(Family::RaftLog, &key, "not a group and an index")),
    }
}
