//! The history: rollouts that no step needs any more, which stay for people to read while a quota has room.
//!
//! A key in `Meta` has the rollout's time, its job and its id, so the oldest come first, and its value is the rollout's
//! length. The rollout's row in `RolloutsByJob` has that time in place of a [use](crate::by_use), by which walks over
//! the other rollouts pass it without a further read.

use crate::by_use;
use crate::consumed::is_consumed;
use crate::error::StoreError;
use crate::rollouts::IndexRow;
use crate::schema::{job_rollout_key, split_job_rollout_key, successor};
use crate::store::{Batch, Durability, Family, KeyValue, Store};
use starling_protocol::{JobId, RolloutId, Timestamp};

const PREFIX: &[u8] = b"history/";
/// End of the prefix's range: `0` is the character after the slash.
const END: &[u8] = b"history0";
/// First byte of a row in `RolloutsByJob` whose rollout is in the history. No use begins with it.
const IN_HISTORY: u8 = u8::MAX;
const PAGE: usize = 4096;
/// Rows that [`others_after`] passes in one call: about 20 ms, and 153 calls for ten million.
const PASSED_ROWS_MAX: usize = 1 << 16;

/// A rollout in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The time of its step, or of its episode if no step consumed it.
    pub at: Timestamp,
    /// Its job.
    pub job: JobId,
    /// The rollout.
    pub id: RolloutId,
    /// Its length before compression, with its images.
    pub len_bytes: u64,
}

fn key(at: Timestamp, job: JobId, id: RolloutId) -> Vec<u8> {
    [PREFIX, &at.0.to_be_bytes(), &job_rollout_key(job, id)].concat()
}

fn time_in(row: &[u8]) -> Option<Timestamp> {
    Some(Timestamp(u64::from_be_bytes(row.strip_prefix(&[IN_HISTORY])?.try_into().ok()?)))
}

/// The key in the history of a rollout with this `row` in `RolloutsByJob`.
pub(crate) fn key_of_row(job: JobId, id: RolloutId, row: &[u8]) -> Option<Vec<u8>> {
    time_in(row).map(|at| key(at, job, id))
}

fn decode((key, value): &KeyValue) -> Result<Entry, StoreError> {
    let entry = || {
        let (at, rest) = key.strip_prefix(PREFIX)?.split_first_chunk()?;
        let (job, id) = split_job_rollout_key(rest)?;
        let len_bytes = u64::from_be_bytes(value.as_slice().try_into().ok()?);
        Some(Entry { at: Timestamp(u64::from_be_bytes(*at)), job, id, len_bytes })
    };
    entry().ok_or_else(|| StoreError::corrupt(Family::Meta, key, "not a rollout of the history"))
}

/// Moves stored rollouts into the history. The caller knows that none can count any more (I4).
///
/// # Errors
/// As [`Store::write`]; then none is moved.
pub fn add(store: &dyn Store, entries: &[Entry]) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    for &Entry { at, job, id, len_bytes } in entries {
        by_use::delete_rows(store, &mut batch, job, id)?;
        batch.put(Family::RolloutsByJob, job_rollout_key(job, id), [&[IN_HISTORY][..], &at.0.to_be_bytes()].concat());
        batch.put(Family::Meta, key(at, job, id), len_bytes.to_be_bytes());
    }
    store.write(batch, Durability::Buffered)
}

/// Removes the entries of deleted rollouts. Deleting a rollout does that too, unless it was quarantined before.
///
/// # Errors
/// As [`Store::write`].
pub fn forget(store: &dyn Store, entries: &[Entry]) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    entries.iter().for_each(|entry| batch.delete(Family::Meta, key(entry.at, entry.job, entry.id)));
    store.write(batch, Durability::Buffered)
}

/// The oldest `limit` entries from the time `from` on.
///
/// # Errors
/// [`StoreError::Corrupt`] for a row that is none; else as [`Store::get`].
pub fn oldest(store: &dyn Store, from: Timestamp, limit: usize) -> Result<Vec<Entry>, StoreError> {
    store.scan(Family::Meta, &[PREFIX, &from.0.to_be_bytes()].concat(), Some(END), limit)?.iter().map(decode).collect()
}

/// The lengths of all entries together. Reads all entries, a page at a time.
///
/// # Errors
/// As [`oldest`].
pub fn size_bytes(store: &dyn Store) -> Result<u64, StoreError> {
    let (mut sum, mut from) = (0, PREFIX.to_vec());
    loop {
        let page = store.scan(Family::Meta, &from, Some(END), PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(sum) };
        from = successor(last);
        for row in &page {
            sum += decode(row)?.len_bytes;
        }
    }
}

/// A piece of the index of rollouts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Its rows.
    pub rows: Vec<IndexRow>,
    /// The row after which the next page begins; `None` at the end of the index.
    pub next: Option<(JobId, RolloutId)>,
}

/// As [`crate::rollouts::page`], without the rollouts of the history. A page may be empty and not be the last.
///
/// # Errors
/// As [`crate::rollouts::page`].
pub fn others_after(store: &dyn Store, after: Option<(JobId, RolloutId)>, limit: usize) -> Result<Page, StoreError> {
    let mut page = Page { rows: Vec::new(), next: after };
    for _ in 0..PASSED_ROWS_MAX.div_ceil(limit) {
        let from = page.next.map_or_else(Vec::new, |(job, id)| successor(&job_rollout_key(job, id)));
        let rows = store.scan(Family::RolloutsByJob, &from, None, limit)?;
        for (key, row) in &rows {
            let (job, id) = split_job_rollout_key(key)
                .ok_or_else(|| StoreError::corrupt(Family::RolloutsByJob, key, "not a job and a rollout"))?;
            page.next = Some((job, id));
            if time_in(row).is_none() {
                page.rows.push((job, id, is_consumed(store, id)?));
                if page.rows.len() == limit {
                    return Ok(page);
                }
            }
        }
        if rows.len() < limit {
            return Ok(Page { next: None, ..page });
        }
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryStore;
    use crate::rollouts::{count, delete_rollouts, put_envelopes};

    #[test]
    fn a_walk_passes_the_history_in_bounded_pieces_and_a_deletion_removes_the_entry() {
        let (store, job) = (MemoryStore::new(), JobId([1; 16]));
        let envelopes: Vec<_> = (0..PASSED_ROWS_MAX + 10).map(usize::to_be_bytes).collect();
        let envelopes: Vec<_> = envelopes.iter().map(|bytes| (&bytes[..], job)).collect();
        let mut ids = put_envelopes(&store, &envelopes, Durability::Buffered).unwrap();
        ids.sort_unstable();
        let recent = ids.pop().unwrap();
        let entry = |(age, id): (u64, _)| Entry { at: Timestamp((1 << 40) - age), job, id, len_bytes: 8 };
        let entries: Vec<Entry> = (0..).zip(ids).map(entry).collect();
        add(&store, &entries).unwrap();

        let first = others_after(&store, None, 512).unwrap();
        assert_eq!(first, Page { rows: Vec::new(), next: Some((job, entries[PASSED_ROWS_MAX - 1].id)) });
        assert_eq!(
            others_after(&store, first.next, 512).unwrap(),
            Page { rows: vec![(job, recent, None)], next: None }
        );
        assert_eq!(count(&store, job).unwrap(), entries.len() + 1);

        let [.., second, last] = entries[..] else { unreachable!() };
        assert_eq!(oldest(&store, Timestamp(0), 2).unwrap(), [last, second]);
        delete_rollouts(&store, &[(job, last.id)]).unwrap();
        assert_eq!(oldest(&store, Timestamp(0), 1).unwrap(), [second]);
        assert_eq!(size_bytes(&store).unwrap(), 8 * (entries.len() as u64 - 1));
    }
}
