//! Rollouts that this node has seen as a model's leader, and that are too old for any step. The marks only save it from
//! fetching them again, so they need not be durable.

use crate::error::StoreError;
use crate::schema::{prefix_end, settled_prefix};
use crate::store::{Batch, Durability, Family, Store};
use starling_protocol::{ModelName, RolloutId};

fn key(model: &ModelName, id: RolloutId) -> Vec<u8> {
    [settled_prefix(model).as_slice(), &id.0].concat()
}

/// Marks the rollouts.
///
/// # Errors
/// As [`Store::write`].
pub fn mark(store: &dyn Store, model: &ModelName, ids: &[RolloutId]) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    for id in ids {
        batch.put(Family::Meta, key(model, *id), []);
    }
    store.write(batch, Durability::Buffered)
}

/// Whether the rollout is marked.
///
/// # Errors
/// As [`Store::get`].
pub fn is_marked(store: &dyn Store, model: &ModelName, id: RolloutId) -> Result<bool, StoreError> {
    Ok(store.get(Family::Meta, &key(model, id))?.is_some())
}

/// Removes all marks of the model.
///
/// # Errors
/// As [`Store::write`].
pub fn clear(store: &dyn Store, model: &ModelName) -> Result<(), StoreError> {
    let from = settled_prefix(model);
    let Some(to) = prefix_end(&from) else { return Ok(()) };
    // Each deleted range slows RocksDB's reads until the next compaction, even an empty one.
    if store.scan(Family::Meta, &from, Some(&to), 1)?.is_empty() {
        return Ok(());
    }
    let mut batch = Batch::new();
    batch.delete_range(Family::Meta, from, to);
    store.write(batch, Durability::Buffered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryStore;

    #[test]
    fn marks_are_cleared_for_one_model_only() {
        let store = MemoryStore::new();
        let models = ["m", "m2"].map(|name| ModelName::new(name).unwrap());
        let id = RolloutId::of(b"late");
        for model in &models {
            mark(&store, model, &[id]).unwrap();
        }
        clear(&store, &models[0]).unwrap();
        assert_eq!(models.map(|model| is_marked(&store, &model, id).unwrap()), [false, true]);
    }
}
