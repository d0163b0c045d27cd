//! The collector deletes the rollouts, chunks and files that nobody needs, and the history that exceeds its quota.

use super::MaintenanceConfig;
use super::episodes::{Episodes, jobs_gone};
use super::named::{Hashes, Named, OfEarlierRun};
use super::released::Released;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::CHUNK_LEN_BYTES;
use starling_protocol::manifest::Manifest;
use starling_protocol::{Hash, JobId, ModelName, Timestamp};
use starling_storage::files::{self, StoredFile};
use starling_storage::images::{self, ImageUse};
use starling_storage::{Store, StoreError, blobs, unreclaimed};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// The time within which a running node frees the disk space of a deleted run or a dropped model. It takes longer only
/// for more than 500,000 episodes, or for the time that copying a database of many GiB takes.
pub const SPACE_FREED_WITHIN: Duration = Duration::from_secs(120);

/// Rows of the index of chunks looked at in a step: 4 GiB of chunks.
const BLOB_ROWS: usize = 4096;
/// Orphans remembered: 64 Ki × 80 bytes = 5 MiB. More are noticed when these are deleted.
const ORPHANS_MAX: usize = 1 << 16;
/// How long the weights and optimizer states of former steps are kept: another node may be fetching them.
pub(super) const SUPERSEDED_KEPT: Duration = Duration::from_secs(60);
/// Deleted bytes that are worth a [`Store::reclaim`], which copies the live data in the same files.
const RECLAIM_BYTES: u64 = 256 << 20;
/// A reclaim gives back at least one part in so many of the store: it copies three times that at most.
const RECLAIM_SHARE: u64 = 4;

/// Users' calls must not stay in the store's files for as long as it takes until a reclaim is worth its cost.
const EXPIRED_CALLS_RECLAIMED_WITHIN: Duration = Duration::from_secs(86_400);

/// After a user's deletion, a reclaim is worth one part in so many.
const ORDERED_RECLAIM_SHARE: u64 = 100;
/// Beats beside [`SUPERSEDED_KEPT`] until all chunks of a user's deletion have been seen without a use, and deleted.
const ORDERED_RECLAIM_BEATS: u32 = 4;

/// Rollouts that expired while the node was off stay for so long after its start, so that its owner can still export them.
const KEPT_AFTER_START: Duration = Duration::from_secs(600);

/// The node's knowledge when it collects.
#[derive(Clone, Debug)]
pub struct CollectorView {
    /// The models whose groups it is in.
    pub models: Vec<(ModelName, Arc<ModelState>)>,
    /// Former weights of models that it serves without being in their groups.
    pub superseded: Vec<Manifest>,
    /// Files that the node has open, which no state may name yet.
    pub in_use: Vec<Manifest>,
    /// Whether `models` has every model that the node has heard of. If not, only chunks of superseded versions are
    /// certain to be orphans.
    pub complete: bool,
    /// The wall clock, as in [`starling_protocol::control::StepCommitted::at`].
    pub now: Timestamp,
}

/// Counts of one step of the collector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    pub rollouts: u64,
    pub blobs: u64,
    /// Bytes of these chunks.
    pub blob_bytes: u64,
    /// Bytes among these and the rollouts whose space only a reclaim gives back.
    pub database_bytes: u64,
    /// Whether the caller should run [`Store::reclaim`], which can take minutes.
    pub wants_reclaim: bool,
    /// Whether both walks began anew: everything was looked at.
    pub wrapped: bool,
}

impl Collected {
    pub(super) fn count_file(&mut self, len_bytes: u64) {
        self.blobs += len_bytes.div_ceil(CHUNK_LEN_BYTES as u64);
        self.blob_bytes += len_bytes;
    }

    pub(super) fn count_chunk(&mut self, len_bytes: u64) {
        self.blobs += 1;
        self.blob_bytes += len_bytes;
        self.database_bytes += len_bytes;
    }
}

/// The walk over rollouts and chunks, a piece at a time.
#[derive(Clone, Debug, Default)]
pub struct Collector {
    /// Until then no rollout is deleted for its age, unless the disk is full.
    rollouts_kept_until: Timestamp,
    episodes: Episodes,
    released: Released,
    /// The deletions as of the last step.
    seen: Deletions,
    /// The time at which the space of a user's deletion is reclaimed.
    reclaims_at: Option<Timestamp>,
    blobs_after: Option<Hash>,
    /// Chunks that no state names.
    orphans: BTreeMap<Hash, Orphan>,
    /// Files that no state names, each with its length: one that still grows is being fetched.
    orphan_files: BTreeMap<Hash, (Orphan, u64)>,
    /// `None` before it is read from the store.
    unreclaimed_bytes: Option<u64>,
}

/// What users have deleted.
#[derive(Clone, Debug, Default)]
struct Deletions {
    jobs: BTreeSet<JobId>,
    models: BTreeSet<ModelName>,
}

impl Deletions {
    fn of(models: &[(ModelName, Arc<ModelState>)]) -> Self {
        let dropped = models.iter().filter(|(_, state)| state.dropped).map(|(model, _)| model.clone());
        Self { jobs: jobs_gone(models), models: dropped.collect() }
    }

    fn has_more_than(&self, before: &Self) -> bool {
        !self.models.is_subset(&before.models) || !self.jobs.is_subset(&before.jobs)
    }
}

#[derive(Clone, Copy, Debug)]
struct Orphan {
    /// The time when the chunk was first seen without a use.
    since: Timestamp,
    /// Whether a deleted rollout or a former version had it. Where steps take a second,
    /// that version is soon too far back to be looked at.
    superseded: bool,
}

impl Orphan {
    fn is_due(&mut self, is_superseded: bool, now: Timestamp, config: &MaintenanceConfig) -> bool {
        self.superseded |= is_superseded;
        let kept = if self.superseded { SUPERSEDED_KEPT } else { Duration::MAX };
        self.since + kept.min(config.orphans_kept) <= now
    }
}

impl Collector {
    /// The collector of a node that starts at `now`.
    #[must_use]
    pub fn starting_at(now: Timestamp, config: &MaintenanceConfig) -> Self {
        let kept = config.rollouts_kept.unwrap_or_default().min(KEPT_AFTER_START);
        Self { rollouts_kept_until: now + kept, ..Self::default() }
    }

    /// Whether data waits for its deletion, so that the next step should not be put off.
    pub(super) fn is_busy(&self, models: &[(ModelName, Arc<ModelState>)]) -> bool {
        self.reclaims_at.is_some()
            || !self.released.is_empty()
            || self.episodes.is_behind()
            || Deletions::of(models).has_more_than(&self.seen)
    }

    /// Looks at one page of rollouts, one of chunks, and all files. With `full`, a reclaim is wanted as soon as
    /// anything was deleted. A full disk deletes nothing that would otherwise stay.
    ///
    /// # Errors
    /// As [`Store::write`] and [`Store::get`]; the next step goes on.
    pub fn step(
        &mut self,
        store: &dyn Store,
        known: &CollectorView,
        config: &MaintenanceConfig,
        full: bool,
    ) -> Result<Collected, StoreError> {
        let live = known.models.iter().filter(|(_, state)| !state.dropped);
        let earlier = live.flat_map(|(model, state)| state.history_manifests().map(move |(at, it)| (at, model, it)));
        self.step_with(store, known, earlier.collect(), config, full)
    }

    /// [`Self::step`] with the manifests of `earlier` runs.
    fn step_with<'a>(
        &mut self,
        store: &dyn Store,
        known: &'a CollectorView,
        earlier: Vec<(Timestamp, &'a ModelName, &Manifest)>,
        config: &MaintenanceConfig,
        full: bool,
    ) -> Result<Collected, StoreError> {
        let mut done = Collected::default();
        let before = std::mem::replace(&mut self.seen, Deletions::of(&known.models));
        if self.seen.has_more_than(&before) {
            self.reclaims_at = Some(known.now + SUPERSEDED_KEPT + config.beat * ORDERED_RECLAIM_BEATS);
        }
        let may_expire = full || known.now >= self.rollouts_kept_until;
        let expired = config.rollouts_kept.filter(|_| may_expire).map(|kept| known.now - kept);
        let mut named = Named::find(store, known, config, &(&before.models & &self.seen.models))?;
        // Some of these also write, which a full disk refuses. The others must still make room then.
        let parts = [
            self.episodes.clear(store, &self.seen.jobs, &mut done),
            self.episodes.expire(store, known.now, &mut done),
            self.episodes.age(store, known, config, expired, &mut done),
            self.keep_history(store, &mut named, earlier, config, expired, &mut done)
                .and_then(|()| self.collect_values(store, &named, known, config, &mut done)),
            self.plan_reclaim(store, known.now, full, &mut done),
        ];
        for part in parts {
            match part {
                Err(error @ StoreError::DiskFull { .. }) => tracing::debug!(%error, "a part of the collection waits"),
                other => other?,
            }
        }
        // The last versions of a model that was first seen to be dropped have only been noted.
        let has_seen_all = self.seen.models.is_subset(&before.models);
        done.wrapped = has_seen_all && self.episodes.has_wrapped() && self.blobs_after.is_none();
        Ok(done)
    }

    /// Deletes the rollouts that the history has no room for, and adds the manifests of earlier runs to `named`.
    fn keep_history<'a>(
        &mut self,
        store: &dyn Store,
        named: &mut Named<'a>,
        earlier: Vec<(Timestamp, &'a ModelName, &Manifest)>,
        config: &MaintenanceConfig,
        expired: Option<Timestamp>,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        let held = named.of_earlier_runs(store, earlier)?;
        let items: Vec<_> = held.iter().map(OfEarlierRun::item).collect();
        let evicted = match self.episodes.trim(store, config.history_quota_bytes, expired, &items, done) {
            Err(StoreError::DiskFull { .. }) => vec![false; items.len()],
            other => other?,
        };
        held.into_iter().zip(evicted).try_for_each(|(of_run, is_evicted)| named.add_earlier(store, of_run, !is_evicted))
    }

    fn collect_values(
        &mut self,
        store: &dyn Store,
        named: &Named<'_>,
        known: &CollectorView,
        config: &MaintenanceConfig,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        self.collect_files(store, &named.files, known, config, done)?;
        self.collect_blobs(store, &named.chunks, known, config, done)?;
        self.released.collect(store, named, known, config, done)
    }

    /// Decides whether a reclaim is due. It copies the remaining data, so it waits until it gives back a share of the
    /// store, unless the space is needed.
    fn plan_reclaim(
        &mut self,
        store: &dyn Store,
        now: Timestamp,
        full: bool,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        let before = self.unreclaimed_bytes.map_or_else(|| unreclaimed::bytes(store), Ok)?;
        let bytes = before + done.database_bytes;
        let is_ordered = self.reclaims_at.take_if(|at| *at <= now && !self.episodes.is_clearing()).is_some();
        let database_bytes = || Ok::<_, StoreError>(store.size_bytes()?.saturating_sub(files::size_bytes(store)?));
        let is_short = || Ok::<_, StoreError>(store.headroom_bytes()?.is_some_and(|left| left < bytes));
        done.wants_reclaim = bytes > 0
            && (full
                || self.episodes.calls_expired_at.is_some_and(|at| at + EXPIRED_CALLS_RECLAIMED_WITHIN <= now)
                || is_ordered && bytes >= database_bytes()? / ORDERED_RECLAIM_SHARE
                || bytes >= RECLAIM_BYTES && (is_short()? || bytes >= database_bytes()? / RECLAIM_SHARE));
        self.episodes.calls_expired_at.take_if(|_| done.wants_reclaim);
        let left = if done.wants_reclaim { 0 } else { bytes };
        self.unreclaimed_bytes = Some(left);
        if left == before { Ok(()) } else { unreclaimed::set(store, left) }
    }

    fn collect_files(
        &mut self,
        store: &dyn Store,
        Hashes { used, superseded }: &Hashes,
        known: &CollectorView,
        config: &MaintenanceConfig,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        let before = std::mem::take(&mut self.orphan_files);
        for StoredFile { hash, len_bytes } in files::list(store)?.into_iter().filter(|f| !used.contains(&f.hash)) {
            let seen = before.get(&hash).filter(|(_, len)| *len == len_bytes).map(|(orphan, _)| *orphan);
            let mut orphan = seen.unwrap_or(Orphan { since: known.now, superseded: false });
            let is_superseded = superseded.contains(&hash) || orphan.superseded;
            if !(known.complete || is_superseded) {
                continue;
            }
            if orphan.is_due(is_superseded, known.now, config) {
                files::delete(store, hash)?;
                done.count_file(len_bytes);
            } else {
                self.orphan_files.insert(hash, (orphan, len_bytes));
            }
        }
        Ok(())
    }

    fn collect_blobs(
        &mut self,
        store: &dyn Store,
        Hashes { used, superseded }: &Hashes,
        known: &CollectorView,
        config: &MaintenanceConfig,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        let after = self.blobs_after;
        let rows = blobs::list_blobs(store, after, BLOB_ROWS)?;
        self.blobs_after = rows.last().filter(|_| rows.len() == BLOB_ROWS).map(|(hash, _)| *hash);
        self.forget_the_gone(after, &rows);
        let mut dead = Vec::new();
        for (hash, len) in rows {
            let image_use = if used.contains(&hash) { None } else { Some(images::use_of(store, hash)?) };
            if matches!(image_use, None | Some(ImageUse::By(_))) {
                self.orphans.remove(&hash);
                continue;
            }
            let is_superseded = image_use == Some(ImageUse::Released)
                || superseded.contains(&hash)
                || self.orphans.get(&hash).is_some_and(|o| o.superseded);
            // A chunk without a use here may belong to a model that this node has not heard of: it is deleted only if
            // all models are known, or a former version had it.
            if !(known.complete || is_superseded)
                || (self.orphans.len() >= ORPHANS_MAX && !self.orphans.contains_key(&hash))
            {
                continue;
            }
            let orphan = self.orphans.entry(hash).or_insert(Orphan { since: known.now, superseded: false });
            if orphan.is_due(is_superseded, known.now, config) {
                self.orphans.remove(&hash);
                dead.push(hash);
                done.count_chunk(len);
            }
        }
        images::delete_unreferenced(store, dead)
    }

    /// Forgets orphans between `after` and the end of `rows`, the page behind it, that are not in the store any more:
    /// another task deleted them, or a write failed after its deletion.
    fn forget_the_gone(&mut self, after: Option<Hash>, rows: &[(Hash, u64)]) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let to = self.blobs_after.map_or(Bound::Unbounded, Bound::Included);
        let there: BTreeSet<Hash> = rows.iter().map(|(hash, _)| *hash).collect();
        let gone: Vec<Hash> = self.orphans.range((from, to)).map(|(h, _)| *h).filter(|h| !there.contains(h)).collect();
        for hash in gone {
            self.orphans.remove(&hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_storage::{Durability, MemoryStore, history, rollouts};

    #[test]
    fn earlier_runs_share_the_quota_with_episodes_and_what_a_model_needs_takes_none_of_it() {
        let (store, job, model) = (MemoryStore::new(), JobId([1; 16]), ModelName::new("m").unwrap());
        let [served, old, new] = [1, 2, 3].map(|byte| blobs::put_manifest_bytes(&store, &[byte; 100]).unwrap());
        let elsewhere = Manifest::of(&[4; 100]);
        let id = rollouts::put_envelopes(&store, &[(&[5; 100], job)], Durability::Synced).unwrap()[0];
        history::add(&store, &[history::Entry { at: Timestamp(3), job, id, len_bytes: 100 }]).unwrap();
        let state =
            Arc::new(ModelState { model: Some(model.clone()), weights: Some(served.clone()), ..ModelState::default() });
        let earlier = [(4, &new), (1, &served), (2, &old), (5, &elsewhere)].map(|(at, it)| (Timestamp(at), &model, it));

        let (mut collector, mut now) = (Collector::default(), Timestamp(10));
        for (history_quota_bytes, wait, held) in [
            (300, Duration::from_secs(86_400), [true, true, true, true]),
            (299, SUPERSEDED_KEPT, [true, false, true, true]),
            (100, SUPERSEDED_KEPT, [true, false, false, true]),
            (0, SUPERSEDED_KEPT, [true, false, false, false]),
        ] {
            let config = MaintenanceConfig { history_quota_bytes, ..MaintenanceConfig::default() };
            for passed in [Duration::ZERO, wait] {
                now = now + passed;
                let models = vec![(model.clone(), state.clone())];
                let known = CollectorView { models, superseded: Vec::new(), in_use: Vec::new(), complete: true, now };
                collector.step_with(&store, &known, earlier.to_vec(), &config, false).unwrap();
            }
            let has = |manifest| blobs::is_held(&store, manifest).unwrap();
            let found = [has(&served), has(&old), rollouts::has_rollout(&store, id).unwrap(), has(&new)];
            assert_eq!(found, held, "quota {history_quota_bytes}");
        }
    }
}
