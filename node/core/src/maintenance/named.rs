//! The chunks and files that models name, for the collector.

use super::quota::Item;
use super::{CollectorView, MaintenanceConfig};
use starling_protocol::manifest::{Content, Manifest};
use starling_protocol::{Hash, ModelName, Timestamp};
use starling_storage::{Store, StoreError, blobs, files, optimizer_states, steps};
use std::collections::{BTreeMap, BTreeSet};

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
pub(super) struct Named<'a> {
    /// Chunks in the database.
    pub(super) chunks: Hashes,
    pub(super) files: Hashes,
    /// The files and chunks in use that models name, with those models.
    pub(super) by_models: BTreeMap<Hash, BTreeSet<ModelName>>,
    /// Manifests that were added, with their use: steps with adapters all name the same base.
    added: BTreeSet<(Hash, Use<'a>)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Use<'a> {
    Superseded,
    /// The node has the files open, or transfers them.
    Open,
    By(&'a ModelName),
}

impl<'a> Use<'a> {
    fn by(model: &'a ModelName, is_kept: bool) -> Self {
        if is_kept { Self::By(model) } else { Self::Superseded }
    }
}

/// What this node holds only for an optimizer state or a peak of an earlier run.
pub(super) struct OfEarlierRun<'a> {
    model: &'a ModelName,
    at: Timestamp,
    parts: Vec<Manifest>,
}

impl OfEarlierRun<'_> {
    pub(super) fn item(&self) -> Item {
        Item { at: self.at, len_bytes: self.parts.iter().map(|part| part.len_bytes).sum() }
    }
}

impl<'a> Named<'a> {
    /// Reads what the models of `known` need, and forgets optimizer states of which nothing is left. The last versions of
    /// a dropped model count once more unless it is among those `dropped_before`, so that they are all noted.
    pub(super) fn find(
        store: &dyn Store,
        known: &'a CollectorView,
        config: &MaintenanceConfig,
        dropped_before: &BTreeSet<ModelName>,
    ) -> Result<Self, StoreError> {
        let mut named = Self::default();
        known.superseded.iter().try_for_each(|manifest| named.add(store, manifest, Use::Superseded))?;
        known.in_use.iter().try_for_each(|manifest| named.add(store, manifest, Use::Open))?;
        for (model, state) in &known.models {
            let patch = state.weights_delta.iter().map(|delta| &delta.patch);
            state
                .needed_manifests()
                .chain(patch)
                .try_for_each(|manifest| named.add(store, manifest, Use::By(model)))?;
            let of_history: BTreeSet<Hash> = state.history_manifests().map(|(_, manifest)| manifest.hash).collect();
            let mut gone = Vec::new();
            for (version, manifest) in optimizer_states::noted(store, model, OPTIMIZER_STATES)? {
                if of_history.contains(&manifest.hash) {
                    gone.push(version);
                    continue;
                }
                // `known` may be a moment older than the store.
                if state.optimizer_state.as_ref().is_some_and(|(newest, _)| version < *newest) || state.dropped {
                    named.add(store, &manifest, Use::Superseded)?;
                    let first = manifest.chunks.first().map(|chunk| blobs::has_blob(store, *chunk)).transpose()?;
                    gone.extend(
                        (first != Some(true) && files::manifest_of(store, manifest.hash)?.is_none()).then_some(version),
                    );
                }
            }
            optimizer_states::forget(store, model, &gone)?;
            if dropped_before.contains(model) {
                continue;
            }
            let first = state.lineage.back(state.version, config.versions_kept);
            for step in steps::from_version(store, model, state.lineage.back(first, SUPERSEDED_STEPS))? {
                // The weights of a restart are needed only for the job that names them.
                let is_kept = step.version >= first && !step.is_restart() && !state.is_deleted(step.job);
                let patch = step.weights_delta.iter().map(|delta| &delta.patch);
                for manifest in std::iter::once(&step.weights).chain(&step.optimizer_state).chain(patch) {
                    named.add(store, manifest, Use::by(model, is_kept))?;
                }
                if let Some(delta) = &step.weights_delta {
                    // Adapters are of no use without their base; a difference is not needed for its version.
                    let is_needed = is_kept && step.weights.content == Content::Adapted;
                    named.add(store, &delta.base, Use::by(model, is_needed))?;
                }
            }
        }
        Ok(named)
    }

    /// What this node holds of `manifests` and has no other use for, oldest first. A part that several of them share
    /// belongs to the newest.
    pub(super) fn of_earlier_runs(
        &self,
        store: &dyn Store,
        mut manifests: Vec<(Timestamp, &'a ModelName, &Manifest)>,
    ) -> Result<Vec<OfEarlierRun<'a>>, StoreError> {
        manifests.sort_by_key(|(at, ..)| *at);
        let (mut held, mut seen) = (Vec::new(), BTreeSet::new());
        for (at, model, manifest) in manifests.into_iter().rev() {
            let mut parts = Vec::new();
            for part in files::parts_of(store, manifest)? {
                if !self.files.used.contains(&part.hash)
                    && seen.insert(part.hash)
                    && (files::manifest_of(store, part.hash)?.is_some() || blobs::begins_in_database(store, &part)?)
                {
                    parts.push(part);
                }
            }
            held.push(OfEarlierRun { model, at, parts });
        }
        held.reverse();
        Ok(held)
    }

    /// Adds what the quota has or has no room for.
    pub(super) fn add_earlier(
        &mut self,
        store: &dyn Store,
        of_run: OfEarlierRun<'a>,
        is_kept: bool,
    ) -> Result<(), StoreError> {
        of_run.parts.into_iter().try_for_each(|part| self.add_part(store, part, Use::by(of_run.model, is_kept)))
    }

    fn add(&mut self, store: &dyn Store, manifest: &Manifest, used: Use<'a>) -> Result<(), StoreError> {
        if !self.added.insert((manifest.hash, used)) {
            return Ok(());
        }
        files::parts_of(store, manifest)?.into_iter().try_for_each(|part| self.add_part(store, part, used))
    }

    fn add_part(&mut self, store: &dyn Store, part: Manifest, used: Use<'a>) -> Result<(), StoreError> {
        let is_used = used != Use::Superseded;
        // Chunks that were copied into a file, as those in stores of former formats are, need not be kept twice.
        let needs_chunks = is_used && !files::has_file(store, &part)?;
        if let Use::By(model) = used {
            for hash in starling_storage::named::hashes_of(store, &part)? {
                self.by_models.entry(hash).or_default().insert(model.clone());
            }
        }
        if is_used { &mut self.files.used } else { &mut self.files.superseded }.insert(part.hash);
        if needs_chunks { &mut self.chunks.used } else { &mut self.chunks.superseded }.extend(part.chunks);
        Ok(())
    }
}
