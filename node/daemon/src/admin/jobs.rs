//! Admin routes about jobs and their steps. Of models whose groups this node is not in, others tell them.

use crate::error::AdminError;
use crate::node::Node;
use crate::submission::capacity;
use futures::future::join_all;
use starling_api::points::Point;
use starling_api::step_notices::{alarm, warnings};
use starling_api::types::jobs::{Job, JobEntry, JobList, JobsQuery, StepList, StepsQuery, UnavailableJobs};
use starling_protocol::status::JobStatus;
use starling_protocol::{ModelName, PolicyVersion};

/// Most groups that are asked at once.
const ASKED_MAX: usize = 8;

/// `GET /jobs`.
pub(super) async fn query(node: &Node, query: JobsQuery) -> JobList {
    match query.progress_of {
        Some(model) => node.job_progress.of(&node.core, &model).await,
        None => {
            let mut all = list(node).await;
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
    let (core, mut all, mut elsewhere) = (&node.core, Vec::new(), Vec::new());
    for announced in core.models().list() {
        match core.groups().state(&announced.model) {
            Some(state) => {
                let state = state.get();
                all.extend(
                    state.jobs.iter().map(|job| JobEntry::Known(Job::new(&announced.model, &JobStatus::from(job)))),
                );
            }
            None => elsewhere.push(announced),
        }
    }
    elsewhere.sort_by_key(|announced| announced.running_job.is_none());
    let asked = elsewhere.iter().take(ASKED_MAX).map(|announced| core.status_at_group(&announced.model));
    let mut reported = join_all(asked).await.into_iter();
    for announced in &elsewhere {
        let model = &announced.model;
        let error = match reported.next() {
            Some(Ok(status)) => {
                all.extend(status.jobs.iter().map(|job| JobEntry::Known(Job::new(model, job))));
                continue;
            }
            Some(Err(error)) => error.to_string(),
            None => format!("{ASKED_MAX} other models were asked for"),
        };
        let (model, job, version) = (model.clone(), announced.running_job, announced.version);
        all.push(JobEntry::Unavailable(UnavailableJobs { model, job, version, member: false, error }));
    }
    JobList { jobs: all }
}

/// `GET /steps/MODEL`.
pub(super) async fn steps(node: Node, model: ModelName, query: StepsQuery) -> Result<StepList, AdminError> {
    let steps = node.core.steps(&model, PolicyVersion(query.from)).await.map_err(AdminError::failed)?;
    let flat_metrics = steps.iter().filter(|_| query.flat).map(|step| Point::of_step(0, step).values).collect();
    let jobs = if query.flat && !steps.is_empty() {
        node.job_progress.of(&node.core, &model).await
    } else {
        JobList::default()
    };
    let notices = steps.iter().filter(|_| query.flat).map(|step| {
        let group_size = jobs.known().find(|job| job.job == step.job).and_then(|job| job.group_size);
        warnings(&step.metrics, group_size.map(u64::from)).into_iter().chain(alarm(&step.metrics)).collect()
    });
    Ok(StepList { model, flat_metrics, notices: notices.collect(), steps })
}
