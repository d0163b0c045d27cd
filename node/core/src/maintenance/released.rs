//! Files and chunks that models' states have named and name no more, as after the deletion of a run or a model.

use super::collector::SUPERSEDED_KEPT;
use super::named::Named;
use super::{Collected, CollectorView, MaintenanceConfig};
use starling_protocol::{Hash, ModelName, Timestamp};
use starling_storage::named::{self, Notes};
use starling_storage::{Store, StoreError, blobs, files, images};
use std::collections::{BTreeMap, BTreeSet};

/// The time since which each of them has waited for its deletion.
#[derive(Clone, Debug, Default)]
pub(super) struct Released(BTreeMap<Hash, Timestamp>);

impl Released {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Deletes those that have waited long enough, and notes what the states name now.
    pub(super) fn collect(
        &mut self,
        store: &dyn Store,
        named: &Named<'_>,
        known: &CollectorView,
        config: &MaintenanceConfig,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        // A node has no state of a model while it starts or changes its branch, and that model may still need its values.
        let has_state: BTreeSet<&ModelName> =
            known.models.iter().filter(|(_, state)| state.model.is_some()).map(|(model, _)| model).collect();
        let noted = named::all(store)?;
        let mut changed = Notes::new();
        let (mut waiting, mut due) = (BTreeMap::new(), BTreeSet::new());
        for hash in noted.keys().chain(named.by_models.keys().filter(|hash| !noted.contains_key(hash))) {
            let before = noted.get(hash).map_or(&[][..], Vec::as_slice);
            let unknown = before.iter().filter(|model| !has_state.contains(model));
            let models: BTreeSet<&ModelName> = named.by_models.get(hash).into_iter().flatten().chain(unknown).collect();
            if models.is_empty() {
                let since = self.0.get(hash).copied().unwrap_or(known.now);
                let is_open = named.files.used.contains(hash) || named.chunks.used.contains(hash);
                if !is_open && since + SUPERSEDED_KEPT.min(config.orphans_kept) <= known.now {
                    due.insert(*hash);
                }
                waiting.insert(*hash, since);
            } else if !models.iter().copied().eq(before) {
                changed.insert(*hash, models.into_iter().cloned().collect());
            }
        }
        self.0 = waiting;
        if !due.is_empty() {
            delete(store, &due, done)?;
            self.0.retain(|hash, _| !due.contains(hash));
        }
        changed.extend(due.into_iter().map(|hash| (hash, Vec::new())));
        named::write(store, &changed)
    }
}

fn delete(store: &dyn Store, hashes: &BTreeSet<Hash>, done: &mut Collected) -> Result<(), StoreError> {
    for file in files::list(store)?.into_iter().filter(|file| hashes.contains(&file.hash)) {
        files::delete(store, file.hash)?;
        done.count_file(file.len_bytes);
    }
    let mut chunks = Vec::new();
    for hash in hashes {
        if let Some(len_bytes) = blobs::len_in_database(store, *hash)? {
            chunks.push(*hash);
            done.count_chunk(len_bytes);
        }
    }
    images::delete_unreferenced(store, chunks)
}
