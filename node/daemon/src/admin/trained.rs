//! What a step made of a rollout that it consumed, as far as this node's store says it.

use crate::node::Node;
use starling_api::types::rollouts::{JudgeScores, TrainingUse};
use starling_protocol::RolloutId;
use starling_protocol::credit::teaches;
use starling_protocol::judge::{Judging, Scores};
use starling_protocol::rollout::{Rollout, read_rollout};
use starling_protocol::step::StepCommitted;
use starling_storage::{Store, StoreError, consumed, rollouts, steps};

/// Both; `None` before a step consumed the rollout, and where no judge scored it. Reads its group, so it blocks.
pub(crate) fn use_of(
    node: &Node,
    id: RolloutId,
    rollout: &Rollout,
) -> Result<(Option<TrainingUse>, Option<JudgeScores>), StoreError> {
    let store = &**node.core.store();
    let Some(version) = consumed::is_consumed(store, id)? else { return Ok((None, None)) };
    let step = steps::step(store, &rollout.model, version)?;
    let state = node.core.groups().state(&rollout.model).map(|state| state.get());
    let job = state.as_ref().and_then(|state| state.jobs.iter().find(|job| job.job == rollout.job));
    let (Some(step), Some(job)) = (step, job) else { return Ok((Some(TrainingUse { version, teaches: None }), None)) };
    let judging = &job.spec.judging;
    let judged = scores_of(&step, id).map(|scores| JudgeScores {
        reward: judging.reward(&rollout.reward, scores),
        scores: judging.judges.iter().map(|j| j.name.clone()).zip(scores.iter().copied()).collect(),
    });
    // Groups of callers' tasks have any size.
    let size = if job.spec.has_callers_tasks() { 0 } else { job.spec.group_size as usize };
    let group = step.consumed.chunks(size.max(1)).find(|group| size > 0 && group.contains(&id)).unwrap_or_default();
    let group: Vec<Rollout> =
        group.iter().map_while(|id| trained_as(store, &step, *id, judging).transpose()).collect::<Result<_, _>>()?;
    let teaches = (size > 0 && group.len() == size).then(|| teaches(&group.iter().collect::<Vec<_>>()));
    Ok((Some(TrainingUse { version, teaches }), judged))
}

fn scores_of(step: &StepCommitted, id: RolloutId) -> Option<&Scores> {
    step.scores.get(step.consumed.iter().position(|consumed| *consumed == id)?)
}

/// A rollout of this store with the reward that it trained with.
fn trained_as(
    store: &dyn Store,
    step: &StepCommitted,
    id: RolloutId,
    judging: &Judging,
) -> Result<Option<Rollout>, StoreError> {
    let Some(mut rollout) = rollouts::get_rollout(store, id)?.and_then(|bytes| read_rollout(&bytes).ok()) else {
        return Ok(None);
    };
    if let Some(scores) = scores_of(step, id) {
        rollout.reward = judging.reward(&rollout.reward, scores);
    }
    Ok(Some(rollout))
}
