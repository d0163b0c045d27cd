//! Runs: a job and its resumes on one model, with one id and one numbering of steps.
//!
//! A model's versions form one chain, in which each job has a range. A run's steps are numbered from its start, so only
//! this module converts between versions and steps.

mod naming;
mod results;
mod start;

pub use naming::{NamedVersion, VersionError, job_named};
pub use results::{CarriedRun, RunResults};
pub use start::{JobStart, Start, StartError, StartPoint, StepProgress};

use crate::assignment::EvalPhase;
use crate::control::{EvaluationCompleted, JobState, ModelState};
use crate::ids::{JobId, ModelName, PolicyVersion};
use crate::job::JobSpec;
use crate::lineage::Lineage;
use crate::manifest::{DeltaManifest, Manifest};
use crate::role::RoleSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A version of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RunStep {
    /// The run's model.
    pub model: ModelName,
    /// The run's id.
    pub job: JobId,
    /// The number of the step that made the version, or of the run's start.
    pub step: u64,
    /// The version's number in that model's history.
    pub version: PolicyVersion,
}

/// Weights, with the way to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weights {
    /// The weights, which are not stored if `adapters` make them.
    pub weights: Manifest,
    /// LoRA adapters with their base.
    pub adapters: Option<DeltaManifest>,
}

impl Weights {
    /// The manifests whose chunks must not get lost.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        crate::pin::stored_manifests(&self.weights, self.adapters.as_ref())
    }
}

impl From<Manifest> for Weights {
    fn from(weights: Manifest) -> Self {
        Self { weights, adapters: None }
    }
}

/// A job with its place in the chain of versions.
#[derive(Clone, Copy, Debug)]
struct PlacedJob<'a> {
    job: &'a JobState,
    /// The number of the version at which it began, if it has.
    first: Option<u64>,
}

impl PlacedJob<'_> {
    fn step_of(self, version: PolicyVersion) -> Option<u64> {
        let own = version.steps().checked_sub(self.first?).filter(|own| *own <= self.job.steps)?;
        Some(self.job.spec.steps_before().saturating_add(own))
    }

    fn version_number_of(self, step: u64) -> Option<u64> {
        let own = step.checked_sub(self.job.spec.steps_before()).filter(|own| *own <= self.job.steps)?;
        Some(self.first? + own)
    }
}

/// A job and those that resume it. A job without steps is alone in one.
#[derive(Clone, Debug)]
pub struct Run<'a> {
    /// It is never empty.
    jobs: Vec<PlacedJob<'a>>,
    lineage: &'a Lineage,
    results: Option<&'a RunResults>,
    /// The state in whose chain the run's versions are; `None` if it is a [`CarriedRun`].
    chain: Option<&'a ModelState>,
}

impl<'a> Run<'a> {
    /// The id of its first job.
    #[must_use]
    pub fn id(&self) -> JobId {
        self.first_job().job
    }

    /// Its jobs in the order of submission.
    pub fn jobs(&self) -> impl DoubleEndedIterator<Item = &'a JobState> {
        self.jobs.iter().map(|placed| placed.job)
    }

    /// Whether `job` is one of its jobs.
    #[must_use]
    pub fn has(&self, job: JobId) -> bool {
        self.jobs().any(|own| own.job == job)
    }

    /// The job with which it began.
    #[must_use]
    pub fn first_job(&self) -> &'a JobState {
        self.jobs[0].job
    }

    /// The job that runs or runs next, or else the newest.
    #[must_use]
    pub fn current_job(&self) -> &'a JobState {
        self.jobs().find(|job| job.end.is_none()).unwrap_or(self.jobs[self.jobs.len() - 1].job)
    }

    /// Whether it has steps to take or has had some, as opposed to an evaluation.
    #[must_use]
    pub fn trains(&self) -> bool {
        self.first_job().spec.steps > 0
    }

    /// Whether any of its jobs has had the model.
    fn has_begun(&self) -> bool {
        self.jobs().any(JobState::has_begun)
    }

    /// The step at which it began, which is 0 unless it continues another run's numbers.
    #[must_use]
    pub fn first_step(&self) -> u64 {
        self.first_job().spec.steps_before()
    }

    /// The number of its newest step.
    #[must_use]
    pub fn last_step(&self) -> u64 {
        // A resume that waits names the step that its submitter knew, which may be that of another branch.
        self.jobs().filter(|job| job.has_begun()).map(JobState::run_steps).max().unwrap_or(self.first_step())
    }

    /// The step at which the run had `version`.
    #[must_use]
    pub fn step_of(&self, version: PolicyVersion) -> Option<u64> {
        self.jobs.iter().find_map(|placed| placed.step_of(version)).filter(|_| self.lineage.contains(version))
    }

    /// The version that `step` made, or with which the run began.
    #[must_use]
    pub fn version_of(&self, step: u64) -> Option<PolicyVersion> {
        self.jobs.iter().find_map(|placed| placed.version_number_of(step)).map(|number| self.lineage.at(number))
    }

    /// Whether `version` was made by one of its steps, or for one of its starts.
    #[must_use]
    pub fn has_made(&self, version: PolicyVersion) -> bool {
        let has_made = |placed: &PlacedJob<'_>| {
            let is_restart = placed.job.started.is_some_and(|it| it.restarted);
            placed.step_of(version).is_some_and(|step| step > placed.job.spec.steps_before() || is_restart)
        };
        self.jobs.iter().any(has_made) && self.lineage.contains(version)
    }

    /// The job that took `step`, or with which the run began.
    #[must_use]
    pub fn job_of(&self, step: u64) -> Option<&'a JobState> {
        self.jobs.iter().find(|placed| placed.version_number_of(step).is_some()).map(|placed| placed.job)
    }

    /// The version at `step`, as other runs refer to it.
    #[must_use]
    pub fn at(&self, step: u64) -> RunStep {
        RunStep {
            model: self.first_job().spec.model.clone(),
            job: self.id(),
            step,
            version: self.version_of(step).unwrap_or_default(),
        }
    }

    /// The number of its evaluations.
    #[must_use]
    pub fn evaluation_count(&self) -> usize {
        self.jobs().map(|job| job.evaluations.len()).sum()
    }

    /// The evaluations behind the first `skipped`, with the run's id and numbers. No further one is added once they have
    /// `len_bytes`.
    #[must_use]
    pub fn evaluations(&self, skipped: usize, len_bytes: usize) -> Vec<EvaluationCompleted> {
        let (last, origin) = (self.current_job().job, self.origin());
        let numbered = |(job, evaluation): (&JobState, &EvaluationCompleted)| {
            if !self.trains() {
                // It may have run on a copy, whose versions mean nothing to users.
                let (step, version) = origin.as_ref().map_or((0, evaluation.version), |it| (it.step, it.version));
                return EvaluationCompleted { step, version, ..evaluation.clone() };
            }
            let step = job.step_of(evaluation.phase);
            let phase = match evaluation.phase {
                EvalPhase::Start if step == self.first_step() => EvalPhase::Start,
                EvalPhase::End if job.job == last => EvalPhase::End,
                _ => EvalPhase::Step(step),
            };
            EvaluationCompleted { job: self.id(), phase, step, ..evaluation.clone() }
        };
        let all = self.jobs().flat_map(|job| job.evaluations.iter().map(move |it| (job, it)));
        let mut taken_bytes = 0;
        let has_room = |(_, evaluation): &(&JobState, &EvaluationCompleted)| {
            taken_bytes < len_bytes && {
                taken_bytes += crate::codec::encode(evaluation).len();
                true
            }
        };
        all.skip(skipped).take_while(has_room).map(numbered).collect()
    }

    /// The version of another run from which this one began, or which it evaluates.
    #[must_use]
    pub fn origin(&self) -> Option<RunStep> {
        let first = self.jobs[0];
        if first.job.started.is_some() || first.job.spec.resumes.is_some() || first.job.spec.origin.is_some() {
            return first.job.spec.origin.clone();
        }
        // Jobs of release 0.6.0 began with what their model served.
        let evaluated = first.job.evaluations.first().map(|evaluation| evaluation.version);
        self.chain?.maker_of(first.first.map(|number| self.lineage.at(number)).or(evaluated)?)
    }
}

impl JobSpec {
    /// The job whose run this one goes on with. A fork, and a job that goes back to an earlier step, begin new runs.
    #[must_use]
    pub fn continues(&self) -> Option<JobId> {
        let goes_back = matches!(self.start.as_deref(), Some(Start::Step(_)));
        self.resumes.as_ref().filter(|resumed| resumed.model == self.model && !goes_back).map(|resumed| resumed.job)
    }

    /// These settings for a job without steps, which evaluates or serves a version that they have trained.
    #[must_use]
    pub fn without_steps(mut self) -> Self {
        (self.steps, self.resumes, self.start, self.origin, self.warm_start, self.keep_every) = Default::default();
        (self.trainer.schedule, self.evaluate, self.draw_by_difficulty) = Default::default();
        self.tasks.iter_mut().for_each(|set| set.weight = 1.0.into());
        self.teacher.take_if(|teacher| !teacher.alone);
        if self.feedback.take().is_some() {
            self.collection = Default::default();
        }
        for role in self.roles.values_mut() {
            if let RoleSpec::Learns(model) = role {
                *role = RoleSpec::Frozen(model.clone());
            }
        }
        self
    }

    /// Whether the job only has its model serve other weights.
    #[must_use]
    pub fn only_serves(&self) -> bool {
        self.steps == 0 && !self.evaluate.at_start
    }
}

impl JobState {
    /// The run's step at which this job's evaluation of `phase` takes place.
    #[must_use]
    pub fn step_of(&self, phase: EvalPhase) -> u64 {
        self.spec.steps_before().saturating_add(match phase {
            EvalPhase::Start => 0,
            EvalPhase::Step(steps) => steps,
            EvalPhase::End => self.steps,
        })
    }
}

/// Groups the jobs of one chain into runs, without the first `skipped` jobs.
fn placed<'a>(mut jobs: impl Iterator<Item = &'a JobState>, skipped: usize) -> Vec<Vec<PlacedJob<'a>>> {
    let (mut runs, mut index_of) = (Vec::<Vec<PlacedJob<'a>>>::new(), BTreeMap::new());
    // Jobs of release 0.6.0 have no start in the log, and each of their versions is a step.
    let mut unstarted_steps = jobs.by_ref().take(skipped).map(|job| job.steps).sum();
    for job in jobs {
        let first = job.started.map(|start| start.version).or((job.steps > 0).then_some(unstarted_steps));
        unstarted_steps += job.steps;
        let index = job.spec.continues().and_then(|earlier| index_of.get(&earlier).copied()).unwrap_or(runs.len());
        runs.resize_with(runs.len().max(index + 1), Vec::new);
        runs[index].push(PlacedJob { job, first });
        index_of.insert(job.job, index);
    }
    runs
}

impl ModelState {
    /// The model's runs, evaluations included, in the order in which it learned of them. Deleted ones are left out.
    #[must_use]
    pub fn runs(&self) -> Vec<Run<'_>> {
        self.runs_after(0)
    }

    /// The runs, without those whose jobs are all among the first `skipped`. One that has only some there lacks these.
    fn runs_after(&self, skipped: usize) -> Vec<Run<'_>> {
        let own = placed(self.jobs.iter(), skipped).into_iter().map(|jobs| Run {
            results: self.results.get(&jobs[0].job.job),
            jobs,
            lineage: &self.lineage,
            chain: Some(self),
        });
        let carried = self.carried.iter().flat_map(CarriedRun::run);
        carried.chain(own).filter(|run| !run.first_job().is_deleted).collect()
    }

    /// The run to which `job` belongs.
    #[must_use]
    pub fn run(&self, job: JobId) -> Option<Run<'_>> {
        // Each step asks for its run, which must not take longer with every earlier one.
        let before = |end: usize, id: JobId| self.jobs.iter().take(end).rposition(|other| other.job == id);
        let resumed = |index: &usize| before(*index, self.jobs[*index].spec.continues()?);
        let first = std::iter::successors(before(self.jobs.len(), job), resumed).last();
        self.runs_after(first.unwrap_or(self.jobs.len())).into_iter().find(|run| run.has(job))
    }

    /// The id of the run to which `job` belongs.
    #[must_use]
    pub fn run_id(&self, job: &JobState) -> JobId {
        let earlier =
            |job: &&JobState| job.spec.continues().and_then(|id| self.jobs.iter().rfind(|other| other.job == id));
        std::iter::successors(Some(job), earlier).take(self.jobs.len()).last().unwrap_or(job).job
    }

    /// The last job that has chosen or changed the model's weights, unless promotions do that now.
    fn serving_job(&self) -> Option<&JobState> {
        let has_chosen =
            |job: &JobState| job.started.is_some_and(|it| it.restarted || job.spec.steps > 0 || job.spec.only_serves());
        self.jobs.iter().rfind(|job| job.steps > 0 || has_chosen(job)).filter(|_| self.promotions.current().is_none())
    }

    /// The run to which the model's optimizer state and checkpoints belong.
    pub(crate) fn current_run(&self) -> Option<Run<'_>> {
        self.run(self.serving_job().filter(|job| job.spec.steps > 0)?.job)
    }

    /// The version of a run that the model serves.
    #[must_use]
    pub fn served_step(&self) -> Option<RunStep> {
        let job = self.serving_job()?;
        if job.spec.steps == 0 { job.spec.origin.clone() } else { Some(self.run(job.job)?.at(job.run_steps())) }
    }

    /// The run that made `version`, with the step.
    #[must_use]
    pub fn maker_of(&self, version: PolicyVersion) -> Option<RunStep> {
        let run = self.runs().into_iter().find(|run| run.chain.is_some() && run.trains() && run.has_made(version))?;
        Some(run.at(run.step_of(version)?))
    }
}
