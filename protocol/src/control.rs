//! What a model's Raft group agrees on, and the state that follows from it.
//!
//! [`ModelState::apply`] is the only place where a step becomes committed: version chain, term fence and
//! consume-once are checked here, on every replica, in log order.

mod entry;

pub use entry::ControlEntry;

use crate::checkpoint::Checkpoint;
pub use crate::consumed::{CONSUMED_STEPS_KEPT, Consumed, ConsumedWindow};
use crate::deployment::{Deployments, OrderError};
use crate::ids::{JobId, ModelName, NodeId, PolicyVersion, RolloutId, Term};
use crate::job::{TaskSetSpec, WeightDtype};
pub use crate::job_state::{JobEnd, JobState};
use crate::jobs::Jobs;
use crate::lineage::Lineage;
use crate::manifest::{Content, DeltaManifest, Layout, Manifest};
use crate::mix::SetProgress;
use crate::pin::{PinError, PinnedVersion, Pins};
use crate::planted::{self, Bug};
use crate::promotion::{PromotionError, Promotions};
use crate::resume::ResumePoint;
use crate::roster::{Roster, RosterError, Strangers};
use crate::run::{CarriedRun, RunResults, StartError};
use crate::set_aside::{SET_ASIDE_MAX, SetAside};
pub use crate::step::{EvalScore, EvaluationCompleted, StepCommitted, StepMetrics};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The files of a model beside its weights (`config.json`, `tokenizer.json`, …), by name.
pub type ModelFiles = BTreeMap<String, Manifest>;

/// Answer of the state machine to an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// The state changed.
    Yes,
    /// The entry took effect earlier (a retry); nothing changed.
    Already,
    /// The entry does not fit the state; nothing changed.
    Refused(Refusal),
}

/// Why an entry does not fit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The step was made under another term than the one that logged it: a deposed leader's.
    #[error("step of term {got} in a log entry of term {log}: its leader was deposed")]
    StaleTerm {
        /// Term of the log entry.
        log: Term,
        /// Term in the step.
        got: Term,
    },
    /// The step's version is not the one after the current version.
    #[error("step to version {got}, expected {expected}")]
    NotNext {
        /// The version that must come next.
        expected: PolicyVersion,
        /// The step's own version.
        got: PolicyVersion,
    },
    /// The step was trained from another version than the current one.
    #[error("step from version {got}, expected {expected}")]
    WrongParent {
        /// The current version.
        expected: PolicyVersion,
        /// The version that the step was trained from.
        got: PolicyVersion,
    },
    /// A rollout was consumed before.
    #[error("rollout {rollout} was consumed by version {by}")]
    ConsumedTwice {
        /// The rollout that both steps name.
        rollout: RolloutId,
        /// The version whose step consumed it first.
        by: PolicyVersion,
    },
    /// The weights lie on fewer nodes than they must.
    #[error("weights of version {version} lie on {got} nodes, expected {expected}")]
    TooFewHolders {
        /// The refused step's version.
        version: PolicyVersion,
        /// Fewest holders that a step may name.
        expected: usize,
        /// Holders that the step names.
        got: usize,
    },
    /// The job is not the one that runs.
    #[error("job {0} does not run")]
    NoSuchJob(JobId),
    /// The model is not created yet.
    #[error("the model has no base weights yet")]
    NoModel,
    /// The model was dropped.
    #[error("the model was dropped")]
    Dropped,
    /// A deployer's order is refused.
    #[error(transparent)]
    Agent(#[from] OrderError),
    /// An invitation or a decision is refused.
    #[error(transparent)]
    Roster(#[from] RosterError),
    /// A pin is refused.
    #[error(transparent)]
    Pin(#[from] PinError),
    /// No more versions can be set aside.
    #[error("a model keeps at most {SET_ASIDE_MAX} versions set aside: delete some with `starling checkpoint unpin`")]
    TooMuchSetAside,
    /// A job cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A run that runs or waits cannot be deleted.
    #[error("job {0} is not over; stop it first")]
    NotOver(JobId),
    /// Another creation of the model came first.
    #[error("a model of this name has just been created from other weights")]
    OtherWeights,
    /// A served model refuses the entry.
    #[error(transparent)]
    Promotion(#[from] PromotionError),
}

/// The weights that a job's policy is compared with, or that its adapters lie on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reference {
    /// The job that first needed them. Jobs that resume it keep them.
    pub job: JobId,
    /// The weights before its first step.
    pub weights: Manifest,
    /// Nodes that held them durably before their step was proposed; empty for version 0.
    pub holders: Vec<NodeId>,
}

/// The state that a model's log adds up to, equal on every replica after the same entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelState {
    /// The group's branch, and the branches that it came out of.
    pub lineage: Lineage,
    /// Nothing reads this. It holds its position in stored states.
    pub kin: BTreeSet<NodeId>,
    /// The model's name; `None` before the log's first entry.
    pub model: Option<ModelName>,
    /// Tokenizer, configuration and templates, by file name.
    pub files: ModelFiles,
    /// Weights of the current version.
    pub weights: Option<Manifest>,
    /// The way to them from other weights, if it was published: [`StepCommitted::weights_delta`].
    pub weights_delta: Option<DeltaManifest>,
    /// The newest committed version.
    pub version: PolicyVersion,
    /// Term of the leader that committed the current version.
    pub version_term: Term,
    /// Newest optimizer state and the version it belongs to.
    pub optimizer_state: Option<(PolicyVersion, Manifest)>,
    /// Nodes that held [`ModelState::weights`] durably before their step was proposed; empty for version 0.
    pub weights_holders: Vec<NodeId>,
    /// Nodes that held [`ModelState::optimizer_state`] durably before the log named it.
    pub optimizer_holders: Vec<NodeId>,
    /// The weights that the running job started from, if it needs them (a KL to them, adapters on them) and they are no
    /// longer the current ones; adapters keep theirs until another job takes a step.
    pub reference: Option<Reference>,
    /// Jobs in the order of submission.
    pub jobs: Jobs,
    /// The consumed rollouts, each with the version that used it; with a `consumed_window`, only those within it.
    pub consumed: Consumed,
    /// Terms under which a step was committed.
    pub terms: BTreeSet<Term>,
    /// The deployed agents that the model's clients run.
    pub agents: Deployments,
    /// Servers that an operator chose for the model; empty: all.
    pub servers: BTreeSet<NodeId>,
    /// Whether the model was given up: it has no weights, no files and no running job any more.
    pub dropped: bool,
    /// Who may do what for the model.
    pub roster: Roster,
    /// The form in which steps name their weights.
    pub layout: Layout,
    /// The steps whose rollouts `consumed` has, once those of older steps have left it.
    pub consumed_window: Option<ConsumedWindow>,
    /// The versions that are kept by name.
    pub pins: Pins,
    /// The versions of branches that did not go on, in the order in which they were set aside.
    pub set_aside: Vec<SetAside>,
    /// The names of those that an owner has deleted, which a member that returns late must not bring back.
    pub set_aside_deleted: BTreeSet<String>,
    /// The versions that leaders keep so that a run can go back.
    pub checkpoints: Vec<Checkpoint>,
    /// The training that made version 0, if the model is a copy.
    pub fork: Option<Box<ResumePoint>>,
    /// The weights from which the model was imported, once a job has started: see [`ModelState::source`].
    pub source: Option<Manifest>,
    /// What each run keeps, by its id.
    pub results: Arc<BTreeMap<JobId, RunResults>>,
    /// The runs that had ended in branches that did not go on.
    pub carried: Vec<CarriedRun>,
    /// The versions of a model that a job has named in `serve`.
    pub promotions: Promotions,
}

impl ModelState {
    /// Number of rollouts that the steps of the lineage consumed.
    #[must_use]
    pub fn consumed_count(&self) -> u64 {
        self.consumed_window.map_or(self.consumed.len() as u64, |window| window.total)
    }

    /// The first job that is not over; those behind it wait.
    #[must_use]
    pub fn running_job(&self) -> Option<&JobState> {
        self.jobs.iter().find(|j| j.end.is_none())
    }

    /// The `dtype` of the promoted version, of the running job, or else of the last one that trained the model or its source.
    #[must_use]
    pub fn dtype(&self) -> WeightDtype {
        let job = self.running_job().or_else(|| self.jobs.iter().rfind(|job| job.steps > 0));
        let job = job.or(self.fork.as_ref().map(|fork| &fork.source));
        let promoted = self.promotions.current().map(|served| served.dtype);
        promoted.or(job.map(|job| job.spec.trainer.dtype)).unwrap_or_default()
    }

    /// What untrusted nodes may do for the model. Between two jobs the former one decides, so that their servers
    /// keep the weights loaded.
    #[must_use]
    pub fn strangers(&self) -> Strangers {
        let job = self.running_job().or(self.jobs.last()).filter(|_| !self.dropped);
        job.map_or(Strangers::Off, |job| job.spec.strangers)
    }

    /// Nodes that may deploy agents: those of the running job, or of the newest job when none runs.
    #[must_use]
    pub fn deployers(&self) -> &[NodeId] {
        self.running_job().or(self.jobs.last()).map_or(&[], |j| &j.spec.deployers)
    }

    /// Whether `node` may deploy agents now: the job names it, and it has a say.
    #[must_use]
    pub fn may_deploy(&self, node: NodeId) -> bool {
        self.deployers().contains(&node) && (self.roster.is_empty() || self.roster.has(node))
    }

    /// The adapters that make the current weights with their base, if nobody need store the merged weights. In the
    /// layout of former releases that ends when another job is to begin, whose steps lead on from these very bytes.
    #[must_use]
    pub fn made_by_adapters(&self) -> Option<&DeltaManifest> {
        if self.weights.as_ref()?.content == Content::Adapted {
            return self.weights_delta.as_ref();
        }
        let reference = self.reference.as_ref()?;
        let delta = self.weights_delta.as_ref().filter(|d| d.base == reference.weights)?;
        let job = self.jobs.iter().find(|j| j.job == reference.job)?;
        let goes_on =
            self.running_job().is_none_or(|running| running.job == job.job || running.spec.steps_before() > 0);
        (job.spec.trainer.lora.is_some() && goes_on).then_some(delta)
    }

    /// The manifests whose chunks a server of the current version has: its weights, or the adapters with what they lie on.
    pub fn served_manifests(&self) -> impl Iterator<Item = &Manifest> {
        match self.made_by_adapters() {
            Some(made) => [Some(&made.patch), Some(&made.base)],
            None => [self.weights.as_ref(), None],
        }
        .into_iter()
        .flatten()
    }

    /// The manifests whose chunks must not get lost: weights or the adapters that make them, optimizer state,
    /// reference, files, agents, kept versions, and the task sets of jobs that can go on. The difference to former
    /// weights can be lost, as the weights themselves remain.
    pub fn needed_manifests(&self) -> impl Iterator<Item = &Manifest> {
        let of_results =
            self.manifests_of_results().filter(|kept| self.served_manifests().all(|served| served != *kept));
        self.needed_besides_results().chain(of_results)
    }

    /// The manifests that the `former` state needed, and this one does not.
    #[must_use]
    pub fn released_since(&self, former: &Self) -> Vec<Manifest> {
        let shares_results = Arc::ptr_eq(&self.results, &former.results) && self.carried == former.carried;
        let of_results = (!shares_results).then(|| former.manifests_of_results());
        let needed = former.needed_besides_results().chain(of_results.into_iter().flatten());
        let mut released: BTreeMap<_, _> = needed.map(|manifest| (manifest.hash, manifest)).collect();
        for manifest in self.needed_besides_results().chain(self.manifests_of_results()) {
            if released.remove(&manifest.hash).is_some() && released.is_empty() {
                break;
            }
        }
        released.into_values().cloned().collect()
    }

    fn needed_besides_results(&self) -> impl Iterator<Item = &Manifest> {
        let weights = self.served_manifests();
        // A run of release 0.6.0 has no results until the next job starts.
        let resumable = self.last_trained_job().filter(|job| job.spec.keeps_state() && self.results.is_empty());
        let resumable = resumable.filter(|job| job.end.is_some() && !self.dropped);
        let resumable = resumable.into_iter().flat_map(|job| &job.spec.tasks).flat_map(TaskSetSpec::manifests);
        let tasks = self.task_sets().chain(resumable);
        let optimizer = self.optimizer_state.iter().map(|(_, m)| m);
        let reference = self.reference.iter().map(|r| &r.weights);
        let reference = reference.filter(|first| self.served_manifests().all(|served| served != *first));
        let agents = self.agents.manifests();
        let pinned = self.pins.iter().map(|(_, pin)| pin).chain(&self.promotions.kept);
        let pinned = pinned.flat_map(PinnedVersion::manifests);
        let pinned = pinned.chain(self.set_aside.iter().flat_map(SetAside::manifests));
        let pinned =
            pinned.chain(self.checkpoints.iter().flat_map(Checkpoint::manifests)).chain(self.manifests_of_runs());
        let pinned = pinned.filter(|pinned| self.served_manifests().all(|served| served != *pinned));
        weights.chain(optimizer).chain(reference).chain(self.files.values()).chain(agents).chain(tasks).chain(pinned)
    }

    /// The current version as a pin would keep it.
    #[must_use]
    pub fn current_version(&self) -> Option<PinnedVersion> {
        let adapters = self.made_by_adapters().cloned();
        Some(PinnedVersion { version: self.version, weights: self.weights.clone()?, adapters, pinned_by: None })
    }

    /// Task sets of the jobs that are not over, with their indexes.
    pub fn task_sets(&self) -> impl Iterator<Item = &Manifest> {
        let tasks = self.jobs.iter().filter(|j| j.end.is_none()).flat_map(|j| &j.spec.tasks);
        tasks.flat_map(TaskSetSpec::manifests)
    }

    /// Goes back to the step `to`, as a new branch does when the weights of the steps after it, `given_up`, are lost.
    /// `optimizer` is the newest step up to `to` that names the optimizer's state, as steps of former releases do.
    /// The `consumed_window` goes back too, and the caller reads the rollouts of its older steps from the store (I3).
    pub fn go_back(&mut self, to: &StepCommitted, given_up: &[StepCommitted], optimizer: Option<&StepCommitted>) {
        self.move_to(to);
        if self.optimizer_state.as_ref().is_none_or(|(kept, _)| *kept > to.version) {
            self.optimizer_state = optimizer.and_then(|o| Some((o.version, o.optimizer_state.clone()?)));
            self.optimizer_holders = optimizer.map(|o| o.holders.clone()).unwrap_or_default();
        }
        let gone: BTreeSet<PolicyVersion> = given_up.iter().map(|s| s.version).collect();
        self.consumed.retain(|by| !gone.contains(&by));
        self.pins.retain(|version| !gone.contains(&version));
        self.checkpoints.retain(|kept| !gone.contains(&kept.weights.version));
        if let Some(window) = &mut self.consumed_window {
            window.after = window.after.min(self.lineage.back(to.version, CONSUMED_STEPS_KEPT));
            window.total = window.total.saturating_sub(given_up.iter().map(|s| s.consumed.len() as u64).sum());
        }
        for job in self.jobs.matching_mut(|job| given_up.iter().any(|step| step.job == job.job)) {
            let steps = given_up.iter().filter(|s| s.job == job.job).count() as u64;
            job.steps = job.steps.saturating_sub(steps);
            if job.job == to.job {
                job.sets.clone_from(&to.sets);
            } else {
                job.sets.fill(SetProgress::default());
            }
            job.evaluations.to_mut().retain(|e| !gone.contains(&e.version));
            // A job that was finished has steps to do again.
            if job.end == Some(JobEnd::Finished) {
                job.end = None;
            }
        }
        self.undo_starts(to);
        self.keep_served_weights();
    }

    fn job_mut(&mut self, job: JobId) -> Result<&mut JobState, Refusal> {
        self.jobs.matching_mut(move |it| it.job == job).next().ok_or(Refusal::NoSuchJob(job))
    }

    /// Applies one entry that was logged in term `log_term`.
    pub fn apply(&mut self, log_term: Term, entry: &ControlEntry) -> Applied {
        match self.try_apply(log_term, entry) {
            Ok(applied) => applied,
            Err(refusal) => Applied::Refused(refusal),
        }
    }

    fn try_apply(&mut self, log_term: Term, entry: &ControlEntry) -> Result<Applied, Refusal> {
        if self.dropped {
            return if *entry == ControlEntry::ModelDropped { Ok(Applied::Already) } else { Err(Refusal::Dropped) };
        }
        match entry {
            ControlEntry::ModelCreated { model, weights, files, roster, fork } => {
                if self.model.is_some() {
                    let is_same = roster.id == self.roster.id || self.weights.as_ref() == Some(weights);
                    return if is_same { Ok(Applied::Already) } else { Err(Refusal::OtherWeights) };
                }
                self.roster = roster.clone();
                self.model = Some(model.clone());
                self.weights = Some(weights.clone());
                self.layout = weights.layout();
                self.files = files.clone();
                if let Some(fork) = fork {
                    self.begin_as_fork(fork);
                }
            }
            ControlEntry::JobSubmitted { job, spec, at } => {
                if self.model.is_none() {
                    return Err(Refusal::NoModel);
                }
                if self.all_jobs().any(|j| j.job == *job) {
                    return Ok(Applied::Already);
                }
                if self.promotions.current().is_some() {
                    return Err(PromotionError::TakesNoJobs.into());
                }
                let mut submitted = JobState::new(*job, (**spec).clone(), *at);
                self.take_over(&mut submitted);
                self.jobs.push(submitted);
            }
            ControlEntry::StepCommitted(step) => return self.apply_step(log_term, step),
            ControlEntry::EvaluationCompleted(e) => {
                let job = self.job_mut(e.job)?;
                if job.evaluation(e.phase).is_some() || job.is_deleted {
                    return Ok(Applied::Already);
                }
                job.add_evaluation(e.clone());
                self.keep_best(e.job);
            }
            ControlEntry::JobFailed { job, cause } => {
                let failed = self.job_mut(*job)?;
                if failed.end.is_none() {
                    failed.failure = Some(cause.clone());
                }
                return self.try_apply(log_term, &ControlEntry::JobEnded { job: *job, end: JobEnd::Stopped, by: None });
            }
            ControlEntry::JobEnded { job, end, by } => {
                if self.running_job().is_some_and(|running| running.job == *job) {
                    self.settle_peak();
                }
                let job = self.job_mut(*job)?;
                if job.end.is_some() {
                    return Ok(Applied::Already);
                }
                job.end = Some(end.clone());
                job.stopped_by = by.filter(|_| *end == JobEnd::Stopped);
                if !job.spec.keeps_state() {
                    job.difficulties.clear();
                }
                let warm_start = job.spec.warm_start;
                // The weights under a job's adapters stay until the next job's first step: until then both can be
                // exported.
                if job.spec.trainer.lora.is_none() && !job.spec.keeps_state() {
                    let over = job.job;
                    self.reference.take_if(|r| r.job == over);
                }
                if let Some(job) = warm_start.filter(|first| self.jobs.iter().any(|j| j.job == *first)) {
                    self.try_apply(log_term, &ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: None })?;
                }
            }
            ControlEntry::AgentOrdered(signed) => {
                let of = &signed.order.model;
                if self.model.as_ref() != Some(of) {
                    return Err(OrderError::OtherModel(of.clone()).into());
                }
                if self.jobs.is_empty() {
                    return Err(OrderError::NoJob.into());
                }
                return Ok(done(self.apply_order(signed)?));
            }
            ControlEntry::AgentWithdrawn { bundle, withdrawal } => {
                return Ok(done(self.agents.withdraw(*bundle, withdrawal.clone())));
            }
            ControlEntry::AgentPromoted { bundle } => return Ok(done(self.agents.promote(*bundle))),
            ControlEntry::ModelMoved { servers } => {
                let before = std::mem::replace(&mut self.servers, servers.clone());
                return Ok(done(before != *servers));
            }
            ControlEntry::ModelDropped => {
                for job in self.jobs.matching_mut(|job| job.end.is_none()) {
                    job.end = Some(JobEnd::Stopped);
                }
                self.files.clear();
                (self.weights, self.weights_delta) = (None, None);
                (self.optimizer_state, self.reference) = (None, None);
                (self.agents, self.pins, self.set_aside, self.checkpoints, self.fork) = Default::default();
                (self.source, self.results, self.promotions) = Default::default();
                self.carried.iter_mut().for_each(|run| (run.results, run.steps) = Default::default());
                self.dropped = true;
            }
            ControlEntry::OptimizerStateKept { version, state, holders } => {
                let kept = self.optimizer_state.as_ref().map(|(version, _)| *version);
                // A branch that went back behind the step, or one that was left, has no use for its state.
                let is_outdated = kept >= Some(*version) || self.predates_training(*version);
                if !self.lineage.contains(*version) || *version > self.version || is_outdated {
                    return Ok(Applied::Already);
                }
                self.optimizer_state = Some((*version, state.clone()));
                self.optimizer_holders.clone_from(holders);
            }
            ControlEntry::RosterFounded { roster } => {
                // Whoever was named once is replaced by decisions only.
                if !self.roster.is_empty() {
                    return Ok(Applied::Already);
                }
                self.roster = roster.clone();
            }
            ControlEntry::Admitted { node, credential, at } => {
                return Ok(done(self.roster.admit(*node, credential, *at)?));
            }
            ControlEntry::Decided(signed) => return Ok(done(self.roster.apply(signed, signed.decision.number)?)),
            ControlEntry::DecidedLate(signed) => return Ok(done(self.roster.decide(signed)?)),
            ControlEntry::ModelUpgraded => {
                return Ok(done(std::mem::replace(&mut self.layout, Layout::Files) != Layout::Files));
            }
            ControlEntry::VersionPinned { name, pin } => {
                // A branch may have gone back behind the version.
                if pin.as_ref().is_some_and(|pin| !self.lineage.contains(pin.version) || pin.version > self.version) {
                    return Ok(Applied::Already);
                }
                return Ok(done(self.pins.set(name, pin.as_deref())?));
            }
            ControlEntry::BranchMerged(merge) => return self.apply_merge(log_term, merge),
            ControlEntry::SetAsideDeleted { name } => return Ok(done(self.delete_set_aside(name))),
            ControlEntry::CheckpointKept { version, kind } => return Ok(done(self.keep_checkpoint(*version, *kind))),
            ControlEntry::JobStarted { job, restart, optimizer_holders } => {
                return self.start_job(log_term, *job, restart.as_deref(), optimizer_holders);
            }
            ControlEntry::RunDeleted { job } => return self.delete_run(*job),
            ControlEntry::VersionPromoted(promotion) => return self.apply_promotion(log_term, promotion),
            ControlEntry::GateDecided { job, decision } => return Ok(done(self.job_mut(*job)?.gate.add(*decision))),
            ControlEntry::StopRecorded { job, by } => {
                let job = self.job_mut(*job)?;
                if job.end != Some(JobEnd::Stopped) || job.stopped_by.is_some() {
                    return Ok(Applied::Already);
                }
                job.stopped_by = Some(*by);
            }
        }
        Ok(Applied::Yes)
    }

    /// Checks that `step` may make the next version.
    pub(crate) fn check_next_version(&self, log_term: Term, step: &StepCommitted) -> Result<(), Refusal> {
        // I2: the chain of versions starts at `ModelCreated`. Only a faulty proposer puts a step before it.
        if self.weights.is_none() {
            return Err(Refusal::NoModel);
        }
        // I6: a deposed leader's step can still reach the log, as a proposal that it passes on to the new leader.
        if step.term != log_term && !planted::has(Bug::SkipFencing) {
            return Err(Refusal::StaleTerm { log: log_term, got: step.term });
        }
        // I2: a proposal repeated after a lost answer, or one of a branch that was left, does not name the next
        // version.
        let next = self.lineage.next(self.version);
        if step.version != next {
            return Err(Refusal::NotNext { expected: next, got: step.version });
        }
        // I2: a leader that trained on weights older than the newest step would undo that step.
        if step.parent != self.version {
            return Err(Refusal::WrongParent { expected: self.version, got: step.parent });
        }
        // I3: a rollout comes again when its gateway missed the answer, or a new leader finds it in a store.
        let mut fresh = BTreeSet::new();
        for id in &step.consumed {
            if let Some(by) = self.consumed.get(id) {
                return Err(Refusal::ConsumedTwice { rollout: *id, by });
            }
            // I3: the ledger keeps a batch free of repetitions, so only a faulty leader names a rollout twice.
            if !fresh.insert(*id) {
                return Err(Refusal::ConsumedTwice { rollout: *id, by: step.version });
            }
        }
        // I4 for weights: without a holder besides its leader's memory, the new version would be lost with the leader.
        if step.holders.is_empty() {
            return Err(Refusal::TooFewHolders { version: step.version, expected: 1, got: 0 });
        }
        Ok(())
    }

    pub(crate) fn move_to(&mut self, step: &StepCommitted) {
        self.version = step.version;
        self.version_term = step.term;
        self.weights = Some(step.weights.clone());
        self.weights_holders.clone_from(&step.holders);
        self.weights_delta.clone_from(&step.weights_delta);
    }

    fn apply_step(&mut self, log_term: Term, step: &StepCommitted) -> Result<Applied, Refusal> {
        self.check_next_version(log_term, step)?;
        // I5: a job may be stopped while its last batch trains, and the next job has another staleness bound.
        let running = self.running_job().map(|j| j.job);
        if running != Some(step.job) {
            return Err(Refusal::NoSuchJob(step.job));
        }
        let (former, former_holders) = match &step.merged {
            Some(merged) => (Some(merged.clone()), step.holders.clone()),
            None => (self.weights.clone(), self.weights_holders.clone()),
        };
        let job = self.job_mut(step.job)?;
        let (starts, needs_first) = (job.steps == 0, job.spec.trainer.needs_first_weights());
        let (resumes, keeps_results) = (job.spec.steps_before() > 0, job.started.is_some());
        job.steps += 1;
        job.sets.clone_from(&step.sets);
        job.note_outcomes(&step.outcomes);
        job.rate_factor = step.metrics.rate_factor.or(job.rate_factor);
        for (set, reward) in &step.metrics.lowest_rewards {
            job.note_reward(set, *reward);
        }
        if starts && !keeps_results {
            self.jobs.matching_mut(|job| job.end.is_some()).for_each(|job| job.difficulties.clear());
        }
        if starts && !(resumes && self.reference.is_some()) {
            let first = former.filter(|_| needs_first);
            self.reference = first.map(|weights| Reference { job: step.job, weights, holders: former_holders });
        }
        self.move_to(step);
        if let Some(m) = &step.optimizer_state {
            self.optimizer_state = Some((step.version, m.clone()));
            self.optimizer_holders.clone_from(&step.holders);
        }
        self.consume(step);
        self.judge_checkpoint(&step.metrics);
        self.terms.insert(step.term);
        self.agents.note_trained(&step.metrics.agents);
        Ok(Applied::Yes)
    }

    /// Adds the rollouts of the newest step to the consumed ones, and removes those that no leader admits any more.
    fn consume(&mut self, step: &StepCommitted) {
        let total = self.consumed_count() + step.consumed.len() as u64;
        let mut after = self.consumed_window.map(|window| window.after);
        // I3: a leader of release 0.2.0 admitted a rollout without tokens at any age, so its steps keep them all.
        if step.metrics.is_after_release_0_2() && step.version.steps() > CONSUMED_STEPS_KEPT {
            let oldest = self.lineage.back(step.version, CONSUMED_STEPS_KEPT);
            self.consumed.retain(|by| by > oldest);
            after = Some(oldest);
        }
        self.consumed.extend(step.consumed.iter().map(|id| (*id, step.version)));
        self.consumed_window = after.map(|after| ConsumedWindow { after, total });
    }
}

fn done(changed: bool) -> Applied {
    if changed { Applied::Yes } else { Applied::Already }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Hash;
    use crate::time::Timestamp;

    fn id(n: u64) -> RolloutId {
        Hash::of(&n.to_be_bytes())
    }

    fn step(parent: PolicyVersion, version: PolicyVersion, consumed: u64) -> ControlEntry {
        ControlEntry::StepCommitted(Box::new(StepCommitted {
            job: JobId([1; 16]),
            term: Term(3),
            parent,
            version,
            weights: Manifest::of(b"weights"),
            weights_delta: None,
            optimizer_state: None,
            holders: vec![NodeId([1; 32])],
            consumed: vec![id(consumed)],
            scores: vec![],
            sets: vec![],
            at: Timestamp(0),
            metrics: StepMetrics::default(),
            merged: None,
            outcomes: Vec::new(),
        }))
    }

    #[test]
    fn a_step_follows_the_current_version_in_its_branch() {
        let weights = Some(Manifest::of(b"0"));
        let mut state = ModelState { version: PolicyVersion(4), weights, ..ModelState::default() };
        let (at, fork) = (PolicyVersion, PolicyVersion(4));
        let refused = |state: &mut ModelState, e: &ControlEntry| match state.apply(Term(3), e) {
            Applied::Refused(why) => why,
            other => panic!("{other:?}"),
        };
        let why = refused(&mut state, &step(at(3), at(5), 1));
        assert_eq!(why, Refusal::WrongParent { expected: at(4), got: at(3) });
        // In a new branch the same state requires that branch's numbers.
        let before = state.lineage.branch;
        state.lineage = state.lineage.opened(fork, 0, 1, NodeId([9; 32])).unwrap();
        let (branch, next) = (state.lineage.branch, state.lineage.next(fork));
        assert_eq!(refused(&mut state, &step(at(4), at(5), 1)), Refusal::NotNext { expected: next, got: at(5) });
        let taken = step(at(4), at(5), 1).taken_over(fork, &before, &branch);
        assert_eq!(taken, step(at(4), branch.version(5), 1));
        assert_eq!(
            step(at(5), at(6), 1).taken_over(fork, &before, &branch),
            step(branch.version(5), branch.version(6), 1)
        );
        assert_eq!(step(at(3), at(4), 1).taken_over(fork, &before, &branch), step(at(3), at(4), 1), "before the fork");
        assert!(matches!(refused(&mut state, &taken), Refusal::NoSuchJob(_)), "all else is as ever");
    }
}
