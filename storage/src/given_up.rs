//! Rollouts that may have been deleted though no step that counts consumed them: those that steps of given-up branches
//! consumed are free again, and those of jobs that are over are of no use. The audit looks here before it calls one
//! lost.

use crate::error::StoreError;
use crate::schema::{hex, successor};
use crate::store::{Batch, Family, Store};
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::StepCommitted;
use starling_protocol::{ModelName, RolloutId};

const PREFIX: &[u8] = b"given_up/";
/// End of the prefix's range: `0` is the character after the slash.
const END: &[u8] = b"given_up0";
/// Longest row, in bytes: a step's rollouts, as the log bounds them.
const ROW_LEN_BYTES_MAX: usize = 16 << 20;
const PAGE: usize = 256;

/// Adds to `batch` that `step` of `model` belongs to a branch that was given up.
pub fn note_given_up(batch: &mut Batch, model: &ModelName, step: &StepCommitted) {
    let key = [PREFIX, model.as_str().as_bytes(), b"@", hex(step.version.0.to_be_bytes()).as_bytes()].concat();
    batch.put(Family::Meta, key, encode(&step.consumed));
}

/// Adds to `batch` that the rollout is deleted since it cannot count any more.
pub(crate) fn note_left_over(batch: &mut Batch, rollout: RolloutId) {
    batch.put(Family::Meta, left_over_key(rollout), encode(&vec![rollout]));
}

/// Whether the rollout was deleted here since it could not count. Holders that do not know the job ask, and make no more
/// copies.
///
/// # Errors
/// As [`Store::get`].
pub fn is_left_over(store: &dyn Store, rollout: RolloutId) -> Result<bool, StoreError> {
    Ok(store.get(Family::Meta, &left_over_key(rollout))?.is_some())
}

/// No model's name has a colon, so no key of [`note_given_up`] is the same.
fn left_over_key(rollout: RolloutId) -> Vec<u8> {
    [PREFIX, b"left:", hex(rollout.0).as_bytes()].concat()
}

/// Every rollout that a given-up step consumed or that went with its job, in no order; once for each step.
///
/// # Errors
/// [`StoreError::Corrupt`] when a row cannot be decoded; else as [`Store::get`].
pub fn all_given_up(store: &dyn Store) -> Result<Vec<RolloutId>, StoreError> {
    let (mut all, mut from) = (Vec::new(), PREFIX.to_vec());
    loop {
        let page = store.scan(Family::Meta, &from, Some(END), PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(all) };
        from = successor(last);
        for (key, value) in page {
            let ids: Vec<RolloutId> = decode("given-up step", &value, ROW_LEN_BYTES_MAX)
                .map_err(|e| StoreError::corrupt(Family::Meta, &key, e.to_string()))?;
            all.extend(ids);
        }
    }
}
