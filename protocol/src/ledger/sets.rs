//! The choice of the next task set, and the parking of tasks that every agent fails.
//!
//! A step's groups are shared among the sets by their weights ([`crate::mix`]): a batch is complete when each set has
//! its own, and no set opens more groups than the steps within the staleness bound will take. So a slow set is waited
//! for, and a quick one cannot fill the quota.

use super::{Ledger, REPLACED_STEPS_MAX};
use crate::advantage::AdvantageRule;
use crate::collection::CollectionRule;
use crate::credit::{Credit, credits};
use crate::ids::{EpisodeId, GroupId, NodeId, TaskRef};
use crate::mix::{ParkedTask, SetProgress, compose, settle, shares};
use crate::rollout::Rollout;
use std::collections::{BTreeMap, BTreeSet};

/// A task is parked once agents failed three times as many of its episodes as a group has, and some more: with agents
/// that fail every second episode this happens to one task in a thousand.
const FAILURES_MAX: (u32, u32) = (3, 8);
/// A set's share goes to the others once so many of its tasks in a row were parked, until a group of it is whole.
const HOPELESS_MAX: u32 = 3;
/// Number of parked tasks that are remembered, the newest ones.
const PARKED_KEPT: usize = 16;

impl Ledger {
    /// The share of each set in a step. A job without sets has one with all.
    fn shares(&self, step: u64, sets: &[SetProgress]) -> Vec<f64> {
        let spec = &self.job.spec;
        let weights = || spec.tasks.iter().zip(sets).map(|(t, s)| t.weight.at(step, spec.steps, s.success));
        let hopeful: Vec<f64> =
            weights().zip(&self.hopeless).map(|(w, parked)| if *parked < HOPELESS_MAX { w } else { 0.0 }).collect();
        if hopeful.is_empty() {
            return vec![1.0];
        }
        shares(&if hopeful.iter().any(|w| *w > 0.0) { hopeful } else { weights().collect() })
    }

    pub(super) fn composition(&self, step: u64, owed: &mut Vec<f64>) -> Vec<u32> {
        let shares = self.shares(step, &self.sets);
        owed.resize(shares.len(), 0.0);
        let counts = compose(&shares, owed, self.job.spec.groups_per_step);
        settle(&shares, owed, &counts);
        counts
    }

    /// Number of groups of each set that the next step trains.
    pub(super) fn next_composition(&self) -> Vec<u32> {
        self.composition(self.job.steps, &mut self.sets.iter().map(|s| s.owed).collect())
    }

    /// The set of the next group: of the earliest step that lacks groups, the set with the smallest part of its share.
    pub(super) fn next_set(&self) -> usize {
        if self.sets.len() < 2 {
            return 0;
        }
        let filling = |set| u32::try_from(self.groups.index().filling(set)).unwrap_or(u32::MAX);
        let mut have: Vec<u32> = (0..self.sets.len()).map(filling).collect();
        // One group at a time is tried of a set whose tasks were all parked, to find out whether agents can do them
        // now.
        let tried = |set: &usize| self.hopeless[*set] >= HOPELESS_MAX && have[*set] == 0;
        if let Some(set) = (0..have.len()).find(tried) {
            return set;
        }
        let mut owed: Vec<f64> = self.sets.iter().map(|s| s.owed).collect();
        let first = self.job.steps;
        for step in first..=first + u64::from(self.job.spec.staleness_max) {
            let counts = self.composition(step, &mut owed);
            let part = |set: usize| f64::from(have[set] + 1) / f64::from(counts[set]);
            let lacking = (0..have.len()).filter(|set| have[*set] < counts[*set]);
            if let Some(set) = lacking.min_by(|a, b| part(*a).total_cmp(&part(*b))) {
                return set;
            }
            have.iter_mut().zip(&counts).for_each(|(have, count)| *have -= count);
        }
        // Further groups replace those that do not count.
        let shares = self.shares(first, &self.sets);
        (0..have.len()).rev().max_by(|a, b| shares[*a].total_cmp(&shares[*b])).unwrap_or(0)
    }

    /// The sets' progress once a step has trained `picked`.
    pub(super) fn sets_with(&self, picked: &[GroupId]) -> Vec<SetProgress> {
        let mut sets = self.sets.clone();
        let mut counts = vec![0; sets.len()];
        let mut rewards = vec![Vec::new(); sets.len()];
        for group in picked.iter().filter_map(|id| self.groups.get(id)).filter(|_| !sets.is_empty()) {
            let set = self.set_index(&group.task.set);
            counts[set] += u32::from(self.rules().fills_a_place(group));
            rewards[set].extend(group.rollouts.values().filter_map(|r| r.rollout.score().map(f64::from)));
        }
        let mut owed: Vec<f64> = sets.iter().map(|s| s.owed).collect();
        settle(&self.shares(self.job.steps, &sets), &mut owed, &counts);
        for (((set, order), owed), rewards) in sets.iter_mut().zip(&self.orders).zip(owed).zip(rewards) {
            (set.opened, set.owed) = (order.opened(), owed);
            if !rewards.is_empty() {
                set.saw(rewards.iter().sum::<f64>() / rewards.len() as f64);
            }
        }
        sets
    }

    /// Places in the order of each set that are taken and will not be trained when the batch is committed.
    pub(super) fn untrained(&self) -> Vec<BTreeSet<u64>> {
        let mut of_sets: Vec<BTreeSet<u64>> = self.orders.iter().map(|order| order.free().clone()).collect();
        let training: BTreeSet<&GroupId> = self.training.iter().collect();
        for (_, group) in self.groups.iter().filter(|(id, _)| !training.contains(id)) {
            if let Some(places) = of_sets.get_mut(self.set_index(&group.task.set)) {
                places.insert(group.place);
            }
        }
        of_sets
    }

    /// Number of groups of the set that the next step and `depth` more take.
    fn due(&self, set: usize, depth: u32) -> u64 {
        let steps = self.job.steps..self.job.spec.steps.min(self.job.steps + u64::from(depth) + 1);
        let mut owed: Vec<f64> = self.sets.iter().map(|s| s.owed).collect();
        steps.map(|step| u64::from(self.composition(step, &mut owed)[set])).sum()
    }

    /// Most places of the set's order that a leader takes before a step trains them: one for each group that is due,
    /// and for each that replaces a group which does not count.
    pub(super) fn most_open(&self, set: usize) -> u64 {
        let replaced = if self.job.spec.collection == CollectionRule::Groups { 0 } else { REPLACED_STEPS_MAX };
        self.due(set, self.job.spec.staleness_max) + replaced * u64::from(self.job.spec.groups_per_step)
    }

    /// Whether more groups of the set are due than are open or wait to be opened again.
    pub(super) fn has_more_to_open(&self, set: usize) -> bool {
        self.groups.index().filling(set) + (self.orders[set].free().len() as u64) < self.due(set, self.depth())
    }

    /// Groups that the job's last steps take, those of the step that is being trained among them.
    pub(super) fn groups_left(&self) -> u64 {
        let spec = &self.job.spec;
        spec.steps.saturating_sub(self.job.steps).saturating_mul(u64::from(spec.groups_per_step))
    }

    /// Whether the rest of the job has all its groups: another would take a task before its turn, for nothing. Always
    /// `false` where groups may not count, since their number is not known.
    pub(super) fn has_all_groups(&self) -> bool {
        if self.job.spec.collection != CollectionRule::Groups || (self.groups.len() as u64) < self.groups_left() {
            return false;
        }
        self.next_composition().into_iter().enumerate().all(|(set, due)| self.groups.index().filling(set) >= due.into())
    }

    /// Advantages of the groups' episodes, by the rule and scale of their sets. Sets without a rule of their own are
    /// scaled together.
    pub(super) fn credits(&self, picked: &[GroupId], records: &[Vec<&Rollout>]) -> Vec<Option<Vec<Credit>>> {
        let spec = &self.job.spec;
        let own = |id: &GroupId| spec.tasks.get(self.set_index(&self.groups[id].task.set)).map(|t| (&t.name, t.own));
        let mut parts: BTreeMap<Option<&String>, (AdvantageRule, Vec<usize>)> = BTreeMap::new();
        for (i, id) in picked.iter().enumerate() {
            let rule = own(id).and_then(|(name, own)| Some((name, own.advantage?)));
            let part = parts.entry(rule.map(|(name, _)| name));
            let rule = rule.map_or(spec.trainer.algorithm.advantage, |(_, rule)| rule);
            part.or_insert((rule, Vec::new())).1.push(i);
        }
        let mut all = vec![None; picked.len()];
        for (rule, places) in parts.into_values() {
            let part: Vec<_> = places.iter().map(|i| records[*i].clone()).collect();
            for (i, of_group) in places.into_iter().zip(credits(rule, &part)) {
                let scale = own(&picked[i]).map_or(1.0, |(_, own)| own.scale);
                all[i] = of_group.map(|credits| credits.into_iter().map(|c| c.scaled(scale)).collect());
            }
        }
        all
    }

    /// Notes a new rollout of a group. Once a group is whole, judges may score it, and its set gets its share again.
    pub(super) fn note_accepted(&mut self, id: GroupId) {
        let whole = self.groups.get(&id).filter(|g| self.rules().is_whole(g)).map(|g| self.set_index(&g.task.set));
        let Some(set) = whole else { return };
        self.submit_group(id);
        if let Some(hopeless) = self.hopeless.get_mut(set) {
            *hopeless = 0;
        }
    }

    /// Notes that the agent failed an episode of `holder`, who will give it back. Failures by other causes are not
    /// reported here: their episodes are tried again without end. Returns the task if it is parked for that.
    pub fn handle_agent_failure(&mut self, holder: NodeId, episode: EpisodeId, cause: &str) -> Option<&ParkedTask> {
        self.note_failed(holder, episode, cause);
        let lease = self.leases.get(&episode).filter(|l| l.holder == holder)?;
        let super::leases::LeaseTarget::Group(id) = lease.place else { return None };
        let (per_episode, more) = FAILURES_MAX;
        let most = per_episode * self.job.spec.group_size + more;
        self.groups.update(&id, |group| group.failures += 1)?;
        if self.groups[&id].failures < most || self.training.contains(&id) || self.rules().is_whole(&self.groups[&id]) {
            return None;
        }
        let group = self.groups.remove(&id)?;
        for episode in &group.running {
            self.release_place(*episode);
        }
        self.park(group.task, group.failures, cause)
    }

    pub(super) fn park(&mut self, task: TaskRef, failures: u32, cause: &str) -> Option<&ParkedTask> {
        self.counts.parked += 1;
        let set = self.set_index(&task.set);
        self.hopeless[set] = self.hopeless[set].saturating_add(1);
        if self.parked.len() >= PARKED_KEPT {
            self.parked.pop_front();
        }
        self.parked.push_back(ParkedTask { set: task.set, task: task.id, failures, cause: cause.to_owned() });
        self.parked.back()
    }

    /// The newest tasks that were parked in this term, the last one at the end.
    pub fn parked(&self) -> impl Iterator<Item = &ParkedTask> {
        self.parked.iter()
    }

    /// Sets whose share goes to the others, as their last tasks were all parked.
    pub fn hopeless_sets(&self) -> impl Iterator<Item = &str> {
        let sets = self.job.spec.tasks.iter().zip(&self.hopeless);
        sets.filter(|(_, parked)| **parked >= HOPELESS_MAX).map(|(set, _)| set.name.as_str())
    }
}
