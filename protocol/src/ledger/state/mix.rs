//! How the groups of each step are divided among a job's task sets.
//!
//! Each set gets a share by its weight ([`crate::mix`]). A batch is complete when every set has its share, and no set
//! opens more groups than the steps within the staleness bound will take. So steps wait for a slow set, and a quick
//! set cannot fill the quota.
//!
//! A task that agents keep failing is *parked*: it is skipped in this pass over its set. A set whose last tasks were all
//! parked is *suspended*, and its share goes to the other sets.

use super::groups::Groups;
use crate::control::JobState;
use crate::mix::{ParkedTask, SetProgress, compose, settle, shares};
use std::collections::VecDeque;

/// A set is suspended once so many of its tasks in a row were parked, until one of its groups is whole.
const SUSPENDED_AFTER_PARKED: u32 = 3;
/// The number of recently parked tasks that the status shows.
const PARKED_KEPT: usize = 16;

/// The progress of each set, from which its share of the coming steps follows.
#[derive(Debug)]
pub(crate) struct SetMix {
    progress: Vec<SetProgress>,
    /// What `progress` becomes when the batch that is being trained is committed.
    progress_after_batch: Vec<SetProgress>,
    /// For each set, the number of tasks that were parked since one of its groups last became whole.
    parked_in_a_row: Vec<u32>,
    recently_parked: VecDeque<ParkedTask>,
}

impl SetMix {
    pub(crate) fn new(job: &JobState) -> Self {
        let mut progress = job.sets.clone();
        progress.resize(job.spec.tasks.len(), SetProgress::default());
        Self {
            progress_after_batch: progress.clone(),
            parked_in_a_row: vec![0; progress.len()],
            progress,
            recently_parked: VecDeque::new(),
        }
    }

    pub(crate) fn is_suspended(&self, set: usize) -> bool {
        self.parked_in_a_row[set] >= SUSPENDED_AFTER_PARKED
    }

    /// The share of each set in a step. A job without sets has a single share of 1.
    fn shares(&self, job: &JobState, step: u64) -> Vec<f64> {
        if self.progress.is_empty() {
            return vec![1.0];
        }
        let sets = job.spec.tasks.iter().zip(&self.progress);
        let step = job.spec.steps_before().saturating_add(step);
        let weights: Vec<f64> =
            sets.map(|(set, at)| set.weight.at(step, job.spec.planned_steps(), at.success)).collect();
        let unless_suspended = |(set, weight): (usize, &f64)| if self.is_suspended(set) { 0.0 } else { *weight };
        let active: Vec<f64> = weights.iter().enumerate().map(unless_suspended).collect();
        shares(if active.iter().any(|weight| *weight > 0.0) { &active } else { &weights })
    }

    /// The fraction of a group by which each set is behind its share.
    fn owed(&self) -> Vec<f64> {
        self.progress.iter().map(|set| set.owed).collect()
    }

    /// For the next step and each one after it, the number of groups that it takes from each set.
    pub(crate) fn coming_steps(&self, job: &JobState) -> impl Iterator<Item = Vec<u32>> {
        let mut owed = self.owed();
        (job.steps..).map(move |step| {
            let shares = self.shares(job, step);
            owed.resize(shares.len(), 0.0);
            let counts = compose(&shares, &owed, job.spec.groups_per_step);
            settle(&shares, &mut owed, &counts);
            counts
        })
    }

    /// The number of groups that the next step takes from each set.
    pub(crate) fn next_step(&self, job: &JobState) -> Vec<u32> {
        self.coming_steps(job).next().unwrap_or_default()
    }

    /// The number of groups that the next step and `depth` more steps take from the set.
    pub(crate) fn groups_due(&self, job: &JobState, set: usize, depth: u32) -> u64 {
        let steps = job.spec.steps.saturating_sub(job.steps).min(u64::from(depth) + 1);
        (0..steps).zip(self.coming_steps(job)).map(|(_, counts)| u64::from(counts[set])).sum()
    }

    /// The set of the next group: in the earliest step that lacks groups, the set with the smallest part of its share.
    pub(crate) fn next_set(&self, job: &JobState, groups: &Groups) -> usize {
        let sets = 0..self.progress.len();
        if sets.len() < 2 {
            return 0;
        }
        let open_groups = |set| u32::try_from(groups.counting_towards_steps(set)).unwrap_or(u32::MAX);
        let mut have: Vec<u32> = sets.clone().map(open_groups).collect();
        // A suspended set runs one group at a time, to find out whether agents can do its tasks now.
        if let Some(set) = sets.clone().find(|set| self.is_suspended(*set) && have[*set] == 0) {
            return set;
        }
        for counts in self.coming_steps(job).take(job.spec.staleness_max as usize + 1) {
            let part_of_share = |set: usize| f64::from(have[set] + 1) / f64::from(counts[set]);
            let lacking = sets.clone().filter(|set| have[*set] < counts[*set]);
            if let Some(set) = lacking.min_by(|a, b| part_of_share(*a).total_cmp(&part_of_share(*b))) {
                return set;
            }
            have.iter_mut().zip(&counts).for_each(|(have, count)| *have -= count);
        }
        // Further groups replace those that do not count.
        let shares = self.shares(job, job.steps);
        sets.rev().max_by(|a, b| shares[*a].total_cmp(&shares[*b])).unwrap_or(0)
    }

    /// Computes the progress that the batch of `groups` will bring, and returns it for the step's entry in the log.
    /// `opened` gives the number of taken positions in each set's order.
    pub(crate) fn begin_batch(&mut self, job: &JobState, groups: &Groups, opened: &[u64]) -> Vec<SetProgress> {
        let mut progress = self.progress.clone();
        let mut counts = vec![0; progress.len()];
        let mut rewards = vec![Vec::new(); progress.len()];
        for (_, group) in groups.in_batch().filter(|_| !progress.is_empty()) {
            counts[group.set] += u32::from(groups.rules().counts_towards_step(group));
            rewards[group.set].extend(group.records().iter().filter_map(|record| record.score().map(f64::from)));
        }
        let mut owed = self.owed();
        settle(&self.shares(job, job.steps), &mut owed, &counts);
        for (set, progress) in progress.iter_mut().enumerate() {
            progress.opened = opened[set];
            progress.owed = owed[set];
            if !rewards[set].is_empty() {
                progress.saw(rewards[set].iter().sum::<f64>() / rewards[set].len() as f64);
            }
        }
        self.progress_after_batch.clone_from(&progress);
        progress
    }

    /// [`SetMix::begin_batch`] for a supervised job, which has one set and no groups.
    pub(crate) fn begin_supervised_batch(&mut self, opened: u64) -> Vec<SetProgress> {
        self.progress_after_batch[0].opened = opened;
        self.progress_after_batch.clone()
    }

    pub(crate) fn commit_batch(&mut self) {
        self.progress.clone_from(&self.progress_after_batch);
    }

    /// Notes that a group of the set became whole, which ends a suspension.
    pub(crate) fn note_whole_group(&mut self, set: usize) {
        if let Some(parked) = self.parked_in_a_row.get_mut(set) {
            *parked = 0;
        }
    }

    pub(crate) fn park(&mut self, set: usize, task: ParkedTask) {
        self.parked_in_a_row[set] = self.parked_in_a_row[set].saturating_add(1);
        if self.recently_parked.len() >= PARKED_KEPT {
            self.recently_parked.pop_front();
        }
        self.recently_parked.push_back(task);
    }

    /// The tasks that were parked most recently, the newest last.
    pub(crate) fn recently_parked(&self) -> impl DoubleEndedIterator<Item = &ParkedTask> {
        self.recently_parked.iter()
    }
}
