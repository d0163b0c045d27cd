//! A map with an index that follows every change of its rows, so that a claim need not read all of them.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Sums and sorted keys of the rows of a [`Table`].
pub(crate) trait Index<K, V> {
    /// Adds a row, or removes one that was added with the same contents.
    fn apply(&mut self, change: Change, key: K, row: &V);
}

/// What happens to a row of an [`Index`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Add,
    Remove,
}

impl Change {
    pub(crate) fn count(self, sum: &mut u64, amount: impl Into<u64>) {
        match self {
            Self::Add => *sum += amount.into(),
            Self::Remove => *sum -= amount.into(),
        }
    }

    pub(crate) fn list<T: Ord>(self, set: &mut BTreeSet<T>, member: T) {
        match self {
            Self::Add => set.insert(member),
            Self::Remove => set.remove(&member),
        };
    }
}

#[derive(Debug)]
pub(crate) struct Table<K, V, I> {
    rows: BTreeMap<K, V>,
    index: I,
    reads: Cell<u64>,
}

impl<K: Ord + Copy, V, I: Index<K, V>> Table<K, V, I> {
    pub(crate) fn new(index: I) -> Self {
        Self { rows: BTreeMap::new(), index, reads: Cell::new(0) }
    }

    pub(crate) fn index(&self) -> &I {
        &self.index
    }

    /// The number of rows that were looked up or passed so far.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.get()
    }

    fn note_read(&self) {
        self.reads.set(self.reads.get() + 1);
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.note_read();
        self.rows.get(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.rows.iter().inspect(|_| self.note_read())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, row)| row)
    }

    pub(crate) fn insert(&mut self, key: K, row: V) {
        self.remove(&key);
        self.index.apply(Change::Add, key, &row);
        self.rows.insert(key, row);
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.note_read();
        self.rows.remove(key).inspect(|row| self.index.apply(Change::Remove, *key, row))
    }

    /// Changes a row; `None` if there is none.
    pub(crate) fn update<T>(&mut self, key: &K, change: impl FnOnce(&mut V) -> T) -> Option<T> {
        self.note_read();
        let row = self.rows.get_mut(key)?;
        self.index.apply(Change::Remove, *key, row);
        let result = change(row);
        self.index.apply(Change::Add, *key, row);
        Some(result)
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&V) -> bool) {
        let gone: Vec<K> = self.iter().filter(|(_, row)| !keeps(row)).map(|(key, _)| *key).collect();
        for key in gone {
            self.remove(&key);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.retain(|_| false);
    }
}

impl<K: Ord, V, I> std::ops::Index<&K> for Table<K, V, I> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.reads.set(self.reads.get() + 1);
        &self.rows[key]
    }
}
