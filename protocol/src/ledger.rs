//! The leader's ledger of one job: the leases of episodes, the rollouts that came in, and the batch of the next step.
//!
//! The ledger does no input or output. The leader owns one for each term and feeds it claims, verified rollouts, aborts
//! and the time. It answers with assignments, batches and finished evaluations. It is rebuilt at the start of a term
//! from [`JobState`] and the unconsumed rollouts of the stores, so it needs no storage of its own.
//!
//! Its state is divided among the types in `state`. The other modules hold the rules that span several of those types,
//! here in the order of an episode's life:
//!
//! | module | what it decides |
//! |---|---|
//! | `quota` | how many episodes may be open at once |
//! | `claims`, `blocks`, `whole_groups`, `untrusted` | which episodes a client gets |
//! | `adoption` | which leases of a former leader go on |
//! | `second_runs` | which late episodes run a second time |
//! | `endings` | what follows when a lease ends without a rollout |
//! | `admission`, `judging`, `limit_rewards` | whether a rollout counts, and with what reward |
//! | `schedule`, `batch` | which groups a step waits for and trains |
//! | `evaluations`, `callers`, `ratings`, `transcripts` | the same for evaluations, callers' tasks, rated calls and supervised jobs |

mod admission;
mod adoption;
mod batch;
mod blocks;
mod callers;
mod claims;
mod endings;
mod evaluations;
mod judging;
mod limit_rewards;
mod quota;
mod ratings;
mod schedule;
mod second_runs;
mod state;
mod transcripts;
mod untrusted;
mod whole_groups;

pub use admission::{Admission, ModelLimits, Surplus};
pub use batch::{RolloutGroup, TrainingBatch};
pub use claims::{CLAIM_MAX, ClaimReply};
pub use judging::{JudgedPlace, Unjudged};
pub use schedule::Straggler;
pub use state::agreement::CLIENT_ACTIVE_METRIC;
pub use state::evaluation::EvaluationProgress;
pub(crate) use state::evaluation::due_phase;
pub use state::failures::{FailedEpisode, FailingShare, Failures};
pub use state::groups::AcceptedRollout;
pub use state::pipeline::Bottleneck;
pub use state::tasks::{LoadedTasks, TaskPlace};

use crate::control::JobState;
use crate::formula::FormulaFault;
use crate::ids::{ModelName, PolicyVersion, Term};
use crate::lineage::Lineage;
use crate::manifest::Manifest;
use crate::mix::untrained;
use crate::task::TaskLine;
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use state::adoption::Adoption;
use state::agreement::Agreement;
use state::clients::Clients;
use state::evaluation::Evaluation;
use state::failures::EpisodeOutcomes;
use state::groups::Groups;
use state::history::RecentRollouts;
use state::ids::IdSource;
use state::leases::Leases;
use state::mix::SetMix;
use state::order::SetOrder;
use state::pipeline::Pipeline;
use state::stragglers::Stragglers;
use state::tasks::TaskSets;
use state::untrusted::UntrustedClients;

/// Counters since the start of the term, for status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgerCounts {
    /// Episodes leased, second runs included.
    pub assigned: u64,
    /// Rollouts that count for a step or an evaluation.
    pub accepted: u64,
    /// Valid rollouts that were of no use, such as repeated ones.
    pub ignored: u64,
    /// Rollouts of another job, or with impossible contents.
    pub invalid: u64,
    /// Episodes that were late, and were leased once more beside their first run.
    pub hedged: u64,
    /// Episodes aborted by their client.
    pub aborted: u64,
    /// Leases of a former leader that were taken over.
    pub adopted: u64,
    /// Leases that ran out without a renewal.
    pub expired: u64,
    /// Rollouts that were too old to train on, or were dropped with a group that was.
    pub stale_dropped: u64,
    /// Running episodes that were given up with such a group, or replaced after the straggler timeout.
    pub given_up: u64,
    /// Tasks that were given up for this pass over their set, as every agent failed them.
    pub parked: u64,
    /// Rollouts dropped as a judge could not score them.
    pub unjudged: u64,
}

/// The ledger of one job in one term.
#[derive(Debug)]
pub struct Ledger {
    // The job and its model.
    job: JobState,
    /// [`JobState::stops_early`], which is costly and changes only with an evaluation.
    stops_early: bool,
    /// The newest committed version.
    version: PolicyVersion,
    lineage: Lineage,
    limits: ModelLimits,
    /// Models of the job's roles that no longer learn from its episodes, because their own jobs are done.
    finished_partners: BTreeSet<ModelName>,
    /// The latest time that this ledger was given; it never goes back.
    now: Timestamp,

    // Which task comes next.
    tasks: TaskSets,
    mix: SetMix,
    /// One for each task set.
    orders: Vec<SetOrder>,

    // What is running, and what has come in.
    ids: IdSource,
    leases: Leases,
    groups: Groups,
    evaluation: Option<Evaluation>,
    /// Groups and episodes that judges must score before they count, oldest first.
    unjudged: VecDeque<Unjudged>,
    recent_rollouts: RecentRollouts,
    adoption: Adoption,

    /// [`JobState::lowest_rewards`] when the newest batch was taken.
    lowest_rewards_of_batch: BTreeMap<String, f32>,
    formula_fault: Option<FormulaFault>,

    // Who runs the episodes.
    clients: Clients,
    untrusted: UntrustedClients,
    agreement: Agreement,
    applications: ratings::Applications,

    // What was measured.
    stragglers: Stragglers,
    pipeline: Pipeline,
    outcomes: EpisodeOutcomes,
    counts: LedgerCounts,
}

impl Ledger {
    /// The ledger of `job` at `version`, for the leader of `term`. `tasks` are the job's sets, in its order.
    ///
    /// # Panics
    /// When `tasks` are not one per set of the job, or a training set is empty: the caller reads both from the job.
    #[must_use]
    pub fn new(job: JobState, term: Term, version: PolicyVersion, tasks: Vec<LoadedTasks>) -> Self {
        assert_eq!(tasks.len(), job.spec.tasks.len(), "one loaded set per task set of the job");
        assert!(tasks.iter().all(|set| !set.train.is_empty()), "no training set is empty");
        let mix = SetMix::new(&job);
        let untrained = untrained(&job.sets, tasks.len());
        let order = |(set, loaded): (usize, &LoadedTasks)| {
            let untrained = untrained.as_ref().map(|of_sets| of_sets.get(set).cloned().unwrap_or_default());
            SetOrder::new(&job, set, loaded.train.len(), untrained, quota::open_positions_max(&job, &mix, set))
        };
        let orders = tasks.iter().enumerate().map(order).collect();
        let tasks = TaskSets::new(&job.spec, tasks);
        let lease_ttl = Duration::from_millis(job.spec.lease_ttl_ms);
        Self {
            stops_early: job.stops_early(),
            version,
            lineage: Lineage::default(),
            limits: ModelLimits::default(),
            finished_partners: BTreeSet::new(),
            now: Timestamp::default(),
            mix,
            orders,
            ids: IdSource::new(term, 0),
            leases: Leases::new(lease_ttl),
            groups: Groups::new(&job.spec),
            evaluation: Evaluation::plan(&job, &tasks),
            unjudged: VecDeque::new(),
            recent_rollouts: RecentRollouts::default(),
            adoption: Adoption::new(lease_ttl),
            lowest_rewards_of_batch: BTreeMap::new(),
            formula_fault: None,
            clients: Clients::new(lease_ttl),
            untrusted: UntrustedClients::default(),
            agreement: Agreement::default(),
            applications: ratings::Applications::default(),
            stragglers: Stragglers::new(&job.spec),
            pipeline: Pipeline::default(),
            outcomes: EpisodeOutcomes::default(),
            counts: LedgerCounts::default(),
            tasks,
            job,
        }
    }

    /// Numbers groups and episodes from `first` on. A leader may start over within its term, for example after a
    /// restart of its process. With the same numbers it would draw the same ids, and two nodes could run one episode
    /// (I9), so every start takes a higher number than the one before could reach. Groups of its former starts are
    /// adopted like those of former terms.
    #[must_use]
    pub fn counting_from(mut self, first: u64) -> Self {
        self.ids = IdSource::new(self.ids.term(), first);
        self
    }

    /// Sets the branch whose versions the ledger compares; by default that of the model's creation.
    #[must_use]
    pub fn of_branch(mut self, lineage: Lineage) -> Self {
        self.lineage = lineage;
        self
    }

    /// Sets the limits of the model, beyond which a rollout is invalid; by default there are none.
    #[must_use]
    pub fn within(mut self, limits: ModelLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Advances the ledger's clock.
    pub fn set_time(&mut self, now: Timestamp) {
        if !self.adoption.has_begun() {
            self.adoption.begin(now);
            self.stragglers.note_trainer_started(now);
        }
        self.now = self.now.max(now);
        self.pipeline.count_time(self.now, self.trainer_activity(), self.running());
    }

    /// Does everything that has to read every lease or client, so that no claim has to. The leader calls it once a
    /// second, and at [`Ledger::poll_timeout`].
    pub fn handle_timeout(&mut self, now: Timestamp) {
        self.expire_leases(now);
        self.clients.forget_silent(now);
        self.untrusted.forget_ended_leases(now);
        self.find_stragglers(now);
    }

    /// The time at which the next lease expires; `None` without leases.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        self.leases.next_expiry().map(|(expires, _)| expires)
    }

    /// Sets the models of the job's roles whose own jobs are done. From now on they serve its episodes without learning.
    pub fn set_finished_partners(&mut self, models: BTreeSet<ModelName>) {
        self.finished_partners = models;
    }

    /// See [`Ledger::set_finished_partners`].
    #[must_use]
    pub fn finished_partners(&self) -> &BTreeSet<ModelName> {
        &self.finished_partners
    }

    /// The limits of the model.
    #[must_use]
    pub fn limits(&self) -> ModelLimits {
        self.limits
    }

    /// The job with its progress, as this ledger counts it.
    #[must_use]
    pub fn job(&self) -> &JobState {
        &self.job
    }

    /// The file that has a task, and where the task's line lies in it.
    #[must_use]
    pub fn task_line(&self, task: TaskPlace) -> Option<(&Manifest, TaskLine)> {
        let set = self.job.spec.tasks.get(task.set)?;
        let file = if task.is_heldout { set.heldout.as_ref()? } else { &set.train };
        Some((file, self.tasks.line(task)?))
    }

    /// The newest committed version, which the next step trains.
    #[must_use]
    pub fn version(&self) -> PolicyVersion {
        self.version
    }

    /// The version that the next step makes.
    #[must_use]
    pub fn next_version(&self) -> PolicyVersion {
        self.lineage.next(self.version)
    }

    /// Counters since the start of the term; the next leader begins at 0.
    #[must_use]
    pub fn counts(&self) -> &LedgerCounts {
        &self.counts
    }

    /// The number of episodes that are leased now. A late episode with a second run counts twice.
    #[must_use]
    pub fn running(&self) -> u64 {
        self.leases.len() as u64
    }

    /// The number of accepted rollouts that no step has consumed yet.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.groups.rollouts()
    }

    /// The number of groups that have all their rollouts.
    #[must_use]
    pub fn whole_groups(&self) -> u64 {
        self.groups.values().filter(|group| self.groups.rules().is_whole(group)).count() as u64
    }

    /// The number of open groups that a former leader opened. They are completed on top of the quota, because a quota
    /// full of incomplete groups would wait for ever.
    #[must_use]
    pub fn adopted_groups(&self) -> u64 {
        self.groups.adopted()
    }

    /// The number of leases and groups that were read so far, which measures work without a clock.
    #[must_use]
    pub fn rows_read(&self) -> u64 {
        self.leases.rows_read() + self.groups.rows_read()
    }

    /// Whether all steps and evaluations of the job are done, or it stops early.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.evaluation.is_none() && (self.has_trained_all_steps() || self.stops_early)
    }

    fn has_trained_all_steps(&self) -> bool {
        self.job.steps >= self.job.spec.steps
    }

    fn group_size(&self) -> usize {
        self.job.spec.group_size as usize
    }
}
