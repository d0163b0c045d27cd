//! The optimizer leader of a model: collects rollouts, trains, commits.
//!
//! One [`Leader`] per model on every voter. While this node leads, a term runs on it:
//!
//! ```text
//! claims ─▶ Leader ─ ledger ─▶ assignments          announced ids ─▶ fetched ─▶ verified ─▶ ledger
//! ledger ─ whole groups ─▶ judges, if the job has some ─ scores ─▶ ledger
//! ledger ─ batch ─▶ the teacher, if the job has one ─ advantages ─▶ trainer thread
//! ledger ─ batch ─▶ trainer thread ─ weights or adapters ─▶ stored here ─▶ held by a second node ─▶ proposed (fenced by the term)
//!                                    └ optimizer's state ─▶ the same, after the step
//! ```
//!
//! A term keeps nothing that the log and the stores do not have: the next leader rebuilds its ledger from them.

mod agents;
mod batch;
mod claims;
mod errors;
mod handover;
mod heldout;
mod images;
mod intake;
mod judging;
mod loading;
mod optimizer_state;
mod partners;
mod placing;
mod publish;
mod settled;
mod sharing;
mod source;
mod tasks;
mod teacher;
mod term;
mod token_scores;
mod transcripts;
mod volunteers;
mod words;

pub use judging::{JudgeFailure, Judges};
pub use sharing::messages::{PartsAsk, PartsCall};

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use starling_compute::{Compute, DevicePermit};
use starling_protocol::deployment::Trials;
use starling_protocol::job::JobSpec;
use starling_protocol::ledger::{Ledger, LedgerCounts};
use starling_protocol::roster::Strangers;
use starling_protocol::script::JobAgents;
use starling_protocol::shared_step::StepShares;
use starling_protocol::status::{Activity, Blocker, LedgerStatus};
use starling_protocol::volunteers::{ExcludedCalls, Fault, Pool};
use starling_protocol::wire::{JobAsk, LeaderReply, RolloutAnnouncement, WaitReason};
use starling_protocol::{JobId, ModelName, NodeId, Term, Timestamp};
use tokio::sync::{Notify, RwLock, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::WeakClient;
use crate::consensus::StepCosts;
use crate::hosting::Hosting;
use crate::runtime::spawn;
use crate::services::Services;
use crate::task_sets::TaskReader;
use claims::Claim;

/// Announcements waiting for the leader: 115 bytes each, two steps of 2,000 episodes.
const INTAKE_QUEUE: usize = 4096;
/// How often leases are checked, holders asked for rollouts that no announcement brought, and judges asked again.
const BEAT: Duration = Duration::from_secs(1);
/// Clients without work ask again after 10 s at the latest.
const UNCLAIMED: Duration = Duration::from_secs(15);

/// The node's wall clock as the protocol sees it; the simulator brings its own.
pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// The services of the node that its leaders use.
#[derive(Clone)]
pub(crate) struct LeaderContext {
    /// Shared with the rest of the node.
    pub(crate) services: Services,
    /// Trains.
    pub(crate) compute: Arc<dyn Compute>,
    /// Whether this server gives and takes parts of steps.
    pub(crate) shares_steps: bool,
    /// Knows what other models take of the device.
    pub(crate) hosting: Arc<Hosting>,
    /// Read by every job that trains, and written by a measurement of the device that has no room beside one.
    pub(crate) trainers: Arc<RwLock<()>>,
    /// Scores episodes of jobs that have judges; there once the node has it.
    pub(crate) judges: Arc<OnceLock<Arc<dyn Judges>>>,
    /// Asks servers for the log-probabilities of given tokens; there once the node has a client.
    pub(crate) client: Arc<OnceLock<WeakClient>>,
    /// Ends with the node.
    pub(crate) shutdown: CancellationToken,
}

impl std::fmt::Debug for LeaderContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LeaderContext")
    }
}

#[derive(Debug)]
pub(crate) struct OpenJob {
    pub(crate) term: Term,
    pub(crate) ledger: Ledger,
    /// Results of the deployed agents.
    pub(crate) trials: Trials,
    /// Models that take part in the job's episodes, would learn from them and have no job that does.
    pub(crate) jobless_partners: BTreeSet<ModelName>,
    pub(crate) last_step: StepShares,
    pub(crate) single_replica: bool,
    settled: settled::SettledRollouts,
}

/// The leader of one model on this node: claims arrive here, and terms run on it.
pub struct Leader {
    pub(crate) model: ModelName,
    pub(crate) context: LeaderContext,
    pub(crate) open: Mutex<Option<OpenJob>>,
    pub(crate) intake: mpsc::Sender<RolloutAnnouncement>,
    pub(crate) activity: Mutex<Activity>,
    /// Signals an arrival that may complete a batch or an evaluation.
    pub(crate) progress: Notify,
    /// Reads the lines of the job's tasks.
    tasks: Arc<TaskReader>,
    /// Held by the model's trainer here.
    trainer: Arc<tokio::sync::Mutex<()>>,
    /// The wall clock and the steady clock when the leader was opened.
    opened: (Timestamp, Instant),
    /// Time at which a client last claimed episodes, or the job began here.
    claimed: Mutex<Instant>,
    /// Time at which an invited node last announced rollouts, or the holders were asked for theirs.
    announced: Mutex<Instant>,
    /// The copy of the optimizer's state that is on its way.
    copying: optimizer_state::Copying,
    /// What the steps of the running job have cost its leaders.
    costs: Mutex<(JobId, StepCosts)>,
    /// Whether the last batch that was trained here was left out, since its step failed twice.
    skipped: AtomicBool,
    /// Whether the running job waits for a judge that gives no scores.
    awaits_judge: AtomicBool,
    /// The volunteers of a job that checks them.
    pool: Mutex<Pool>,
    /// The sum over the rollouts of the running job in this term.
    excluded_calls: Mutex<ExcludedCalls>,
    /// The parts that this server computes while another one leads.
    contributing: sharing::Contributing,
}

starling_send_sync::checked_send_sync!(
    Leader: model, context, open, intake, activity, progress, tasks, trainer, opened, claimed, announced, copying,
    costs, skipped, awaits_judge, pool, excluded_calls, contributing
);

impl std::fmt::Debug for Leader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leader").field("model", &self.model).finish_non_exhaustive()
    }
}

impl Leader {
    /// Starts the leader's loop for `model`; it leads whenever this node's Raft group says so.
    #[must_use]
    pub(crate) fn start(model: ModelName, context: LeaderContext) -> Arc<Self> {
        let (intake, queue) = mpsc::channel(INTAKE_QUEUE);
        let opened = ((context.services.clock)(), Instant::now());
        let leader = Arc::new(Self {
            model,
            tasks: Arc::new(TaskReader::new(context.services.blobs.clone())),
            context,
            open: Mutex::new(None),
            intake,
            activity: Mutex::new(Activity::default()),
            progress: Notify::new(),
            trainer: Arc::default(),
            opened,
            claimed: Mutex::new(Instant::now()),
            announced: Mutex::new(Instant::now()),
            copying: optimizer_state::Copying::default(),
            costs: Mutex::default(),
            skipped: AtomicBool::new(false),
            awaits_judge: AtomicBool::new(false),
            pool: Mutex::default(),
            excluded_calls: Mutex::default(),
            contributing: sharing::Contributing::default(),
        });
        spawn(term::lead_always(leader.clone(), queue));
        leader
    }

    /// The time by which leases are given and run out. It only goes forwards: with the wall clock set back by an
    /// hour, no lease would run out for so long.
    pub(crate) fn now(&self) -> Timestamp {
        let (shown, since) = self.opened;
        shown + since.elapsed()
    }

    /// The leader's present work.
    #[must_use]
    pub fn activity(&self) -> Activity {
        self.activity.lock().clone()
    }

    pub(crate) fn doing(&self, what: impl Into<String>) {
        let what = what.into();
        self.doing_with_quotes(what.clone(), what);
    }

    /// [`Self::doing`] for a sentence that quotes agents or judges; `redacted` is the sentence without the quotes.
    pub(crate) fn doing_with_quotes(&self, what: String, redacted: String) {
        let mut activity = self.activity.lock();
        if activity.doing != what {
            tracing::debug!(model = %self.model, "leader: {what}");
            *activity = Activity { doing: what, since_ms: (self.context.services.clock)().0, redacted };
        }
    }

    /// Waits until the device is not being measured, and the trainer of a former term or job has freed its memory.
    /// Fails if other jobs have the memory for a trainer of the model, whose `config.json` this is.
    async fn place_for_trainer(&self, config: &[u8]) -> Result<DevicePermit, errors::TermError> {
        let measured = self.context.trainers.clone();
        let not_measured = match measured.clone().try_read_owned() {
            Ok(guard) => guard,
            Err(_is_written) => {
                self.doing("waiting for the device: a benchmark of its training speed is using all its memory");
                measured.read_owned().await
            }
        };
        let sole = match self.trainer.clone().try_lock_owned() {
            Ok(guard) => guard,
            Err(_is_held) => {
                self.doing("waiting for the device: the previous trainer is shutting down");
                self.trainer.clone().lock_owned().await
            }
        };
        let hosting = &self.context.hosting;
        let waiting = || self.doing("waiting for the device: the trainer of another job is shutting down");
        hosting.await_departing_trainers(&self.model, waiting).await;
        let memory = hosting.admit_trainer(&self.model, config).await.ok_or(errors::TermError::Displaced)?;
        Ok(Arc::new((not_measured, memory, sole)))
    }

    fn note_claimed(&self) {
        *self.claimed.lock() = Instant::now();
    }

    /// Notes a rollout that does not count, for the status.
    fn distrust(&self, gateway: NodeId, why: impl ToString) {
        let what = format!("train {}", self.model);
        self.context.services.authorization.refuse(gateway, what, why, (self.context.services.clock)());
    }

    /// What the running job lacks so that its next step comes, if this node leads it.
    #[must_use]
    pub fn blocker(&self) -> Option<Blocker> {
        let needs_clients = |l: &Ledger| l.running() == 0 && !l.job().spec.supervised && !l.takes_only_ratings();
        let ledger = self.with_ledger(|l| (l.failures().is_some(), needs_clients(l)));
        match ledger {
            None => Some(Blocker::Trainer),
            Some((true, _)) => Some(Blocker::SoundAgents),
            Some(_) if self.awaits_judge.load(Ordering::Relaxed) => Some(Blocker::Judges),
            Some(_) if self.with_ledger(|l| l.awaits_ratings()) == Some(true) => Some(Blocker::Ratings),
            Some((false, true)) if self.is_unclaimed() => Some(Blocker::Clients),
            Some(_) => None,
        }
    }

    /// What became of the running job's episodes in this term.
    #[must_use]
    pub fn ledger_counts(&self) -> Option<LedgerCounts> {
        self.with_ledger(|l| l.counts().clone())
    }

    pub(crate) fn ledger_status(&self) -> Option<LedgerStatus> {
        let open = self.open.lock();
        open.as_ref().map(|open| LedgerStatus {
            last_step: open.last_step.clone(),
            single_replica: open.single_replica,
            // Steps wait for the users' ratings, which no further machine makes come sooner.
            bottleneck: open.ledger.bottleneck().filter(|_| open.ledger.job().spec.feedback.is_none()),
            ..LedgerStatus::from(&open.ledger)
        })
    }

    /// All that this leader remembers of the running job and its volunteers, as `Debug` prints it.
    #[must_use]
    pub fn dump_state(&self) -> Option<String> {
        self.open.lock().as_ref().map(|open| format!("{open:?}, {:?}", self.pool.lock()))
    }

    /// Whether no client has asked for episodes for a while.
    fn is_unclaimed(&self) -> bool {
        self.claimed.lock().elapsed() > UNCLAIMED
    }

    /// The nodes that are to begin the job's episodes, in words, for the status.
    fn who_begins(&self, job: &JobSpec) -> String {
        if job.supervised || self.with_ledger(|l| l.takes_only_ratings()) == Some(true) {
            return String::new();
        }
        let is_quiet = self.is_unclaimed();
        let evaluates = || self.with_ledger(|l| l.evaluation_progress().is_some()) == Some(true);
        if is_quiet && job.strangers == Strangers::Trusted && evaluates() {
            return "; no invited client asks for episodes, and untrusted clients cannot run evaluations".into();
        }
        if is_quiet && job.agents() == JobAgents::OfScript {
            return "; no script asks for episodes, and clients' own agents do not run a script's job".into();
        }
        if !job.has_callers_tasks() {
            return if is_quiet { "; no client asks for episodes".into() } else { partners::describe_jobless(self) };
        }
        match (partners::leads(self), is_quiet) {
            (Some(other), false) => format!("; its episodes come from the job of {other}"),
            (Some(other), true) => {
                format!("; its episodes come from the job of {other}, which is not starting any at the moment")
            }
            (None, false) => String::new(),
            (None, true) => "; no caller is starting episodes".into(),
        }
    }

    pub(crate) fn with_ledger<T>(&self, f: impl FnOnce(&mut Ledger) -> T) -> Option<T> {
        let mut open = self.open.lock();
        open.as_mut().map(|o| f(&mut o.ledger))
    }

    /// The part of [`Self::on_ask`] that reads no task.
    fn on_ledger_ask(&self, from: NodeId, ask: JobAsk) -> Option<LeaderReply> {
        let now = self.now();
        let view = self.context.services.groups.leadership(&self.model)?.borrow().clone();
        if !view.is_self {
            return None;
        }
        let mut open = self.open.lock();
        // A job may be over since its ledger was opened: nothing of it is given out any more.
        let state = self.context.services.groups.state(&self.model)?.get();
        let runs = |o: &&mut OpenJob| state.running_job().is_some_and(|j| j.job == o.ledger.job().job);
        let open = open.as_mut().filter(|o| o.term == view.term).filter(runs);
        Some(match ask {
            JobAsk::Claim { want, ahead, block, running, code, time_limit_s } => {
                let claim = Claim { want, ahead, block, running, code, time_limit_s };
                self.on_claim((now, from), &state, open, claim)
            }
            JobAsk::Announce { rollouts } => {
                // A term that is just opening lists what the holders have.
                if let Some(o) = open {
                    self.on_announce(from, &state, &mut o.ledger, rollouts);
                }
                LeaderReply::Done
            }
            JobAsk::ClaimGroup(job) => self.on_claim_group((now, from), &state, open, job),
            JobAsk::ClaimForTask => {
                let (assignments, wait) = self.on_claim_for_task((now, from), &state, open);
                LeaderReply::Assigned { assignments, revoked: Vec::new(), wait, retry_ms: 0, agents: None }
            }
            JobAsk::ClaimForRatings { job, application, want } => {
                let open = open.filter(|o| o.ledger.job().job == job && o.ledger.job().spec.feedback.is_some());
                let reply = open.map(|o| o.ledger.handle_ratings_claim(now, from, &application, want as usize));
                let (assignments, wait) =
                    reply.map_or((Vec::new(), Some(self.why_closed())), |it| (it.assignments, it.wait));
                LeaderReply::Assigned { assignments, revoked: Vec::new(), wait, retry_ms: 0, agents: None }
            }
            JobAsk::Collection { version, mut agreeing } => LeaderReply::Collection(match open {
                Some(o) if o.ledger.job().spec.has_callers_tasks() => {
                    if self.slots_of_stranger(&state, from).is_some() {
                        agreeing.retain(|client| o.ledger.speaks_for(from, client));
                    }
                    o.ledger.handle_agreement(now, version, &agreeing);
                    if !agreeing.is_empty() {
                        self.progress.notify_one();
                    }
                    Ok(Box::new(o.ledger.collection()))
                }
                _ => Err(self.why_no_callers()),
            }),
            JobAsk::Abort { episodes } => {
                if let Some(o) = open {
                    for (episode, cause) in &episodes {
                        if o.ledger.handle_abort(from, *episode) {
                            tracing::info!(model = %self.model, episode = %episode.short(), %cause, "episode aborted");
                        }
                    }
                }
                LeaderReply::Done
            }
            JobAsk::VolunteerFailed { server, fault, spoiled, continued } => {
                // An agent that fails every episode says nothing about any server.
                if fault == Fault::Agent && open.as_ref().is_none_or(|o| o.ledger.failures().is_some()) {
                    return Some(LeaderReply::Done);
                }
                let leased = open.and_then(|o| match spoiled {
                    Some(episode) => o.ledger.handle_spoiled(from, episode),
                    None => o.ledger.leased_at(from, continued?),
                });
                let is_new = || fault != Fault::Stream || self.pool.lock().note_departure(now, server, leased);
                if state.strangers() == Strangers::Checked && is_new() {
                    self.note_fault(server, fault);
                }
                LeaderReply::Done
            }
            JobAsk::TaskLine { .. } => return None,
            JobAsk::AgentFailed { episode, bundle, cause, kind } => {
                if let Some(o) = open {
                    self.on_agent_failed(o, (now, from), episode, bundle, kind, &cause);
                }
                LeaderReply::Done
            }
        })
    }

    /// The reason why callers can bring no tasks now.
    fn why_no_callers(&self) -> WaitReason {
        let Some(state) = self.context.services.groups.state(&self.model) else { return WaitReason::NoJob };
        let state = state.borrow();
        let mut going = state.jobs.iter().filter(|j| j.end.is_none()).map(|j| j.spec.has_callers_tasks());
        match going.next() {
            None => WaitReason::NoJob,
            Some(true) => WaitReason::LeaderStarting,
            Some(false) => WaitReason::TasksOfJob { queued: going.any(|callers| callers) },
        }
    }

    fn why_closed(&self) -> WaitReason {
        let state = self.context.services.groups.state(&self.model);
        let has_job = state.is_some_and(|s| s.borrow().running_job().is_some());
        match (has_job, self.context.services.pause.get().is_some()) {
            (false, _) => WaitReason::NoJob,
            (true, true) => WaitReason::LeaderPaused,
            (true, false) => WaitReason::LeaderStarting,
        }
    }
}
