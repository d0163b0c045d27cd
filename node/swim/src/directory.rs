//! Places of node ids: tables, queues and suspicions name nodes by place.
//!
//! An id is 32 bytes and finding one costs a hash and a comparison; a place is an index. The nodes of one process may
//! share a directory (see `records`): then a node has the same place in all their tables, and its id is kept once.

use parking_lot::{Mutex, MutexGuard};

use hashbrown::HashTable;
use starling_protocol::NodeId;

/// Mixes 64 bits (the finalizer of `SplitMix64`, Steele et al., OOPSLA 2014).
pub(crate) fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

fn fold(key: u64, node: &NodeId) -> u64 {
    node.0.chunks_exact(8).fold(key, |h, c| mix(h ^ c.try_into().map_or(0, u64::from_le_bytes)))
}

/// A node with a place.
#[derive(Clone, Copy, Debug)]
struct Entry {
    node: NodeId,
    /// Start value of a fingerprint of the node's row.
    print: u64,
    /// Number of tables that have a row for the node.
    users: u32,
    /// Bucket of the node's row, the same on every node. The first byte of its id would do, if ids could not be chosen.
    bucket: u8,
}

/// The places, under one lock.
#[derive(Debug, Default)]
pub(crate) struct Places {
    entries: Vec<Entry>,
    free: Vec<u32>,
    index: HashTable<u32>,
    key: u64,
}

impl Places {
    /// The place of `node`, if any table knows it.
    pub(crate) fn find(&self, node: &NodeId) -> Option<usize> {
        let at = self.index.find(fold(self.key, node), |i| self.entries[*i as usize].node == *node)?;
        Some(*at as usize)
    }
    /// The node at a place that is in use.
    pub(crate) fn node(&self, at: usize) -> NodeId {
        self.entries[at].node
    }
    /// The bucket of a node, by which tables are compared.
    pub(crate) fn bucket(&self, at: usize) -> usize {
        usize::from(self.entries[at].bucket)
    }
    /// The node's place on the ring that decides who probes whom, the same on every node.
    pub(crate) fn on_ring(&self, at: usize) -> u64 {
        self.entries[at].print
    }
    /// The node's bucket, and the start value of a fingerprint of its row.
    pub(crate) fn print(&self, at: usize) -> (usize, u64) {
        (self.bucket(at), self.entries[at].print)
    }
}

/// The places of nodes, which several tables may share.
#[derive(Debug, Default)]
pub(crate) struct Directory(Mutex<Places>);

impl Directory {
    /// An empty directory. `key` keeps strangers from choosing ids that collide.
    pub(crate) fn new(key: u64) -> Self {
        Self(Mutex::new(Places { key, ..Places::default() }))
    }
    pub(crate) fn places(&self) -> MutexGuard<'_, Places> {
        self.0.lock()
    }
    /// Counts a table that gets a row for `node`. Returns the node's place.
    pub(crate) fn enter(&self, node: NodeId) -> usize {
        let Places { entries, free, index, key } = &mut *self.places();
        let hash = fold(*key, &node);
        if let Some(at) = index.find(hash, |i| entries[*i as usize].node == node) {
            entries[*at as usize].users += 1;
            return *at as usize;
        }
        let entry = Entry { node, print: fold(1, &node), users: 1, bucket: fold(0, &node).to_le_bytes()[0] };
        let at = free.pop().unwrap_or_else(|| {
            entries.push(entry);
            u32::try_from(entries.len() - 1).unwrap_or(u32::MAX) // four billion ids do not fit into memory
        });
        entries[at as usize] = entry;
        index.insert_unique(hash, at, |i| fold(*key, &entries[*i as usize].node));
        at as usize
    }
    /// Counts tables that dropped their rows at `places`. A place that no table uses goes to another node.
    pub(crate) fn leave(&self, places: impl Iterator<Item = usize>) {
        let Places { entries, free, index, key } = &mut *self.places();
        for at in places {
            let entry = &mut entries[at];
            entry.users -= 1;
            if entry.users > 0 {
                continue;
            }
            if let Ok(found) = index.find_entry(fold(*key, &entry.node), |i| *i as usize == at) {
                found.remove();
            }
            free.push(u32::try_from(at).unwrap_or(u32::MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_kept_while_any_table_uses_it_and_given_away_after_that() {
        let directory = Directory::new(7);
        let id = |n| NodeId([n; 32]);
        let (a, b) = (directory.enter(id(1)), directory.enter(id(2)));
        assert_ne!(a, b);
        assert_eq!(directory.enter(id(1)), a, "a second table");
        directory.leave([a].into_iter());
        assert_eq!(directory.places().find(&id(1)), Some(a));
        directory.leave([a].into_iter());
        assert_eq!(directory.places().find(&id(1)), None);
        assert_eq!(directory.enter(id(3)), a);
        let places = directory.places();
        assert_eq!((places.node(a), places.find(&id(2))), (id(3), Some(b)));
    }
}
