//! The collector's work on rollouts: after a day they move into the history, from which the oldest are deleted.
//!
//! A rollout moves or goes only when this node's own log says that a committed step consumed it, and when, or that it
//! cannot count any more (I4).

use super::quota::{self, Item};
use super::{Collected, CollectorView, MaintenanceConfig};
use starling_protocol::consumed::CONSUMED_STEPS_KEPT;
use starling_protocol::control::ModelState;
use starling_protocol::rollout::{SealedRollout, read_rollout};
use starling_protocol::{JobId, ModelName, PolicyVersion, RolloutId, Timestamp};
use starling_storage::by_use::{self, RolloutUse};
use starling_storage::history::{self, Entry};
use starling_storage::{Store, StoreError, consumed, expiring, rollouts, steps};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Rows of an index of rollouts looked at in a step: about 10 ms.
const ROLLOUT_ROWS: usize = 2048;
/// Rollouts of deleted jobs that go in a step: 390,000 a minute.
const GONE_ROWS: usize = 16 * ROLLOUT_ROWS;
/// Bytes of rollouts that move into the history in a step, for which they are read: 2 TiB a day.
const MOVED_BYTES_MAX: u64 = 128 << 20;
/// Rollouts that cannot count any more are read to learn their age: so often before they are old.
const LEFT_OVER_LOOKS: u32 = 24;

type Models = [(ModelName, Arc<ModelState>)];

/// The walks over rollouts, a piece at a time. Their memory does not grow with the number of rollouts.
#[derive(Clone, Debug, Default)]
pub(super) struct Episodes {
    after: Option<(JobId, RolloutId)>,
    /// The time when each job was first seen to be over.
    over_since: BTreeMap<JobId, Timestamp>,
    /// The time when the rollouts of each job were last read, and the job whose rollouts are being read.
    looked_at: BTreeMap<JobId, Timestamp>,
    looks_at: Option<JobId>,
    /// Jobs that are gone and have no rollouts here any more, and the last rollout that was deleted of the next one.
    cleared: BTreeSet<JobId>,
    clears_after: Option<(JobId, RolloutId)>,
    /// The size of the history; `None` if it has to be counted.
    history_bytes: Option<u64>,
    /// The history has nothing older. A scan from its beginning would pass all deleted keys that are not compacted yet.
    history_from: Timestamp,
    /// Whether the history has more to delete than the last step could.
    has_excess: bool,
    /// The time since which deleted calls of users may be left in the store's files.
    pub(super) calls_expired_at: Option<Timestamp>,
}

impl Episodes {
    /// Whether all rollouts were looked at, and the next step begins anew.
    pub(super) fn has_wrapped(&self) -> bool {
        self.after.is_none() && !self.is_behind()
    }

    /// Whether rollouts are known that wait for their deletion.
    pub(super) fn is_behind(&self) -> bool {
        self.is_clearing() || self.has_excess
    }

    pub(super) fn is_clearing(&self) -> bool {
        self.clears_after.is_some()
    }

    /// Deletes rollouts of the jobs that are `gone`, whatever their age.
    pub(super) fn clear(
        &mut self,
        store: &dyn Store,
        gone: &BTreeSet<JobId>,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        self.cleared.retain(|job| gone.contains(job));
        let (resumed, mut deleted) = (self.clears_after.take(), 0);
        for job in gone.difference(&self.cleared.clone()).copied() {
            let mut after = resumed.filter(|(of, _)| *of == job).map(|(_, id)| id);
            loop {
                let ids = rollouts::list_all(store, job, after, ROLLOUT_ROWS)?;
                let Some(&last) = ids.last() else { break };
                self.history_bytes = None;
                delete(store, ids.iter().map(|id| (job, *id)), done)?;
                (after, deleted) = (Some(last), deleted + ids.len());
                if deleted >= GONE_ROWS {
                    self.clears_after = Some((job, last));
                    return Ok(());
                }
            }
            self.cleared.insert(job);
        }
        Ok(())
    }

    /// Deletes the rollouts of users' calls that have expired, whether or not a step has used them.
    pub(super) fn expire(&mut self, store: &dyn Store, now: Timestamp, done: &mut Collected) -> Result<(), StoreError> {
        if expiring::take_expired(store, now, GONE_ROWS, |rows| delete(store, rows, done))? > 0 {
            self.history_bytes = None;
            self.calls_expired_at.get_or_insert(now);
        }
        Ok(())
    }

    /// Looks at a page of the rollouts outside the history, and moves the old ones there, or deletes them if they have
    /// `expired`.
    pub(super) fn age(
        &mut self,
        store: &dyn Store,
        known: &CollectorView,
        config: &MaintenanceConfig,
        expired: Option<Timestamp>,
        done: &mut Collected,
    ) -> Result<(), StoreError> {
        let page = history::others_after(store, self.after, ROLLOUT_ROWS)?;
        self.after = page.next;
        let model_of: BTreeMap<JobId, &ModelName> =
            known.models.iter().flat_map(|(name, s)| s.jobs.iter().map(move |j| (j.job, name))).collect();
        let mut committed: BTreeMap<(&ModelName, PolicyVersion), Option<Timestamp>> = BTreeMap::new();
        let over = jobs_over(&known.models);
        self.looked_at.retain(|job, _| model_of.contains_key(job));
        self.over_since.retain(|job, _| over.contains(job));
        for job in &over {
            self.over_since.entry(*job).or_insert(known.now);
        }
        let (mut dead, mut old, mut old_bytes) = (Vec::new(), Vec::new(), 0);
        for (job, id, by) in page.rows {
            // I4: a rollout of a model whose log this node does not have stays: its deletion could lose an acknowledged
            // rollout.
            let Some(model) = model_of.get(&job).copied() else { continue };
            let at = match by {
                // It has come after the others of its job were deleted.
                _ if self.cleared.contains(&job) => {
                    dead.push((job, id));
                    continue;
                }
                Some(version) => match committed.get(&(model, version)) {
                    Some(at) => *at,
                    None => {
                        // A replica that came by a snapshot lacks the step itself. The time of a later step is taken,
                        // which deletes later and is safe.
                        let at = steps::first_from(store, model, version)?.map(|s| s.at);
                        committed.insert((model, version), at);
                        at
                    }
                },
                None if is_useless(store, &known.models, job, id)? && self.reads(job, known.now, config) => {
                    let over_since = self.over_since.get(&job).copied().unwrap_or(known.now);
                    read(store, id)?.and_then(|envelope| ended(&envelope, over_since))
                }
                None => None,
            };
            let Some(at) = at else { continue };
            if expired.is_some_and(|expired| at <= expired) {
                dead.push((job, id));
            } else if at + config.history_after <= known.now {
                let len_bytes =
                    read(store, id)?.map_or(0, |it| SealedRollout::of_stored(id, it).len_bytes_with_images());
                old.push(Entry { at, job, id, len_bytes: len_bytes as u64 });
                old_bytes += len_bytes as u64;
                if old_bytes >= MOVED_BYTES_MAX {
                    self.after = Some((job, id));
                    break;
                }
            }
        }
        if self.after.is_none() {
            self.looks_at = None;
        }
        delete(store, dead, done)?;
        self.history_from = old.iter().map(|entry| entry.at).fold(self.history_from, Timestamp::min);
        let before = self.history_bytes.take();
        history::add(store, &old)?;
        self.history_bytes = before.map(|bytes| bytes + old_bytes);
        Ok(())
    }

    /// Whether it is time to read the rollouts of `job`, which may go on for several pages.
    fn reads(&mut self, job: JobId, now: Timestamp, config: &MaintenanceConfig) -> bool {
        if self.looks_at == Some(job) {
            return true;
        }
        let is_due = self.looked_at.get(&job).is_none_or(|at| *at + config.repaired_for() / LEFT_OVER_LOOKS <= now);
        if is_due {
            self.looks_at = Some(job);
            self.looked_at.insert(job, now);
        }
        is_due
    }

    /// Deletes the oldest rollouts of the history if they have `expired` or exceed the quota, which they share with
    /// `manifests`, ascending by time. Returns for each of these whether it has to go.
    pub(super) fn trim(
        &mut self,
        store: &dyn Store,
        quota_bytes: u64,
        expired: Option<Timestamp>,
        manifests: &[Item],
        done: &mut Collected,
    ) -> Result<Vec<bool>, StoreError> {
        // The rollouts that are still to be cleared make room, so nothing else goes in their place.
        if self.is_clearing() {
            return Ok(vec![false; manifests.len()]);
        }
        let mut bytes = self.history_bytes.take().map_or_else(|| history::size_bytes(store), Ok)?;
        let oldest = history::oldest(store, self.history_from, ROLLOUT_ROWS)?;
        let items: Vec<Item> = oldest.iter().map(|it| Item { at: it.at, len_bytes: it.len_bytes }).collect();
        let sum = |items: &[Item]| items.iter().map(|item| item.len_bytes).sum::<u64>();
        if items.len() < ROLLOUT_ROWS {
            bytes = sum(&items);
        }
        let (past, rest) = items.split_at(items.partition_point(|item| Some(item.at) <= expired));
        let evicted = quota::evict(quota_bytes, bytes.saturating_sub(sum(past)), rest, manifests);
        let dead = &oldest[..past.len() + evicted.episodes];
        delete(store, dead.iter().map(|entry| (entry.job, entry.id)), done)?;
        history::forget(store, dead)?;
        self.history_bytes = Some(bytes.saturating_sub(sum(&items[..dead.len()])));
        self.history_from = dead.last().or(oldest.first()).map_or(self.history_from, |entry| entry.at);
        self.has_excess = dead.len() == ROLLOUT_ROWS;
        Ok(evicted.manifests)
    }
}

/// The envelope, unless it is missing or corrupt. A corrupt one is set aside by the reader that needs it.
fn read(store: &dyn Store, id: RolloutId) -> Result<Option<Vec<u8>>, StoreError> {
    match rollouts::get_rollout(store, id) {
        Err(StoreError::Corrupt { .. }) => Ok(None),
        read => read,
    }
}

fn delete(
    store: &dyn Store,
    rows: impl IntoIterator<Item = (JobId, RolloutId)>,
    done: &mut Collected,
) -> Result<(), StoreError> {
    let (mut trained, mut left_over) = (Vec::new(), Vec::new());
    for (job, id) in rows {
        if consumed::is_consumed(store, id)?.is_some() { &mut trained } else { &mut left_over }.push((job, id));
    }
    let Some(&(_, first)) = trained.first().or(left_over.first()) else { return Ok(()) };
    // The size only decides when space is reclaimed, so one rollout stands for all.
    let len_bytes = read(store, first)?.map_or(0, |envelope| envelope.len() as u64);
    rollouts::delete_rollouts(store, &trained)?;
    rollouts::delete_left_over(store, &left_over)?;
    let count = (trained.len() + left_over.len()) as u64;
    done.rollouts += count;
    done.database_bytes += count * len_bytes;
    Ok(())
}

/// Jobs of these models that are over: no step will use their rollouts any more.
fn jobs_over(models: &Models) -> BTreeSet<JobId> {
    let jobs = models.iter().flat_map(|(_, state)| state.jobs.iter());
    jobs.filter(|job| job.end.is_some()).map(|job| job.job).collect()
}

/// Jobs of these models whose owner has given up their results: their rollouts are deleted at once, and never repaired.
pub(super) fn jobs_gone(models: &Models) -> BTreeSet<JobId> {
    let jobs = models.iter().flat_map(|(_, state)| state.all_jobs().filter(|job| state.dropped || job.is_deleted));
    jobs.map(|job| job.job).collect()
}

/// Whether an unconsumed rollout cannot count any more: its job or its evaluation is over, or it is far too stale.
pub(super) fn is_useless(store: &dyn Store, models: &Models, job: JobId, id: RolloutId) -> Result<bool, StoreError> {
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

/// The time from which the age of a useless rollout counts. All holders come to the same answer, so that none restores
/// what another deletes. An episode that claims to end later than its job did goes with the job: its gateway's clock may
/// be wrong, or say that the disk is never to be free again.
pub(super) fn ended(envelope: &[u8], over_since: Timestamp) -> Option<Timestamp> {
    read_rollout(envelope).ok().map(|rollout| rollout.ended.min(over_since))
}
