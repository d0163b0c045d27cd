//! The id of a store: drawn when the store is first opened, and lost with it or with some of its writes.
//!
//! Votes and acknowledged log entries are promises that only the store remembers. A node that comes back with its key
//! and another store has forgotten them. Others see that by the id, and do not count its votes in the old seat (I1).

use crate::error::StoreError;
use crate::store::{Batch, Durability, Family, Store};
use starling_protocol::StoreId;

/// Key in `Meta`.
pub(crate) const KEY: &[u8] = b"store_id";

/// The id of `store`. A store without one gets `fresh`, durably before this returns.
///
/// # Errors
/// [`StoreError::Corrupt`] when it has another length; else as [`Store::get`] and [`Store::write`].
pub fn store_id(store: &dyn Store, fresh: StoreId) -> Result<StoreId, StoreError> {
    if let Some(bytes) = store.get(Family::Meta, KEY)? {
        let id = <[u8; 16]>::try_from(bytes.as_slice());
        return id.map(StoreId).map_err(|_wrong_length| {
            StoreError::corrupt(Family::Meta, KEY, format!("a store's id of {} bytes, expected 16", bytes.len()))
        });
    }
    let mut batch = Batch::new();
    batch.put(Family::Meta, KEY, fresh.0);
    store.write(batch, Durability::Synced)?;
    Ok(fresh)
}
