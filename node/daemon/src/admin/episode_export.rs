//! `POST /jobs/episodes`: a job's episodes a page at a time, so that an export's memory does not grow with their number.

use super::episode_texts::{has_text, task_rows, without_long_values};
use crate::error::AdminError;
use crate::node::Node;
use parking_lot::Mutex;
use rayon::prelude::*;
use starling_api::types::episode_export::{
    EpisodeColumns, EpisodeCursor, EpisodeFilter, EpisodePage, EpisodePageRequest, ExportedEpisode, LeftOut,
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
use std::collections::{BTreeMap, BTreeSet};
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
    let EpisodePageRequest { job, cursor, mut unreachable, filter } = request;
    let state = state_with(&node, job)?;
    let run = state.run(job).ok_or_else(|| AdminError::missing(format!("job {job} was deleted")))?;
    let (jobs, origin): (Vec<JobState>, _) = (run.jobs().cloned().collect(), run.origin().filter(|_| !run.trains()));
    let model = &run.first_job().spec.model;
    let format = Backend::chat_format(&*node.backend, model).await.map_err(AdminError::failed)?;
    let mut asked = node.core.invited().holders();
    asked.retain(|holder| !unreachable.contains(holder) && node.core.invited().has_for(model, *holder));
    let mut answering = asked.clone();
    let (first, after_steps) = (run.first_step() + 1, EpisodeCursor::Untrained { submission: 0, after: None });
    let start = match filter.step {
        _ if filter.evaluation == Some(true) => after_steps,
        Some(step) if step < first => after_steps,
        step => EpisodeCursor::Step { number: step.unwrap_or(first), offset: 0 },
    };
    let PageIds { ids, step, next } = match cursor.unwrap_or(start) {
        EpisodeCursor::Step { number, .. } if filter.step.is_some_and(|step| step != number) => {
            PageIds { ids: Vec::new(), step: None, next: Some(after_steps) }
        }
        EpisodeCursor::Step { number, offset } => of_step(&node, &run, number, offset).await?,
        EpisodeCursor::Untrained { submission, after } => {
            untrained(&node, &jobs, submission, after, &mut answering).await?
        }
    };
    let mut found = node.core.rollouts().search(&ids, &mut answering).await;
    found.sort_by_key(|rollout| ids.iter().position(|id| *id == rollout.id));
    unreachable.extend(asked.into_iter().filter(|holder| !answering.contains(holder)));
    let missing = ids.len() - found.len();
    let evaluations = found.iter().filter(|it| it.rollout.purpose != Purpose::Train).count();
    let tasks = tasks_of(&node, &jobs, &found).await;
    let export = move |VerifiedRollout { id, mut rollout, .. }, left_out: &Mutex<LeftOut>| {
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
        let task = tasks.get(&set_of(&rollout)).and_then(|rows| rows.get(&rollout.task.index)).cloned();
        let columns = columns(id, &rollout, step.as_ref().map_or(evaluated, |(number, _)| *number), task);
        exported(&format, &rollout, columns, &filter, left_out)
    };
    let export_all = move || {
        let left_out = Mutex::default();
        (found.into_par_iter().filter_map(|rollout| export(rollout, &left_out)).collect(), left_out.into_inner())
    };
    let (episodes, left_out) = blocking(export_all).await.map_err(AdminError::failed)?;
    Ok(EpisodePage { episodes, missing, left_out, evaluations, unreachable, next })
}

/// A submission, one of its sets, and whether the held-out part is meant.
type SetOfJob = (JobId, String, bool);

fn set_of(rollout: &Rollout) -> SetOfJob {
    (rollout.job, rollout.task.set.clone(), rollout.purpose != Purpose::Train)
}

/// The rows of the rollouts' tasks, as far as a node has them.
async fn tasks_of(
    node: &Node,
    jobs: &[JobState],
    rollouts: &[VerifiedRollout],
) -> BTreeMap<SetOfJob, BTreeMap<u32, String>> {
    let mut wanted: BTreeMap<SetOfJob, BTreeSet<u32>> = BTreeMap::new();
    for VerifiedRollout { rollout, .. } in rollouts {
        wanted.entry(set_of(rollout)).or_default().insert(rollout.task.index);
    }
    let mut found = BTreeMap::new();
    for (set, rows) in wanted {
        let Some(job) = jobs.iter().find(|job| job.job == set.0) else { continue };
        match task_rows(node, &job.spec, (&set.1, set.2), rows, without_long_values).await {
            Ok(rows) => found.extend(rows.map(|rows| (set, rows))),
            Err(error) => tracing::debug!(%error, "an export cannot read a task set"),
        }
    }
    found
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

fn columns(id: RolloutId, rollout: &Rollout, step: u64, task: Option<String>) -> EpisodeColumns {
    EpisodeColumns {
        rollout: id,
        group: group_name(rollout),
        task_set: rollout.task.set.clone(),
        task_id: rollout.task.id.clone(),
        task,
        evaluation: rollout.purpose != Purpose::Train,
        step,
        reward: (!rollout.unscored).then(|| rollout.reward.value()),
        end: rollout.end(),
        turns: rollout.turns.len(),
        metrics: serde_json::to_string(&rollout.metrics).unwrap_or_default(),
    }
}

/// The episode with its messages, unless `filter` leaves it out.
fn exported(
    format: &ChatFormat,
    rollout: &Rollout,
    columns: EpisodeColumns,
    filter: &EpisodeFilter,
    left_out: &Mutex<LeftOut>,
) -> Option<ExportedEpisode> {
    if columns.evaluation && filter.evaluation == Some(false) {
        left_out.lock().evaluations_left_out += 1;
    } else if filter.min_reward.is_some_and(|least| columns.reward.is_none_or(|reward| reward < least)) {
        left_out.lock().below_min_reward += 1;
    } else {
        let fits = filter.evaluation.is_none_or(|evaluation| evaluation == columns.evaluation)
            && filter.step.is_none_or(|step| step == columns.step)
            && filter.max_reward.is_none_or(|most| columns.reward.is_some_and(|reward| reward <= most))
            && filter.end.is_none_or(|end| end == columns.end);
        let conversations = fits.then(|| format.transcript(&rollout.timelines, &rollout.turns));
        let wanted = |all: &Vec<_>| filter.text.as_ref().is_none_or(|text| has_text(all, &rollout.output, text));
        if let Some(conversations) = conversations.filter(wanted) {
            let rows = starling_gateway::export::rows(format, rollout);
            return Some(ExportedEpisode { columns, conversations, rows });
        }
        left_out.lock().filtered_out += 1;
    }
    None
}
