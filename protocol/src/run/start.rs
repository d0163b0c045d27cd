//! The start of a job: the weights that it names become the model's next version, and the former run's are kept.

use super::{Run, RunStep, Weights};
use crate::checkpoint::CheckpointKind;
use crate::control::{Applied, JobEnd, JobState, ModelState, Reference, Refusal, StepCommitted};
use crate::ids::{JobId, NodeId, PolicyVersion, Term};
use crate::manifest::{Content, Manifest};
use crate::mix::SetProgress;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Where a job starts, unless that is whatever its model serves by then.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Start {
    /// The weights from which the model was imported.
    Source(Manifest),
    /// Other weights.
    Weights(Weights),
    /// The newest step that the run of [`JobSpec::resumes`](crate::job::JobSpec::resumes) has by then. That run goes on.
    LastStep,
    /// A step of another run, whose training the job takes over as a new run.
    Step(StepProgress),
}

/// The training that a run had behind it at a step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StepProgress {
    /// The weights and the trainer's state.
    pub point: StartPoint,
    /// The places in the task sets.
    pub sets: Vec<SetProgress>,
    /// The factor of a steered learning rate.
    pub rate_factor: Option<f64>,
}

/// The files from which a job's trainer starts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StartPoint {
    /// The first version.
    pub weights: Weights,
    /// `None` for a fresh optimizer.
    pub optimizer_state: Option<Manifest>,
    /// The reference policy of a resumed run without adapters.
    pub reference: Option<Manifest>,
}

impl From<Weights> for StartPoint {
    fn from(weights: Weights) -> Self {
        Self { weights, optimizer_state: None, reference: None }
    }
}

impl Start {
    /// The manifests without which the job cannot start.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        let (source, weights, reference) = match self {
            Self::Source(source) => (Some(source), None, None),
            Self::Weights(weights) => (None, Some(weights), None),
            Self::LastStep => (None, None, None),
            Self::Step(StepProgress { point, .. }) => (None, Some(&point.weights), point.reference.as_ref()),
        };
        source.into_iter().chain(weights.into_iter().flat_map(Weights::manifests)).chain(reference)
    }
}

/// How a job has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStart {
    /// The number of its first version, in any branch.
    pub version: u64,
    /// Whether that version was made for it, from other weights than the model served.
    pub restarted: bool,
    /// Whether that version is to be evaluated. A resumed run may have its score already.
    pub evaluates: bool,
}

/// Why a job cannot start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StartError {
    /// The run was deleted while the job waited, or is in a branch that has ended.
    #[error("the job from which it was to go on is gone")]
    RunGone,
    /// Only runs of release 0.6.0 lose them.
    #[error("the weights of step {0}, which it was to resume, are gone")]
    WeightsGone(u64),
    /// An evaluation never changes what applications get.
    #[error("another run has begun on the model, so the weights that it was to evaluate are no longer served")]
    NoLongerServed,
    /// The leader's entry names other weights than the job.
    #[error("the model was to restart from other weights than the job names")]
    OtherWeights,
}

impl StepCommitted {
    /// The record of a version that has existing `weights`, and that no training made.
    pub(crate) fn restart(
        term: Term,
        (parent, version): (PolicyVersion, PolicyVersion),
        weights: &Weights,
        holders: Vec<NodeId>,
        at: Timestamp,
    ) -> Self {
        Self {
            job: JobId::default(),
            term,
            parent,
            version,
            weights: weights.weights.clone(),
            weights_delta: weights.adapters.clone(),
            optimizer_state: None,
            holders,
            consumed: Vec::new(),
            scores: Vec::new(),
            sets: Vec::new(),
            at,
            metrics: Default::default(),
            merged: None,
            outcomes: Vec::new(),
        }
    }
}

impl Run<'_> {
    fn last_point(&self) -> Result<StartPoint, StartError> {
        let step = self.last_step();
        let weights = self.weights_of(step).ok_or(StartError::WeightsGone(step))?;
        let optimizer_state = self.optimizer_state_at(step).map(|(_, state)| state.clone());
        Ok(StartPoint { weights, optimizer_state, reference: self.reference().cloned() })
    }
}

impl ModelState {
    /// The files from which `job` starts; `None` if it goes on with what the model has.
    ///
    /// # Errors
    /// [`StartError`]
    pub fn start_point(&self, job: &JobState) -> Result<Option<StartPoint>, StartError> {
        let point: StartPoint = match job.spec.start.as_deref() {
            // A job of release 0.6.0 may be under way.
            _ if job.steps > 0 && job.end.is_none() => return Ok(None),
            None => match self.awaited_warm_start(job).map(|first| self.run(first).ok_or(StartError::RunGone)) {
                None => return Ok(None),
                // A warm start that was stopped before it began leaves its start to the job behind it.
                Some(Ok(first)) if !first.has_begun() => return self.start_point(first.first_job()),
                Some(first) => first?.last_point()?.weights.into(),
            },
            Some(Start::Source(source)) => Weights::from(source.clone()).into(),
            Some(Start::Weights(weights)) => weights.clone().into(),
            Some(Start::Step(progress)) => progress.point.clone(),
            Some(Start::LastStep) => {
                let run = self.run(job.job).filter(|run| run.id() != job.job).ok_or(StartError::RunGone)?;
                if !run.has_begun() {
                    return self.start_point(run.first_job());
                }
                // After a branch has gone back, even the current run may have its optimizer state only in its results.
                let has_state = self.optimizer_state.is_some() || run.optimizer_state_at(run.last_step()).is_none();
                return if run.is_current() && has_state { Ok(None) } else { run.last_point().map(Some) };
            }
        };
        let is_evaluation = job.spec.steps == 0 && !job.spec.only_serves();
        if is_evaluation && !job.spec.model.is_evaluation_copy() && !self.serves(&point) {
            return Err(StartError::NoLongerServed);
        }
        Ok(Some(point))
    }

    /// The warm start of `job`, unless the model still serves what that has made.
    fn awaited_warm_start(&self, job: &JobState) -> Option<JobId> {
        let is_served =
            |first: &JobId| self.serving_job().is_some_and(|it| it.job == *first || self.run_id(it) == *first);
        job.spec.warm_start.filter(|first| job.spec.resumes.is_none() && !is_served(first))
    }

    /// The version of another run from which a run begins now, whose first job is `first`.
    fn origin_of(&self, first: &JobState) -> Option<RunStep> {
        if first.spec.start.is_some() || first.spec.resumes.is_some() {
            return first.spec.origin.clone();
        }
        match self.awaited_warm_start(first).and_then(|warm_start| self.run(warm_start)) {
            Some(run) if run.has_begun() => Some(run.at(run.last_step())),
            Some(run) => self.origin_of(run.first_job()),
            None => self.served_step(),
        }
    }

    fn serves(&self, point: &StartPoint) -> bool {
        self.weights.as_ref() == Some(&point.weights.weights)
    }

    /// The record by which the weights of `point` become the next version, unless the model has them.
    #[must_use]
    pub fn restart(
        &self,
        point: &StartPoint,
        term: Term,
        holders: Vec<NodeId>,
        at: Timestamp,
    ) -> Option<StepCommitted> {
        let versions = (self.version, self.lineage.next(self.version));
        (!self.serves(point)).then(|| StepCommitted::restart(term, versions, &point.weights, holders, at))
    }

    /// Applies [`ControlEntry::JobStarted`](crate::control::ControlEntry::JobStarted).
    pub(crate) fn start_job(
        &mut self,
        log_term: Term,
        id: JobId,
        restart: Option<&StepCommitted>,
        optimizer_holders: &[NodeId],
    ) -> Result<Applied, Refusal> {
        let index = self.jobs.iter().position(|job| job.end.is_none()).filter(|at| self.jobs[*at].job == id);
        let index = index.ok_or(Refusal::NoSuchJob(id))?;
        let job = &self.jobs[index];
        if job.started.is_some() {
            return Ok(Applied::Already);
        }
        let (is_under_way, point) = (job.steps > 0, self.start_point(job)?);
        let due = point.as_ref().filter(|point| !self.serves(point)).map(|point| &point.weights);
        let named = restart.map(|it| Weights { weights: it.weights.clone(), adapters: it.weights_delta.clone() });
        if due != named.as_ref() || restart.is_some_and(|it| !it.is_restart() || !it.consumed.is_empty()) {
            return Err(StartError::OtherWeights.into());
        }
        restart.map_or(Ok(()), |restart| self.check_next_version(log_term, restart))?;

        let run = self.run(id).ok_or(StartError::RunGone)?;
        let is_stored_resume = job.spec.start.is_none() && job.spec.resumes.is_some();
        let goes_on = point.is_none() && (run.has_begun() || is_stored_resume);
        let takes_model = restart.is_some() || job.spec.steps > 0 || job.spec.only_serves();
        let origin = if run.has_begun() { run.origin() } else { self.origin_of(run.first_job()) };
        let (run, done_steps) = (run.id(), run.last_step());
        self.source = match job.spec.start.as_deref() {
            Some(Start::Source(source)) => Some(source.clone()),
            _ => self.source().cloned(),
        };
        self.file_released_runs();
        if takes_model && !goes_on {
            self.file_current_run();
            let base = self.weights_delta.as_ref().map(|delta| &delta.base);
            self.reference.take_if(|reference| Some(&reference.weights) != base);
        }
        if let Some(restart) = restart {
            self.move_to(restart);
        }
        if let Some(point) = point.filter(|_| takes_model) {
            let state = point.optimizer_state.filter(|_| !optimizer_holders.is_empty());
            self.optimizer_state = state.map(|state| (self.version, state));
            self.optimizer_holders = optimizer_holders.to_vec();
            let reference = point.weights.adapters.map(|adapters| adapters.base).or(point.reference);
            let job = self.jobs[index].spec.resumes.as_ref().map(|resumed| resumed.job).unwrap_or_default();
            self.reference = reference.map(|weights| Reference { job, weights, holders: Vec::new() });
        }
        if !is_under_way {
            self.jobs[index].go_on_after(done_steps);
            self.take_over_progress(index);
        }
        if let Some(first) = self.jobs.matching_mut(|job| job.job == run).next_back() {
            first.spec.origin = origin;
        }
        let evaluates = self.run(id).is_some_and(|run| run.wants_evaluation_before(&self.jobs[index]));
        let job = &mut self.jobs[index];
        let version = self.version.steps().saturating_sub(job.steps);
        job.started = Some(JobStart { version, restarted: restart.is_some(), evaluates });
        if job.spec.only_serves() {
            job.end = Some(JobEnd::Finished);
        }
        self.open_results(id);
        Ok(Applied::Yes)
    }

    /// Gives a job that resumes the progress of its run, or of the step to which it goes back.
    fn take_over_progress(&mut self, index: usize) {
        if let Some(earlier) = self.progress_before(&self.jobs[index]) {
            self.jobs[index].inherit(earlier);
        }
    }

    fn progress_before(&self, job: &JobState) -> Option<JobState> {
        match job.spec.start.as_deref()? {
            Start::LastStep => {
                let run = self.run(job.job).filter(|run| run.id() != job.job)?;
                run.jobs().rfind(|it| it.steps > 0).cloned().or_else(|| self.progress_before(run.first_job()))
            }
            Start::Step(StepProgress { sets, rate_factor, .. }) => {
                let resumed = job.spec.resumes.as_ref()?;
                let mut known = self.all_jobs().chain(self.fork.iter().map(|fork| &fork.source));
                let earlier = known.find(|other| other.job == resumed.job)?;
                Some(JobState { sets: sets.clone(), rate_factor: *rate_factor, ..earlier.clone() })
            }
            Start::Source(_) | Start::Weights(_) => None,
        }
    }

    /// Begins to keep the results of the run of `job`, which has just started.
    fn open_results(&mut self, job: JobId) {
        let Some(run) = self.run(job).filter(Run::trains) else { return };
        let first = run.checkpoint_at(CheckpointKind::Base, run.first_step()).filter(|_| run.results.is_none());
        let (id, tasks) = (run.id(), run.task_sets());
        let results = self.results_mut().entry(id).or_default();
        results.tasks = tasks;
        results.versions.extend(first);
    }

    /// Undoes the starts after `to`, to which a new branch goes back.
    pub(crate) fn undo_starts(&mut self, to: &StepCommitted) {
        let number = to.version.steps();
        let former_run = self.serving_job().map(|job| self.run_id(job));
        let had_starts = self.jobs.iter().any(|job| job.started.is_some());
        for job in self.jobs.matching_mut(|_| true) {
            if job.started.take_if(|start| start.version > number).is_some() {
                job.evaluations.to_mut().retain(|_| job.spec.steps == 0);
                job.sets = vec![SetProgress::default(); job.spec.tasks.len()];
                (job.rate_factor, job.lowest_rewards, job.difficulties) = Default::default();
                job.end.take_if(|end| *end == JobEnd::Finished && (job.spec.steps > 0 || job.spec.only_serves()));
            }
            if job.is_deleted {
                job.end.get_or_insert(JobEnd::Finished);
            }
        }
        // A job that has lost all its steps, but not its start, is where it began.
        for index in 0..self.jobs.len() {
            if self.jobs[index].started.is_some_and(|start| start.version == number) {
                self.take_over_progress(index);
            }
        }
        for results in self.results_mut().values_mut() {
            results.versions.retain(|kept| kept.weights.version.steps() <= number);
            results.versions.iter_mut().for_each(|kept| drop(kept.optimizer_state.take_if(|(of, _)| *of > to.version)));
        }
        self.results_mut().retain(|_, results| !results.versions.is_empty());
        for run in self.results.keys().copied().collect::<Vec<_>>() {
            self.keep_last(run);
            self.keep_best(run);
        }
        if had_starts {
            let run = self.current_run().filter(|run| run.last_step() > 0);
            let own = run.as_ref().and_then(|run| match Some(run.id()) == former_run {
                true => run.reference().cloned(),
                false => run.results?.reference.clone(),
            });
            let base = to.weights_delta.as_ref().filter(|_| to.weights.content == Content::Adapted);
            // A run's first job takes only a reference that names it.
            let job = run.map(|run| run.current_job().job).unwrap_or_default();
            let reference = base.map(|delta| delta.base.clone()).or(own);
            self.reference = reference.map(|weights| Reference { job, weights, holders: Vec::new() });
        }
    }

    /// Whether an optimizer state of `version` is from before the start of the training that goes on now.
    pub(crate) fn predates_training(&self, version: PolicyVersion) -> bool {
        let begins_anew = |job: &JobState, start: &JobStart| {
            start.restarted || job.spec.only_serves() || job.spec.steps > 0 && job.spec.continues().is_none()
        };
        let start = self.jobs.iter().rev().find_map(|job| job.started.filter(|start| begins_anew(job, start)));
        let is_foreign = || self.current_run().is_none_or(|run| !run.has_made(version));
        start.is_some_and(|start| version.steps() <= start.version || is_foreign())
    }

    /// The weights from which the model was imported, if it keeps them.
    #[must_use]
    pub fn source(&self) -> Option<&Manifest> {
        let is_copy = self.fork.is_some() || self.model.as_ref().is_some_and(|name| name.original() != *name);
        let is_served = self.promotions.current().is_some();
        if self.source.is_some() || is_copy || is_served || self.jobs.iter().any(|job| job.started.is_some()) {
            return self.source.as_ref();
        }
        match self.jobs.iter().find(|job| job.steps > 0) {
            None => self.weights.as_ref(),
            Some(first) => self.reference.as_ref().filter(|it| it.job == first.job).map(|it| &it.weights),
        }
    }
}

impl JobState {
    /// Has a resume begin after `done_steps`, and end where it was to. Its submitter may have known another branch.
    fn go_on_after(&mut self, done_steps: u64) {
        if matches!(self.spec.start.as_deref(), Some(Start::LastStep)) {
            let left = self.spec.planned_steps().saturating_sub(done_steps);
            self.spec.resumes.iter_mut().for_each(|resumed| resumed.steps = done_steps);
            self.end = (left == 0).then_some(JobEnd::Finished);
            self.spec.steps = left.max(1);
        }
    }

    /// Whether it has had the model. Jobs of release 0.6.0 show that only by their steps.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.started.is_some() || self.steps > 0
    }
}
