//! The chunks and files that models name, for the collector.

use super::{CollectorView, MaintenanceConfig};
use starling_protocol::Hash;
use starling_protocol::manifest::{Content, Manifest};
use starling_storage::{Store, StoreError, blobs, files, optimizer_states, steps};
use std::collections::BTreeSet;

/// Steps before the kept ones whose weights are known as superseded. A sweep comes every few seconds.
const SUPERSEDED_STEPS: u64 = 32;

/// Optimizer states of a model that are looked at in a step of the collector, oldest first.
const OPTIMIZER_STATES: usize = 256;

/// Hashes by the kind of version that names them.
#[derive(Default)]
pub(super) struct Hashes {
    /// Those that a model's state or one of its last versions names.
    pub(super) used: BTreeSet<Hash>,
    /// Those of versions before. Kept for an hour, like what may be on its way here, a hundred steps would fill any
    /// disk.
    pub(super) superseded: BTreeSet<Hash>,
}

#[derive(Default)]
pub(super) struct Named {
    /// Chunks in the database.
    pub(super) chunks: Hashes,
    pub(super) files: Hashes,
    /// Manifests that were added, with whether they are in use: steps with adapters all name the same base.
    added: BTreeSet<(Hash, bool)>,
}

impl Named {
    /// Reads what the models of `known` name, and forgets optimizer states of which nothing is left.
    pub(super) fn find(
        store: &dyn Store,
        known: &CollectorView,
        config: &MaintenanceConfig,
    ) -> Result<Self, StoreError> {
        let mut named = Self::default();
        known.superseded.iter().try_for_each(|manifest| named.add(store, manifest, false))?;
        known.in_use.iter().try_for_each(|manifest| named.add(store, manifest, true))?;
        for (model, state) in &known.models {
            let patch = state.weights_delta.iter().map(|delta| &delta.patch);
            state.needed_manifests().chain(patch).try_for_each(|manifest| named.add(store, manifest, true))?;
            let mut gone = Vec::new();
            for (version, manifest) in optimizer_states::noted(store, model, OPTIMIZER_STATES)? {
                // `known` may be a moment older than the store.
                if state.optimizer_state.as_ref().is_some_and(|(newest, _)| version < *newest) || state.dropped {
                    named.add(store, &manifest, false)?;
                    let first = manifest.chunks.first().map(|chunk| blobs::has_blob(store, *chunk)).transpose()?;
                    gone.extend(
                        (first != Some(true) && files::manifest_of(store, manifest.hash)?.is_none()).then_some(version),
                    );
                }
            }
            optimizer_states::forget(store, model, &gone)?;
            if state.dropped {
                continue;
            }
            let first = state.lineage.back(state.version, config.versions_kept);
            for step in steps::from_version(store, model, state.lineage.back(first, SUPERSEDED_STEPS))? {
                let patch = step.weights_delta.iter().map(|delta| &delta.patch);
                for manifest in std::iter::once(&step.weights).chain(&step.optimizer_state).chain(patch) {
                    named.add(store, manifest, step.version >= first)?;
                }
                if let Some(delta) = &step.weights_delta {
                    // Adapters are of no use without their base; a difference is not needed for its version.
                    let is_needed = step.version >= first && step.weights.content == Content::Adapted;
                    named.add(store, &delta.base, is_needed)?;
                }
            }
        }
        Ok(named)
    }

    fn add(&mut self, store: &dyn Store, manifest: &Manifest, is_used: bool) -> Result<(), StoreError> {
        if !self.added.insert((manifest.hash, is_used)) {
            return Ok(());
        }
        for part in files::parts_of(store, manifest)? {
            let files = if is_used { &mut self.files.used } else { &mut self.files.superseded };
            files.insert(part.hash);
            // Chunks that were copied into a file, as those in stores of former formats are, need not be kept twice.
            let needs_chunks = is_used && !files::has_file(store, &part)?;
            let chunks = if needs_chunks { &mut self.chunks.used } else { &mut self.chunks.superseded };
            chunks.extend(part.chunks);
        }
        Ok(())
    }
}
