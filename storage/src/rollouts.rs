//! Sealed rollouts by id, with an index by job.

use crate::blobs::{get_checked, put_if_new};
use crate::by_use;
use crate::consumed::is_consumed;
use crate::error::StoreError;
use crate::given_up::note_left_over;
use crate::schema::{hash_at_end, job_rollout_key, prefix_end, split_job_rollout_key, successor};
use crate::store::{Batch, Durability, Family, Store};
use starling_protocol::{JobId, PolicyVersion, RolloutId};

/// Index entries read at once.
const PAGE: usize = 512;

/// Stores envelopes and indexes them by job, all or none. Those that are here already only gain durability;
/// corrupt copies are replaced. Returns how many were new.
///
/// # Errors
/// [`StoreError::WrongId`] when an id is not the hash of its bytes, and then nothing is stored; else as
/// [`Store::write`]. The call may be repeated.
pub fn put_rollouts(
    store: &dyn Store,
    rollouts: &[(RolloutId, &[u8], JobId)],
    durability: Durability,
) -> Result<usize, StoreError> {
    for (id, envelope, _) in rollouts {
        let got = RolloutId::of(envelope);
        if got != *id {
            return Err(StoreError::WrongId { expected: *id, got });
        }
    }
    put_hashed(store, rollouts, durability)
}

/// [`put_rollouts`] for envelopes without given ids: returns the ids.
///
/// # Errors
/// As [`Store::write`], and then nothing is stored. The call may be repeated.
pub fn put_envelopes(
    store: &dyn Store,
    envelopes: &[(&[u8], JobId)],
    durability: Durability,
) -> Result<Vec<RolloutId>, StoreError> {
    let hashed: Vec<_> = envelopes.iter().map(|(bytes, job)| (RolloutId::of(bytes), *bytes, *job)).collect();
    put_hashed(store, &hashed, durability)?;
    Ok(hashed.into_iter().map(|(id, _, _)| id).collect())
}

fn put_hashed(
    store: &dyn Store,
    rollouts: &[(RolloutId, &[u8], JobId)],
    durability: Durability,
) -> Result<usize, StoreError> {
    let mut batch = Batch::new();
    let mut new = 0;
    for (id, envelope, job) in rollouts {
        new += usize::from(add(store, &mut batch, *id, envelope, *job)?);
    }
    store.write(batch, durability)?;
    Ok(new)
}

/// Adds an envelope and its row of the index to `batch`, unless they are here. Returns whether the envelope is new.
pub(crate) fn add(
    store: &dyn Store,
    batch: &mut Batch,
    id: RolloutId,
    envelope: &[u8],
    job: JobId,
) -> Result<bool, StoreError> {
    let is_new = put_if_new(store, batch, Family::Rollouts, id, envelope)?;
    if is_new || store.get(Family::RolloutsByJob, &job_rollout_key(job, id))?.is_none() {
        by_use::put_rows(batch, job, id, envelope);
    }
    Ok(is_new)
}

/// The envelope, whose hash was checked just now.
///
/// # Errors
/// [`StoreError::Corrupt`] when the stored bytes have another hash; else as [`Store::get`].
pub fn get_rollout(store: &dyn Store, id: RolloutId) -> Result<Option<Vec<u8>>, StoreError> {
    get_checked(store, Family::Rollouts, id)
}

/// Rollouts here whose id begins with these hexadecimal digits, at most `limit`, ascending. Reads their envelopes.
///
/// # Errors
/// As [`Store::get`].
pub fn beginning_with(store: &dyn Store, digits: &str, limit: usize) -> Result<Vec<RolloutId>, StoreError> {
    let end = |filler: char| format!("{digits}{}", filler.to_string().repeat(64_usize.saturating_sub(digits.len())));
    // Digits that make no id are the beginning of none.
    let (Ok(first), Ok(last)) = (end('0').parse::<RolloutId>(), end('f').parse::<RolloutId>()) else {
        return Ok(Vec::new());
    };
    let rows = store.scan(Family::Rollouts, &first.0, Some(&successor(&last.0)), limit)?;
    Ok(rows.iter().filter_map(|(key, _)| hash_at_end(key)).collect())
}

/// Whether an envelope is here.
///
/// # Errors
/// As [`Store::get`].
pub fn has_rollout(store: &dyn Store, id: RolloutId) -> Result<bool, StoreError> {
    Ok(store.get(Family::Rollouts, &id.0)?.is_some())
}

/// Rollouts of `job` that no step has consumed, as far as this store knows: ascending, at most `limit`, after
/// `after`. Reads the index up to the last one returned, consumed entries included.
///
/// # Errors
/// As [`Store::get`].
pub fn list_unconsumed(
    store: &dyn Store,
    job: JobId,
    after: Option<RolloutId>,
    limit: usize,
) -> Result<Vec<RolloutId>, StoreError> {
    list(store, job, after, limit, |id| Ok(is_consumed(store, id)?.is_none()))
}

/// Rollouts of `job`, consumed or not: ascending, at most `limit`, after `after`.
///
/// # Errors
/// As [`Store::get`].
pub fn list_all(
    store: &dyn Store,
    job: JobId,
    after: Option<RolloutId>,
    limit: usize,
) -> Result<Vec<RolloutId>, StoreError> {
    list(store, job, after, limit, |_| Ok(true))
}

/// Number of rollouts of `job` in this store. Reads the job's whole index.
///
/// # Errors
/// As [`Store::get`].
pub fn count(store: &dyn Store, job: JobId) -> Result<usize, StoreError> {
    let mut count = 0;
    let mut after = None;
    loop {
        let page = list_all(store, job, after, PAGE)?;
        count += page.len();
        after = page.last().copied();
        if page.len() < PAGE {
            return Ok(count);
        }
    }
}

/// A row of the index: the job, the rollout, and the version whose step consumed it, if one did.
pub type IndexRow = (JobId, RolloutId, Option<PolicyVersion>);

/// Rows of the index of all jobs, in its order, at most `limit`, after `after`: for walks that take a few at a time.
///
/// # Errors
/// As [`Store::get`].
pub fn page(store: &dyn Store, after: Option<(JobId, RolloutId)>, limit: usize) -> Result<Vec<IndexRow>, StoreError> {
    let from = after.map_or_else(Vec::new, |(job, id)| successor(&job_rollout_key(job, id)));
    let rows = store.scan(Family::RolloutsByJob, &from, None, limit)?;
    rows.into_iter()
        .map(|(key, _)| {
            let (job, id) = split_job_rollout_key(&key)
                .ok_or_else(|| StoreError::corrupt(Family::RolloutsByJob, &key, "not a job and a rollout"))?;
            Ok((job, id, is_consumed(store, id)?))
        })
        .collect()
}

/// Deletes rollouts of `job` and their index rows. The caller knows that a committed step consumed them (I4). The
/// records that the audit needs stay: the acknowledgement, and the step that consumed them.
///
/// # Errors
/// As [`Store::write`]; then none is deleted.
pub fn delete_rollouts(store: &dyn Store, rollouts: &[(JobId, RolloutId)]) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    for (job, id) in rollouts {
        by_use::delete_rows(store, &mut batch, *job, *id)?;
        batch.delete(Family::Rollouts, id.0);
    }
    store.write(batch, Durability::Buffered)
}

/// Deletes rollouts that no step consumed. The caller knows that none can count any more (I4). The records that the audit
/// needs stay: the acknowledgement, and the reason of the deletion.
///
/// # Errors
/// As [`Store::write`]; then none is deleted.
pub fn delete_left_over(store: &dyn Store, rollouts: &[(JobId, RolloutId)]) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    for (job, id) in rollouts {
        note_left_over(&mut batch, *id);
        by_use::delete_rows(store, &mut batch, *job, *id)?;
        batch.delete(Family::Rollouts, id.0);
    }
    store.write(batch, Durability::Buffered)
}

fn list(
    store: &dyn Store,
    job: JobId,
    after: Option<RolloutId>,
    limit: usize,
    keep: impl Fn(RolloutId) -> Result<bool, StoreError>,
) -> Result<Vec<RolloutId>, StoreError> {
    let end = prefix_end(&job.0);
    let mut from = after.map_or_else(|| job.0.to_vec(), |id| successor(&job_rollout_key(job, id)));
    let mut ids = Vec::new();
    while ids.len() < limit {
        let page = store.scan(Family::RolloutsByJob, &from, end.as_deref(), PAGE)?;
        let Some((last, _)) = page.last() else { break };
        from = successor(last);
        let full = page.len() == PAGE;
        for (key, _) in page {
            let Some(id) = hash_at_end(&key).filter(|_| key.len() == 48) else {
                return Err(StoreError::corrupt(Family::RolloutsByJob, &key, "not a job and a rollout"));
            };
            if keep(id)? {
                ids.push(id);
                if ids.len() == limit {
                    return Ok(ids);
                }
            }
        }
        if !full {
            break;
        }
    }
    Ok(ids)
}
