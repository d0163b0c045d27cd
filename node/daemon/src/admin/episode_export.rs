//! `POST /jobs/episodes`: a job's episodes a page at a time, so that an export's memory does not grow with their number.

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
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::rollout::{Rollout, VerifiedRollout};
use starling_protocol::run::Run;
use starling_protocol::wire::episodes::StepBatch;
use starling_protocol::{JobId, NodeId, RolloutId};
use starling_storage::{consumed, steps};
use std::sync::Arc;

/// A rollout has at most 4 MiB.
const PAGE_LEN: u32 = 32;

/// The rollouts of a page.
struct PageIds {
    ids: Vec<RolloutId>,
    /// The step that took them, with its number in the job.
    step: Option<(u64, StepBatch)>,
    next: Option<EpisodeCursor>,
}

pub(super) async fn page(node: Node, request: EpisodePageRequest) -> Result<EpisodePage, AdminError> {
    let EpisodePageRequest { job, cursor, mut unreachable } = request;
    let state = state_with(&node, job)?;
    let run = state.run(job).ok_or_else(|| AdminError::missing(format!("job {job} was deleted")))?;
    let (jobs, origin): (Vec<JobState>, _) = (run.jobs().cloned().collect(), run.origin().filter(|_| !run.trains()));
    let model = &run.first_job().spec.model;
    let format = Backend::chat_format(&*node.backend, model).await.map_err(AdminError::failed)?;
    let mut asked = node.core.invited().holders();
    asked.retain(|holder| !unreachable.contains(holder) && node.core.invited().has_for(model, *holder));
    let mut answering = asked.clone();
    let PageIds { ids, step, next } = match cursor {
        None => of_step(&node, &run, run.first_step() + 1, 0).await?,
        Some(EpisodeCursor::Step { number, offset }) => of_step(&node, &run, number, offset).await?,
        Some(EpisodeCursor::Untrained { submission, after }) => {
            untrained(&node, &jobs, submission, after, &mut answering).await?
        }
    };
    let mut found = node.core.rollouts().search(&ids, &mut answering).await;
    found.sort_by_key(|rollout| ids.iter().position(|id| *id == rollout.id));
    unreachable.extend(asked.into_iter().filter(|holder| !answering.contains(holder)));
    let missing = ids.len() - found.len();
    let export = move |VerifiedRollout { id, mut rollout, .. }| {
        let job = jobs.iter().find(|job| job.job == rollout.job).unwrap_or(&jobs[0]);
        let evaluated = match rollout.purpose {
            Purpose::Eval { phase, .. } => origin.as_ref().map_or(job.step_of(phase), |origin| origin.step),
            Purpose::Train => 0,
        };
        if let Some((_, step)) = &step {
            step.set_reward(id, &mut rollout, &job.spec);
        } else if rollout.needs_limit_reward() {
            rollout.reward = job.limit_reward(&rollout.task.set).into();
            rollout.unscored = false;
        } else if !job.spec.judging.judges.is_empty() {
            // Only a step records the judges' scores, and the agent's own reward is just a part of the job's.
            rollout.unscored = true;
        }
        exported(&format, id, &rollout, step.as_ref().map_or(evaluated, |(number, _)| *number))
    };
    let episodes = blocking(move || found.into_iter().map(export).collect()).await.map_err(AdminError::failed)?;
    Ok(EpisodePage { episodes, missing, unreachable, next })
}

fn state_with(node: &Node, job: JobId) -> Result<Arc<ModelState>, AdminError> {
    let mut states = node.core.models().list().into_iter().filter_map(|known| node.core.groups().state(&known.model));
    states.find_map(|state| Some(state.get()).filter(|state| state.all_jobs().any(|it| it.job == job))).ok_or_else(|| {
        AdminError::bad(format!(
            "this node has no record of the steps of job {job}: export it on one of its model's voters, which `starling \
             status` lists"
        ))
    })
}

/// The rollouts from `offset` on of the run's step `number`.
async fn of_step(node: &Node, run: &Run<'_>, number: u64, offset: usize) -> Result<PageIds, AdminError> {
    let Some(version) = run.version_of(number).filter(|_| !run.is_carried()) else {
        let next = Some(EpisodeCursor::Untrained { submission: 0, after: None });
        return Ok(PageIds { ids: Vec::new(), step: None, next });
    };
    let (store, model) = (node.core.store().clone(), run.first_job().spec.model.clone());
    let step = blocking(move || steps::step(&*store, &model, version)).await.map_err(AdminError::failed)?;
    // A member that got a snapshot lacks the steps before it.
    let step = step.map_err(AdminError::failed)?.ok_or_else(|| {
        AdminError::bad(format!("this node has no record of step {number}: export on a server that took part in it"))
    })?;
    let ids: Vec<_> = step.consumed.iter().skip(offset).take(PAGE_LEN as usize).copied().collect();
    let next = match offset + ids.len() {
        offset if offset < step.consumed.len() => EpisodeCursor::Step { number, offset },
        _ => EpisodeCursor::Step { number: number.saturating_add(1), offset: 0 },
    };
    Ok(PageIds { ids, step: Some((number, step.into())), next: Some(next) })
}

/// The rollouts behind `after` that no step took, of the run's job with the index `submission`.
async fn untrained(
    node: &Node,
    jobs: &[JobState],
    submission: usize,
    after: Option<RolloutId>,
    holders: &mut Vec<NodeId>,
) -> Result<PageIds, AdminError> {
    let Some(job) = jobs.get(submission) else { return Ok(PageIds { ids: Vec::new(), step: None, next: None }) };
    let listed = node.core.rollouts().unconsumed_page(job.job, after, PAGE_LEN, holders).await;
    let next = match listed.last() {
        Some(last) => Some(EpisodeCursor::Untrained { submission, after: Some(*last) }),
        None => (submission + 1 < jobs.len())
            .then_some(EpisodeCursor::Untrained { submission: submission + 1, after: None }),
    };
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
