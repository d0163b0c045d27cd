//! The rows of calls with their bodies, indexes and counts, which always change in one write.

use super::row::{Index, Row};
use crate::error::StoreError;
use crate::schema::{prefix_end, successor};
use crate::store::{Batch, Durability, Family, SharedStore};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_protocol::Timestamp;
use starling_protocol::codec::stored::{decode, encode};
use starling_protocol::feedback::{ApplicationCounts, CallCounts, CallState, RecordingId};
use std::collections::BTreeMap;

const ROW_PREFIX: &[u8] = b"call/";
const ACCOUNT_PREFIX: &[u8] = b"application/";
const VALUE_LEN_BYTES_MAX: usize = 64 << 20;

/// What is kept about an application.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) counts: ApplicationCounts,
    /// The size of the calls that cannot be evicted.
    pub(super) pinned_bytes: u64,
    /// The latest expiry among the calls that were evicted.
    pub(super) evicted_until: Timestamp,
}

#[derive(Debug)]
pub(super) struct Table {
    pub(super) store: SharedStore,
    pub(super) accounts: BTreeMap<String, Account>,
    /// For each list, a key before which it is empty. A scan from its beginning would pass all deleted keys.
    heads: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The size of the bodies that are deleted, and may still be in the store's files.
    pub(super) unreclaimed_bytes: u64,
}

/// A write that is being put together. Dropping it changes nothing.
#[derive(Debug, Default)]
pub(super) struct Change {
    batch: Batch,
    accounts: BTreeMap<String, Account>,
    deleted_bytes: u64,
}

fn row_key(id: RecordingId) -> Vec<u8> {
    [ROW_PREFIX, &id.to_bytes()].concat()
}

fn index_key(index: Index<'_>, at: Timestamp, id: &[u8]) -> Vec<u8> {
    [&index.prefix()[..], &at.0.to_be_bytes(), id].concat()
}

/// The time and the call in a `key` of the list with this `prefix`.
fn entry(prefix: &[u8], key: &[u8]) -> Option<(Timestamp, RecordingId)> {
    let (at, id) = key.get(prefix.len()..)?.split_first_chunk()?;
    Some((Timestamp(u64::from_be_bytes(*at)), RecordingId::from_bytes(id)?))
}

pub(super) fn read<T: DeserializeOwned>(family: Family, key: &[u8], bytes: &[u8]) -> Result<T, StoreError> {
    decode("recording", bytes, VALUE_LEN_BYTES_MAX).map_err(|error| StoreError::corrupt(family, key, error.to_string()))
}

impl Table {
    pub(super) fn empty(store: SharedStore) -> Self {
        Self { store, accounts: BTreeMap::new(), heads: BTreeMap::new(), unreclaimed_bytes: 0 }
    }

    pub(super) fn open(store: SharedStore) -> Result<Self, StoreError> {
        let rows = store.scan(Family::Meta, ACCOUNT_PREFIX, prefix_end(ACCOUNT_PREFIX).as_deref(), usize::MAX)?;
        let accounts = rows.iter().map(|(key, value)| read(Family::Meta, key, value)).collect::<Result<_, _>>()?;
        Ok(Self { accounts, ..Self::empty(store) })
    }

    pub(super) fn row(&self, id: RecordingId) -> Result<Option<Row>, StoreError> {
        let key = row_key(id);
        self.store.get(Family::Meta, &key)?.map(|bytes| read(Family::Meta, &key, &bytes)).transpose()
    }

    /// `None` if it is missing or damaged.
    pub(super) fn body(&self, id: RecordingId) -> Result<Option<Vec<u8>>, StoreError> {
        match self.store.get(Family::Rollouts, &id.to_bytes()) {
            Err(StoreError::Corrupt { .. }) => Ok(None),
            read => read,
        }
    }

    /// The first `limit` calls of a list whose time is at most `until`, each with that time.
    pub(super) fn ids(
        &mut self,
        index: Index<'_>,
        until: Timestamp,
        limit: usize,
    ) -> Result<Vec<(Timestamp, RecordingId)>, StoreError> {
        let (prefix, end) = (index.prefix(), successor(&index_key(index, until, &[u8::MAX; 24])));
        let from = self.heads.get(&prefix).unwrap_or(&prefix).clone();
        if from >= end {
            return Ok(Vec::new());
        }
        let rows = self.store.scan(Family::Meta, &from, Some(&end), limit)?;
        let found = rows.iter().filter_map(|(key, _)| entry(&prefix, key)).collect();
        if !matches!(index, Index::OfUser(_)) {
            self.heads.insert(prefix, rows.into_iter().next().map_or(end, |(key, _)| key));
        }
        Ok(found)
    }

    /// Applies `update` to each call of a list whose time is after `since`, in writes of `page` calls.
    pub(super) fn update_after(
        &mut self,
        (index, since): (Index<'_>, Timestamp),
        page: usize,
        update: impl Fn(&Row) -> Row,
    ) -> Result<(), StoreError> {
        let (prefix, mut from) = (index.prefix(), index_key(index, since, &[]));
        loop {
            let keys = self.store.scan(Family::Meta, &from, prefix_end(&prefix).as_deref(), page)?;
            let Some((last, _)) = keys.last() else { return Ok(()) };
            from = successor(last);
            let mut change = Change::default();
            for (_, id) in keys.iter().filter_map(|(key, _)| entry(&prefix, key)) {
                if let Some((new, old)) = self.row(id)?.map(|old| (update(&old), old)).filter(|(new, old)| new != old) {
                    self.replace(&mut change, Some(&old), Some(&new));
                }
            }
            self.commit(change, Durability::Buffered)?;
        }
    }

    pub(super) fn rows(&mut self, index: Index<'_>, until: Timestamp, limit: usize) -> Result<Vec<Row>, StoreError> {
        self.ids(index, until, limit)?.into_iter().filter_map(|(_, id)| self.row(id).transpose()).collect()
    }

    pub(super) fn account<'a>(&self, change: &'a mut Change, application: &str) -> &'a mut Account {
        let stored = || self.accounts.get(application).cloned().unwrap_or_default();
        change.accounts.entry(application.to_owned()).or_insert_with(stored)
    }

    pub(super) fn counts<'a>(&self, change: &'a mut Change, row: &Row) -> &'a mut CallCounts {
        self.account(change, &row.application).counts.models.entry(row.settings.served.clone()).or_default()
    }

    /// Replaces the row `old` by `new`, and deletes the body if `new` has none.
    pub(super) fn replace(&mut self, change: &mut Change, old: Option<&Row>, new: Option<&Row>) {
        if let Some(row) = old {
            let id = row.id.to_bytes();
            row.indexes()
                .into_iter()
                .for_each(|(index, at)| change.batch.delete(Family::Meta, index_key(index, at, &id)));
            change.batch.delete(Family::Meta, row_key(row.id));
            if row.body_len_bytes > 0 && new.is_none_or(|new| new.body_len_bytes == 0) {
                change.batch.delete(Family::Rollouts, id);
                change.deleted_bytes += row.body_len_bytes;
            }
            self.tally(change, row, u64::saturating_sub);
        }
        if let Some(row) = new {
            for (index, at) in row.indexes() {
                let key = index_key(index, at, &row.id.to_bytes());
                if let Some(head) = self.heads.get_mut(&index.prefix()).filter(|head| key < **head) {
                    head.clone_from(&key);
                }
                change.batch.put(Family::Meta, key, []);
            }
            change.batch.put(Family::Meta, row_key(row.id), encode(row));
            self.tally(change, row, u64::saturating_add);
        }
    }

    /// Adds a row to the counts of what is stored now, or subtracts it.
    fn tally(&self, change: &mut Change, row: &Row, apply: fn(u64, u64) -> u64) {
        let account = self.account(change, &row.application);
        account.counts.size_bytes = apply(account.counts.size_bytes, row.len_bytes());
        if !row.is_evictable() {
            account.pinned_bytes = apply(account.pinned_bytes, row.len_bytes());
        }
        let counts = self.counts(change, row);
        let count = match row.state() {
            CallState::Waiting => &mut counts.waiting,
            CallState::Rated => &mut counts.rated,
            CallState::Sealed => &mut counts.sealed,
            CallState::Trained(_) | CallState::Dropped(_) => return,
        };
        *count = apply(*count, 1);
    }

    pub(super) fn commit(&mut self, mut change: Change, durability: Durability) -> Result<(), StoreError> {
        for (application, account) in &change.accounts {
            let key = [ACCOUNT_PREFIX, application.as_bytes()].concat();
            change.batch.put(Family::Meta, key, encode(&(application, account)));
        }
        if !change.batch.is_empty() {
            self.store.write(change.batch, durability)?;
        }
        self.accounts.append(&mut change.accounts);
        self.unreclaimed_bytes += change.deleted_bytes;
        Ok(())
    }
}

impl Change {
    pub(super) fn put_body(&mut self, id: RecordingId, body: Vec<u8>) {
        self.batch.put(Family::Rollouts, id.to_bytes(), body);
    }
}
