//! The twin of [`RocksStore`](crate::RocksStore) without a disk: for tests and for the simulator.

use crate::error::StoreError;
use crate::store::FileOp;
use crate::store::{Batch, Durability, Family, KeyValue, Op, Store};
use parking_lot::{Mutex, MutexGuard};
use starling_protocol::files::FileBytes;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

type Table = BTreeMap<Vec<u8>, Vec<u8>>;

/// The value of a key before an unsynced write.
#[derive(Clone, Debug)]
struct Before {
    family: Family,
    key: Vec<u8>,
    value: Option<Vec<u8>>,
}

#[derive(Clone, Debug, Default)]
struct File {
    content: Arc<Vec<u8>>,
    /// Whether it was renamed since its last write.
    is_durable: bool,
}

#[derive(Clone, Debug, Default)]
struct Inner {
    files: BTreeMap<String, File>,
    tables: BTreeMap<Family, Table>,
    /// Former values, one list for each write since the last synced one, oldest first; undone from the back.
    unsynced: VecDeque<Vec<Before>>,
    used_bytes: u64,
    capacity_bytes: Option<u64>,
    is_full: bool,
}

/// A store in memory that can lose its unsynced writes, as a machine does that loses power.
#[derive(Debug, Default)]
pub struct MemoryStore {
    inner: Mutex<Inner>,
}

impl MemoryStore {
    /// An empty store without a limit.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Loses power: all writes since the last synced one are gone.
    pub fn crash(&self) {
        self.crash_keeping(0);
    }

    /// A copy of the disk, as a backup or a snapshot of a virtual machine makes it.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        let copy = Self { inner: Mutex::new(Inner { capacity_bytes: None, is_full: false, ..self.lock().clone() }) };
        copy.crash();
        copy
    }

    /// Loses power after the disk got hold of the first `writes` of the unsynced writes, as may happen; the
    /// rest is gone.
    pub fn crash_keeping(&self, writes: usize) {
        let mut inner = self.lock();
        while inner.unsynced.len() > writes {
            let Some(undo) = inner.unsynced.pop_back() else {
                break;
            };
            for before in undo.into_iter().rev() {
                inner.set(before.family, before.key, before.value);
            }
        }
        inner.unsynced.clear();
        let lost: u64 = inner.files.values().filter(|f| !f.is_durable).map(|f| f.content.len() as u64).sum();
        inner.used_bytes -= lost;
        inner.files.retain(|_, file| file.is_durable);
    }

    /// Flips bits of a byte in a file, as a failing disk does. Those who have mapped the file keep the bytes from before.
    pub fn flip_bits(&self, name: &str, offset: usize, bits: u8) {
        if let Some(byte) = self.lock().files.get_mut(name).and_then(|f| Arc::make_mut(&mut f.content).get_mut(offset))
        {
            *byte ^= bits;
        }
    }

    /// Number of writes that a power failure could undo.
    #[must_use]
    pub fn unsynced_writes(&self) -> usize {
        self.lock().unsynced.len()
    }

    /// From now on, bulk writes beyond this size fail with [`StoreError::DiskFull`]; `None` lifts the limit.
    pub fn set_capacity_bytes(&self, capacity_bytes: Option<u64>) {
        self.lock().capacity_bytes = capacity_bytes;
    }

    /// From now on all puts fail with [`StoreError::DiskFull`], as on a disk that other programs filled to its last
    /// byte.
    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No code under the lock leaves a half-done change behind when it panics.
        self.inner.lock()
    }
}

impl Inner {
    fn check_room(&self, put_bytes: u64, is_bulk: bool) -> Result<(), StoreError> {
        let free_bytes = match self.capacity_bytes {
            _ if self.is_full => 0,
            Some(capacity) if is_bulk => capacity.saturating_sub(self.used_bytes),
            _ => u64::MAX,
        };
        let full = || StoreError::DiskFull { path: "memory".into(), free_bytes, reserve_bytes: 0 };
        if put_bytes <= free_bytes { Ok(()) } else { Err(full()) }
    }

    fn take_file(&mut self, name: &str) -> Option<File> {
        self.files.remove(name).inspect(|file| self.used_bytes -= file.content.len() as u64)
    }

    fn put_file(&mut self, name: &str, file: File) {
        self.take_file(name);
        self.used_bytes += file.content.len() as u64;
        self.files.insert(name.to_owned(), file);
    }

    /// Sets or removes a value and returns the one before.
    fn set(&mut self, family: Family, key: Vec<u8>, value: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let key_bytes = key.len() as u64;
        let table = self.tables.entry(family).or_default();
        let (new_bytes, old) = match value {
            Some(v) => (key_bytes + v.len() as u64, table.insert(key, v)),
            None => (0, table.remove(&key)),
        };
        let old_bytes = old.as_ref().map_or(0, |v| key_bytes + v.len() as u64);
        self.used_bytes = (self.used_bytes + new_bytes).saturating_sub(old_bytes);
        old
    }

    fn apply(&mut self, batch: Batch) -> Vec<Before> {
        let mut undo = Vec::new();
        for op in batch.into_ops() {
            match op {
                Op::Put(family, key, value) => {
                    let old = self.set(family, key.clone(), Some(value));
                    undo.push(Before { family, key, value: old });
                }
                Op::Delete(family, key) => {
                    let old = self.set(family, key.clone(), None);
                    undo.push(Before { family, key, value: old });
                }
                Op::DeleteRange(family, from, to) => {
                    let table = self.tables.entry(family).or_default();
                    let keys: Vec<Vec<u8>> = table.range(from..to).map(|(k, _)| k.clone()).collect();
                    for key in keys {
                        let old = self.set(family, key.clone(), None);
                        undo.push(Before { family, key, value: old });
                    }
                }
            }
        }
        undo
    }
}

impl Store for MemoryStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.lock().tables.get(&family).and_then(|t| t.get(key)).cloned())
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        let mut inner = self.lock();
        inner.check_room(batch.put_bytes(), batch.puts_bulk())?;
        let undo = inner.apply(batch);
        match durability {
            Durability::Synced => inner.unsynced.clear(),
            Durability::Buffered => inner.unsynced.push_back(undo),
        }
        Ok(())
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, limit: usize) -> Result<Vec<KeyValue>, StoreError> {
        if to.is_some_and(|to| to <= from) {
            return Ok(Vec::new());
        }
        let upper = to.map_or(Bound::Unbounded, Bound::Excluded);
        let inner = self.lock();
        let Some(table) = inner.tables.get(&family) else {
            return Ok(Vec::new());
        };
        let pairs = table.range::<[u8], _>((Bound::Included(from), upper));
        Ok(pairs.take(limit).map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    fn last_key_before(&self, family: Family, end: &[u8]) -> Result<Option<KeyValue>, StoreError> {
        let inner = self.lock();
        let Some(table) = inner.tables.get(&family) else {
            return Ok(None);
        };
        let below = (Bound::Unbounded, Bound::Excluded(end));
        Ok(table.range::<[u8], _>(below).next_back().map(|(k, v)| (k.clone(), v.clone())))
    }

    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError> {
        let mut inner = self.lock();
        match op {
            FileOp::Expect(len_bytes) => inner.check_room(len_bytes, true)?,
            FileOp::Write { name, offset, bytes } => {
                inner.check_room(bytes.len() as u64, true)?;
                let mut content = inner.take_file(name).unwrap_or_default().content;
                let (written, from) = (Arc::make_mut(&mut content), usize::try_from(offset).unwrap_or(usize::MAX));
                written.resize(written.len().max(from + bytes.len()), 0);
                written[from..][..bytes.len()].copy_from_slice(bytes);
                inner.put_file(name, File { content, is_durable: false });
            }
            FileOp::Rename { from, to } => {
                let source = std::io::ErrorKind::NotFound.into();
                let file =
                    inner.take_file(from).ok_or(StoreError::Io { operation: "rename", path: from.into(), source })?;
                inner.put_file(to, File { is_durable: true, ..file });
            }
            FileOp::Remove(name) => drop(inner.take_file(name)),
        }
        Ok(())
    }

    fn check_room(&self, len_bytes: u64) -> Result<(), StoreError> {
        self.lock().check_room(len_bytes, true)
    }

    fn read_file(&self, name: &str, offset: u64, len: usize) -> Result<Option<Vec<u8>>, StoreError> {
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let part = |file: &File| {
            let rest = file.content.get(from..).unwrap_or_default();
            rest[..len.min(rest.len())].to_vec()
        };
        Ok(self.lock().files.get(name).map(part))
    }

    fn map_file(&self, name: &str) -> Result<Option<Arc<dyn FileBytes>>, StoreError> {
        Ok(self.lock().files.get(name).map(|file| file.content.clone() as Arc<dyn FileBytes>))
    }

    fn list_files(&self) -> Result<Vec<(String, u64)>, StoreError> {
        Ok(self.lock().files.iter().map(|(name, file)| (name.clone(), file.content.len() as u64)).collect())
    }

    fn size_bytes(&self) -> Result<u64, StoreError> {
        Ok(self.lock().used_bytes)
    }

    fn headroom_bytes(&self) -> Result<Option<u64>, StoreError> {
        let inner = self.lock();
        Ok(inner.capacity_bytes.map(|capacity| capacity.saturating_sub(inner.used_bytes)))
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.lock().unsynced.clear();
        Ok(())
    }
}
