//! The optimizer states that a model's log has named. Its state has only the newest one, and steps name none, so the
//! collector learns here which are superseded.

use crate::error::StoreError;
use crate::schema::optimizer_state_key;
use crate::store::{Batch, Durability, Family, Store};
use starling_protocol::codec::stored;
use starling_protocol::manifest::Manifest;
use starling_protocol::{ModelName, PolicyVersion};

/// Notes that the log of `model` has named `state`.
///
/// # Errors
/// As [`Store::write`].
pub fn note(store: &dyn Store, model: &ModelName, version: PolicyVersion, state: &Manifest) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    batch.put(Family::Meta, optimizer_state_key(model, version), stored::encode(&(version, state)));
    store.write(batch, Durability::Buffered)
}

/// The oldest `limit` states that were noted and not forgotten.
///
/// # Errors
/// [`StoreError::Corrupt`] for a row that is none; else as [`Store::get`].
pub fn noted(store: &dyn Store, model: &ModelName, limit: usize) -> Result<Vec<(PolicyVersion, Manifest)>, StoreError> {
    let [from, to] = [0, u64::MAX].map(|version| optimizer_state_key(model, PolicyVersion(version)));
    let decode = |(key, value): (Vec<u8>, Vec<u8>)| {
        stored::decode("optimizer state", &value, value.len())
            .map_err(|e| StoreError::corrupt(Family::Meta, &key, e.to_string()))
    };
    store.scan(Family::Meta, &from, Some(&to), limit)?.into_iter().map(decode).collect()
}

/// Forgets the states of these versions.
///
/// # Errors
/// As [`Store::write`].
pub fn forget(store: &dyn Store, model: &ModelName, versions: &[PolicyVersion]) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    versions.iter().for_each(|version| batch.delete(Family::Meta, optimizer_state_key(model, *version)));
    store.write(batch, Durability::Buffered)
}
