//! One term of leadership, from the barrier at its start to the loss of the quorum.

mod commit;
mod failure;
mod gate;
mod keeping;
mod learning_rate;
mod progress;
mod replay;
mod starting;
mod warnings;

use super::batch::{samples_for_trials, samples_of};
use super::errors::TermError;
use super::handover::FailedAttempts;
use super::heldout::HeldOutMeans;
use super::intake::{Came, Intake};
use super::judging::PendingScores;
use super::loading::{LoadedTrainer, base_is_new, load_config, load_trainer, obstacle};
use super::publish::Published;
use super::sharing::Sharing;
use super::source::{self, BatchSource, PreparedSamples};
use super::token_scores::Scorer;
use super::volunteers::Unproven;
use super::{BEAT, Leader, OpenJob, partners, words};
use crate::consensus::Occasion;
use crate::hosting::TrainingGuard;
use crate::runtime::{NodeScope, Stopped};
use crate::task::Task;
use crate::task_sets::TaskReadError;
use crate::watch;
use futures::FutureExt;
use learning_rate::RateControl;
use parking_lot::Mutex;
use replay::Replayer;
use starling_checkpoint::ModelShape;
use starling_compute::{ComputeError, StepInput, Stepped, TrainerHealth};
use starling_protocol::assignment::Purpose;
use starling_protocol::control::{ControlEntry, JobEnd, JobState, ModelState, Refusal};
use starling_protocol::deployment::Trials;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Admission, Ledger, LedgerCounts, ModelLimits, TrainingBatch};
use starling_protocol::planted::{self, Bug};
use starling_protocol::roster::Strangers;
use starling_protocol::volunteers::Fault;
use starling_protocol::wire::RolloutAnnouncement;
use starling_protocol::words::count;
use starling_protocol::{JobId, NodeId, PolicyVersion, Term};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, timeout};
use warnings::{Reported, StepWarnings};

/// Holders are asked for their lists when no announcement came for this long.
const QUIET: Duration = Duration::from_secs(2);
/// Pause before a failed term starts again.
const RETRY: Duration = Duration::from_millis(300);
/// Pause after a panic, which will most likely come again.
const PANICKED: Duration = Duration::from_secs(5);
/// After a pause, a running step has this long to commit. Its operator wants the machine now, and the next leader can
/// train the same rollouts.
const PAUSED_STEP_LIMIT: Duration = Duration::from_secs(1);
/// The last copy of the optimizer's state has this much longer. A node that stops pauses too, so this bounds its wait.
const PAUSED_COPY_LIMIT: Duration = Duration::from_secs(5);
/// Announcements taken at a time.
const INTAKE_BATCH: usize = 128;

/// Leads whenever the Raft group has this node as its leader, until the node ends. A panic starts the term anew: the
/// group would go on to name a leader that does nothing.
pub(super) async fn lead_always(leader: Arc<Leader>, mut intake: mpsc::Receiver<RolloutAnnouncement>) {
    while let Err(panic) = AssertUnwindSafe(Box::pin(lead(&leader, &mut intake))).catch_unwind().await {
        if NodeScope::current().is_some() {
            // In a simulation the panic must surface.
            std::panic::resume_unwind(panic);
        }
        tracing::error!(model = %leader.model, "the leader's task panicked and starts over");
        leader.doing("restarting after an internal error; see the node's log");
        tokio::time::sleep(PANICKED).await;
    }
}

async fn lead(leader: &Arc<Leader>, intake: &mut mpsc::Receiver<RolloutAnnouncement>) {
    let shutdown = leader.context.shutdown.clone();
    let Some(mut leadership) = leader.context.services.groups.leadership(&leader.model) else { return };
    let mut pauses = leader.context.services.pause.receiver();
    // The failures since the last progress of the model.
    let mut failures = None;
    loop {
        let view = leadership.borrow_and_update().clone();
        if view.is_self && pauses.borrow_and_update().is_some() {
            let asked = leader.hand_on(Occasion::Idle).await;
            leader.doing(match asked {
                Ok(()) => "this node is paused, and no other server can lead: nothing is trained meanwhile".into(),
                Err(handed_on) => handed_on.to_string(),
            });
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                r = leadership.changed() => if r.is_err() { return },
                _ = pauses.changed() => {}
                () = tokio::time::sleep(BEAT) => {}
            }
            continue;
        }
        if view.is_self {
            // The group of a dropped model only keeps the name taken.
            if !leader.context.services.models.is_dropped(&leader.model) {
                tracing::info!(model = %leader.model, term = view.term.0, "this node leads");
            }
            let run = run_term(leader, view.term, intake);
            // A quorum that is silent for longer than the lease ends nothing: the same node may lead the same term a
            // second later, and its running step is worth keeping. Until then no claim is answered
            // ([`Leader::on_call`]), and no entry is committed.
            let lost = async {
                loop {
                    if leadership.changed().await.is_err() {
                        return;
                    }
                    let term = leadership.borrow_and_update().term;
                    if term != view.term && !planted::has(Bug::SkipFencing) {
                        return;
                    }
                }
            };
            let paused = async {
                while pauses.borrow_and_update().is_none() && pauses.changed().await.is_ok() {}
                if leader.open.lock().is_some() {
                    tokio::time::sleep(PAUSED_STEP_LIMIT).await;
                }
                if timeout(PAUSED_COPY_LIMIT, leader.copying.last.lock()).await.is_err() {
                    tracing::warn!(model = %leader.model, "the pause does not wait for the copy of the optimizer's state");
                }
            };
            let ended = tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = paused => Err(TermError::Paused),
                () = lost => Err(TermError::Superseded),
                r = run => r,
            };
            *leader.open.lock() = None;
            if let Err(why) = ended {
                if let TermError::TrainerStart(cause) | TermError::TrainerFails(cause) = &why
                    && (cause.is_trainer_lost()
                        || matches!(
                            why,
                            TermError::TrainerStart(_) | TermError::TrainerFails(ComputeError::NotBuilt(_))
                        ))
                {
                    leader.context.hosting.note_trainer_failure(&leader.model, cause.to_string()).await;
                }
                leader.doing(format!("term {} paused: {why}", view.term));
                tracing::warn!(model = %leader.model, term = view.term.0, %why, "the leader starts over");
                let version = leader.context.services.groups.state(&leader.model).map(|state| state.borrow().version);
                let progress = (view.term, version);
                failures.take_if(|(at, _)| *at != progress);
                let is_stuck = match why {
                    TermError::Displaced | TermError::Paused | TermError::Superseded | TermError::HandedOn { .. } => {
                        false
                    }
                    TermError::Unplaced => true,
                    _ => failures.get_or_insert_with(|| (progress, FailedAttempts::new())).1.add(),
                };
                let _asked = leader.hand_on(if is_stuck { Occasion::Stuck } else { Occasion::Idle }).await;
            }
            tokio::time::sleep(RETRY).await;
            continue;
        }
        leader.doing(match view.leader {
            Some(n) => format!("following {}", n.short()),
            None => view.wait.clone().unwrap_or_else(|| "waiting for a leader to be elected".into()),
        });
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            r = leadership.changed() => if r.is_err() { return },
        }
    }
}

/// Runs the model's jobs one after another. Returns on an error that the next start of the term may not have.
async fn run_term(
    leader: &Arc<Leader>,
    term: Term,
    intake: &mut mpsc::Receiver<RolloutAnnouncement>,
) -> Result<(), TermError> {
    leader.doing("catching up with the log");
    leader.context.services.groups.linearizable_barrier(&leader.model).await?;
    leader.context.services.groups.upgrade_model(&leader.model, term).await?;
    let mut states = leader.context.services.groups.state(&leader.model).ok_or(TermError::GroupClosed)?;
    let mut counted = None;
    loop {
        let state = states.borrow_and_update().clone();
        // Also while no job trains, or the status would keep the volunteers of this node's former term.
        let latest = state.running_job().or_else(|| state.jobs.iter().rfind(|job| job.has_begun()));
        if let Some(job) = latest
            && counted.replace(job.job) != Some(job.job)
        {
            leader.begin_with_volunteers(&state, job).await?;
        }
        let wait = match state.running_job() {
            Some(job) => match Box::pin(run_job(leader, term, &state, job, intake)).await {
                Ok(Some(why)) => why,
                Ok(None) => continue,
                Err(error) => {
                    failure::end_if_hopeless(leader, term, job.job, error).await?;
                    "a job has failed".to_owned()
                }
            },
            None if state.promotions.current().is_some() => "serving applications".to_owned(),
            None => "no job: waiting for one".to_owned(),
        };
        leader.doing(wait);
        leader.context.services.groups.until_awake(&leader.model).await;
        match timeout(BEAT, states.changed()).await {
            Ok(changed) => changed.map_err(|_closed| TermError::GroupClosed)?,
            Err(_elapsed) => leader.hand_on(Occasion::Idle).await?,
        }
    }
}

/// Starts `job` or runs it to its end, or returns why this server cannot begin it now.
async fn run_job(
    leader: &Arc<Leader>,
    term: Term,
    state: &Arc<ModelState>,
    job: &JobState,
    intake: &mut mpsc::Receiver<RolloutAnnouncement>,
) -> Result<Option<String>, TermError> {
    let trains = job.spec.steps > 0;
    if trains && let Some(why) = obstacle(leader, state, &job.spec).await? {
        return Ok(Some(why));
    }
    if job.started.is_none() {
        let mut states = leader.context.services.groups.state(&leader.model).ok_or(TermError::GroupClosed)?;
        return tokio::select! {
            biased;
            started = starting::start(leader, term, state, job) => started.map(|()| None),
            () = is_over(&mut states, job.job) => Ok(None),
        };
    }
    let mut loading = {
        let (leader, state, job) = (leader.clone(), state.clone(), job.clone());
        Task::spawn(async move {
            if trains { load_trainer(&leader, &state, &job).await } else { std::future::pending().await }
        })
    };
    // Merging the previous job's adapters and storing the result takes as long as importing a model.
    // Servers sample from those weights already, so episodes run meanwhile.
    let trainer = if trains && !base_is_new(state, job) { Some((&mut loading).await?) } else { None };
    let run = JobRun::start(leader, term, state, job.clone(), trainer).await?;
    Box::pin(run.run(intake, loading)).await.map(|()| None)
}

/// A job's run in this term: the trainer's thread, and the version that it stands at.
struct JobRun<'a> {
    leader: &'a Arc<Leader>,
    term: Term,
    job: JobState,
    /// `None` while it is loading, and in an evaluation.
    trainer: Option<LoadedTrainer>,
    /// The model's state at the start; consumed rollouts of later steps are in the ledger.
    state: Arc<ModelState>,
    /// Weights of the newest version that this run committed.
    published: Option<Published>,
    /// Whether another job's adapters made the trainer's base. Servers have stored it since, but no second node has said
    /// so.
    base_is_new: bool,
    /// Whether a step has changed the optimizer's state since it was last saved.
    state_has_changed: bool,
    /// The last step of this run that has changed the optimizer's state.
    changed_at: Option<PolicyVersion>,
    /// The servers that did not take a step's weights in time.
    passed_over: Mutex<BTreeSet<NodeId>>,
    warnings: StepWarnings,
    rate: RateControl,
    /// The ledger's counts when the last step was proposed.
    logged_counts: LedgerCounts,
    source: Box<dyn BatchSource>,
    limits: ModelLimits,
    spec: Arc<JobSpec>,
    pending_scores: PendingScores,
    intake: Intake,
    scorer: Scorer,
    sharing: Sharing,
    replayer: Arc<Replayer>,
    held_out: HeldOutMeans,
    /// Whether the current version is new to this run, so that a checkpoint may be due.
    may_lack_checkpoint: bool,
    preparing: Option<Preparing>,
    training: Option<Training>,
    collecting_since: Instant,
}

/// How a batch is trained. One that the trainer refuses must not hold up the job: every start of a term would take it
/// up again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    First,
    Second,
    /// The batch is consumed, and the weights stay as they are.
    Skip,
}

/// A batch that waits for its transcripts, its teacher, its images or its masks.
struct Preparing {
    batch: TrainingBatch,
    samples: Task<Result<PreparedSamples, TaskReadError>>,
    /// Whether only the masks are missing.
    is_replaying: bool,
    collect_ms: u64,
    since: Instant,
}

struct Training {
    batch: TrainingBatch,
    prepared: Option<PreparedSamples>,
    volunteers: Unproven,
    attempt: Attempt,
    done: oneshot::Receiver<Result<Stepped, ComputeError>>,
    /// `None` once the trainer has finished.
    device: Option<TrainingGuard>,
    collect_ms: u64,
    since: Instant,
}

impl<'a> JobRun<'a> {
    async fn start(
        leader: &'a Arc<Leader>,
        term: Term,
        state: &Arc<ModelState>,
        job: JobState,
        trainer: Option<LoadedTrainer>,
    ) -> Result<Self, TermError> {
        let context = &leader.context;
        let tasks = super::tasks::load(leader, &job.spec).await?;
        let base_is_new = base_is_new(state, &job);
        // This node may have led the same term before: numbers from the clock do not repeat its episodes' ids (I9). No
        // start leases a million episodes in a millisecond.
        let first = if planted::has(Bug::ReissueEpisode) { 0 } else { leader.now().0.saturating_mul(1 << 20) };
        // Errors of the configuration are reported by the trainer.
        let config = load_config(leader, state).await?;
        let limits = ModelShape::from_json(&config)
            .map(|ModelShape { vocab_size, context_len, .. }| ModelLimits { vocab_size, context_len })
            .unwrap_or_default();
        leader.read_costs(state, job.job).await?;
        leader.clear_stored_settled().await?;
        let ledger = Ledger::new(job.clone(), term, state.version, tasks).within(limits);
        let ledger = ledger.of_branch(state.lineage.clone()).counting_from(first);
        *leader.open.lock() = Some(OpenJob {
            term,
            ledger,
            trials: Trials::default(),
            jobless_partners: BTreeSet::new(),
            last_step: Default::default(),
            single_replica: false,
            settled: Default::default(),
        });
        let (scorer, run_spec) = (Scorer::new(leader), job.spec.clone());
        leader.note_claimed();
        let mut run = Self {
            leader,
            term,
            sharing: Sharing::new(leader.clone(), term, job.clone()),
            rate: RateControl::new(&job),
            job,
            trainer,
            state: state.clone(),
            published: None,
            state_has_changed: false,
            changed_at: None,
            passed_over: Mutex::default(),
            base_is_new,
            warnings: StepWarnings::new(run_spec.trainer.mismatch_kl_alarm),
            logged_counts: LedgerCounts::default(),
            source: source::for_job(&run_spec, scorer.clone()),
            limits,
            spec: Arc::new(run_spec),
            pending_scores: PendingScores::default(),
            intake: Intake::new(context.services.rollouts.clone(), leader.model.clone()),
            scorer,
            replayer: Arc::new(Replayer::new(leader.clone(), state)),
            held_out: HeldOutMeans::default(),
            may_lack_checkpoint: true,
            preparing: None,
            training: None,
            collecting_since: Instant::now(),
        };
        // Acknowledged rollouts lie on `replication` holders (I4), so the list is complete without the former leader,
        // which may have been killed a moment ago and still count as alive. Rollouts that lie on it alone are listed
        // when it is quiet.
        run.list(usize::from(run.job.spec.replication).saturating_sub(1));
        Ok(run)
    }

    /// See [`Intake::list`].
    fn list(&mut self, unheard_max: usize) {
        *self.leader.announced.lock() = Instant::now();
        if let Some(usable) = self.leader.with_ledger(|l| l.usable_rollouts()) {
            self.intake.list(self.job.job, usable, unheard_max);
        }
    }

    /// Takes announcements and fetched rollouts.
    fn on_came(&mut self, came: Came) {
        let rollouts = match came {
            Came::Listed(mut listed) => {
                listed.retain(|it| it.job == self.job.job && !self.state.consumed.contains_key(&it.id));
                self.leader.drop_settled(&mut listed);
                return self.intake.fetch(listed);
            }
            Came::Fetched(rollouts) => rollouts,
        };
        self.leader.with_ledger(|l| l.set_time(self.leader.now()));
        let groups = &self.leader.context.services.groups;
        for v in rollouts {
            let (id, gateway) = (v.id, v.rollout.gateway);
            let (bundle, reward) = (v.rollout.bundle, v.rollout.reward.value());
            let failure = v.rollout.failure().map(|cause| (v.rollout.end(), cause));
            self.leader.note_settled(id);
            if let Err(why) = self.job.spec.strangers.vouch(&v, |node| groups.level_for(&self.leader.model, node)) {
                self.leader.distrust(gateway, why);
                continue;
            }
            if self.spec.strangers == Strangers::Checked
                && let Some(server) = self.leader.with_false_version(&v.rollout, &self.state.lineage)
            {
                self.leader.with_ledger(|l| l.handle_abort(gateway, v.rollout.episode));
                self.leader.note_fault(server, Fault::Version);
                continue;
            }
            self.leader.note_ended(&v.rollout);
            let to_score = self.source.score_rollout(&v.rollout);
            let is_evaluated = v.rollout.purpose != Purpose::Train;
            let evaluated = is_evaluated.then(|| (v.rollout.task.set.clone(), Reported::of([&v.rollout])));
            let admission = self.leader.with_ledger(|l| l.handle_rollout(v));
            if let Some(Admission::Accepted) = &admission {
                self.held_out.add(to_score);
                if let Some((set, metrics)) = evaluated {
                    self.warnings.note_evaluated(set, &metrics);
                }
            }
            match (admission, bundle) {
                (Some(Admission::Invalid(why)), _) => {
                    tracing::warn!(model = %self.leader.model, rollout = %id.short(), %why, "rollout not admitted");
                    self.leader.distrust(gateway, why);
                }
                (Some(Admission::Accepted), Some(bundle)) => {
                    self.leader.note_agent_ended(bundle, gateway, reward, failure)
                }
                _ => {}
            }
        }
    }

    async fn run(
        mut self,
        announcements: &mut mpsc::Receiver<RolloutAnnouncement>,
        mut loading: Task<Result<LoadedTrainer, TermError>>,
    ) -> Result<(), TermError> {
        let mut beat = tokio::time::interval(BEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut announced = Vec::with_capacity(INTAKE_BATCH);
        let mut states = self.leader.context.services.groups.state(&self.leader.model).ok_or(TermError::GroupClosed)?;
        let job = self.job.job;
        let _partners = Task::spawn(partners::watch(self.leader.clone(), self.job.clone()));
        let mut pauses = self.leader.context.services.pause.receiver();
        loop {
            if let ControlFlow::Break(()) = self.advance().await? {
                return Ok(());
            }
            let trained = async {
                match &mut self.training {
                    Some(t) => (&mut t.done).await.map_err(|_gone| TermError::TrainerEnded),
                    None => std::future::pending().await,
                }
            };
            let prepared = async {
                match &mut self.preparing {
                    Some(preparing) => (&mut preparing.samples).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                stepped = trained => {
                    let mut training = self.training.take().ok_or(TermError::NoStep)?;
                    drop(training.device.take());
                    match stepped? {
                        Ok(mut stepped) => {
                            if let Some(PreparedSamples { replayed, .. }) = &training.prepared {
                                stepped.report.checks.extend_from_slice(&replayed.refused);
                                stepped.report.grammar = replayed.figures.clone();
                            }
                            match self.commit(training, stepped).await {
                                Err(TermError::Refused(Refusal::NoSuchJob(_))) => return self.save_last_state().await,
                                outcome => outcome?,
                            }
                            self.hand_on(Occasion::Committed(&self.leader.step_costs())).await?;
                        }
                        Err(why) => self.on_failed(training, why)?,
                    }
                }
                prepared = prepared => {
                    let Preparing { batch, collect_ms, since, .. } = self.preparing.take().ok_or(TermError::NoStep)?;
                    self.train(batch, Some(prepared?), Attempt::First, (collect_ms, since));
                }
                scored = self.held_out.advance() => scored?,
                loaded = &mut loading, if self.trainer.is_none() => self.trainer = Some(loaded?),
                n = announcements.recv_many(&mut announced, INTAKE_BATCH), if self.intake.has_room() => {
                    if n == 0 { return Err(Stopped.into()); }
                    self.on_came(Came::Listed(std::mem::take(&mut announced)));
                }
                came = self.intake.next() => self.on_came(came),
                heard = self.pending_scores.heard() => self.pending_scores.on_heard(self.leader, &self.spec, heard),
                () = self.leader.progress.notified() => {}
                () = is_over(&mut states, job) => {}
                Ok(()) = pauses.changed() => self.hand_on(Occasion::Idle).await?,
                _ = beat.tick() => self.on_beat().await?,
            }
        }
    }

    async fn on_beat(&mut self) -> Result<(), TermError> {
        if self.leader.context.hosting.is_trainer_displaced(&self.leader.model) {
            return Err(TermError::Displaced);
        }
        let now = self.leader.now();
        let served = self.leader.context.services.models.versions_of(&self.leader.model);
        let versions: Vec<u64> = served.values().map(|version| version.steps()).collect();
        self.leader.with_ledger(|l| {
            l.handle_timeout(now);
            l.note_served(&versions);
        });
        if self.spec.strangers == Strangers::Checked {
            self.leader.update_volunteers();
        }
        let state = self.leader.context.services.groups.state(&self.leader.model).ok_or(TermError::GroupClosed)?;
        let (logged, ours) = (state.borrow().version, self.leader.with_ledger(|l| l.version()));
        // I2: another leader has committed a step meanwhile. A step trained here would be a second successor to the old
        // version.
        if Some(logged) != ours {
            return Err(TermError::Overtaken { logged });
        }
        // A step that is under way brings the same error.
        if let (None, Some(TrainerHealth::Lost(cause))) = (&self.training, self.trainer_health()) {
            return Err(TermError::TrainerFails(ComputeError::NotBuilt(cause)));
        }
        if self.training.is_none() && self.leader.announced.lock().elapsed() > QUIET {
            self.list(0);
        }
        self.hand_on(Occasion::Idle).await
    }

    /// Between two steps, ends the run if another node should lead or this one pauses. The optimizer's state is copied
    /// first, so that training goes on as if nothing had happened.
    async fn hand_on(&mut self, occasion: Occasion<'_>) -> Result<(), TermError> {
        let services = &self.leader.context.services;
        if self.training.is_some() {
            return Ok(());
        }
        services.groups.await_successor(&self.leader.model, occasion).await;
        let successor = self.leader.successor(occasion);
        let Some(next) = successor.or(services.pause.get().map(|_| services.node())) else { return Ok(()) };
        let state = services.groups.state(&self.leader.model).ok_or(TermError::GroupClosed)?.get();
        let kept = state.optimizer_state.as_ref().map(|(version, _)| *version);
        if self.spec.optimizer_state_every > 0
            && kept < self.changed_at
            && let Some(trainer) = self.trainer.take()
        {
            Box::pin(self.leader.copy_last_state(self.term, &state, trainer, next)).await;
        }
        Err(match self.leader.successor(occasion).or(successor) {
            Some(to) => self.leader.hand_to(to).await,
            None => TermError::Paused,
        })
    }

    /// Begins all that can begin: a step, the end of an evaluation, the end of the job.
    async fn advance(&mut self) -> Result<ControlFlow<()>, TermError> {
        let state = self.leader.context.services.groups.state(&self.leader.model).ok_or(TermError::GroupClosed)?;
        if state.borrow().running_job().map(|j| j.job) != Some(self.job.job) {
            tracing::info!(model = %self.leader.model, job = %self.job.job.short(), "somebody ended the job");
            self.save_last_state().await?;
            return Ok(ControlFlow::Break(()));
        }
        if let Some(entry) = self.leader.agent_verdict() {
            self.propose(entry).await?;
        }
        self.pending_scores.ask_next(self.leader, &self.spec);
        let evaluated = self.leader.with_ledger(|l| l.finished_evaluation()).flatten();
        if let Some(e) = evaluated.and_then(|e| self.held_out.complete(self.leader, &*self.source, e)) {
            let (when, scores) = (words::when(e.phase), words::scores(&e.scores));
            tracing::info!(model = %self.leader.model, version = %e.version, "evaluated {when}: {scores}");
            self.warnings.observe_evaluation(&self.spec, &e);
            self.propose(ControlEntry::EvaluationCompleted(e.clone())).await?;
            self.leader.with_ledger(|l| l.handle_evaluated(e));
            self.collecting_since = Instant::now();
        }
        if !Box::pin(self.pass_gate()).await? {
            return Ok(ControlFlow::Continue(()));
        }
        if std::mem::take(&mut self.may_lack_checkpoint) {
            Box::pin(self.keep_checkpoints()).await?;
        }
        if self.leader.with_ledger(|l| l.is_done()) == Some(true) {
            if self.leader.with_ledger(|l| l.job().stops_early()) == Some(true) {
                let evaluations = count(self.spec.evaluate.patience, "evaluation");
                tracing::info!(model = %self.leader.model, "the job stops early, after {evaluations} without a gain");
            }
            self.save_last_state().await?;
            self.propose(ControlEntry::JobEnded { job: self.job.job, end: JobEnd::Finished, by: None }).await?;
            *self.leader.open.lock() = None;
            tracing::info!(model = %self.leader.model, job = %self.job.job.short(), "job finished");
            return Ok(ControlFlow::Break(()));
        }
        let late = self.leader.copying.holds_up(&state.get());
        if let Some(why) = late.filter(|_| self.training.is_none()) {
            self.leader.doing(why);
            return Ok(ControlFlow::Continue(()));
        }
        if self.training.is_none() && self.preparing.is_none() && self.trainer.is_some() {
            self.begin_step();
            if let Some(fault) = self.leader.with_ledger(|l| l.formula_fault().cloned()).flatten() {
                return Err(TermError::Formula(fault.into()));
            }
        }
        self.report_progress();
        Ok(ControlFlow::Continue(()))
    }

    /// Begins the next step if its batch is complete.
    fn begin_step(&mut self) {
        let (collect_ms, since) = (millis(self.collecting_since), Instant::now());
        let Some((batch, samples)) = self.source.take_batch(self.leader) else { return };
        let Some(samples) = samples else { return self.train(batch, None, Attempt::First, (collect_ms, since)) };
        self.preparing =
            Some(Preparing { batch, samples: Task::spawn(samples), is_replaying: false, collect_ms, since });
    }

    /// Hands a batch to the trainer. One with grammars comes here a second time, once these are replayed.
    fn train(
        &mut self,
        batch: TrainingBatch,
        prepared: Option<PreparedSamples>,
        attempt: Attempt,
        (collect_ms, since): (u64, Instant),
    ) {
        let Some(loaded) = &self.trainer else { return };
        let spec = &self.job.spec;
        let volunteers = self.leader.unproven(spec.strangers, &batch);
        let samples = match (attempt, prepared.as_ref().and_then(|it| it.samples.as_ref())) {
            (Attempt::Skip, _) => Vec::new(),
            (_, Some(samples)) => samples.clone(),
            (_, None) => {
                let mut samples = samples_of(&batch, &spec.trainer.algorithm, &volunteers);
                samples.extend(samples_for_trials(&batch, self.leader.trial_tokens_left(&volunteers)));
                samples
            }
        };
        if samples.iter().any(|sample| !sample.constrained.is_empty()) {
            let masked = self.replayer.clone().replay(samples).map(|(samples, replayed)| {
                Ok(PreparedSamples { samples: Some(samples), replayed, ..prepared.unwrap_or_default() })
            });
            let samples = Task::spawn(masked);
            self.preparing = Some(Preparing { batch, samples, is_replaying: true, collect_ms, since });
            return;
        }
        let input = StepInput {
            samples,
            images: prepared.as_ref().map(|it| it.images.clone()).unwrap_or_default(),
            learning_rate: self.rate.learning_rate(spec, self.done_steps()),
            measured_episodes: self.rate.measured_episodes(spec),
        };
        let done = self.sharing.begin((loaded, batch.version), input, attempt == Attempt::First);
        let device = Some(self.leader.context.hosting.begin_training());
        self.training = Some(Training { batch, prepared, volunteers, attempt, done, device, collect_ms, since });
    }

    /// Repeats a failed step once, and then leaves its batch out. Two such batches in a row are no chance: the trainer
    /// cannot work, and the term pauses.
    fn on_failed(&mut self, t: Training, why: ComputeError) -> Result<(), TermError> {
        if let Some(fault) = why.formula_fault() {
            return Err(TermError::Formula(fault.clone().into()));
        }
        if why.is_trainer_lost() || matches!(why, ComputeError::NotBuilt(_)) {
            return Err(TermError::TrainerFails(why));
        }
        let then = if t.attempt == Attempt::First { ", it is tried again" } else { "" };
        tracing::warn!(model = %self.leader.model, version = %t.batch.next, %why, "the step failed{then}");
        let attempt = match t.attempt {
            Attempt::First => Attempt::Second,
            Attempt::Second if !self.leader.skipped.swap(true, Ordering::Relaxed) => {
                self.warnings.alarm = Some(format!("the batch of version {} trained nothing: {why}", t.batch.next));
                Attempt::Skip
            }
            Attempt::Second | Attempt::Skip => return Err(TermError::TrainerFails(why)),
        };
        self.train(t.batch, t.prepared, attempt, (t.collect_ms, Instant::now()));
        Ok(())
    }

    /// The committed steps of the job and of those that it resumes.
    fn done_steps(&self) -> u64 {
        self.leader.with_ledger(|l| l.job().run_steps()).unwrap_or_default()
    }

    fn trainer_health(&self) -> Option<TrainerHealth> {
        self.trainer.as_ref().map(|loaded| loaded.trainer.health())
    }
}

/// Returns once another job runs, or none.
async fn is_over(states: &mut watch::Receiver<Arc<ModelState>>, job: JobId) {
    while states.borrow_and_update().running_job().is_some_and(|j| j.job == job) {
        if states.changed().await.is_err() {
            return;
        }
    }
}

fn millis(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}
