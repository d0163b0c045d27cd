//! The quota: how many episodes may be running or waiting for a step at once.
//!
//! The limit is `(η + 1)·B`, where `B` is the number of episodes in a step and `η` is the job's `staleness_max` (AReaL,
//! arXiv:2505.24298 §4.1). Each step waits for its own groups, so a rollout is at most `η` versions old when it trains.
//! The ledger uses only as much of the quota as shortens steps, which is called the *depth*. Dynamic sampling adds room
//! for the replacements of groups without a gradient.

use super::Ledger;
use super::state::mix::SetMix;
use super::state::pipeline::{Bottleneck, TrainerActivity};
use crate::collection::CollectionRule;
use crate::control::JobState;
use crate::time::Timestamp;
use std::time::Duration;

/// Dynamic sampling replaces groups without a gradient by up to so many steps' worth of episodes, and then the step
/// goes on with what it has. verl's recipe for DAPO gives up after 10 tries.
pub(super) const REPLACED_STEPS_MAX: u64 = 4;

/// The most positions of a set's order that a leader takes before a step trains them: one for each group that is due,
/// and one for each group that may replace another.
pub(super) fn open_positions_max(job: &JobState, mix: &SetMix, set: usize) -> u64 {
    let replaced_steps = if job.spec.collection == CollectionRule::Groups { 0 } else { REPLACED_STEPS_MAX };
    mix.groups_due(job, set, job.spec.staleness_max) + replaced_steps * u64::from(job.spec.groups_per_step)
}

impl Ledger {
    /// The most episodes that may be accepted and running at once: `(η + 1)·B`, and under dynamic sampling as many more
    /// as replace whole groups without a gradient, up to `4·B`. Callers' tasks always have those `4·B`, for groups that
    /// may never become whole. Where clients decide when a step begins, the quota is at least 4096.
    #[must_use]
    pub fn quota(&self) -> u64 {
        self.quota_at(self.job.spec.staleness_max)
    }

    /// The part of the quota that the present depth uses.
    pub(super) fn quota_in_use(&self) -> u64 {
        self.quota_at(self.depth())
    }

    fn quota_at(&self, depth: u32) -> u64 {
        if self.job.spec.groups_by_task_id() {
            return self.callers_quota();
        }
        let step = self.job.spec.episodes_per_step();
        let replacements = self.groups.rollouts_to_replace().min(REPLACED_STEPS_MAX * step);
        let spare = self.stragglers.spare_groups() * u64::from(self.job.spec.group_size);
        (u64::from(depth) + 1) * step + replacements.max(spare)
    }

    /// The number of steps after the next one whose episodes may run now; at most the job's `staleness_max`.
    #[must_use]
    pub fn depth(&self) -> u32 {
        let staleness_max = self.job.spec.staleness_max;
        if self.job.spec.groups_by_task_id() { staleness_max } else { self.pipeline.depth(staleness_max) }
    }

    /// By how many groups the present depth would be exceeded if `more` groups were opened.
    pub(super) fn groups_beyond_depth(&self, more: u64) -> u64 {
        let usual = (u64::from(self.depth()) + 1) * u64::from(self.job.spec.groups_per_step);
        (self.groups.len() as u64 + more).saturating_sub(usual)
    }

    /// Whether the rest of the job has all its groups, so that another one would use up a task for nothing. It is always
    /// `false` where groups may not count, since the number that is needed is unknown then.
    pub(super) fn has_all_groups(&self) -> bool {
        let spec = &self.job.spec;
        let groups_left = spec.steps.saturating_sub(self.job.steps).saturating_mul(u64::from(spec.groups_per_step));
        if spec.collection != CollectionRule::Groups || (self.groups.len() as u64) < groups_left {
            return false;
        }
        let has_share = |(set, due): (usize, u32)| self.groups.counting_towards_steps(set) >= u64::from(due);
        self.mix.next_step(&self.job).into_iter().enumerate().all(has_share)
    }

    /// What has limited the last steps; `None` before the second step of a term, and in a job without episodes.
    #[must_use]
    pub fn bottleneck(&self) -> Option<Bottleneck> {
        self.pipeline.bottleneck().filter(|_| !self.job.spec.supervised)
    }

    /// The share of the servers' capacity that the last steps left unused, estimated from the number of running episodes.
    #[must_use]
    pub fn servers_idle_share(&self) -> f64 {
        self.pipeline.servers_idle_share()
    }

    /// Notes the versions that the model's servers have now, each as its number of steps.
    pub fn note_served(&mut self, versions: &[u64]) {
        self.pipeline.note_served(versions, &self.groups, self.job.spec.episodes_per_step());
    }

    /// Notes how long it took to store and copy the weights of the step that ends `now`.
    pub fn note_published(&mut self, now: Timestamp, took: Duration) {
        self.set_time(now);
        self.pipeline.note_published(took);
    }

    pub(super) fn trainer_activity(&self) -> TrainerActivity {
        let few_episodes = (u64::from(self.depth()) + 1) * self.job.spec.episodes_per_step() / 4;
        if self.evaluation.is_some() {
            TrainerActivity::Evaluating
        } else if self.groups.has_batch() {
            TrainerActivity::Training
        } else if self.clients.is_any_waiting() && (1..=few_episodes).contains(&self.running()) {
            TrainerActivity::AwaitingLastEpisodes
        } else {
            TrainerActivity::AwaitingEpisodes
        }
    }
}
