//! Admin routes about jobs and their steps. Of models whose groups this node is not in, others tell them.

use super::versions::Version;
use crate::error::AdminError;
use crate::node::Node;
use crate::proposal;
use crate::submission::{self, capacity, with_leader};
use futures::{StreamExt, stream};
use starling_api::points::Point;
use starling_api::step_notices::{alarm, warnings};
use starling_api::types::jobs::{Job, JobDeleted, JobEntry, JobList, JobsQuery, StepList, StepsQuery, UnavailableJobs};
use starling_core::maintenance::SPACE_FREED_WITHIN;
use starling_core::models::LeaderError;
use starling_core::{NodeCore, Recency};
use starling_protocol::control::ControlEntry;
use starling_protocol::run::job_named;
use starling_protocol::status::JobStatus;
use starling_protocol::step::StepSummary;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::wire::history::RunDetails;
use starling_protocol::{JobId, ModelName, PolicyVersion};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Most groups that are asked at once.
const ASKED_MAX: usize = 32;
/// Servers that do not respond hold up a list for this long, however many models they have.
const LISTED_WITHIN: Duration = Duration::from_secs(15);
/// A job that was submitted at another server is in this server's log after a heartbeat.
const SUBMITTED_WITHIN: Duration = Duration::from_millis(1500);
/// Most jobs that a refusal names.
const NAMED_MAX: usize = 5;

/// A model with its jobs, or why no member of its group tells them.
struct ModelJobs {
    announced: ModelAnnouncement,
    jobs: Result<Vec<JobStatus>, String>,
}

impl ModelJobs {
    fn entry(&self, job: &JobStatus) -> Job {
        Job { dropped: self.announced.dropped, ..Job::new(&self.announced.model, job) }
    }

    fn entries(&self) -> Vec<JobEntry> {
        let ModelAnnouncement { model, running_run, version, .. } = self.announced.clone();
        match &self.jobs {
            Ok(jobs) => jobs.iter().map(|job| JobEntry::Known(self.entry(job))).collect(),
            Err(error) => {
                let unavailable =
                    UnavailableJobs { model, job: running_run, version, member: false, error: error.clone() };
                vec![JobEntry::Unavailable(unavailable)]
            }
        }
    }
}

/// `GET /jobs`.
pub(super) async fn query(node: &Node, query: JobsQuery) -> Result<JobList, AdminError> {
    let core = &node.core;
    if let Some(model) = query.progress_of {
        return Ok(node.job_progress.of(core, &model).await);
    }
    let mut all = match &query.named {
        Some(text) => JobList { jobs: vec![named(core, text, query.model.as_ref()).await?] },
        None => {
            let mut models = core.models().reported();
            models.retain(|it| {
                (query.dropped || !it.dropped) && query.model.as_ref().is_none_or(|model| *model == it.model)
            });
            JobList { jobs: jobs_of(core, models).await.iter().flat_map(ModelJobs::entries).collect() }
        }
    };
    for entry in &mut all.jobs {
        if let JobEntry::Known(job) = entry {
            job.shortage = capacity::shortage_of_job(core, job).await.map(Box::new);
        }
    }
    Ok(all)
}

/// The jobs of all models. Where no member of the model's group tells them, the running one without a name, and why.
pub(crate) async fn list(node: &Node) -> JobList {
    JobList { jobs: jobs_of(&node.core, node.core.models().list()).await.iter().flat_map(ModelJobs::entries).collect() }
}

/// The job that `text` means, with its script. The jobs of dropped models come last, since a new job may have the name of one.
async fn named(core: &NodeCore, text: &str, model: Option<&ModelName>) -> Result<JobEntry, AdminError> {
    let detailed = async |model: &ModelName, job: JobId| {
        let mut run = core.run(model, job, Recency::Any).await.ok()??;
        core.add_evaluations(model, &mut run.status).await.ok()?;
        Some(Job { dropped: core.models().is_dropped(model), ..Job::new(model, &run.status) })
    };
    if let Some((model, id)) = model.zip(text.parse().ok())
        && let Some(job) = detailed(model, id).await
    {
        return Ok(JobEntry::Known(job));
    }
    let begun = Instant::now();
    loop {
        let is_last_look = begun.elapsed() > SUBMITTED_WITHIN;
        let mut models = core.models().reported();
        models.retain(|it| (is_last_look || !it.dropped) && model.is_none_or(|model| *model == it.model));
        let all = jobs_of(core, models).await;
        let known = all.iter().flat_map(|of| of.jobs.iter().flatten());
        let fitting = match job_named(known.clone(), text) {
            Ok(job) => {
                let of = all.iter().find(|of| of.jobs.iter().flatten().any(|it| it.job == job.job));
                let listed = of.ok_or_else(|| AdminError::failed("the job has no model"))?.entry(job);
                let run = core.run(&listed.model, job.job, Recency::Any).await.ok().flatten();
                let script = run.and_then(|run| Job::new(&listed.model, &run.status).script);
                return Ok(JobEntry::Known(Job { script, ..listed }));
            }
            Err(fitting) => fitting,
        };
        let entries = all.iter().filter(|of| of.jobs.is_err()).flat_map(ModelJobs::entries);
        if let Some(running) = entries.into_iter().find(|it| it.id().is_some_and(|id| id.to_string() == text)) {
            return Ok(running);
        }
        if !fitting.is_empty() {
            return Err(AdminError::bad(format!("job: expected more of the id, as {text:?} fits {}", shown(fitting))));
        }
        if is_last_look {
            return Err(unknown(text, &all));
        }
        sleep(SUBMITTED_WITHIN / 8).await;
    }
}

fn shown(jobs: Vec<&JobStatus>) -> String {
    let jobs = jobs.iter().take(NAMED_MAX).map(|job| format!("{} ({})", job.name, job.job.short()));
    jobs.collect::<Vec<_>>().join(", ")
}

fn unknown(text: &str, all: &[ModelJobs]) -> AdminError {
    let mut jobs: Vec<_> = all.iter().flat_map(|of| of.jobs.iter().flatten()).collect();
    jobs.sort_by_cached_key(|job| {
        (job.of == 0, strsim::osa_distance(text, &job.name), std::cmp::Reverse(job.resumed_at))
    });
    let nearest = if jobs.is_empty() { "it knows none".into() } else { format!("the nearest are {}", shown(jobs)) };
    let silent = all.iter().find_map(|of| {
        let why = of.jobs.as_ref().err()?;
        Some(format!("; the jobs of model {} are not known here now: {why}", of.announced.model))
    });
    AdminError::missing(format!("job {text} is not known to this node; {nearest}{}", silent.unwrap_or_default()))
}

/// The job with this name or id, even if its model was dropped.
pub(crate) async fn find(core: &NodeCore, text: &str) -> Result<Job, AdminError> {
    match named(core, text, None).await? {
        JobEntry::Known(job) => Ok(job),
        JobEntry::Unavailable(it) => {
            Err(AdminError::failed(format!("no server of {} reports job {text}: {}", it.model, it.error)))
        }
    }
}

/// The model and the id of the run that `text` means, where a model's name could stand too.
pub(crate) async fn run_named(core: &NodeCore, text: &str) -> Result<(ModelName, Option<JobId>), AdminError> {
    match find(core, text).await? {
        Job { dropped: true, model, .. } => {
            Err(AdminError::missing(format!("the model {model} of job {text} was dropped")))
        }
        Job { of: 0, .. } => {
            Err(AdminError::bad(format!("expected a model or a job that trains, got the evaluation {text}")))
        }
        Job { model, job, .. } => Ok((model, Some(job))),
    }
}

/// The run of `job`, once the leader of `model` has applied all that was logged.
pub(crate) async fn latest_run(core: &NodeCore, model: &ModelName, job: JobId) -> Result<RunDetails, AdminError> {
    let run = with_leader(|| async { core.run(model, job, Recency::Latest).await.map_err(|error| error.to_string()) });
    run.await?.ok_or_else(|| AdminError::missing(format!("job {job} is not known to {model}")))
}

/// A model's original with all of its copies that the node has made by itself.
pub(crate) fn family(core: &NodeCore, model: &ModelName) -> Vec<ModelName> {
    let (original, known) = (model.original(), core.models().list().into_iter().map(|it| it.model));
    let others = known.filter(|other| other != model && other.original() == original);
    std::iter::once(model.clone()).chain(others).collect()
}

/// The name of an open job whose teacher is `model`.
pub(crate) async fn taught_by(core: &NodeCore, model: &ModelName) -> Option<String> {
    for busy in core.models().list().into_iter().filter(|it| it.running_job.is_some() && it.model != *model) {
        let own = Some(core.model_status(&busy.model)).filter(|status| status.member);
        let jobs = match own {
            Some(status) => status.jobs,
            None => core.status_at_group(&busy.model).await.map(|status| status.jobs).unwrap_or_default(),
        };
        let is_taught = |job: &JobStatus| job.settings.as_ref().is_some_and(|it| it.teacher.as_ref() == Some(model));
        if let Some(job) = jobs.into_iter().find(|job| job.end.is_none() && is_taught(job)) {
            return Some(job.name);
        }
    }
    None
}

async fn jobs_of(core: &NodeCore, mut models: Vec<ModelAnnouncement>) -> Vec<ModelJobs> {
    // Running jobs are asked for first, in case the time runs out.
    models.sort_by_key(|it| core.groups().state(&it.model).is_none() && it.running_job.is_none());
    let deadline = Instant::now() + LISTED_WITHIN;
    let of_model = async |announced: ModelAnnouncement| {
        let model = &announced.model;
        let jobs = async {
            match core.groups().state(model).is_some() || core.invited().has_for(model, core.node()) {
                true => core.jobs_of(model, Recency::Any).await.map_err(|error| error.to_string()),
                false => {
                    let mut jobs = core.status_at_group(model).await.map_err(|error| error.to_string())?.jobs;
                    for job in &mut jobs {
                        core.add_evaluations(model, job).await.map_err(|error| error.to_string())?;
                    }
                    Ok(jobs)
                }
            }
        };
        let jobs =
            timeout_at(deadline, jobs).await.unwrap_or_else(|_late| Err("its servers did not respond in time".into()));
        ModelJobs { announced, jobs }
    };
    let asked: Vec<_> = models.into_iter().map(of_model).collect();
    stream::iter(asked).buffered(ASKED_MAX).collect().await
}

/// `POST /jobs/{job}/delete`.
pub(super) async fn delete(node: Node, id: JobId) -> Result<JobDeleted, AdminError> {
    let core = &node.core;
    let Job { job, name, model, size_bytes, end, dropped, .. } = find(core, &id.to_string()).await?;
    if end.is_none() || dropped {
        let why =
            if dropped { "its model was dropped with all that the job kept" } else { "it is not over; stop it first" };
        return Err(AdminError::conflict(format!("job {name} cannot be deleted, as {why}")));
    }
    let commit = async |model: &ModelName, job| {
        proposal::commit(core, model, ControlEntry::RunDeleted { job }).await.map_err(|error| match error {
            LeaderError::Refused(_) => AdminError::conflict(error),
            _ => AdminError::failed(error),
        })
    };
    commit(&model, job).await?;
    for related in family(core, &model) {
        let jobs = core.jobs_of(&related, Recency::Any).await.unwrap_or_default();
        let is_of_run = |it: &&JobStatus| it.of == 0 && it.origin.as_ref().is_some_and(|origin| origin.job == job);
        for evaluation in jobs.iter().filter(is_of_run).filter(|it| it.end.is_some()) {
            // Another user's evaluation stays, unless an owner deletes the run.
            let _refused = commit(&related, evaluation.job).await;
        }
        // The copy would keep the version that it has evaluated last.
        if related.is_evaluation_copy() && jobs.last().is_some_and(|last| is_of_run(&last)) {
            let served = Version::of(core, model.clone(), None, None, false).await?;
            let _busy = Box::pin(submission::serve(&related, &served)).await;
        }
    }
    Ok(JobDeleted { job, name, size_bytes, freed_within_s: SPACE_FREED_WITHIN.as_secs() })
}

/// `GET /steps/MODEL`.
pub(super) async fn steps(node: Node, model: ModelName, query: StepsQuery) -> Result<StepList, AdminError> {
    let (core, from) = (&node.core, PolicyVersion(query.from));
    let (steps, jobs) = match query.job {
        Some(job) => {
            let run = core.run(&model, job, Recency::Any).await.map_err(AdminError::failed)?;
            let mut run = run.ok_or_else(|| AdminError::missing(format!("job {job} is not known to {model}")))?;
            let steps = core.steps_of(&run, from).await.map_err(AdminError::failed)?;
            if let Some(first) = steps.first().filter(|_| query.flat) {
                // Each step has at most one evaluation, and each resume one more.
                let later = usize::try_from(run.status.steps.saturating_sub(first.step)).unwrap_or(usize::MAX);
                let count = later.saturating_add(run.status.jobs.len());
                core.add_newest_evaluations(&model, &mut run.status, count).await.map_err(AdminError::failed)?;
            }
            (steps, vec![run.status])
        }
        None => {
            let steps = core.steps(&model, from).await.map_err(AdminError::failed)?;
            let needs_jobs = query.flat && !steps.is_empty();
            (steps, if needs_jobs { core.jobs_of(&model, Recency::Any).await.unwrap_or_default() } else { Vec::new() })
        }
    };
    let jobs: Vec<Job> = jobs.iter().map(|job| Job::new(&model, job)).collect();
    let job_of = |step: &StepSummary| jobs.iter().find(|job| job.job == step.job);
    let flat = steps.iter().filter(|_| query.flat);
    let flat_metrics = flat.clone().map(|step| {
        let job = job_of(step);
        let mut evaluations = job.into_iter().flat_map(|job| job.evaluations.iter().zip(&job.evaluation_metrics));
        let mut values =
            evaluations.rfind(|(it, _)| it.step == step.step).map(|(_, it)| it.clone()).unwrap_or_default();
        values.extend(Point::of_step(step, job.is_none_or(|job| job.has_kl_penalty)).values);
        values
    });
    let notices = flat.map(|step| {
        let group_size = job_of(step).and_then(|job| job.group_size);
        warnings(&step.metrics, group_size.map(u64::from)).into_iter().chain(alarm(&step.metrics)).collect()
    });
    Ok(StepList { flat_metrics: flat_metrics.collect(), notices: notices.collect(), model, steps })
}
