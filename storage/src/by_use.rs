//! An index of each job's rollouts by what they can be used for, so that a leader lists the usable ones at a cost that
//! does not grow with the job's age.
//!
//! A key in `Meta` has the job, the [`RolloutUse`] and the rollout. The rollout's row in `RolloutsByJob` has the use as
//! its value, which is empty if release 0.5.0 or a repair wrote the row. A rollout of the [history] has no use.

use crate::consumed::is_consumed;
use crate::error::StoreError;
use crate::history;
use crate::rollouts::get_rollout;
use crate::schema::{hash_at_end, job_rollout_key, prefix_end, split_job_rollout_key, successor};
use crate::store::{Batch, Durability, Family, Store};
use starling_protocol::assignment::{EvalPhase, Purpose};
use starling_protocol::rollout::{Rollout, read_rollout};
use starling_protocol::wire::UsableRollouts;
use starling_protocol::{JobId, PolicyVersion, RolloutId};
use std::collections::BTreeSet;

const PAGE: usize = 1024;

/// What a rollout can count for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutUse {
    /// A step.
    Training {
        /// The steps of the oldest version that sampled a trained token; `u64::MAX` without one, as it is never stale.
        oldest_steps: u64,
    },
    /// This evaluation.
    Evaluation(EvalPhase),
}

impl RolloutUse {
    fn of(rollout: &Rollout) -> Self {
        let leased_at = rollout.recorded.as_ref().map(|recorded| recorded.leased_at);
        let oldest = leased_at.or_else(|| rollout.timelines.trained_versions().min());
        match rollout.purpose {
            Purpose::Eval { phase, .. } => Self::Evaluation(phase),
            Purpose::Train => Self::Training { oldest_steps: oldest.map_or(u64::MAX, PolicyVersion::steps) },
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let (kind, steps) = match self {
            Self::Training { oldest_steps } => (0, oldest_steps),
            Self::Evaluation(EvalPhase::Start) => (1, 0),
            Self::Evaluation(EvalPhase::Step(steps)) => (2, steps),
            Self::Evaluation(EvalPhase::End) => (3, 0),
        };
        [&[kind][..], &steps.to_be_bytes()].concat()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (kind, steps) = bytes.split_first()?;
        let steps = u64::from_be_bytes(steps.try_into().ok()?);
        match kind {
            0 => Some(Self::Training { oldest_steps: steps }),
            1 => Some(Self::Evaluation(EvalPhase::Start)),
            2 => Some(Self::Evaluation(EvalPhase::Step(steps))),
            3 => Some(Self::Evaluation(EvalPhase::End)),
            _ => None,
        }
    }

    fn prefix(self, job: JobId) -> Vec<u8> {
        [&b"by_use/"[..], &job.0, &self.to_bytes()].concat()
    }

    fn key(self, job: JobId, id: RolloutId) -> Vec<u8> {
        [&self.prefix(job)[..], &id.0].concat()
    }
}

/// Adds a rollout's rows of the indexes to `batch`.
pub(crate) fn put_rows(batch: &mut Batch, job: JobId, id: RolloutId, envelope: &[u8]) {
    let rollout = read_rollout(envelope).ok();
    let used_for = rollout.as_ref().map(RolloutUse::of);
    if let Some(recorded) = rollout.and_then(|rollout| rollout.recorded) {
        crate::expiring::put(batch, recorded.expires, job, id);
    }
    batch.put(Family::RolloutsByJob, job_rollout_key(job, id), used_for.map(RolloutUse::to_bytes).unwrap_or_default());
    if let Some(used_for) = used_for {
        batch.put(Family::Meta, used_for.key(job, id), []);
    }
}

/// Adds the deletion of these rows, or of those in the history, to `batch`.
pub(crate) fn delete_rows(store: &dyn Store, batch: &mut Batch, job: JobId, id: RolloutId) -> Result<(), StoreError> {
    let row = store.get(Family::RolloutsByJob, &job_rollout_key(job, id))?.unwrap_or_default();
    let by_use = RolloutUse::from_bytes(&row).map(|used_for| used_for.key(job, id));
    if let Some(key) = by_use.or_else(|| history::key_of_row(job, id, &row)) {
        batch.delete(Family::Meta, key);
    }
    batch.delete(Family::RolloutsByJob, job_rollout_key(job, id));
    Ok(())
}

/// The use of a rollout that is here and in the index.
///
/// # Errors
/// As [`Store::get`].
pub fn use_of(store: &dyn Store, job: JobId, id: RolloutId) -> Result<Option<RolloutUse>, StoreError> {
    Ok(store.get(Family::RolloutsByJob, &job_rollout_key(job, id))?.and_then(|value| RolloutUse::from_bytes(&value)))
}

/// Adds the unconsumed rollouts that the index lacks. Nothing may delete rollouts meanwhile.
///
/// # Errors
/// As [`Store::write`]. The call may be repeated.
pub fn complete(store: &dyn Store) -> Result<(), StoreError> {
    let mut from = Vec::new();
    loop {
        let page = store.scan(Family::RolloutsByJob, &from, None, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        from = successor(last);
        let mut batch = Batch::new();
        let missing = page.iter().filter(|(_, value)| value.is_empty());
        for (job, id) in missing.filter_map(|(key, _)| split_job_rollout_key(key)) {
            if is_consumed(store, id)?.is_some() {
                continue;
            }
            match get_rollout(store, id) {
                Ok(Some(envelope)) => put_rows(&mut batch, job, id, &envelope),
                // The copy that replaces it is indexed when it is stored.
                Ok(None) | Err(StoreError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if !batch.ops().is_empty() {
            store.write(batch, Durability::Buffered)?;
        }
    }
}

/// As [`crate::rollouts::list_unconsumed`], but it reads and returns only the `usable` rollouts.
///
/// # Errors
/// As [`Store::get`].
pub fn list_usable(
    store: &dyn Store,
    job: JobId,
    usable: UsableRollouts,
    after: Option<RolloutId>,
    limit: usize,
) -> Result<Vec<RolloutId>, StoreError> {
    let fresh = [usable.oldest_steps, u64::MAX].map(|oldest_steps| RolloutUse::Training { oldest_steps });
    let evaluated = usable.evaluation.map(|phase| [RolloutUse::Evaluation(phase); 2]);
    let mut ids = BTreeSet::new();
    for [first, last] in evaluated.into_iter().chain([fresh]) {
        let (mut from, end) = (first.prefix(job), prefix_end(&last.prefix(job)));
        loop {
            let page = store.scan(Family::Meta, &from, end.as_deref(), PAGE)?;
            let Some((key, _)) = page.last() else { break };
            from = successor(key);
            for id in page.iter().filter_map(|(key, _)| hash_at_end(key)).filter(|id| Some(*id) > after) {
                // Release 0.5.0 and repairs delete rollouts without their keys here.
                if is_consumed(store, id)?.is_none() && use_of(store, job, id)?.is_some() {
                    ids.insert(id);
                }
                if ids.len() > limit {
                    ids.pop_last();
                }
            }
        }
    }
    Ok(ids.into_iter().collect())
}
