//! Admin routes about jobs and their steps. Of models whose groups this node is not in, others tell them.

use crate::error::AdminError;
use crate::node::Node;
use crate::submission::capacity;
use futures::{StreamExt, stream};
use starling_api::points::Point;
use starling_api::step_notices::{alarm, warnings};
use starling_api::types::jobs::{Job, JobEntry, JobList, JobsQuery, StepList, StepsQuery, UnavailableJobs};
use starling_core::job_statuses;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::{JobId, ModelName, PolicyVersion};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Most groups that are asked at once.
const ASKED_MAX: usize = 32;
/// Servers that do not respond hold up a list for this long, however many models they have.
const LISTED_WITHIN: Duration = Duration::from_secs(15);

/// `GET /jobs`.
pub(super) async fn query(node: &Node, query: JobsQuery) -> JobList {
    match query.progress_of {
        Some(model) => node.job_progress.of(&node.core, &model).await,
        None => {
            let mut models = node.core.models().reported();
            models.retain(|it| {
                (query.dropped || !it.dropped) && query.model.as_ref().is_none_or(|model| *model == it.model)
            });
            let mut all = list_of(node, models).await;
            for entry in &mut all.jobs {
                if let JobEntry::Known(job) = entry {
                    job.shortage = capacity::shortage_of_job(&node.core, job).await.map(Box::new);
                }
            }
            all
        }
    }
}

/// The jobs of all models. Where no member of the model's group tells them, the
/// running one without a name, and why.
pub(crate) async fn list(node: &Node) -> JobList {
    list_of(node, node.core.models().list()).await
}

/// The job with this id, even if its model was dropped.
pub(crate) async fn find(node: &Node, id: JobId) -> Result<Job, AdminError> {
    let all = list_of(node, node.core.models().reported()).await;
    let found = all.known().find(|job| job.job == id).cloned();
    found.ok_or_else(|| AdminError::missing(format!("no server that responds knows job {id}")))
}

async fn list_of(node: &Node, mut models: Vec<ModelAnnouncement>) -> JobList {
    // Running jobs are asked for first, in case the time runs out.
    models.sort_by_key(|it| node.core.groups().state(&it.model).is_none() && it.running_job.is_none());
    let deadline = Instant::now() + LISTED_WITHIN;
    let entries = stream::iter(models).map(|announced| entries_of(node, announced, deadline));
    JobList { jobs: entries.buffered(ASKED_MAX).concat().await }
}

async fn entries_of(node: &Node, announced: ModelAnnouncement, deadline: Instant) -> Vec<JobEntry> {
    let ModelAnnouncement { model, running_job, version, dropped, .. } = announced;
    let core = &node.core;
    let jobs = async {
        match core.groups().state(&model) {
            Some(state) => Ok(job_statuses(&state.get())),
            None if dropped => core.jobs_of(&model).await.map_err(|error| error.to_string()),
            None => core.status_at_group(&model).await.map(|status| status.jobs).map_err(|error| error.to_string()),
        }
    };
    match timeout_at(deadline, jobs).await.unwrap_or_else(|_late| Err("its servers did not respond in time".into())) {
        Ok(jobs) => jobs.iter().map(|job| JobEntry::Known(Job { dropped, ..Job::new(&model, job) })).collect(),
        Err(error) => {
            vec![JobEntry::Unavailable(UnavailableJobs { model, job: running_job, version, member: false, error })]
        }
    }
}

/// `GET /steps/MODEL`.
pub(super) async fn steps(node: Node, model: ModelName, query: StepsQuery) -> Result<StepList, AdminError> {
    let steps = node.core.steps(&model, PolicyVersion(query.from)).await.map_err(AdminError::failed)?;
    let jobs = if query.flat && !steps.is_empty() {
        node.job_progress.of(&node.core, &model).await
    } else {
        JobList::default()
    };
    let flat_metrics = steps.iter().filter(|_| query.flat).map(|step| {
        let job = jobs.known().find(|job| job.job == step.job);
        Point::of_step(0, step, job.is_none_or(|job| job.has_kl_penalty)).values
    });
    let notices = steps.iter().filter(|_| query.flat).map(|step| {
        let group_size = jobs.known().find(|job| job.job == step.job).and_then(|job| job.group_size);
        warnings(&step.metrics, group_size.map(u64::from)).into_iter().chain(alarm(&step.metrics)).collect()
    });
    Ok(StepList { model, flat_metrics: flat_metrics.collect(), notices: notices.collect(), steps })
}
