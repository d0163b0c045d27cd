//! The groups that no step has consumed yet, and the index from which claims are answered.
//!
//! A group has `group_size` *slots*. Each slot is free, has a running episode, or has an accepted rollout.

use super::table::{Change, Index, Table};
use super::tasks::TaskPlace;
use crate::advantage::AdvantageRule;
use crate::collection::CollectionRule;
use crate::credit::teaches;
use crate::ids::{EpisodeId, GroupId, PolicyVersion, RolloutId, TaskRef};
use crate::job::JobSpec;
use crate::judge::Scores;
use crate::planted::{self, Bug};
use crate::rollout::{Rollout, VerifiedRollout};
use crate::step::EpisodeSummary;
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A rollout that the ledger admitted.
#[derive(Clone, Debug, PartialEq)]
pub struct AcceptedRollout {
    /// The hash of the rollout's envelope.
    pub id: RolloutId,
    /// The record of the episode. Once judges have scored it, its reward is replaced by the one that trains.
    pub rollout: Rollout,
    /// The judges' scores, in the job's order; empty without judges, or before they have scored it.
    pub scores: Scores,
    /// The oldest version that sampled a trained token. If no token trains, the version at the rollout's admission.
    pub oldest_version: PolicyVersion,
}

impl AcceptedRollout {
    pub(crate) fn new(verified: VerifiedRollout, oldest_version: PolicyVersion) -> Self {
        Self { id: verified.id, rollout: verified.rollout, scores: Scores::new(), oldest_version }
    }
}

/// The episodes and rollouts of one task.
#[derive(Clone, Debug)]
pub(crate) struct OpenGroup {
    pub(crate) task: TaskRef,
    /// The number of the task's set; 0 if a caller brought the task.
    pub(crate) set: usize,
    /// The group's position in [the order of its set](super::order).
    pub(crate) position: u64,
    /// Steps take a set's groups by rising rank. The rank is the position, unless an earlier group at that position was
    /// given up.
    pub(crate) rank: u64,
    /// The number of earlier groups at this position that were given up while all their agents still ran.
    pub(crate) timed_out_groups: u32,
    /// The number of the model's steps before the one that is to train it.
    pub(crate) due_after_steps: u64,
    /// The oldest version that may sample its episodes.
    pub(crate) oldest_version: PolicyVersion,
    /// When this leader first leased one of its episodes.
    pub(crate) begun_at: Option<Timestamp>,
    /// The time from `begun_at` to its newest rollout.
    pub(crate) took: Duration,
    /// The latest [`Lease::awaited_until`](super::leases::Lease::awaited_until) of its episodes.
    pub(crate) awaited_until: Timestamp,
    /// Whether steps no longer wait for it.
    pub(crate) is_overdue: bool,
    /// Seeds of episodes that were lost with a node. Long episodes are lost more often, so these seeds run again.
    pub(crate) lost_seeds: Vec<u64>,
    /// The number of episodes that were leased for it.
    pub(crate) attempts: u32,
    /// The number of those episodes in which the agent failed.
    pub(crate) failures: u32,
    /// One episode for each slot that is being run. Of an episode with two runs, only one run is listed.
    pub(crate) running: BTreeSet<EpisodeId>,
    /// Runs whose episode's other run delivered its rollout first.
    pub(crate) outrun: BTreeSet<EpisodeId>,
    pub(crate) rollouts: BTreeMap<RolloutId, AcceptedRollout>,
    /// The rollouts that get the job's `limit_reward`.
    pub(crate) limit_rewarded: BTreeSet<RolloutId>,
    pub(crate) is_judged: bool,
    /// Whether a former leader opened it.
    pub(crate) is_adopted: bool,
}

impl OpenGroup {
    pub(crate) fn new(task: TaskRef, set: usize, position: u64, oldest_version: PolicyVersion) -> Self {
        Self {
            task,
            set,
            position,
            rank: position,
            timed_out_groups: 0,
            due_after_steps: 0,
            oldest_version,
            begun_at: None,
            took: Duration::ZERO,
            awaited_until: Timestamp::default(),
            is_overdue: false,
            lost_seeds: Vec::new(),
            attempts: 0,
            failures: 0,
            running: BTreeSet::new(),
            outrun: BTreeSet::new(),
            rollouts: BTreeMap::new(),
            limit_rewarded: BTreeSet::new(),
            is_judged: false,
            is_adopted: false,
        }
    }

    pub(crate) fn task_place(&self) -> TaskPlace {
        TaskPlace { set: self.set, is_heldout: false, index: self.task.index }
    }

    /// The records of its accepted episodes.
    pub(crate) fn records(&self) -> Vec<&Rollout> {
        self.rollouts.values().map(|accepted| &accepted.rollout).collect()
    }

    pub(crate) fn summaries(&self) -> Vec<EpisodeSummary> {
        let summary = |accepted: &AcceptedRollout| {
            let mut summary = EpisodeSummary::from(&accepted.rollout);
            summary.has_limit_reward = self.limit_rewarded.contains(&accepted.id);
            summary
        };
        self.rollouts.values().map(summary).collect()
    }

    /// The number of slots that have a rollout or a running episode.
    pub(crate) fn taken_slots(&self) -> usize {
        self.rollouts.len() + self.running.len()
    }
}

/// When a group of one job is whole, and when it may train.
#[derive(Debug)]
pub(crate) struct GroupRules {
    size: usize,
    has_judges: bool,
    /// Whether a group without a gradient counts towards a step too. Under dynamic sampling it does not.
    counts_uninformative: bool,
    job_rule: AdvantageRule,
    /// The rule of each task set. Callers' tasks have no set.
    set_rules: Vec<AdvantageRule>,
}

impl GroupRules {
    pub(crate) fn is_whole(&self, group: &OpenGroup) -> bool {
        let have = if planted::has(Bug::CountTimelines) {
            group.rollouts.values().map(|accepted| accepted.rollout.timelines.len()).sum()
        } else {
            group.rollouts.len()
        };
        have >= self.size
    }

    /// Whether a group may train: it is whole, and scored if the job has judges.
    pub(crate) fn is_ready(&self, group: &OpenGroup) -> bool {
        self.is_whole(group) && (group.is_judged || !self.has_judges)
    }

    /// Whether a group has advantages, and so a gradient.
    pub(crate) fn teaches(&self, group: &OpenGroup) -> bool {
        teaches(self.set_rules.get(group.set).unwrap_or(&self.job_rule), &group.records())
    }

    /// Whether the group counts, or is still expected to count, towards its set's share of a step.
    pub(crate) fn counts_towards_step(&self, group: &OpenGroup) -> bool {
        if self.is_ready(group) { self.counts_uninformative || self.teaches(group) } else { !group.is_overdue }
    }
}

/// The groups of one task set.
#[derive(Debug, Default)]
struct SetIndex {
    by_rank: BTreeSet<(u64, GroupId)>,
    counting_towards_steps: u64,
}

/// Two sorted lists, since free slots of a former leader's groups are at first reserved for their clients.
#[derive(Debug, Default)]
struct ByOrigin<T> {
    own: BTreeSet<T>,
    adopted: BTreeSet<T>,
}

impl<T: Ord + Copy> ByOrigin<T> {
    fn list_of(&mut self, group: &OpenGroup) -> &mut BTreeSet<T> {
        if group.is_adopted { &mut self.adopted } else { &mut self.own }
    }

    fn first(&self, skips_adopted: bool) -> Option<T> {
        let adopted = self.adopted.first().filter(|_| !skips_adopted);
        self.own.first().into_iter().chain(adopted).min().copied()
    }
}

/// Sorts the group that is needed soonest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    is_overdue: bool,
    due_after_steps: u64,
    group: GroupId,
}

#[derive(Debug)]
struct GroupIndex {
    rules: GroupRules,
    rollouts: u64,
    rollouts_of_whole_groups: u64,
    rollouts_to_replace: u64,
    adopted_groups: u64,
    sets: Vec<SetIndex>,
    with_free_slot: ByOrigin<Urgency>,
    /// Incomplete groups without a running episode, by their number of rollouts.
    idle: ByOrigin<(usize, GroupId)>,
}

impl Index<GroupId, OpenGroup> for GroupIndex {
    fn apply(&mut self, change: Change, id: GroupId, group: &OpenGroup) {
        let rollouts = group.rollouts.len() as u64;
        let counts_towards_step = self.rules.counts_towards_step(group);
        change.count(&mut self.rollouts, rollouts);
        if self.rules.is_whole(group) {
            change.count(&mut self.rollouts_of_whole_groups, rollouts);
        }
        if self.rules.is_ready(group) && !counts_towards_step {
            change.count(&mut self.rollouts_to_replace, rollouts);
        }
        change.count(&mut self.adopted_groups, group.is_adopted);
        if let Some(set) = self.sets.get_mut(group.set) {
            change.list(&mut set.by_rank, (group.rank, id));
            change.count(&mut set.counting_towards_steps, counts_towards_step);
        }
        if group.taken_slots() < self.rules.size {
            let urgency = Urgency { is_overdue: group.is_overdue, due_after_steps: group.due_after_steps, group: id };
            change.list(self.with_free_slot.list_of(group), urgency);
            if group.running.is_empty() {
                change.list(self.idle.list_of(group), (group.rollouts.len(), id));
            }
        }
    }
}

/// All open groups, and which of them are in the batch that is being trained.
#[derive(Debug)]
pub(crate) struct Groups {
    table: Table<GroupId, OpenGroup, GroupIndex>,
    /// Empty while the trainer has no batch.
    batch: Vec<GroupId>,
}

impl Groups {
    pub(crate) fn new(spec: &JobSpec) -> Self {
        let index = GroupIndex {
            rules: GroupRules {
                size: spec.group_size as usize,
                has_judges: !spec.judging.judges.is_empty(),
                counts_uninformative: spec.collection == CollectionRule::Groups,
                job_rule: spec.trainer.algorithm.advantage.clone(),
                set_rules: (0..spec.tasks.len()).map(|set| spec.advantage_rule(set).clone()).collect(),
            },
            rollouts: 0,
            rollouts_of_whole_groups: 0,
            rollouts_to_replace: 0,
            adopted_groups: 0,
            sets: spec.tasks.iter().map(|_| SetIndex::default()).collect(),
            with_free_slot: ByOrigin::default(),
            idle: ByOrigin::default(),
        };
        Self { table: Table::new(index), batch: Vec::new() }
    }

    pub(crate) fn rules(&self) -> &GroupRules {
        &self.table.index().rules
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn rows_read(&self) -> u64 {
        self.table.reads()
    }

    pub(crate) fn get(&self, id: GroupId) -> Option<&OpenGroup> {
        self.table.get(&id)
    }

    /// All groups, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupId, &OpenGroup)> {
        self.table.iter().map(|(id, group)| (*id, group))
    }

    pub(crate) fn ids(&self) -> Vec<GroupId> {
        self.table.keys().copied().collect()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &OpenGroup> {
        self.table.values()
    }

    /// The number of accepted rollouts in all groups.
    pub(crate) fn rollouts(&self) -> u64 {
        self.table.index().rollouts
    }

    pub(crate) fn rollouts_of_whole_groups(&self) -> u64 {
        self.table.index().rollouts_of_whole_groups
    }

    /// The number of rollouts in whole groups without a gradient, which dynamic sampling replaces.
    pub(crate) fn rollouts_to_replace(&self) -> u64 {
        self.table.index().rollouts_to_replace
    }

    /// The number of groups that a former leader opened.
    pub(crate) fn adopted(&self) -> u64 {
        self.table.index().adopted_groups
    }

    /// The number of the set's groups that [count towards a step](GroupRules::counts_towards_step).
    pub(crate) fn counting_towards_steps(&self, set: usize) -> u64 {
        self.table.index().sets.get(set).map_or(0, |set| set.counting_towards_steps)
    }

    /// The number of the set's groups with at most this rank.
    pub(crate) fn count_up_to_rank(&self, set: usize, rank: u64) -> usize {
        let by_rank = &self.table.index().sets[set].by_rank;
        // The rank is usually that of a new group, so few groups lie behind it.
        by_rank.len() - by_rank.iter().rev().take_while(|(other, _)| *other > rank).count()
    }

    /// The most urgent group with a free slot.
    pub(crate) fn first_with_free_slot(&self, skips_adopted: bool) -> Option<GroupId> {
        self.table.index().with_free_slot.first(skips_adopted).map(|urgency| urgency.group)
    }

    /// Among the incomplete groups without a running episode, the fewest rollouts and the group that has them.
    pub(crate) fn emptiest_idle(&self, skips_adopted: bool) -> Option<(usize, GroupId)> {
        self.table.index().idle.first(skips_adopted)
    }

    pub(crate) fn insert(&mut self, id: GroupId, group: OpenGroup) {
        self.table.insert(id, group);
    }

    /// Changes a group, and the index with it. Returns `None` if there is no such group.
    pub(crate) fn update<T>(&mut self, id: GroupId, change: impl FnOnce(&mut OpenGroup) -> T) -> Option<T> {
        self.table.update(&id, change)
    }

    pub(crate) fn remove(&mut self, id: GroupId) -> Option<OpenGroup> {
        self.table.remove(&id)
    }

    pub(crate) fn remove_those_without_rollouts(&mut self) {
        self.table.retain(|group| !group.rollouts.is_empty());
    }

    pub(crate) fn clear(&mut self) {
        self.table.clear();
    }

    /// Whether a batch is being trained.
    pub(crate) fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    pub(crate) fn is_in_batch(&self, id: GroupId) -> bool {
        self.batch.contains(&id)
    }

    /// The groups that are being trained.
    pub(crate) fn in_batch(&self) -> impl Iterator<Item = (GroupId, &OpenGroup)> + Clone {
        self.batch.iter().filter_map(|id| Some((*id, self.get(*id)?)))
    }

    /// The groups that are not being trained, oldest first.
    pub(crate) fn outside_batch(&self) -> impl Iterator<Item = (GroupId, &OpenGroup)> {
        let batch: BTreeSet<GroupId> = self.batch.iter().copied().collect();
        self.iter().filter(move |(id, _)| !batch.contains(id))
    }

    pub(crate) fn begin_batch(&mut self, batch: Vec<GroupId>) {
        self.batch = batch;
    }

    /// Drops the groups of the batch, whose step was committed.
    pub(crate) fn consume_batch(&mut self) {
        for id in std::mem::take(&mut self.batch) {
            self.table.remove(&id);
        }
    }

    /// Lets the groups of the batch train again, as their step failed.
    pub(crate) fn cancel_batch(&mut self) {
        self.batch.clear();
    }
}

impl std::ops::Index<GroupId> for Groups {
    type Output = OpenGroup;

    fn index(&self, id: GroupId) -> &OpenGroup {
        &self.table[&id]
    }
}
