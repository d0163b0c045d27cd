//! Jobs that resume others: `resume = true` in a job file, and `POST /jobs/{job}/resume`.

use super::job_models::{JobModel, is_known};
use super::{stop, submit_prepared, with_leader};
use crate::admin::jobs;
use crate::admin::versions::Version;
use crate::error::AdminError;
use crate::node::Node;
use starling_api::types::jobs::{Job, ModelSource, ResumeRequest, Submission, SubmitReport};
use starling_core::NodeCore;
use starling_job::job_file::resumed_spec;
use starling_protocol::deployment::BundleStatus;
use starling_protocol::job::{JobSpec, ScheduleShape};
use starling_protocol::resume::ResumePoint;
use starling_protocol::roster::Strangers;
use starling_protocol::status::{JobStatus, ModelStatus};
use starling_protocol::words::count;
use starling_protocol::{JobId, ModelName, PolicyVersion, pin};

/// What a submission tells its user.
#[derive(Default)]
pub(super) struct Remarks {
    pub(super) notes: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Gives a submission with `resume` the stored settings of its model's last job.
pub(super) async fn resolve(node: &Node, submission: &mut Submission) -> Result<Remarks, AdminError> {
    let Some(changes) = submission.resume.take() else { return Ok(Remarks::default()) };
    let (core, model) = (&node.core, submission.spec.model.clone());
    let untrained =
        || AdminError::bad(format!("resume: expected a model with a job to resume, but {model} has had no step"));
    if !JobModel::trained(submission).exists(node).await? {
        return Err(untrained());
    }
    let status = status_of(core, &model).await?;
    check_idle(&status.jobs, None)?;
    let point = point_of(core, &model, status.version.unwrap_or_default()).await?.ok_or_else(untrained)?;
    let spec = resumed_spec(&point.source.spec, &changes, submission.spec.clone()).map_err(refused)?;
    submission.spec = JobSpec { resumes: Some(point.place()), ..spec };
    submission.chooses_learning_rate = false;
    submission.chooses_lora_targets = false;
    submission.pool_staleness_max = None;
    let mut remarks = remarks_on(&submission.spec, &point, &status);
    if submission.warm_start.take().is_some() {
        remarks.notes.push("a resumed job does not repeat its warm start, so `transcripts` is not used".into());
    }
    Ok(remarks)
}

/// `POST /jobs/{job}/resume`. All that can be refused is refused before a job is stopped or a model is created.
pub(crate) async fn resume(node: Node, id: JobId, request: ResumeRequest) -> Result<SubmitReport, AdminError> {
    let core = &node.core;
    let job = jobs::find(&node, id).await?;
    let model = &job.model;
    if job.dropped {
        return Err(AdminError::missing(format!(
            "job {} cannot be resumed, as its model {model} was dropped",
            job.name
        )));
    }
    let stored = core.job(model, id).await;
    let stored = stored.ok_or_else(|| AdminError::failed(format!("no server of {model} reports job {id}")))?;
    let mut plan = Plan::new(core, &job, &stored, &request).await?;
    Box::pin(check_teacher(&node, &stored)).await?;
    fetch_tasks(core, &stored).await?;
    match &request.fork {
        Some(fork) => plan.fork(&node, fork).await?,
        None if job.end.is_none() => {
            stop(node.clone(), id).await?;
            plan = Plan::new(core, &job, &stored, &request).await?;
        }
        None => {}
    }
    let Plan { spec, point, version } = plan;
    let mut remarks = point.map_or_else(Remarks::default, |point| remarks_on(&spec, &point, &version.status));
    if spec.resumes.is_none() {
        remarks
            .notes
            .push(format!("the job starts anew, since version {} is from before its first step", version.version));
    }
    for set in spec.tasks.iter().filter(|set| set.own.sampling.is_some() && spec.sampling != stored.sampling) {
        remarks.warnings.push(format!("sampling: the task set {:?} keeps its own settings", set.name));
    }
    if stored.strangers == Strangers::Unsaid {
        remarks
            .notes
            .push("the earlier job is of a release that trusted every node; this one trains only on invited nodes' work, unless \
             you submit its file with `resume = true` and `strangers`".into());
    }
    let has_agent = version.status.agents.bundles.iter().any(|bundle| bundle.status == BundleStatus::Current);
    if let Some(fork) = request.fork.as_ref().filter(|_| has_agent && !spec.supervised) {
        remarks.warnings.push(format!(
            "the agent that is deployed for {model} does not run for the fork; deploy it with `starling agent deploy \
             --model {fork} PATH`"
        ));
    }
    let submission = Submission::new(ModelSource::named(spec.model.clone()), spec);
    Box::pin(submit_prepared(&node, submission, request.fork.is_some(), remarks)).await
}

/// A job that is ready to go on from a version.
struct Plan<'a> {
    spec: JobSpec,
    version: Version<'a>,
    /// `None` for the version with which the run began.
    point: Option<Box<ResumePoint>>,
}

impl<'a> Plan<'a> {
    async fn new(
        core: &'a NodeCore,
        job: &'a Job,
        stored: &JobSpec,
        request: &ResumeRequest,
    ) -> Result<Self, AdminError> {
        let model = &job.model;
        let status = status_of(core, model).await?;
        let first: u64 = status.jobs.iter().take_while(|other| other.job != job.job).map(|other| other.steps).sum();
        let last = first + status.jobs.iter().find(|other| other.job == job.job).map_or(0, |own| own.steps);
        let name = match request.from.as_deref() {
            None => last.to_string(),
            Some(pin::BEST) if job.best.is_some() => pin::best_of(job.job),
            Some(name) => name.to_owned(),
        };
        let version = Version::newest_in(core, model, status)?.choose(&name)?;
        let run_start = first.saturating_sub(stored.steps_before());
        if !(run_start..=last).contains(&version.version.steps()) || !version.status.lineage.contains(version.version) {
            let got = version.version;
            return Err(AdminError::bad(format!(
                "from: expected a version of this job, {run_start} to {last}, got {got}"
            )));
        }
        if request.fork.is_none() {
            check_idle(&version.status.jobs, Some(job.job))?;
            if !version.is_newest() {
                let (got, newest) = (version.version, version.status.version.unwrap_or_default());
                return Err(AdminError::conflict(format!(
                    "fork: expected the name of a new model, got none; {model} is at version {newest} and cannot go back to {got}"
                )));
            }
        }
        let done = stored.steps_before().saturating_add(version.version.steps()) - first;
        let point = if done == 0 { None } else { point_of(core, model, version.version).await? };
        let steps = request.steps.unwrap_or(stored.planned_steps().saturating_sub(done));
        if steps == 0 {
            let planned = stored.planned_steps();
            return Err(AdminError::bad(format!(
                "steps: expected the number of further steps, got none; the job has taken {done} of its {planned}"
            )));
        }
        let frame = JobSpec { model: request.fork.as_ref().unwrap_or(model).clone(), steps, ..stored.clone() };
        let mut spec = resumed_spec(stored, &request.set, frame).map_err(refused)?;
        spec.resumes = point.as_ref().map(|point| point.place());
        // Release 0.1.0 had no such setting, and no new job trusts untrusted nodes unless its user says so.
        if spec.strangers == Strangers::Unsaid {
            spec.strangers = Strangers::Off;
        }
        if let Some(fork) = &request.fork {
            if !request.set.contains_key("name") {
                spec.name = fork.to_string();
            }
            // Only a deployer may drop the new model.
            if !spec.deployers.contains(&core.node()) {
                spec.deployers.push(core.node());
            }
        }
        super::check_spec(&spec)?;
        Ok(Self { spec, version, point })
    }

    /// Creates the model `name`, unless an interrupted attempt has.
    async fn fork(&mut self, node: &Node, name: &ModelName) -> Result<(), AdminError> {
        let core = &node.core;
        if self.point.as_ref().is_some_and(|point| !self.version.can_fork(point)) {
            let model = self.version.model;
            return Err(AdminError::conflict(format!(
                "fork: {model} stores its adapters as release 0.2.0 did; resume the job for one step without a fork first"
            )));
        }
        let is_unused_copy =
            |copy: ModelStatus| copy.jobs.is_empty() && copy.weights.as_ref() == Some(&self.version.weights);
        // After a restart, it takes a moment until the copy's group answers.
        let earlier_copy = with_leader(|| async {
            if !is_known(core, name) {
                return Ok(None);
            }
            core.status_at_group(name).await.map(Some).map_err(|error| error.to_string())
        });
        if !earlier_copy.await?.is_some_and(is_unused_copy) {
            self.version.copy(core, name).await?;
        }
        if self.point.is_some() {
            self.point = point_of(core, name, PolicyVersion(0)).await?;
            if self.point.as_ref().map(|point| point.place()) != self.spec.resumes {
                return Err(AdminError::conflict(format!(
                    "fork: expected a new name, got {name}, which is another copy"
                )));
            }
        }
        Ok(())
    }
}

fn check_idle(jobs: &[JobStatus], except: Option<JobId>) -> Result<(), AdminError> {
    match jobs.iter().find(|job| job.end.is_none() && job.of > 0 && Some(job.job) != except) {
        Some(JobStatus { name, job, .. }) => Err(AdminError::conflict(format!(
            "resume: the model's job {name} ({}) is not over; stop it first, or resume on a fork",
            job.short()
        ))),
        None => Ok(()),
    }
}

fn refused(error: anyhow::Error) -> AdminError {
    AdminError::bad(format!("{error:#}"))
}

/// This node's own replica may not have applied the last step yet.
async fn status_of(core: &NodeCore, model: &ModelName) -> Result<ModelStatus, AdminError> {
    with_leader(|| async { core.status_at_group(model).await.map_err(|error| error.to_string()) }).await
}

async fn point_of(
    core: &NodeCore,
    model: &ModelName,
    version: PolicyVersion,
) -> Result<Option<Box<ResumePoint>>, AdminError> {
    with_leader(|| async { core.resume_point(model, version).await.map_err(|error| error.to_string()) }).await
}

/// The teacher may have been dropped since the job was submitted.
async fn check_teacher(node: &Node, spec: &JobSpec) -> Result<(), AdminError> {
    let submission = Submission::new(ModelSource::named(spec.model.clone()), spec.clone());
    if let Some(teacher) = JobModel::teacher(&submission) {
        teacher.exists(node).await?;
    }
    Ok(())
}

async fn fetch_tasks(core: &NodeCore, spec: &JobSpec) -> Result<(), AdminError> {
    let sources = core.models().sources_of(&spec.model);
    for set in &spec.tasks {
        for file in std::iter::once(&set.train).chain(&set.heldout) {
            core.blobs().hold(file, &sources).await.map_err(|error| {
                AdminError::missing(format!(
                    "the task set {:?} is no longer stored; submit the job's file again with `resume = true` ({error})",
                    set.name
                ))
            })?;
        }
    }
    Ok(())
}

/// Says where `spec` goes on, and how that differs from a run that had never ended. `status` is of the resumed model.
fn remarks_on(spec: &JobSpec, point: &ResumePoint, status: &ModelStatus) -> Remarks {
    let ResumePoint { source, version, .. } = point;
    let (done, planned) = (spec.steps_before(), spec.planned_steps());
    let mut remarks = Remarks::default();
    let (name, model) = (&source.spec.name, &source.spec.model);
    remarks.notes.push(format!("it resumes job {name} from {model}@{version}, with steps {} to {planned}", done + 1));
    let (schedule, before) = (spec.trainer.schedule, &source.spec.trainer);
    let is_steered = spec.trainer.update_kl_target.is_some();
    let mut rate_factor = source.rate_factor.filter(|_| is_steered);
    if let Some(factor) = rate_factor.take_if(|_| spec.trainer.learning_rate.total_cmp(&before.learning_rate).is_ne()) {
        remarks.notes.push(format!(
            "steering starts again from the new learning rate; it had multiplied the old rate by {factor:.2}"
        ));
    }
    if schedule.shape != ScheduleShape::Constant && planned != source.spec.planned_steps() {
        let rate = spec.trainer.learning_rate * rate_factor.unwrap_or(1.0) * schedule.factor(done, planned);
        remarks.notes.push(format!(
            "the learning rate goes on at {rate:.2e}, as if {planned} steps had been planned instead of {}",
            source.spec.planned_steps()
        ));
    }
    if point.optimizer_state.is_none() {
        let nearest = crate::admin::versions::nearest_with_state(status, *version);
        let nearest = nearest.map(|kept| format!("; the nearest version with a state is {kept}")).unwrap_or_default();
        remarks
            .warnings
            .push(format!("no optimizer state of version {version} is kept, so the optimizer starts anew{nearest}"));
    } else if point.optimizer_age > 0 {
        let steps = count(point.optimizer_age, "step");
        remarks.warnings.push(format!("the optimizer goes on from its state of {steps} before version {version}"));
    }
    if spec.trainer.algorithm.needs_reference() && spec.trainer.lora.is_none() && point.reference.is_none() {
        remarks
            .warnings
            .push(format!("the run's first weights are not kept, so version {version} becomes the reference policy"));
    }
    remarks
}
