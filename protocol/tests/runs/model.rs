//! A model's log with its store, and the entries that a node and a leader write to it.

use super::training::{NODE, Settings, file, merged, score, source, trained};
use starling_protocol::assignment::EvalPhase;
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::{
    Applied, ControlEntry, EvalScore, EvaluationCompleted, JobEnd, JobState, ModelState, StepCommitted, StepMetrics,
};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::meeting::BranchSummary;
use starling_protocol::mix::SetProgress;
use starling_protocol::pin::PinnedVersion;
use starling_protocol::resume::{ResumePoint, Resumed};
use starling_protocol::run::{NamedVersion, Start, StartPoint, StepProgress, Weights};
use starling_protocol::status::JobStatus;
use starling_protocol::{Hash, JobId, ModelName, NodeId, Term, Timestamp};
use std::collections::BTreeSet;

const TERM: Term = Term(1);

/// The id of the job that was submitted at this time.
pub(super) fn id(at: u8) -> JobId {
    JobId([at; 16])
}

#[derive(Clone)]
pub(super) struct Model {
    pub(super) state: ModelState,
    pub(super) store: BTreeSet<Hash>,
    /// The record of each version after version 0.
    pub(super) records: Vec<StepCommitted>,
    /// The state with which the branch was opened, and the entries since.
    snapshot: ModelState,
    log: Vec<ControlEntry>,
}

impl Model {
    pub(super) fn imported() -> Self {
        Self::created("m", &source().into(), None)
    }

    pub(super) fn created(name: &str, weights: &Weights, fork: Option<ResumePoint>) -> Self {
        let (state, snapshot, store, records, log) = Default::default();
        let mut model = Self { state, store, records, snapshot, log };
        model.apply(ControlEntry::ModelCreated {
            model: ModelName::new(name).unwrap(),
            weights: weights.weights.clone(),
            files: Default::default(),
            roster: Default::default(),
            fork: fork.map(|point| Box::new(ResumePoint { adapters: weights.adapters.clone(), ..point })),
        });
        model.fetch_needed();
        model
    }

    pub(super) fn name(&self) -> ModelName {
        self.state.model.clone().unwrap()
    }

    pub(super) fn try_apply(&mut self, entry: ControlEntry) -> Applied {
        let applied = self.state.apply(TERM, &entry);
        self.records.extend(entry.clone().into_step(TERM).filter(|_| applied == Applied::Yes));
        self.log.push(entry);
        applied
    }

    #[track_caller]
    pub(super) fn apply(&mut self, entry: ControlEntry) {
        assert_eq!(self.try_apply(entry), Applied::Yes, "{:?}", self.log.last());
    }

    pub(super) fn status(&self, job: JobId) -> JobStatus {
        let run = self.state.run(job).unwrap();
        JobStatus { evaluations: run.evaluations(0, usize::MAX), ..JobStatus::from(&run) }
    }

    #[track_caller]
    pub(super) fn version(&self, job: JobId, name: &str) -> NamedVersion {
        self.state.version_named(Some(job), Some(name)).unwrap()
    }

    pub(super) fn served(&self) -> Weights {
        Weights::from(&self.state.current_version().unwrap())
    }

    pub(super) fn needs(&self, manifest: &Manifest) -> bool {
        self.state.needed_manifests().any(|needed| needed == manifest)
    }

    /// Other nodes bring all that the state needs.
    pub(super) fn fetch_needed(&mut self) {
        self.store.extend(self.state.needed_manifests().map(|it| it.hash));
    }

    /// Without room in the quota, earlier runs' optimizer states and peaks go too.
    pub(super) fn collect(&mut self, has_room: bool) {
        let history = self.state.history_manifests().map(|(_, it)| it).filter(|_| has_room);
        let kept: BTreeSet<_> = self.state.needed_manifests().chain(history).map(|it| it.hash).collect();
        self.store.retain(|hash| kept.contains(hash));
    }

    pub(super) fn replay(&mut self) {
        let mut state: ModelState = decode("state", &encode(&self.snapshot), usize::MAX).unwrap();
        for entry in &self.log {
            state.apply(TERM, &decode("entry", &encode(entry), usize::MAX).unwrap());
        }
        assert!(state == self.state, "a replay gives another state");
        (self.snapshot, self.log) = (state, Vec::new());
    }
}

/// What a node does for its users.
impl Model {
    pub(super) fn submit(&mut self, at: u8, spec: JobSpec) -> JobId {
        spec.validate().unwrap();
        self.store.extend(spec.tasks.iter().flat_map(|set| set.manifests()).map(|it| it.hash));
        if let Some(Start::Source(source)) = spec.start.as_deref() {
            self.store.insert(source.hash);
        }
        self.apply(ControlEntry::JobSubmitted { job: id(at), spec: Box::new(spec), at: Timestamp(at.into()) });
        id(at)
    }

    pub(super) fn starting_at_source(&self, settings: &Settings, steps: u64) -> JobSpec {
        JobSpec { start: Some(Box::new(Start::Source(source()))), ..settings.spec(self.name(), steps) }
    }

    /// `spec` as a job of this model that starts from `version`.
    pub(super) fn starting_at(&self, version: &NamedVersion, spec: JobSpec) -> JobSpec {
        let start = Some(Box::new(Start::Weights(version.weights.clone().unwrap())));
        JobSpec { model: self.name(), start, origin: version.step.clone(), ..spec }
    }

    /// The job with which the run of `job` goes on under its id.
    pub(super) fn resuming(&self, job: JobId, settings: &Settings, steps: u64) -> JobSpec {
        let status = self.status(job);
        let version = status.versions.map(|(_, last)| last).unwrap_or_default();
        let resumes = Some(Resumed { model: self.name(), job: status.current, version, steps: status.steps });
        JobSpec { resumes, start: Some(Box::new(Start::LastStep)), ..settings.spec(self.name(), steps) }
    }

    /// `spec` as a new run that takes over the training of the run of `job` at `step`, and that training.
    pub(super) fn forking(&self, job: JobId, step: u64, spec: JobSpec) -> (JobSpec, ResumePoint) {
        let version = self.version(job, &step.to_string());
        let kept = self.state.run(job).unwrap().resume_point(step).unwrap();
        let optimizer_state = kept.optimizer_state.clone().filter(|it| self.store.contains(&it.hash));
        let kept = ResumePoint { optimizer_state: optimizer_state.clone(), ..kept };
        let point =
            StartPoint { weights: version.weights.unwrap(), optimizer_state, reference: kept.reference.clone() };
        let sets = vec![SetProgress { opened: step, ..SetProgress::default() }];
        let start = Some(Box::new(Start::Step(StepProgress { point, sets, rate_factor: None })));
        (JobSpec { resumes: Some(kept.place()), start, origin: version.step, ..spec }, kept)
    }

    pub(super) fn end(&mut self, job: JobId, end: JobEnd) {
        self.apply(ControlEntry::JobEnded { job, end, by: None });
    }

    pub(super) fn pin(&mut self, name: &str, version: &NamedVersion) {
        let Weights { weights, adapters } = version.weights.clone().unwrap();
        let pin = PinnedVersion { version: version.version, weights, adapters, pinned_by: None };
        self.apply(ControlEntry::VersionPinned { name: name.into(), pin: Some(Box::new(pin)) });
    }
}

/// What a leader does for the first job that is not over.
impl Model {
    pub(super) fn running(&self) -> &JobState {
        self.state.running_job().unwrap()
    }

    pub(super) fn start(&mut self) {
        let job = self.running().job;
        let point = match self.state.start_point(self.running()) {
            Ok(point) => point,
            Err(why) => return self.apply(ControlEntry::JobFailed { job, cause: why.to_string() }),
        };
        let restart = point.as_ref().and_then(|point| self.state.restart(point, TERM, vec![NODE], Timestamp(0)));
        let optimizer_state = point.and_then(|point| point.optimizer_state);
        let optimizer_holders =
            optimizer_state.iter().filter(|it| self.store.contains(&it.hash)).map(|_| NODE).collect();
        self.apply(ControlEntry::JobStarted { job, restart: restart.map(Box::new), optimizer_holders });
        self.keep_checkpoints();
    }

    pub(super) fn keep_checkpoints(&mut self) {
        let trains = |job: &&JobState| job.spec.steps > 0 && job.has_begun();
        while let Some(kind) = self.state.running_job().filter(trains).and_then(|job| self.state.due_checkpoint(job)) {
            self.apply(ControlEntry::CheckpointKept { version: self.state.version, kind });
        }
    }

    pub(super) fn due_evaluation(&self) -> Option<EvalPhase> {
        let job = self.running();
        let phase = match job.steps {
            0 => job.started.is_none_or(|start| start.evaluates).then_some(EvalPhase::Start),
            steps if steps == job.spec.steps => Some(EvalPhase::End),
            steps => job.run_steps().is_multiple_of(job.spec.evaluate.every).then_some(EvalPhase::Step(steps)),
        };
        phase.filter(|phase| job.evaluation(*phase).is_none())
    }

    pub(super) fn score(&mut self, phase: EvalPhase) {
        self.score_as(phase, score(&self.served(), self.running().spec.tasks[0].heldout.as_ref().unwrap()));
    }

    pub(super) fn score_as(&mut self, phase: EvalPhase, mean: u8) {
        let scores = [("set".into(), EvalScore { samples: 1, mean: mean.into(), ..EvalScore::default() })].into();
        let (job, version) = (self.running().job, self.state.version);
        self.apply(ControlEntry::EvaluationCompleted(EvaluationCompleted { job, phase, version, scores, step: 0 }));
    }

    /// The trainer takes all that it needs from the model's state, and each step opens one task.
    pub(super) fn step(&mut self) {
        let (job, before) = (self.running(), self.served());
        let first = self.state.reference.as_ref().filter(|it| it.job == job.job || job.spec.steps_before() > 0);
        let first = first.map_or_else(|| merged(&before), |it| it.weights.clone());
        let reference = job.spec.trainer.needs_first_weights().then_some(&first);
        let after = trained(&before, job.spec.seed, reference, job.spec.trainer.lora.is_some());
        let merged = (job.begins_afresh() && before.adapters.is_some()).then_some(first);
        let step = StepCommitted {
            job: job.job,
            term: TERM,
            parent: self.state.version,
            version: self.state.lineage.next(self.state.version),
            weights: after.weights.clone(),
            weights_delta: after.adapters.clone(),
            optimizer_state: None,
            holders: vec![NODE],
            consumed: Vec::new(),
            scores: Vec::new(),
            sets: vec![SetProgress { opened: job.sets[0].opened + 1, ..SetProgress::default() }],
            at: Timestamp(0),
            metrics: StepMetrics { reward: [("set".into(), 0.5)].into(), ..StepMetrics::default() },
            merged,
            outcomes: Vec::new(),
        };
        let new = after.adapters.map_or(after.weights, |adapters| adapters.patch);
        self.store.extend(step.merged.iter().chain([&new]).map(|it| it.hash));
        self.apply(ControlEntry::StepCommitted(Box::new(step)));
    }

    /// The entry for the optimizer's state after the step that made the version with this number.
    pub(super) fn optimizer_state_of(&mut self, number: usize) -> (ControlEntry, Manifest) {
        let StepCommitted { job, version, .. } = self.records[number - 1];
        let state = file(&format!("optimizer {job} {}", version.0));
        self.store.insert(state.hash);
        (ControlEntry::OptimizerStateKept { version, state: state.clone(), holders: vec![NODE] }, state)
    }

    pub(super) fn save_optimizer_state(&mut self) -> Manifest {
        let (entry, state) = self.optimizer_state_of(self.records.len());
        self.apply(entry);
        state
    }

    /// Runs the next job to its end.
    pub(super) fn finish(&mut self) {
        if self.running().started.is_none() {
            self.start();
        }
        loop {
            if let Some(phase) = self.due_evaluation() {
                self.score(phase);
            }
            if self.running().steps == self.running().spec.steps {
                return self.end(self.running().job, JobEnd::Finished);
            }
            self.step();
            self.keep_checkpoints();
        }
    }
}

/// What members do that have lost each other.
impl Model {
    /// Opens a branch at the version with this number, and gives up the later ones.
    pub(super) fn open_branch(&mut self, number: usize, opener: u8) {
        let given_up = self.records.split_off(number);
        if !given_up.is_empty() {
            self.state.go_back(&self.records[number - 1], &given_up, None);
        }
        self.state.lineage = self.state.lineage.opened(self.state.version, 0, 1, NodeId([opener; 32])).unwrap();
        (self.snapshot, self.log) = (self.state.clone(), Vec::new());
    }

    /// Two branches of this model.
    pub(super) fn partition(&self, opener: u8) -> [Self; 2] {
        [opener, !opener].map(|opener| {
            let mut side = self.clone();
            side.open_branch(self.records.len(), opener);
            side
        })
    }

    pub(super) fn wins_against(&self, other: &Self) -> bool {
        BranchSummary::of(&self.state).wins_against(&BranchSummary::of(&other.state))
    }

    pub(super) fn take_over(&mut self, loser: &Self) {
        let summary = BranchSummary::of(&loser.state);
        if let Some(merge) = BranchSummary::of(&self.state).merge_of(&summary) {
            self.apply(ControlEntry::BranchMerged(Box::new(merge)));
        }
        assert_eq!(BranchSummary::of(&self.state).merge_of(&summary), None, "the meeting never ends");
        self.store.extend(&loser.store);
    }
}
