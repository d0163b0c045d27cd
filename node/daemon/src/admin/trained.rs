//! What a step made of a rollout that it consumed. Other nodes may hold the step and the rest of its group.

use crate::node::Node;
use parking_lot::Mutex;
use starling_api::types::rollouts::{JudgeScores, TrainingUse};
use starling_core::NodeCore;
use starling_protocol::advantage::AdvantageRule;
use starling_protocol::assignment::Purpose;
use starling_protocol::credit::{Credit, credits};
use starling_protocol::job::JobSpec;
use starling_protocol::rollout::{Rollout, VerifiedRollout};
use starling_protocol::wire::episodes::StepBatch;
use starling_protocol::{PolicyVersion, RolloutId};
use std::collections::BTreeMap;

/// Rollouts that are fetched at once, each of at most 4 MiB.
const PAGE_LEN: usize = 32;
/// The cache is emptied at this length. An entry has at most 16 KiB, for 4,096 turns, and usually 100 bytes.
const CACHED_MAX: usize = 4096;

/// The advantages of rollouts in the step that made a version; `None` if a rollout's group had no gradient.
type Advantages = BTreeMap<(PolicyVersion, RolloutId), Option<Vec<f32>>>;

/// An open page asks once a second, and a group's page for each episode, while each answer needs the whole group.
#[derive(Debug, Default)]
pub(crate) struct AdvantageCache(Mutex<Advantages>);

/// Both; `None` before a step consumed the rollout, and where no judge scored it.
pub(super) async fn use_of(
    node: &Node,
    id: RolloutId,
    rollout: &Rollout,
) -> (Option<TrainingUse>, Option<JudgeScores>) {
    if rollout.purpose != Purpose::Train {
        return (None, None);
    }
    let unknown = |version| TrainingUse {
        version,
        teaches: None,
        advantages: None,
        masked: rollout.masked,
        group: Vec::new(),
        reward: None,
    };
    let Some((batch, spec)) = step_of(&node.core, id, rollout).await else {
        let versions = node.core.trained(&rollout.model, vec![id]).await.ok();
        return (versions.and_then(|versions| versions[0]).map(unknown), None);
    };
    let judging = &spec.judging;
    let judged = batch.scores_of(id).filter(|_| !rollout.needs_limit_reward()).map(|scores| JudgeScores {
        reward: judging.reward(&rollout.reward, scores),
        scores: judging.judges.iter().map(|j| j.name.clone()).zip(scores.iter().copied()).collect(),
    });
    // Groups of callers' tasks have any size, so only the whole batch shows them.
    let group = batch.consumed.chunks(spec.group_size.max(1) as usize).find(|group| group.contains(&id));
    let group = group.filter(|_| !spec.groups_by_task_id()).unwrap_or_default();
    let spans_batch = matches!(rule_of(&spec, rollout).1, AdvantageRule::Batch | AdvantageRule::GroupMeanBatchStd);
    let compared = if spans_batch || group.is_empty() { &batch.consumed[..] } else { group };
    let key = (batch.version, id);
    let mut known = node.advantages.0.lock().get(&key).cloned();
    if known.is_none()
        && let Some(rollouts) = as_trained(&node.core, &batch, &spec, compared).await
        && let Some(mut computed) = advantages(&spec, batch.version, rollout, &rollouts)
    {
        known = computed.get(&key).cloned();
        let mut cached = node.advantages.0.lock();
        if cached.len() >= CACHED_MAX {
            cached.clear();
        }
        cached.append(&mut computed);
    }
    let mut trained = rollout.clone();
    batch.set_reward(id, &mut trained, &spec);
    let used = TrainingUse {
        version: batch.version,
        teaches: known.as_ref().map(Option::is_some),
        advantages: known.map(|advantages| advantages.unwrap_or_else(|| vec![0.0])),
        masked: spec.episode.masks(rollout),
        group: group.to_vec(),
        reward: trained.score(),
    };
    (Some(used), judged)
}

/// The step that consumed a rollout, with the settings of its job.
async fn step_of(core: &NodeCore, id: RolloutId, rollout: &Rollout) -> Option<(StepBatch, JobSpec)> {
    // The members would refuse the question, and report this node for it.
    if !core.invited().has_for(&rollout.model, core.node()) {
        return None;
    }
    Some((core.batch_with(&rollout.model, id).await?, core.job(&rollout.model, rollout.job).await?))
}

/// These rollouts of `batch` with the rewards that trained, and without their tokens; `None` if no node gives one of them.
async fn as_trained(
    core: &NodeCore,
    batch: &StepBatch,
    spec: &JobSpec,
    ids: &[RolloutId],
) -> Option<Vec<VerifiedRollout>> {
    let mut holders = core.invited().holders();
    holders.retain(|holder| core.invited().has_for(&spec.model, *holder));
    let mut all = Vec::new();
    for page in ids.chunks(PAGE_LEN) {
        let mut found = core.rollouts().search(page, &mut holders).await;
        for id in page {
            let mut next = found.swap_remove(found.iter().position(|it| it.id == *id)?);
            (next.rollout.timelines, next.rollout.message_log) = Default::default();
            batch.set_reward(*id, &mut next.rollout, spec);
            all.push(next);
        }
    }
    Some(all)
}

/// The rule for a rollout's advantages, with the name of its task set if that has a rule of its own.
fn rule_of<'a>(spec: &'a JobSpec, rollout: &Rollout) -> (Option<&'a str>, &'a AdvantageRule) {
    let set = spec.tasks.iter().find(|set| set.name == rollout.task.set);
    let own = set.and_then(|set| Some((Some(set.name.as_str()), set.own.advantage.as_ref()?)));
    own.unwrap_or((None, &spec.trainer.algorithm.advantage))
}

/// The advantages of those groups among `rollouts` that have the same rule as `own`.
fn advantages(
    spec: &JobSpec,
    version: PolicyVersion,
    own: &Rollout,
    rollouts: &[VerifiedRollout],
) -> Option<Advantages> {
    let mut groups: Vec<&[VerifiedRollout]> = match spec.groups_by_task_id() {
        true => rollouts.chunk_by(|a, b| a.rollout.task.id == b.rollout.task.id).collect(),
        false => rollouts.chunks(spec.group_size.max(1) as usize).collect(),
    };
    let rule = rule_of(spec, own);
    groups.retain(|group| rule_of(spec, &group[0].rollout) == rule);
    let records: Vec<Vec<&Rollout>> = groups.iter().map(|group| group.iter().map(|it| &it.rollout).collect()).collect();
    let mut all = Advantages::new();
    for (group, of_group) in groups.into_iter().zip(credits(rule.1, &records).ok()?.0) {
        let set = spec.tasks.iter().find(|set| set.name == group[0].rollout.task.set);
        let scale = set.map_or(1.0, |set| set.own.scale);
        for (place, member) in group.iter().enumerate() {
            let scaled = of_group.as_ref().map(|of_group| match &of_group[place] {
                Credit::Episode(advantage) => vec![advantage * scale],
                Credit::Turns(advantages) => advantages.iter().map(|advantage| advantage * scale).collect(),
            });
            all.insert((version, member.id), scaled);
        }
    }
    Some(all)
}
