//! The bytes that were deleted from the database since its last [reclaim](Store::reclaim). They are stored, because a
//! node that scripts start and stop may never delete enough in one run to make a reclaim worth its cost.

use crate::error::StoreError;
use crate::store::{Batch, Durability, Family, Store};

const KEY: &[u8] = b"unreclaimed_bytes";

/// The number that was set last, or 0.
///
/// # Errors
/// As [`Store::get`].
pub fn bytes(store: &dyn Store) -> Result<u64, StoreError> {
    Ok(store.get(Family::Meta, KEY)?.and_then(|value| value.try_into().ok()).map_or(0, u64::from_be_bytes))
}

/// Sets the number.
///
/// # Errors
/// As [`Store::write`].
pub fn set(store: &dyn Store, bytes: u64) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    match bytes {
        0 => batch.delete(Family::Meta, KEY),
        _ => batch.put(Family::Meta, KEY, bytes.to_be_bytes()),
    }
    store.write(batch, Durability::Buffered)
}
