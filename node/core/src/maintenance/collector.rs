//! The collector deletes rollouts some time after a step consumed them, and chunks and files that no state names.
//!
//! A rollout goes only when this node's own log says that a committed step consumed it, and when, or that it
//! cannot count any more (I4).

use super::MaintenanceConfig;
use super::named::{Hashes, Named};
use starling_protocol::consumed::CONSUMED_STEPS_KEPT;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::CHUNK_LEN_BYTES;
use starling_protocol::manifest::Manifest;
use starling_protocol::rollout::read_rollout;
use starling_protocol::{Hash, JobId, ModelName, PolicyVersion, RolloutId, Timestamp};
use starling_storage::by_use::{self, RolloutUse};
use starling_storage::files::{self, StoredFile};
use starling_storage::images::{self, ImageUse};
use starling_storage::{Store, StoreError, blobs, rollouts, steps};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// Rows of the index of rollouts looked at in a step: about 10 ms.
const ROLLOUT_ROWS: usize = 2048;
/// Rows of the index of chunks looked at in a step: 4 GiB of chunks.
const BLOB_ROWS: usize = 4096;
/// Orphans remembered: 64 Ki × 80 bytes = 5 MiB. More are noticed when these are deleted.
const ORPHANS_MAX: usize = 1 << 16;
/// How long the weights and optimizer states of former steps are kept: another node may be fetching them.
const SUPERSEDED_KEPT: Duration = Duration::from_secs(60);
/// Deleted bytes that are worth a [`Store::reclaim`], which copies the live data in the same files.
const RECLAIM_BYTES: u64 = 256 << 20;
/// A reclaim gives back at least one part in so many of the store: it copies three times that at most.
const RECLAIM_SHARE: u64 = 4;

/// Rollouts that cannot count any more are read to learn their age: so often in the time for which they are kept.
const LEFT_OVER_LOOKS: u32 = 24;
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
    /// Whether both walks began anew: everything was looked at.
    pub wrapped: bool,
}

/// The walk over rollouts and chunks, a piece at a time.
#[derive(Clone, Debug, Default)]
pub struct Collector {
    /// Until then no rollout is deleted, unless the disk is full.
    rollouts_kept_until: Timestamp,
    rollouts_after: Option<(JobId, RolloutId)>,
    /// The time when each job was first seen to be over.
    over_since: BTreeMap<JobId, Timestamp>,
    /// The time when the rollouts of each job were last read, and the job whose rollouts are being read.
    looked_at: BTreeMap<JobId, Timestamp>,
    looks_at: Option<JobId>,
    blobs_after: Option<Hash>,
    /// Chunks that no state names.
    orphans: BTreeMap<Hash, Orphan>,
    /// Files that no state names, each with its length: one that still grows is being fetched.
    orphan_files: BTreeMap<Hash, (Orphan, u64)>,
    unreclaimed_bytes: u64,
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
        Self { rollouts_kept_until: now + config.rollouts_kept.min(KEPT_AFTER_START), ..Self::default() }
    }

    /// Looks at one page of rollouts, one of chunks, and all files. With `full`, the space is given back to the disk as soon as
    /// anything was deleted.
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
        let mut done = Collected::default();
        if full || known.now >= self.rollouts_kept_until {
            done = self.collect_rollouts(store, known, config)?;
        }
        let named = Named::find(store, known, config)?;
        let of_files = self.collect_files(store, &named.files, known, config)?;
        let of_blobs = self.collect_blobs(store, &named.chunks, known, config)?;
        (done.blobs, done.blob_bytes) = (of_blobs.blobs + of_files.blobs, of_blobs.blob_bytes + of_files.blob_bytes);
        done.wrapped = self.rollouts_after.is_none() && self.blobs_after.is_none();
        // The lengths of deleted rollouts are not read for this estimate; most have a few KiB.
        self.unreclaimed_bytes += of_blobs.blob_bytes + done.rollouts * (4 << 10);
        if (full && self.unreclaimed_bytes > 0) || self.is_worth_a_reclaim(store)? {
            self.unreclaimed_bytes = 0;
            store.reclaim()?;
        }
        Ok(done)
    }

    /// Whether a reclaim is due. It copies the remaining data, so it waits until it gives back a share of the store,
    /// unless the space is needed.
    fn is_worth_a_reclaim(&self, store: &dyn Store) -> Result<bool, StoreError> {
        if self.unreclaimed_bytes < RECLAIM_BYTES {
            return Ok(false);
        }
        let is_short = store.headroom_bytes()?.is_some_and(|left| left < self.unreclaimed_bytes);
        let database_bytes = store.size_bytes()?.saturating_sub(files::size_bytes(store)?);
        Ok(is_short || self.unreclaimed_bytes >= database_bytes / RECLAIM_SHARE)
    }

    fn collect_rollouts(
        &mut self,
        store: &dyn Store,
        known: &CollectorView,
        config: &MaintenanceConfig,
    ) -> Result<Collected, StoreError> {
        let rows = rollouts::page(store, self.rollouts_after, ROLLOUT_ROWS)?;
        self.rollouts_after = rows.last().filter(|_| rows.len() == ROLLOUT_ROWS).map(|(job, id, _)| (*job, *id));
        let model_of: BTreeMap<JobId, &ModelName> =
            known.models.iter().flat_map(|(name, s)| s.jobs.iter().map(move |j| (j.job, name))).collect();
        let mut committed: BTreeMap<(&ModelName, PolicyVersion), Option<Timestamp>> = BTreeMap::new();
        let over = jobs_over(&known.models);
        self.looked_at.retain(|job, _| model_of.contains_key(job));
        self.over_since.retain(|job, _| over.contains(job));
        for job in &over {
            self.over_since.entry(*job).or_insert(known.now);
        }
        let (mut dead, mut left_over) = (Vec::new(), Vec::new());
        for (job, id, by) in rows {
            if by.is_none()
                && is_useless(store, &known.models, job, id)?
                && self.reads(job, known.now, config.rollouts_kept)
            {
                let over_since = self.over_since.get(&job).copied().unwrap_or(known.now);
                match rollouts::get_rollout(store, id) {
                    Ok(Some(envelope)) if is_past(&envelope, over_since, known.now, config.rollouts_kept) => {
                        left_over.push((job, id))
                    }
                    // A corrupt rollout is set aside by the reader that needs it.
                    Ok(_) | Err(StoreError::Corrupt { .. }) => {}
                    Err(e) => return Err(e),
                }
            }
            // I4: a rollout that no step consumed stays, and so does one of a model whose log this node does not have:
            // its deletion could lose an acknowledged rollout.
            let (Some(version), Some(model)) = (by, model_of.get(&job).copied()) else { continue };
            let at = match committed.get(&(model, version)) {
                Some(at) => *at,
                None => {
                    // A replica that came by a snapshot lacks the step itself. The time of a later step is taken, which
                    // deletes later and is safe.
                    let at = steps::first_from(store, model, version)?.map(|s| s.at);
                    committed.insert((model, version), at);
                    at
                }
            };
            if at.is_some_and(|at| at + config.rollouts_kept <= known.now) {
                dead.push((job, id));
            }
        }
        if self.rollouts_after.is_none() {
            self.looks_at = None;
        }
        rollouts::delete_rollouts(store, &dead)?;
        rollouts::delete_left_over(store, &left_over)?;
        Ok(Collected { rollouts: (dead.len() + left_over.len()) as u64, ..Collected::default() })
    }

    /// Whether it is time to read the rollouts of `job`, which may go on for several pages.
    fn reads(&mut self, job: JobId, now: Timestamp, kept: Duration) -> bool {
        if self.looks_at == Some(job) {
            return true;
        }
        let is_due = self.looked_at.get(&job).is_none_or(|at| *at + kept / LEFT_OVER_LOOKS <= now);
        if is_due {
            self.looks_at = Some(job);
            self.looked_at.insert(job, now);
        }
        is_due
    }

    fn collect_files(
        &mut self,
        store: &dyn Store,
        Hashes { used, superseded }: &Hashes,
        known: &CollectorView,
        config: &MaintenanceConfig,
    ) -> Result<Collected, StoreError> {
        let mut done = Collected::default();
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
                done.blobs += len_bytes.div_ceil(CHUNK_LEN_BYTES as u64);
                done.blob_bytes += len_bytes;
            } else {
                self.orphan_files.insert(hash, (orphan, len_bytes));
            }
        }
        Ok(done)
    }

    fn collect_blobs(
        &mut self,
        store: &dyn Store,
        Hashes { used, superseded }: &Hashes,
        known: &CollectorView,
        config: &MaintenanceConfig,
    ) -> Result<Collected, StoreError> {
        let after = self.blobs_after;
        let rows = blobs::list_blobs(store, after, BLOB_ROWS)?;
        self.blobs_after = rows.last().filter(|_| rows.len() == BLOB_ROWS).map(|(hash, _)| *hash);
        self.forget_the_gone(after, &rows);
        let mut dead = Vec::new();
        let mut done = Collected::default();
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
                done.blob_bytes += len;
            }
        }
        done.blobs = dead.len() as u64;
        images::delete_unreferenced(store, dead)?;
        Ok(done)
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

/// Jobs of these models that are over: no step will use their rollouts any more.
fn jobs_over(models: &[(ModelName, Arc<ModelState>)]) -> BTreeSet<JobId> {
    let jobs = models.iter().flat_map(|(_, state)| &state.jobs);
    jobs.filter(|job| job.end.is_some()).map(|job| job.job).collect()
}

/// Whether an unconsumed rollout cannot count any more: its job or its evaluation is over, or it is far too stale.
pub(super) fn is_useless(
    store: &dyn Store,
    models: &[(ModelName, Arc<ModelState>)],
    job: JobId,
    id: RolloutId,
) -> Result<bool, StoreError> {
    let found =
        models.iter().find_map(|(_, state)| Some((state.version, state.jobs.iter().rfind(|it| it.job == job)?)));
    let Some((version, job)) = found else { return Ok(false) };
    if job.end.is_some() {
        return Ok(true);
    }
    Ok(by_use::use_of(store, job.job, id)?.is_some_and(|used_for| match used_for {
        RolloutUse::Training { oldest_steps } => version.steps().saturating_sub(oldest_steps) > CONSUMED_STEPS_KEPT,
        RolloutUse::Evaluation(phase) => job.evaluation(phase).is_some(),
    }))
}

/// Whether the episode of a useless rollout ended so long ago that the rollout may be deleted. All holders
/// come to the same answer, so that none restores what another deletes. An episode that claims to end later than its job
/// did goes with the job: its gateway's clock may be wrong, or say that the disk is never to be free again.
pub(super) fn is_past(envelope: &[u8], over_since: Timestamp, now: Timestamp, kept: Duration) -> bool {
    read_rollout(envelope).is_ok_and(|rollout| rollout.ended.min(over_since) + kept <= now)
}
