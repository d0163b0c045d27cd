//! The leader's ledger of one job: leases of episodes, rollouts that came in, and the batch of the next step.
//!
//! Sans-IO. The optimizer leader owns one per term and feeds it claims, verified rollouts, aborts and time; it answers
//! with assignments, batches and finished evaluations. It is rebuilt at the start of a term from [`JobState`] and the
//! unconsumed rollouts of the stores, so it needs no storage of its own.
//!
//! Admission (AReaL, arXiv:2505.24298 §4.1, with `accepted := consumed` after a restart): episodes accepted but not yet
//! consumed plus episodes running stay at or under `(η + 1)·B`, B the episodes of a step and η the job's
//! `staleness_max`. Each step waits for its own groups (`schedule`), so a rollout is at most η versions old when it
//! trains. The ledger uses no more of this quota than pays (`pipeline`).
//! Clients hold small blocks of it ahead (`blocks`). Dynamic sampling adds
//! room for the replacement of groups without a gradient: [`Ledger::quota`]. Where callers bring the tasks, the
//! rollouts of one task form a group whenever they come (`callers`).

mod admission;
mod adoption;
mod batch;
mod blocks;
mod callers;
mod evaluation;
mod failures;
mod gist;
mod groups;
mod judging;
mod leases;
mod order;
mod pipeline;
mod schedule;
mod sets;
mod stragglers;
mod strangers;
mod table;
mod transcripts;
mod whole_groups;

pub use admission::{Admission, ModelLimits, Surplus};
pub use batch::{RolloutGroup, TrainingBatch};
pub use callers::CLIENT_ACTIVE_METRIC;
pub use failures::{CANNOT_BE_RUN, ENVIRONMENT_UNAVAILABLE, FailedEpisode, FailingShare, Failures};
pub use gist::{STDERR_FOLLOWS, gist};
pub use judging::{JudgedPlace, Unjudged};
pub use order::continuing;
pub use pipeline::Bottleneck;
pub use schedule::Straggler;

use crate::control::JobState;
use crate::ids::{EpisodeId, GroupId, ModelName, NodeId, PolicyVersion, RolloutId, Term};
use crate::judge::Scores;
use crate::lineage::Lineage;
use crate::manifest::Manifest;
use crate::mix::{ParkedTask, SetProgress, untrained};
use crate::rollout::{Rollout, VerifiedRollout};
use crate::task::{TASK_LINE_INLINE_BYTES_MAX, TaskIndex, TaskLine, TaskOrder};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use adoption::Adoption;
use blocks::Block;
use callers::Callers;
use evaluation::Evaluation;
use failures::Outcomes;
use groups::{GroupIndex, GroupRules, OpenGroup};
use leases::{Lease, LeaseIndex};
use order::{Places, order_seed};
use pipeline::Pipeline;
use stragglers::Pace;
use strangers::{Allowances, Merits};
use table::Table;

/// Most episodes in one answer to a claim.
pub const CLAIM_MAX: usize = 256;
/// Bytes of tasks after which a claim's answer has no more episodes; as many may come with a block. An answer that is
/// longer than [`CALL_LEN_BYTES_MAX`](crate::wire::CALL_LEN_BYTES_MAX) would never arrive, and its leases would hold
/// places for nothing.
const CLAIM_TASKS_LEN_BYTES_MAX: usize = 1 << 20;
/// Most evaluation episodes that run at once.
const EVAL_RUNNING_MAX: usize = 512;

/// Dynamic sampling replaces groups without a gradient by up to so many steps' worth of episodes, then the step goes on
/// with what it has; verl's recipe for DAPO gives up after 10 tries.
const REPLACED_STEPS_MAX: u64 = 4;

/// The indexes of one task set of a job.
#[derive(Clone, Debug)]
pub struct LoadedTasks {
    /// Training tasks, in the order of the set's file.
    pub train: Arc<TaskIndex>,
    /// Held-out tasks; empty when the job has none.
    pub heldout: Arc<TaskIndex>,
}

/// The place of a task among a job's sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskPlace {
    /// Number of the set in the job.
    pub set: usize,
    /// Whether the task is a held-out one.
    pub is_heldout: bool,
    /// Number of the task in its file.
    pub index: u32,
}

/// A rollout that the ledger admitted.
#[derive(Clone, Debug, PartialEq)]
pub struct AcceptedRollout {
    /// The hash of the rollout's envelope.
    pub id: RolloutId,
    /// The record of the episode; its reward is replaced by the one that trains, once judges were heard.
    pub rollout: Rollout,
    /// The judges' scores, in the job's order; empty without judges, or before they were heard.
    pub scores: Scores,
    /// Oldest version that sampled a trained token; the assigning version when no token trains.
    pub oldest_version: PolicyVersion,
}

impl AcceptedRollout {
    fn new(v: VerifiedRollout, oldest_version: PolicyVersion) -> Self {
        Self { id: v.id, rollout: v.rollout, scores: Scores::new(), oldest_version }
    }
}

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
    /// Episodes aborted by their holder.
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
    job: JobState,
    term: Term,
    version: PolicyVersion,
    lineage: Lineage,
    limits: ModelLimits,
    tasks: Vec<LoadedTasks>,
    orders: Vec<Places>,
    /// The longest training task that travels in its assignment, in bytes.
    longest_task: usize,
    has_long_tasks: bool,
    sets: Vec<SetProgress>,
    /// The sets' progress once the batch that is being trained is committed.
    sets_after: Vec<SetProgress>,
    /// Number of tasks of each set that were parked since a group of it last became whole.
    hopeless: Vec<u32>,
    parked: VecDeque<ParkedTask>,
    /// Groups of this term with a lower number were opened by an earlier start of the same leader.
    first_seq: u64,
    group_seq: u64,
    episode_seq: u64,
    groups: Table<GroupId, OpenGroup, GroupIndex>,
    leases: Table<EpisodeId, Lease, LeaseIndex>,
    /// Episodes that needed a second run at the last look, with their holders, the longest-running first.
    stragglers: VecDeque<(NodeId, EpisodeId)>,
    training: Vec<GroupId>,
    /// The time of the last commit or evaluation, or the first time that this ledger was given.
    idle_since: Option<Timestamp>,
    /// Groups beyond the usual quota, which take the places of overdue ones.
    spare_groups: u64,
    pipeline: Pipeline,
    /// Rollouts that the newest steps of this term consumed, each with the job's steps before its own.
    consumed: BTreeMap<RolloutId, u64>,
    /// Episodes whose rollouts filled places of groups during those steps, each with the job's steps by then.
    ended: BTreeMap<EpisodeId, (RolloutId, u64)>,
    evaluation: Option<Evaluation>,
    /// Groups and episodes that judges must see before they count, oldest first.
    unjudged: VecDeque<Unjudged>,
    adoption: Adoption,
    callers: Callers,
    merits: Merits,
    allowances: Allowances,
    /// The latest time that this ledger was given; it never goes back.
    now: Timestamp,
    /// Usual length of the episodes of each task set.
    paces: Vec<Pace>,
    /// Episodes that each client leased ahead; clients without a block have no entry.
    blocks: BTreeMap<NodeId, Block>,
    /// Clients whose last claim was held back for want of places, with the time of that claim.
    hungry: BTreeMap<NodeId, Timestamp>,
    /// Models that take part in the job's episodes and learn no more from them, as their own jobs are done.
    answering: BTreeSet<ModelName>,
    /// Results of the newest episodes, to tell when agents fail.
    outcomes: Outcomes,
    counts: LedgerCounts,
    /// [`JobState::stops_early`], which changes only with an evaluation.
    stops_early: bool,
}

impl Ledger {
    /// The ledger of `job` at `version`, for the leader of `term`. `tasks` are the job's sets, in its order.
    ///
    /// # Panics
    /// When `tasks` are not one per set of the job, or a training set is empty: the caller reads both from the job.
    #[must_use]
    pub fn new(job: JobState, term: Term, version: PolicyVersion, tasks: Vec<LoadedTasks>) -> Self {
        assert_eq!(tasks.len(), job.spec.tasks.len(), "one loaded set per task set of the job");
        assert!(tasks.iter().all(|t| !t.train.is_empty()), "no training set is empty");
        let mut untrained = untrained(&job.sets, tasks.len()).map(VecDeque::from);
        let mut sets = job.sets.clone();
        sets.resize(tasks.len(), SetProgress::default());
        let lens = tasks.iter().flat_map(|t| t.train.line_lens());
        let mut ledger = Self {
            stops_early: job.stops_early(),
            groups: Table::new(GroupIndex::new(&job.spec)),
            job,
            term,
            version,
            lineage: Lineage::default(),
            limits: ModelLimits::default(),
            longest_task: lens.filter(|len| *len <= TASK_LINE_INLINE_BYTES_MAX).max().unwrap_or(0),
            has_long_tasks: tasks.iter().any(|t| t.train.has_long_lines() || t.heldout.has_long_lines()),
            tasks,
            orders: Vec::new(),
            sets_after: sets.clone(),
            hopeless: vec![0; sets.len()],
            now: Timestamp::default(),
            paces: vec![Pace::default(); sets.len()],
            parked: VecDeque::new(),
            sets,
            first_seq: 0,
            group_seq: 0,
            episode_seq: 0,
            leases: Table::new(LeaseIndex::default()),
            stragglers: VecDeque::new(),
            training: Vec::new(),
            idle_since: None,
            spare_groups: 0,
            pipeline: Pipeline::default(),
            consumed: BTreeMap::new(),
            ended: BTreeMap::new(),
            evaluation: None,
            unjudged: VecDeque::new(),
            adoption: Adoption::default(),
            callers: Callers::default(),
            merits: Merits::default(),
            allowances: Allowances::default(),
            blocks: BTreeMap::new(),
            hungry: BTreeMap::new(),
            answering: BTreeSet::new(),
            outcomes: Outcomes::default(),
            counts: LedgerCounts::default(),
        };
        let order = |(i, tasks): (usize, &LoadedTasks)| {
            let order = TaskOrder::new(order_seed(&ledger.job.spec, i), tasks.train.len());
            let untrained = untrained.as_mut().map(|of_sets| of_sets.pop_front().unwrap_or_default());
            let difficulties = ledger.job.difficulties.get(i).cloned().unwrap_or_default();
            Places::new(order, difficulties, ledger.sets[i].opened, untrained, ledger.most_open(i))
        };
        ledger.orders = ledger.tasks.iter().enumerate().map(order).collect();
        ledger.plan_evaluation();
        ledger
    }

    /// Counts groups and episodes from `first` on. A leader may start over within its term (its quorum was silent for a
    /// while, its process was restarted). With the same numbers it would draw the same ids, and two nodes could run one
    /// episode (I9), so every start takes a higher number than the one before could reach. Groups of its former starts
    /// are adopted like those of former terms.
    #[must_use]
    pub fn counting_from(mut self, first: u64) -> Self {
        (self.first_seq, self.group_seq, self.episode_seq) = (first, first, first);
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

    /// The limits of the model.
    #[must_use]
    pub fn limits(&self) -> ModelLimits {
        self.limits
    }

    /// Whether the leader that opened the group is gone: another node, this one before it started over, or the leader
    /// of a branch that this one won against.
    fn is_adopted(&self, id: &GroupId) -> bool {
        id.term.mark() != self.term.mark() || *id < GroupId { term: self.term, seq: self.first_seq }
    }

    /// Sets the models of the job's roles that answer from now on without learning.
    pub fn set_answering(&mut self, models: BTreeSet<ModelName>) {
        self.answering = models;
    }
    /// Models of the job's roles that answer without learning, as their own jobs are done.
    #[must_use]
    pub fn answering(&self) -> &BTreeSet<ModelName> {
        &self.answering
    }
    /// The job with its progress, as this ledger counts it.
    #[must_use]
    pub fn job(&self) -> &JobState {
        &self.job
    }
    /// The file that has a task, and the place of its line there.
    #[must_use]
    pub fn task_line(&self, task: TaskPlace) -> Option<(&Manifest, TaskLine)> {
        let (set, loaded) = (self.job.spec.tasks.get(task.set)?, self.tasks.get(task.set)?);
        let (file, index) =
            if task.is_heldout { (set.heldout.as_ref()?, &loaded.heldout) } else { (&set.train, &loaded.train) };
        Some((file, index.get(task.index)?.line))
    }
    /// Whether a task of the job is too long for an assignment.
    #[must_use]
    pub fn has_long_tasks(&self) -> bool {
        self.has_long_tasks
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
    /// Episodes leased now; a late one with a second run counts twice.
    #[must_use]
    pub fn running(&self) -> u64 {
        self.leases.len() as u64
    }
    /// Accepted rollouts that no step consumed yet.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.groups.index().accepted
    }
    /// Whole groups that could train now.
    #[must_use]
    pub fn whole_groups(&self) -> u64 {
        self.groups.values().filter(|g| self.rules().is_whole(g)).count() as u64
    }
    /// Groups that a leader of an earlier term opened; they are completed on top of the quota, or a full quota of
    /// broken groups would wait for ever.
    #[must_use]
    pub fn adopted_groups(&self) -> u64 {
        self.groups.index().adopted
    }
    /// The number of leases and groups that were read so far, a measure of work that needs no clock.
    #[must_use]
    pub fn rows_read(&self) -> u64 {
        self.leases.reads() + self.groups.reads()
    }
    /// Whether all steps and evaluations of the job are done, or it stops early.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.evaluation.is_none() && (self.job.steps >= self.job.spec.steps || self.stops_early)
    }
    /// Most episodes accepted and running at once: `(η + 1)·B`, and under dynamic sampling as many more as replace
    /// whole groups without a gradient, up to `4·B`. Callers' tasks have those `4·B` always, for groups that may not
    /// become whole; where clients decide when a step begins, it is 4096 at least.
    #[must_use]
    pub fn quota(&self) -> u64 {
        self.quota_at(self.job.spec.staleness_max)
    }

    /// The part of the quota that is used now.
    fn open_max(&self) -> u64 {
        self.quota_at(self.depth())
    }

    fn quota_at(&self, depth: u32) -> u64 {
        if self.job.spec.has_callers_tasks() {
            return self.callers_quota();
        }
        let step = self.job.spec.episodes_per_step();
        let spare = self.spare_groups * u64::from(self.job.spec.group_size);
        (u64::from(depth) + 1) * step + self.groups.index().replaced.min(REPLACED_STEPS_MAX * step).max(spare)
    }

    fn group_size(&self) -> usize {
        self.job.spec.group_size as usize
    }

    fn rules(&self) -> &GroupRules {
        &self.groups.index().rules
    }
}
