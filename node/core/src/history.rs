//! Questions about a model's past: its runs, and what is kept of their training.

use crate::NodeCore;
use crate::questions::QuestionError;
use crate::runtime::blocking;
use starling_protocol::codec::{encode, stored};
use starling_protocol::control::ModelState;
use starling_protocol::resume::ResumePoint;
use starling_protocol::run::{NamedVersion, Run, RunStep, Start, VersionError, Weights};
use starling_protocol::status::JobStatus;
use starling_protocol::step::StepSummary;
use starling_protocol::wire::history::{FoundVersion, HistoryCall, HistoryReply, RunDetails};
use starling_protocol::wire::{LeaderReply, ModelsCall};
use starling_protocol::{JobId, ModelName, PolicyVersion};
use starling_storage::{Store, StoreError, steps};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A reply may have the difficulties of a million tasks.
pub(crate) const ASK_LIMIT: Duration = Duration::from_secs(10);
/// A page of jobs or evaluations takes no further one at this length.
pub(crate) const PAGE_LEN_BYTES: usize = 256 << 10;
/// Holders say within this time that they lack an optimizer state. A fetch that takes longer has found it.
const STATE_MISSED_WITHIN: Duration = Duration::from_secs(3);
/// The most runs that a model card goes back.
const ANCESTORS_MAX: usize = 32;
/// The summaries of a million steps.
const STEPS_LEN_BYTES_MAX: usize = 1 << 30;

/// How recent a reply must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recency {
    /// Any member of the model's group replies, also without a quorum.
    Any,
    /// The leader replies once it has applied all that was logged before. Whoever decides by the reply needs this, since
    /// a leader that has just started may not have applied its last entries yet.
    Latest,
}

impl NodeCore {
    /// The jobs of a model that may have been dropped.
    ///
    /// # Errors
    /// When no member of its group responds.
    pub async fn jobs_of(&self, model: &ModelName, recency: Recency) -> Result<Vec<JobStatus>, QuestionError> {
        let mut all = Vec::new();
        loop {
            match self.ask_group(model, HistoryCall::Jobs(all.len()), recency).await? {
                HistoryReply::Jobs(page, has_more) => {
                    let is_last = !has_more || page.is_empty();
                    all.extend(page);
                    if is_last {
                        for job in &mut all {
                            self.add_evaluations(model, job).await?;
                        }
                        return Ok(all);
                    }
                }
                _ => return Err(QuestionError::UnexpectedHistory(model.clone())),
            }
        }
    }

    /// The jobs of the model's status, once its leader has applied all that was logged.
    ///
    /// # Errors
    /// While the model has no leader with a quorum.
    pub async fn latest_jobs(&self, model: &ModelName) -> Result<Vec<JobStatus>, QuestionError> {
        match self.ask_group(model, HistoryCall::Recent, Recency::Latest).await? {
            HistoryReply::Jobs(jobs, _) => Ok(jobs),
            _ => Err(QuestionError::UnexpectedHistory(model.clone())),
        }
    }

    /// The run of `model` to which `job` belongs, without its [evaluations](Self::add_evaluations).
    ///
    /// # Errors
    /// When no member of the model's group responds.
    pub async fn run(
        &self,
        model: &ModelName,
        job: JobId,
        recency: Recency,
    ) -> Result<Option<RunDetails>, QuestionError> {
        match self.ask_group(model, HistoryCall::Job(job), recency).await? {
            HistoryReply::Job(run) => Ok(run.map(|run| *run)),
            _ => Err(QuestionError::UnexpectedHistory(model.clone())),
        }
    }

    /// The version that `name` means. With `resumes`, it waits while the leader saves the state of a job that has ended.
    ///
    /// # Errors
    /// When no member of the model's group responds.
    pub async fn version(
        &self,
        model: &ModelName,
        job: Option<JobId>,
        name: Option<&str>,
        resumes: bool,
    ) -> Result<Result<FoundVersion, VersionError>, QuestionError> {
        let call = HistoryCall::Version { job, name: name.map(Into::into), resumes };
        loop {
            match self.ask_group(model, call.clone(), Recency::Any).await? {
                HistoryReply::Version(Err(why)) => return Ok(Err(why)),
                HistoryReply::Version(Ok(mut found)) => {
                    for (run, _) in &mut found.ancestors {
                        self.add_evaluations(model, run).await?;
                    }
                    return Ok(Ok(*found));
                }
                HistoryReply::NotYet => sleep(Duration::from_millis(200)).await,
                _ => return Err(QuestionError::UnexpectedHistory(model.clone())),
            }
        }
    }

    /// The steps of `run` from the version `from` on, ascending. If that version is not among them, as after a change
    /// of branch, all its steps. So whoever follows a run passes the last version that it has read, and replaces what it
    /// has read by number.
    ///
    /// # Errors
    /// When neither this node nor a member that answers has any of them.
    pub async fn steps_of(&self, run: &RunDetails, from: PolicyVersion) -> Result<Vec<StepSummary>, QuestionError> {
        let (model, id) = (&run.spec.model, run.status.job);
        if let Some(blob) = &run.carried_steps {
            let bytes = self.blobs().fetch(blob, &self.models().sources_of(model)).await?;
            return Ok(stored::decode("steps", &bytes, STEPS_LEN_BYTES_MAX)?);
        }
        let Some((first, last)) = run.status.versions else { return Ok(Vec::new()) };
        let read = async |from| {
            let mut steps = self.steps_within(model, from..=last).await?;
            steps.retain(|step| step.job == id);
            Ok(steps)
        };
        if from > first {
            let steps: Vec<_> = read(from).await?;
            if steps.first().is_some_and(|step| step.version == from) {
                return Ok(steps);
            }
        }
        read(first).await
    }

    /// Answers [`Ask::StepsOfRun`](starling_protocol::wire::Ask::StepsOfRun).
    pub(crate) async fn on_steps_of_run(&self, model: &ModelName, job: JobId) -> LeaderReply {
        let stored = async {
            let run = self.groups().state(model).and_then(|state| details(&state.get(), job));
            let run = run.ok_or(QuestionError::NoReplica { member: self.node() })?;
            let steps = self.steps_of(&run, PolicyVersion(0)).await?;
            Ok::<_, QuestionError>(self.blobs().put(stored::encode(&steps)).await?)
        };
        stored.await.map_or_else(|error| LeaderReply::Refused(error.to_string()), LeaderReply::StepsOfRun)
    }

    /// The first reply of a member: this node's own unless the leader's counts, and else the leader's before the others'.
    async fn ask_group(
        &self,
        model: &ModelName,
        call: HistoryCall,
        recency: Recency,
    ) -> Result<HistoryReply, QuestionError> {
        let is_latest = recency == Recency::Latest;
        let needs_leader = is_latest || matches!(call, HistoryCall::Version { resumes: true, .. });
        let mut members = self.models().group_of(model);
        members.insert(if needs_leader { members.len() } else { 0 }, self.node());
        let question = ModelsCall::History { model: model.clone(), call: call.clone(), is_latest };
        let mut failed = Vec::new();
        for member in members {
            let reply = match member == self.node() {
                true => self.own_history(model, call.clone(), is_latest).await,
                false => self.question_within(member, &question, ASK_LIMIT).await.map(|reply| reply.history),
            };
            match reply {
                Ok(reply) => return Ok(reply),
                Err(error) => failed.push(error),
            }
        }
        Err(QuestionError::HistoryUnknown { model: model.clone(), failed })
    }

    /// Serves [`ModelsCall::History`].
    pub(crate) async fn own_history(
        &self,
        model: &ModelName,
        call: HistoryCall,
        is_latest: bool,
    ) -> Result<HistoryReply, QuestionError> {
        let lacking = || QuestionError::NoReplica { member: self.node() };
        let states = self.groups().state(model).ok_or_else(lacking)?;
        if is_latest {
            self.groups().catch_up(model).await?;
        }
        // The state is read afterwards, so that it has what was saved in between.
        let is_saving = self.leader(model).is_some_and(|leader| leader.is_saving(&states.get()));
        let state = states.get();
        state.model.as_ref().ok_or_else(lacking)?;
        let (job, name, resumes) = match call {
            HistoryCall::Jobs(skipped) => return Ok(blocking(move || page(&state, skipped)).await?),
            HistoryCall::Recent => return Ok(HistoryReply::Jobs(crate::recent_jobs(&state), false)),
            HistoryCall::Job(job) => return Ok(HistoryReply::Job(details(&state, job).map(Box::new))),
            HistoryCall::Version { job, name, resumes } => (job, name, resumes),
        };
        let named = match state.version_named(job, name.as_deref()) {
            Ok(named) if resumes && is_saving && named.version == state.version => return Ok(HistoryReply::NotYet),
            Ok(named) => named,
            Err(why) => return Ok(HistoryReply::Version(Err(why))),
        };
        let (store, of_model) = (self.store().clone(), model.clone());
        let mut found = blocking(move || found(named, resumes, &state, (&*store, &of_model))).await??;
        // The quota may have deleted the state of an earlier run.
        if let Some(point) = &mut found.point
            && let Some(kept) = &point.optimizer_state
            && let Ok(Err(_gone)) =
                timeout(STATE_MISSED_WITHIN, self.blobs().hold(kept, &self.models().sources_of(model))).await
        {
            point.optimizer_state = None;
        }
        Ok(HistoryReply::Version(Ok(Box::new(found))))
    }
}

/// Whether users see `run`. A job that only chooses the served weights is nothing to list once it has.
pub(crate) fn is_listed(run: &Run<'_>) -> bool {
    !run.first_job().spec.only_serves() || run.first_job().end.is_none()
}

fn listed_runs(state: &ModelState) -> Vec<Run<'_>> {
    let mut runs = state.runs();
    runs.retain(is_listed);
    runs
}

fn page(state: &ModelState, skipped: usize) -> HistoryReply {
    let (runs, freed_bytes) = (listed_runs(state), state.freed_bytes());
    let (mut jobs, mut len_bytes) = (Vec::new(), 0);
    for run in runs.iter().skip(skipped) {
        if len_bytes >= PAGE_LEN_BYTES {
            return HistoryReply::Jobs(jobs, true);
        }
        let size_bytes = freed_bytes.get(&run.id()).copied().unwrap_or_default();
        let job = JobStatus { size_bytes, evaluations: run.evaluations(0, PAGE_LEN_BYTES), ..run.into() };
        len_bytes += encode(&job).len();
        jobs.push(job);
    }
    HistoryReply::Jobs(jobs, false)
}

fn details(state: &ModelState, job: JobId) -> Option<RunDetails> {
    let run = state.run(job)?;
    let (mut status, spec) = (JobStatus::from(&run), run.current_job().spec.clone());
    status.settings.iter_mut().for_each(|settings| settings.script.clone_from(&spec.script));
    let carried = state.carried.iter().find(|carried| carried.jobs.iter().any(|it| it.job == job));
    Some(RunDetails { status, spec, carried_steps: carried.and_then(|carried| carried.steps.clone()) })
}

fn found(
    mut named: NamedVersion,
    resumes: bool,
    state: &ModelState,
    (store, model): (&dyn Store, &ModelName),
) -> Result<FoundVersion, StoreError> {
    let is_kept = named.weights.is_some();
    if !is_kept && named.is_in_chain {
        let record = steps::step(store, model, named.version)?;
        named.weights = record.map(|step| Weights { weights: step.weights, adapters: step.weights_delta });
    }
    let run_at = |at: &RunStep| Some((state.run(at.job)?, at.step));
    let own = named.step.as_ref().and_then(run_at);
    let earlier = |(run, _): &(Run<'_>, u64)| {
        let forked = run.first_job().spec.resumes.as_ref().map(|it| (it.job, it.steps));
        let (job, step) = forked.or(run.origin().map(|at| (at.job, at.step)))?;
        Some((state.run(job)?, step))
    };
    let mut ancestors: Vec<_> = std::iter::successors(own.clone(), earlier).take(ANCESTORS_MAX).collect();
    ancestors.retain(|(run, step)| *step > run.first_step());
    let fork = state.fork.as_deref().filter(|_| named.is_in_chain && named.version.steps() == 0);
    let trainer = own.as_ref().and_then(|(run, step)| run.job_of(*step));
    let point = match (&own, fork) {
        _ if !resumes => None,
        (_, Some(fork)) => Some(fork.clone()),
        (Some((run, step)), None) => resume_point(run, *step, (store, model))?,
        (None, None) => None,
    };
    let nearest_kept = own.iter().flat_map(|(run, step)| {
        let kept = run.kept_steps();
        kept.range(..step).next_back().into_iter().chain(kept.range(step + 1..).next()).copied().collect::<Vec<_>>()
    });
    Ok(FoundVersion {
        score: own.as_ref().and_then(|(run, step)| run.held_out_score(*step)),
        is_kept,
        nearest_kept: nearest_kept.collect(),
        spec: trainer.or(fork.map(|fork| &fork.source)).map(|job| job.spec.clone()),
        ancestors: ancestors.iter().rev().map(|(run, step)| (run.into(), *step)).collect(),
        point,
        named,
    })
}

/// The resume point with the progress that the run had at `step`. The model's state has only the newest progress.
fn resume_point(
    run: &Run<'_>,
    step: u64,
    (store, model): (&dyn Store, &ModelName),
) -> Result<Option<ResumePoint>, StoreError> {
    let Some(mut point) = run.resume_point(step) else { return Ok(None) };
    if step == run.last_step() || run.is_carried() {
        return Ok(Some(point));
    }
    let record = |step| run.version_of(step).map_or(Ok(None), |version| steps::step(store, model, version));
    let source = &mut point.source;
    let inherited = match run.first_job().spec.start.as_deref() {
        Some(Start::Step(progress)) => Some(progress),
        _ => None,
    };
    let own = if step > run.first_step() { record(step)? } else { None };
    if let Some(sets) = own.map(|record| record.sets).or(inherited.map(|progress| progress.sets.clone())) {
        source.sets = sets;
    }
    if source.rate_factor.is_some() {
        // A step that trained nothing logs no factor.
        let factor = |step| record(step).map(|record| record?.metrics.rate_factor).transpose();
        let logged = (run.first_step() + 1..=step).rev().find_map(factor).transpose()?;
        source.rate_factor = logged.or(inherited.and_then(|progress| progress.rate_factor));
    }
    Ok(Some(point))
}
