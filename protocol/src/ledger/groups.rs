//! The groups that no step has consumed yet, and the index from which claims are answered.

use super::AcceptedRollout;
use super::table::{Change, Index};
use crate::collection::CollectionRule;
use crate::credit::teaches;
use crate::ids::{EpisodeId, GroupId, PolicyVersion, RolloutId, TaskRef};
use crate::job::JobSpec;
use crate::planted::{self, Bug};
use crate::rollout::Rollout;
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Clone, Debug)]
pub(super) struct OpenGroup {
    pub(super) task: TaskRef,
    /// The group's number in its set's order.
    pub(super) place: u64,
    /// Steps take a set's groups in this order. It is the place, unless an earlier group there was given up.
    pub(super) turn: u64,
    /// Earlier groups of this place that were given up without any rollout.
    pub(super) empty_groups: u32,
    /// The oldest version that may sample its episodes.
    pub(super) oldest_version: PolicyVersion,
    /// The time of its first lease here.
    pub(super) begun: Option<Timestamp>,
    /// The time from then to its newest rollout.
    pub(super) took: Duration,
    /// Whether steps no longer wait for it.
    pub(super) is_overdue: bool,
    /// Seeds of episodes that were lost with a node. Long ones are lost more often, so they run again.
    pub(super) lost_seeds: Vec<u64>,
    pub(super) attempts: u32,
    /// Episodes that agents failed.
    pub(super) failures: u32,
    pub(super) running: BTreeSet<EpisodeId>,
    /// Late episodes whose second run came first, and second runs that came after the first.
    pub(super) outrun: BTreeSet<EpisodeId>,
    pub(super) rollouts: BTreeMap<RolloutId, AcceptedRollout>,
    pub(super) judged: bool,
    /// Whether a former leader opened it.
    pub(super) is_adopted: bool,
}

impl OpenGroup {
    pub(super) fn new(task: TaskRef, place: u64, oldest_version: PolicyVersion) -> Self {
        let (running, outrun, rollouts) = Default::default();
        Self {
            task,
            place,
            turn: place,
            empty_groups: 0,
            oldest_version,
            begun: None,
            took: Duration::ZERO,
            is_overdue: false,
            lost_seeds: Vec::new(),
            attempts: 0,
            failures: 0,
            running,
            outrun,
            rollouts,
            judged: false,
            is_adopted: false,
        }
    }

    pub(super) fn records(&self) -> Vec<&Rollout> {
        self.rollouts.values().map(|r| &r.rollout).collect()
    }
}

/// The states of a group in one job.
#[derive(Debug)]
pub(super) struct GroupRules {
    size: usize,
    has_judges: bool,
    /// Whether a group without a gradient takes its place in a step too.
    counts_all: bool,
}

impl GroupRules {
    pub(super) fn is_whole(&self, group: &OpenGroup) -> bool {
        let have = if planted::has(Bug::CountTimelines) {
            group.rollouts.values().map(|r| r.rollout.timelines.len()).sum()
        } else {
            group.rollouts.len()
        };
        have >= self.size
    }

    /// Whether a group may train: it is whole, and scored if the job has judges.
    pub(super) fn is_ready(&self, group: &OpenGroup) -> bool {
        self.is_whole(group) && (group.judged || !self.has_judges)
    }

    /// Whether the group counts towards the share of its set in a step.
    pub(super) fn fills_a_place(&self, group: &OpenGroup) -> bool {
        if self.is_ready(group) { self.counts_all || teaches(&group.records()) } else { !group.is_overdue }
    }
}

/// The groups of one task set.
#[derive(Debug)]
struct SetIndex {
    name: String,
    turns: BTreeSet<(u64, GroupId)>,
    filling: u64,
}

#[derive(Debug)]
pub(super) struct GroupIndex {
    pub(super) rules: GroupRules,
    /// Rollouts of all groups, of the whole ones, and of those that dynamic sampling replaces.
    pub(super) accepted: u64,
    pub(super) in_whole: u64,
    pub(super) replaced: u64,
    pub(super) adopted: u64,
    sets: Vec<SetIndex>,
    /// Groups with a free place, the most urgent first. This leader's come before those of former ones in the array.
    lacking: [BTreeSet<(bool, u64, GroupId)>; 2],
    /// Incomplete groups without a running episode, the emptiest first, and divided in the same way.
    idle: [BTreeSet<(usize, GroupId)>; 2],
}

impl GroupIndex {
    pub(super) fn new(spec: &JobSpec) -> Self {
        let rules = GroupRules {
            size: spec.group_size as usize,
            has_judges: !spec.judging.judges.is_empty(),
            counts_all: spec.collection == CollectionRule::Groups,
        };
        let sets = spec.tasks.iter().map(|set| SetIndex { name: set.name.clone(), turns: BTreeSet::new(), filling: 0 });
        let (accepted, in_whole, replaced, adopted, lacking, idle) = Default::default();
        Self { rules, accepted, in_whole, replaced, adopted, sets: sets.collect(), lacking, idle }
    }

    /// The number of the set's groups that [fill a place](GroupRules::fills_a_place).
    pub(super) fn filling(&self, set: usize) -> u64 {
        self.sets.get(set).map_or(0, |set| set.filling)
    }

    /// The number of the set's groups up to this turn. They are counted from behind, where new groups stand.
    pub(super) fn up_to_turn(&self, set: usize, turn: u64) -> usize {
        let turns = &self.sets[set].turns;
        turns.len() - turns.iter().rev().take_while(|(other, _)| *other > turn).count()
    }

    /// The most urgent group with a free place.
    pub(super) fn first_lacking(&self, skips_adopted: bool) -> Option<GroupId> {
        first_of(&self.lacking, skips_adopted).map(|(.., id)| id)
    }

    /// The incomplete group with the fewest rollouts among those without a running episode, with that number.
    pub(super) fn emptiest_idle(&self, skips_adopted: bool) -> Option<(usize, GroupId)> {
        first_of(&self.idle, skips_adopted)
    }
}

fn first_of<T: Ord + Copy>([own, adopted]: &[BTreeSet<T>; 2], skips_adopted: bool) -> Option<T> {
    own.first().into_iter().chain(adopted.first().filter(|_| !skips_adopted)).min().copied()
}

impl Index<GroupId, OpenGroup> for GroupIndex {
    fn apply(&mut self, change: Change, id: GroupId, group: &OpenGroup) {
        let (rules, have, origin) = (&self.rules, group.rollouts.len(), usize::from(group.is_adopted));
        let fills = rules.fills_a_place(group);
        change.count(&mut self.accepted, have as u64);
        change.count(&mut self.in_whole, if rules.is_whole(group) { have as u64 } else { 0 });
        change.count(&mut self.replaced, if rules.is_ready(group) && !fills { have as u64 } else { 0 });
        change.count(&mut self.adopted, group.is_adopted);
        if let Some(set) = self.sets.iter_mut().find(|set| set.name == group.task.set) {
            change.list(&mut set.turns, (group.turn, id));
            change.count(&mut set.filling, fills);
        }
        if have + group.running.len() < rules.size {
            change.list(&mut self.lacking[origin], (group.is_overdue, group.oldest_version.steps(), id));
            if group.running.is_empty() {
                change.list(&mut self.idle[origin], (have, id));
            }
        }
    }
}
