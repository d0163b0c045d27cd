//! Resumes. `job resume`, `resume = true` and the Python package all send a run and the keys that change.

use super::Remarks;
use super::start::ModelChoice;
use crate::admin::jobs::{self, latest_run};
use crate::admin::versions::Version;
use crate::error::AdminError;
use crate::node::Node;
use starling_api::types::jobs::{ModelSource, ResumeRequest, Submission};
use starling_core::{NodeCore, Recency};
use starling_job::job_file::{differences, resumed_spec};
use starling_protocol::deployment::BundleStatus;
use starling_protocol::job::{JobSpec, ScheduleShape};
use starling_protocol::resume::{ResumePoint, Resumed};
use starling_protocol::run::{Start, StartPoint, StepProgress, job_named};
use starling_protocol::script::Clients;
use starling_protocol::wire::history::RunDetails;
use starling_protocol::words::count;
use starling_protocol::{JobId, ModelName};
use std::collections::BTreeMap;

/// A resume that can be submitted.
pub(super) struct Resume {
    /// `None` for a copy that has not trained itself.
    run: Option<RunDetails>,
    /// The settings that the resume changes.
    stored: JobSpec,
    version: Version,
    request: ResumeRequest,
    /// Whether the run goes on under its id. A fork, and a job from an earlier step, are new runs.
    continues: bool,
}

impl Resume {
    /// Gives `s` the stored settings of the run of `job`, or else of the one that its file means.
    pub(super) async fn plan(
        node: &Node,
        s: &mut Submission,
        request: ResumeRequest,
        job: Option<JobId>,
    ) -> Result<Self, AdminError> {
        let (core, is_file) = (&node.core, job.is_none());
        let (model, job) = match job {
            Some(job) => (s.spec.model.clone(), Some(job)),
            None => run_of_file(node, s, &request).await?,
        };
        let run = match job {
            Some(job) => Some(latest_run(core, &model, job).await?),
            None => None,
        };
        if let Some(run) = run.as_ref().filter(|run| run.status.of == 0) {
            let origin = run.status.origin.as_ref().map(|it| format!(" of job {}", it.job.short())).unwrap_or_default();
            return Err(AdminError::bad(format!("resume: expected a job that trains, got an evaluation{origin}")));
        }
        let version = match &run {
            Some(run) if run.status.versions.is_none() && request.from.is_none() => {
                Version::of(core, model.clone(), None, None, false).await?
            }
            _ => Version::of(core, model.clone(), job, request.from.as_deref(), true).await?,
        };
        let stored = run.as_ref().map(|run| &run.spec).or(version.found.point.as_ref().map(|it| &it.source.spec));
        let untrained =
            || AdminError::bad(format!("resume: expected a model with a job to resume, but {model} has had none"));
        let stored = stored.ok_or_else(untrained)?.clone();
        let is_last = |run: &RunDetails| request.from.is_none() || version.step() == Some(run.status.steps);
        let continues =
            request.fork.is_none() && run.as_ref().is_some_and(|run| is_last(run) && run.carried_steps.is_none());
        if !continues && run.as_ref().is_some_and(|run| run.status.versions.is_none()) {
            return Err(AdminError::conflict(format!(
                "job {} has not begun, so it has no version to go on from",
                stored.name
            )));
        }
        let spec = resumed_spec(&stored, &request.set, is_file.then_some(&s.spec));
        s.spec = JobSpec { model: model.clone(), ..spec.map_err(|error| AdminError::bad(format!("{error:#}")))? };
        if let Some(fork) = &request.fork {
            check_fork(core, &version, fork).await?;
            crate::admin::promotion::check_only_job(core, &s.spec, fork)?;
            if !request.set.contains_key("name") {
                s.spec.name = fork.to_string();
            }
        } else {
            super::start::check_not_teaching(core, &model).await?;
        }
        let has_other_code =
            s.spec.clients == Some(Clients::Any) || has_deployed_agent(&version) && request.fork.is_none();
        match s.spec.script.as_mut().zip(stored.script.as_ref()).filter(|(own, _)| own.functions.is_empty()) {
            // Without a function of its own, the script only watches. The job stays one that only its own code runs.
            Some((own, earlier)) if has_other_code || request.change_functions => {
                (own.functions, own.reward_weights) = (earlier.functions.clone(), earlier.reward_weights.clone());
            }
            _ => check_functions(&stored, &s.spec, request.change_functions)?,
        }
        s.model = ModelSource::named(model);
        (s.model_parts, s.chooses_learning_rate, s.chooses_lora_targets, s.pool_staleness_max) = Default::default();
        s.share_gated_weights |= stored.strangers.may_serve();
        s.abandoned.extend(&request.abandoned);
        let resume = Self { run, stored, version, request, continues };
        resume.place(&mut s.spec).await?;
        Ok(resume)
    }

    /// The id that the job keeps.
    pub(super) fn id(&self) -> Option<JobId> {
        self.run.as_ref().filter(|_| self.continues).map(|run| run.status.job)
    }

    /// Sets the steps of `spec`, and where they go on from.
    async fn place(&self, spec: &mut JobSpec) -> Result<(), AdminError> {
        let point = self.version.found.point.as_ref();
        (spec.resumes, spec.start, spec.origin) = match (&self.run, point) {
            (Some(RunDetails { status, spec, .. }), _) if self.continues => {
                let version = status.versions.map(|(_, last)| last).unwrap_or_default();
                let resumed = Resumed { model: spec.model.clone(), job: status.current, version, steps: status.steps };
                (Some(resumed), Some(Box::new(Start::LastStep)), None)
            }
            (_, Some(ResumePoint { source, optimizer_state, reference, .. })) => {
                let weights = self.version.to_keep().await?;
                let (optimizer_state, reference) = (optimizer_state.clone(), reference.clone());
                let start = StartPoint { weights, optimizer_state, reference };
                let progress =
                    StepProgress { point: start, sets: source.sets.clone(), rate_factor: source.rate_factor };
                (
                    point.map(ResumePoint::place),
                    Some(Box::new(Start::Step(progress))),
                    self.version.found.named.step.clone(),
                )
            }
            (_, None) => {
                let start = Start::Weights(self.version.to_keep().await?);
                (None, Some(Box::new(start)), self.version.found.named.step.clone())
            }
        };
        let (done, planned) = (spec.steps_before(), self.stored.planned_steps());
        spec.steps = self.request.steps.unwrap_or(planned.saturating_sub(done));
        if spec.steps == 0 {
            return Err(AdminError::bad(format!(
                "steps: expected the number of further steps, got none; the job has taken {done} of its {planned}"
            )));
        }
        Ok(())
    }

    /// Stops the run if it goes on under its id, or creates the fork. All that can be refused has been refused before.
    pub(super) async fn carry_out(
        mut self,
        node: &Node,
        s: &mut Submission,
        remarks: &mut Remarks,
    ) -> Result<bool, AdminError> {
        let core = &node.core;
        if let Some(run) = self.run.as_ref().filter(|run| self.continues && run.status.end.is_none()) {
            let (model, job, has_begun) = (run.spec.model.clone(), run.status.job, run.status.versions.is_some());
            super::stop_submission(core, &model, run.status.current).await?;
            self.run = Some(latest_run(core, &model, job).await?);
            if has_begun {
                self.version = Version::of(core, model, Some(job), None, true).await?;
            }
            self.place(&mut s.spec).await?;
        }
        if let Some(fork) = &self.request.fork {
            if !super::job_models::is_known(core, fork) {
                self.version.copy(fork).await?;
            }
            s.spec.model = fork.clone();
        }
        self.add_remarks(&s.spec, remarks);
        if s.warm_start.take().is_some() {
            remarks.notes.push("a resumed job does not repeat its warm start, so `transcripts` is not used".into());
        }
        Ok(self.request.fork.is_some())
    }

    /// Says where `spec` goes on, and how that differs from a run that had never ended.
    fn add_remarks(&self, spec: &JobSpec, Remarks { notes, warnings }: &mut Remarks) {
        let (stored, done, planned) = (&self.stored, spec.steps_before(), spec.planned_steps());
        let how = if self.continues { "it resumes job" } else { "it is a new job, which goes on from job" };
        notes.push(format!("{how} {} at step {done}, with steps {} to {planned}", stored.name, done + 1));
        let mut changes = differences(stored, spec);
        changes.retain(|change| self.request.fork.is_none() || !change.starts_with("name "));
        notes.extend((!changes.is_empty()).then(|| format!("it changes {}", changes.join("; "))));
        let best = self.run.as_ref().filter(|_| self.continues).and_then(|run| run.status.best_step);
        if let Some(best) = best.filter(|_| spec.evaluate.is_some() && !spec.is_scored_like(stored)) {
            notes.push(format!(
                "held-out tasks are now scored differently, so `best` begins anew; the best so far, step {best}, is kept"
            ));
        }
        for set in spec.tasks.iter().filter(|set| set.own.sampling.is_some() && spec.sampling != stored.sampling) {
            if !self.request.set.contains_key("tasks") {
                warnings.push(format!("sampling: the task set {:?} keeps its own settings", set.name));
            }
        }
        if let Some(fork) = self.request.fork.as_ref().filter(|_| has_deployed_agent(&self.version) && !spec.supervised)
        {
            warnings.push(format!(
                "the agent that is deployed for {} does not run for the fork; deploy it with `starling agent deploy --model \
                 {fork} PATH`",
                stored.model
            ));
        }
        let Some(point) = self.version.found.point.as_ref().filter(|_| done > 0) else { return };
        let (trainer, before) = (&spec.trainer, &point.source.spec.trainer);
        let mut rate_factor = point.source.rate_factor.filter(|_| trainer.update_kl_target.is_some());
        if let Some(factor) = rate_factor.take_if(|_| trainer.learning_rate.total_cmp(&before.learning_rate).is_ne()) {
            notes.push(format!(
                "steering starts again from the new learning rate; it had multiplied the old rate by {factor:.2}"
            ));
        }
        if trainer.schedule.shape != ScheduleShape::Constant && planned != stored.planned_steps() {
            let rate = trainer.learning_rate * rate_factor.unwrap_or(1.0) * trainer.schedule.factor(done, planned);
            notes.push(format!(
                "the learning rate goes on at {rate:.2e}, as if {planned} steps had been planned instead of {}",
                stored.planned_steps()
            ));
        }
        if point.optimizer_state.is_none() {
            let kept =
                self.run.iter().flat_map(|run| &run.status.kept).filter(|it| it.has_optimizer_state && it.step != done);
            let nearest = kept.map(|it| it.step).min_by_key(|step| step.abs_diff(done));
            let nearest = nearest.map(|step| format!("; the nearest step with a state is {step}")).unwrap_or_default();
            warnings.push(format!("no optimizer state of step {done} is kept, so the optimizer starts anew{nearest}"));
        } else if point.optimizer_age > 0 {
            let steps = count(point.optimizer_age, "step");
            warnings.push(format!("the optimizer goes on from its state of {steps} before step {done}"));
        }
        if trainer.algorithm.needs_reference() && trainer.lora.is_none() && point.reference.is_none() {
            warnings.push(format!("the job's first weights are not kept, so step {done} becomes the reference policy"));
        }
    }

    /// Has this node hold the task sets that `spec` inherits, and returns whether it does inherit them.
    pub(super) async fn fetch_tasks(&self, core: &NodeCore, spec: &JobSpec) -> Result<bool, AdminError> {
        let inherits = !["tasks", "transcripts"].iter().any(|key| self.request.set.contains_key(*key));
        if inherits {
            super::task_sets::fetch(core, &self.stored.model, spec).await?;
        }
        Ok(inherits)
    }
}

/// The run that `resume = true` means: the one with the file's `name`, or else the one whose version its `model` means.
async fn run_of_file(
    node: &Node,
    s: &mut Submission,
    request: &ResumeRequest,
) -> Result<(ModelName, Option<JobId>), AdminError> {
    let (core, choice) = (&node.core, ModelChoice::of(node, s).await?);
    let model = s.spec.model.clone();
    if !super::JobModel::trained(s).exists(node).await? {
        return Err(AdminError::bad(format!(
            "resume: expected a model with a job to resume, but {model} has had none"
        )));
    }
    if let ModelChoice::Version(version) = &choice {
        if s.model.version.is_some() {
            return Err(AdminError::bad(
                "model.version: expected none with `resume`; `starling job resume --from` goes back",
            ));
        }
        return Ok((model, version.found.named.step.as_ref().map(|step| step.job)));
    }
    super::JobModel::trained(s).check_source(node).await?;
    let own =
        super::with_leader(|| async { core.latest_jobs(&model).await.map_err(|error| error.to_string()) }).await?;
    if let Some(name) = request.set.get("name").and_then(|name| name.as_str()) {
        let mut runs = Vec::new();
        for related in jobs::family(core, &model) {
            let of_model = core.jobs_of(&related, Recency::Any).await.map_err(AdminError::failed)?;
            runs.extend(
                of_model.into_iter().filter(|job| job.of > 0 && job.name == name).map(|job| (related.clone(), job)),
            );
        }
        let named = job_named(runs.iter().map(|(_, job)| job), name).ok().map(|job| job.job);
        if let Some((model, job)) = runs.into_iter().find(|(_, job)| Some(job.job) == named) {
            return Ok((model, Some(job.job)));
        }
    }
    let served = Version::of(core, model.clone(), None, None, false).await?.found.named.step.map(|step| step.job);
    // The run behind a warm start is the one that its user knows.
    let behind = own
        .iter()
        .rfind(|job| job.settings.as_ref().is_some_and(|it| it.warm_start.is_some() && it.warm_start == served));
    let newest = own.iter().rfind(|job| job.of > 0);
    Ok((model, behind.map(|job| job.job).or(served).or(newest.map(|job| job.job))))
}

/// Refuses the name of a fork, unless it is new or an interrupted attempt has left an unused copy under it.
async fn check_fork(core: &NodeCore, version: &Version, name: &ModelName) -> Result<(), AdminError> {
    if version.found.point.as_ref().is_some_and(|point| !version.can_fork(point)) {
        return Err(AdminError::conflict(format!(
            "fork: {} stores its adapters as release 0.2.0 did; resume the job for one step without a fork first",
            version.model
        )));
    }
    if super::job_models::is_known(core, name) {
        let jobs =
            super::with_leader(|| async { core.latest_jobs(name).await.map_err(|error| error.to_string()) }).await?;
        if jobs.is_empty()
            && Version::of(&version.core, name.clone(), None, None, false).await?.weights == version.weights
        {
            return Ok(());
        }
    }
    version.core.check_new_model(name).await.map_err(AdminError::conflict)
}

fn has_deployed_agent(version: &Version) -> bool {
    version.status.agents.bundles.iter().any(|bundle| bundle.status == BundleStatus::Current)
}

/// A script that lacks one of the run's functions would train on another reward.
fn check_functions(stored: &JobSpec, spec: &JobSpec, may_change: bool) -> Result<(), AdminError> {
    let functions = |spec: &JobSpec| spec.script.as_ref().map(|script| script.functions.clone()).unwrap_or_default();
    let (mut before, mut now) = (functions(stored), functions(spec));
    before.values_mut().chain(now.values_mut()).for_each(|names| names.sort_unstable());
    if may_change || before.is_empty() || before == now {
        return Ok(());
    }
    let shown = |functions: BTreeMap<String, Vec<String>>| {
        let arguments = functions.iter().map(|(argument, names)| format!("{argument}=[{}]", names.join(", ")));
        Some(arguments.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty()).unwrap_or("none".into())
    };
    Err(AdminError::bad(format!(
        "expected the functions of job {}, {}, got {}; pass them again, or change them with `change_functions=True`",
        stored.name,
        shown(before),
        shown(now)
    )))
}
