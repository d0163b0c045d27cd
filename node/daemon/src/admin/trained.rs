//! What a step made of a rollout that it consumed, as far as this node's store says it.

use crate::node::Node;
use starling_api::types::rollouts::{JudgeScores, TrainingUse};
use starling_protocol::RolloutId;
use starling_protocol::advantage::AdvantageRule;
use starling_protocol::credit::{Credit, credits, teaches};
use starling_protocol::job::JobSpec;
use starling_protocol::judge::Scores;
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
    let masked = job.is_some_and(|job| job.spec.episode.masks(rollout));
    let mut unknown = TrainingUse { version, teaches: None, advantages: None, masked, group: Vec::new() };
    let (Some(step), Some(job)) = (step, job) else { return Ok((Some(unknown), None)) };
    let judging = &job.spec.judging;
    let judged = scores_of(&step, id).filter(|_| !rollout.needs_limit_reward()).map(|scores| JudgeScores {
        reward: judging.reward(&rollout.reward, scores),
        scores: judging.judges.iter().map(|j| j.name.clone()).zip(scores.iter().copied()).collect(),
    });
    let size = job.spec.group_size as usize;
    // Groups of callers' tasks have any size.
    let place = step.consumed.iter().position(|consumed| *consumed == id).filter(|_| !job.spec.has_callers_tasks());
    let Some(place) = place.filter(|_| size > 0) else { return Ok((Some(unknown), judged)) };
    let read = |ids: &[RolloutId]| -> Result<Option<Vec<Rollout>>, StoreError> {
        ids.iter().map(|id| trained_as(store, &step, *id, &job.spec)).collect()
    };
    unknown.group = step.consumed.chunks(size).nth(place / size).unwrap_or_default().to_vec();
    let group = read(&unknown.group)?;
    let Some(group) = group.filter(|group| group.len() == size) else { return Ok((Some(unknown), judged)) };
    let (_, rule) = rule_of(&job.spec, rollout);
    let teaches = Some(teaches(rule, &group.iter().collect::<Vec<_>>()));
    let advantages = match rule {
        AdvantageRule::Grpo | AdvantageRule::MeanOnly | AdvantageRule::LeaveOneOut | AdvantageRule::Formula(_) => {
            advantages(&job.spec, &group, place % size)
        }
        AdvantageRule::Batch | AdvantageRule::GroupMeanBatchStd => {
            read(&step.consumed)?.and_then(|batch| advantages(&job.spec, &batch, place))
        }
    };
    Ok((Some(TrainingUse { teaches, advantages, ..unknown }), judged))
}

/// The rule for a rollout's advantages, with the name of its task set if that has a rule of its own.
fn rule_of<'a>(spec: &'a JobSpec, rollout: &Rollout) -> (Option<&'a str>, &'a AdvantageRule) {
    let set = spec.tasks.iter().find(|set| set.name == rollout.task.set);
    let own = set.and_then(|set| Some((Some(set.name.as_str()), set.own.advantage.as_ref()?)));
    own.unwrap_or((None, &spec.trainer.algorithm.advantage))
}

/// The advantages of the rollout at `place` in `batch`, which consists of whole groups.
fn advantages(spec: &JobSpec, batch: &[Rollout], place: usize) -> Option<Vec<f32>> {
    let (own, size) = (batch.get(place)?, spec.group_size as usize);
    let compared = batch.chunks(size).filter(|group| rule_of(spec, &group[0]) == rule_of(spec, own));
    let groups: Vec<Vec<&Rollout>> = compared.map(|group| group.iter().collect()).collect();
    let index = groups.iter().position(|group| group.iter().all(|rollout| rollout.group == own.group))?;
    let advantages = match credits(rule_of(spec, own).1, &groups).ok()?.0.swap_remove(index) {
        None => vec![0.0],
        Some(group) => match group.into_iter().nth(place % size)? {
            Credit::Episode(advantage) => vec![advantage],
            Credit::Turns(advantages) => advantages,
        },
    };
    let scale = spec.tasks.iter().find(|set| set.name == own.task.set).map_or(1.0, |set| set.own.scale);
    Some(advantages.into_iter().map(|advantage| advantage * scale).collect())
}

fn scores_of(step: &StepCommitted, id: RolloutId) -> Option<&Scores> {
    step.scores.get(step.consumed.iter().position(|consumed| *consumed == id)?)
}

/// A rollout of this store with the reward that it trained with.
fn trained_as(
    store: &dyn Store,
    step: &StepCommitted,
    id: RolloutId,
    spec: &JobSpec,
) -> Result<Option<Rollout>, StoreError> {
    let Some(mut rollout) = rollouts::get_rollout(store, id)?.and_then(|bytes| read_rollout(&bytes).ok()) else {
        return Ok(None);
    };
    set_trained_reward(&mut rollout, id, step, spec);
    Ok(Some(rollout))
}

/// Gives a rollout the reward with which `step` trained on it.
pub(super) fn set_trained_reward(rollout: &mut Rollout, id: RolloutId, step: &StepCommitted, spec: &JobSpec) {
    if rollout.needs_limit_reward() {
        rollout.reward = step.metrics.limit_reward(rollout, &spec.episode).into();
        rollout.unscored = false;
    } else if let Some(scores) = scores_of(step, id) {
        (rollout.reward, rollout.unscored) = (spec.judging.reward(&rollout.reward, scores), false);
    }
}
