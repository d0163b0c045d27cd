//! `POST /jobs/episodes`: a job's episodes a page at a time, so that an export's memory does not grow with their number.

use super::trained::set_trained_reward;
use crate::error::AdminError;
use crate::node::Node;
use starling_api::types::episode_export::{
    EpisodeColumns, EpisodeCursor, EpisodePage, EpisodePageRequest, ExportedEpisode,
};
use starling_api::types::rollouts::group_name;
use starling_core::runtime::blocking;
use starling_gateway::Backend;
use starling_gateway::text::ChatFormat;
use starling_protocol::assignment::Purpose;
use starling_protocol::control::JobState;
use starling_protocol::rollout::{Rollout, VerifiedRollout};
use starling_protocol::step::StepCommitted;
use starling_protocol::{JobId, NodeId, PolicyVersion, RolloutId};
use starling_storage::{StoreError, consumed, steps};

/// A rollout has at most 4 MiB.
const PAGE_LEN: u32 = 32;

/// The rollouts of a page.
struct PageIds {
    ids: Vec<RolloutId>,
    /// The step that took them, with its number in the job.
    step: Option<(u64, StepCommitted)>,
    next: Option<EpisodeCursor>,
}

pub(super) async fn page(node: Node, request: EpisodePageRequest) -> Result<EpisodePage, AdminError> {
    let EpisodePageRequest { job, cursor, mut unreachable } = request;
    let job = job_state(&node, job)?;
    let format = Backend::chat_format(&*node.backend, &job.spec.model).await.map_err(AdminError::failed)?;
    let mut asked = node.core.invited().holders();
    asked.retain(|holder| !unreachable.contains(holder) && node.core.invited().has_for(&job.spec.model, *holder));
    let mut answering = asked.clone();
    let PageIds { ids, step, next } = match cursor {
        None => of_step(&node, &job, 1, PolicyVersion(0), 0).await?,
        Some(EpisodeCursor::Step { number, version, offset }) => of_step(&node, &job, number, version, offset).await?,
        Some(EpisodeCursor::Untrained { after }) => untrained(&node, job.job, after, &mut answering).await?,
    };
    let mut found = node.core.rollouts().search(&ids, &mut answering).await;
    found.sort_by_key(|rollout| ids.iter().position(|id| *id == rollout.id));
    unreachable.extend(asked.into_iter().filter(|holder| !answering.contains(holder)));
    let missing = ids.len() - found.len();
    let export = move |VerifiedRollout { id, mut rollout, .. }| {
        if let Some((_, step)) = &step {
            set_trained_reward(&mut rollout, id, step, &job.spec);
        } else if rollout.needs_limit_reward() {
            rollout.reward = job.limit_reward(&rollout.task.set).into();
            rollout.unscored = false;
        } else if !job.spec.judging.judges.is_empty() {
            // Only a step records the judges' scores, and the agent's own reward is just a part of the job's.
            rollout.unscored = true;
        }
        exported(&format, id, &rollout, step.as_ref().map_or(0, |(number, _)| *number))
    };
    let episodes = blocking(move || found.into_iter().map(export).collect()).await.map_err(AdminError::failed)?;
    Ok(EpisodePage { episodes, missing, unreachable, next })
}

fn job_state(node: &Node, job: JobId) -> Result<JobState, AdminError> {
    let mut states = node.core.models().list().into_iter().filter_map(|known| node.core.groups().state(&known.model));
    states.find_map(|state| state.get().jobs.iter().find(|it| it.job == job).cloned()).ok_or_else(|| {
        AdminError::bad(format!(
            "this node has no record of the steps of job {job}: export it on one of its model's voters, which `starling \
             status` lists"
        ))
    })
}

/// The rollouts from `offset` on of the job's first step from `version` on.
async fn of_step(
    node: &Node,
    job: &JobState,
    number: u64,
    mut version: PolicyVersion,
    offset: usize,
) -> Result<PageIds, AdminError> {
    let store = node.core.store().clone();
    let model = job.spec.model.clone();
    let id = job.job;
    let find = move || -> Result<Option<StepCommitted>, StoreError> {
        loop {
            match steps::first_from(&*store, &model, version)? {
                Some(step) if step.job != id => version = PolicyVersion(step.version.0 + 1),
                step => return Ok(step),
            }
        }
    };
    let Some(step) = blocking(find).await.map_err(AdminError::failed)?.map_err(AdminError::failed)? else {
        return Ok(PageIds { ids: Vec::new(), step: None, next: Some(EpisodeCursor::Untrained { after: None }) });
    };
    let ids: Vec<_> = step.consumed.iter().skip(offset).take(PAGE_LEN as usize).copied().collect();
    let next = match offset + ids.len() {
        offset if offset < step.consumed.len() => EpisodeCursor::Step { number, version: step.version, offset },
        _ => EpisodeCursor::Step {
            number: number.saturating_add(1),
            version: PolicyVersion(step.version.0 + 1),
            offset: 0,
        },
    };
    Ok(PageIds { ids, step: Some((number, step)), next: Some(next) })
}

async fn untrained(
    node: &Node,
    job: JobId,
    after: Option<RolloutId>,
    holders: &mut Vec<NodeId>,
) -> Result<PageIds, AdminError> {
    let listed = node.core.rollouts().unconsumed_page(job, after, PAGE_LEN, holders).await;
    let next = listed.last().map(|last| EpisodeCursor::Untrained { after: Some(*last) });
    let mut ids = Vec::new();
    for id in listed {
        // A holder outside the model's group does not know which rollouts the steps took.
        if consumed::is_consumed(&**node.core.store(), id).map_err(AdminError::failed)?.is_none() {
            ids.push(id);
        }
    }
    Ok(PageIds { ids, step: None, next })
}

fn exported(format: &ChatFormat, id: RolloutId, rollout: &Rollout, step: u64) -> ExportedEpisode {
    let evaluation = rollout.purpose != Purpose::Train;
    let columns = EpisodeColumns {
        rollout: id,
        group: group_name(rollout),
        task_set: rollout.task.set.clone(),
        task_id: rollout.task.id.clone(),
        evaluation,
        step,
        reward: (!rollout.unscored).then(|| rollout.reward.value()),
        end: rollout.end(),
        turns: rollout.turns.len(),
        metrics: serde_json::to_string(&rollout.metrics).unwrap_or_default(),
    };
    let conversations = format.transcript(&rollout.timelines, &rollout.turns);
    ExportedEpisode { columns, conversations, rows: starling_gateway::export::rows(format, rollout) }
}
