//! An index of the rollouts that were made of users' calls, by the time at which they must be deleted.
//!
//! The rollout names that time itself, so a node keeps it even if it does not know the rollout's job.

use crate::error::StoreError;
use crate::schema::{job_rollout_key, split_job_rollout_key};
use crate::store::{Batch, Durability, Family, Store};
use starling_protocol::{JobId, RolloutId, Timestamp};

const PREFIX: &[u8] = b"expiring/";

fn start_of(at: Timestamp) -> Vec<u8> {
    [PREFIX, &at.0.to_be_bytes()].concat()
}

pub(crate) fn put(batch: &mut Batch, at: Timestamp, job: JobId, id: RolloutId) {
    batch.put(Family::Meta, [start_of(at), job_rollout_key(job, id).to_vec()].concat(), []);
}

/// Has `delete` remove up to `limit` rollouts that expired before `now`, and returns their number. Some may be gone already.
///
/// # Errors
/// As [`Store::write`], or those of `delete`. The call may be repeated.
pub fn take_expired(
    store: &dyn Store,
    now: Timestamp,
    limit: usize,
    delete: impl FnOnce(Vec<(JobId, RolloutId)>) -> Result<(), StoreError>,
) -> Result<usize, StoreError> {
    let rows = store.scan(Family::Meta, PREFIX, Some(&start_of(now)), limit)?;
    if !rows.is_empty() {
        let at = start_of(now).len();
        delete(rows.iter().filter_map(|(key, _)| split_job_rollout_key(key.get(at..)?)).collect())?;
        let mut batch = Batch::new();
        rows.iter().for_each(|(key, _)| batch.delete(Family::Meta, key.clone()));
        store.write(batch, Durability::Buffered)?;
    }
    Ok(rows.len())
}
