//! How many steps ahead of the trainer episodes run, and what limits the job.
//!
//! More depth lets the servers work on later steps while the trainer waits for the last episodes of the next one. It
//! also makes rollouts staler, and gains nothing if either the trainer or the servers are always busy. The depth
//! therefore rises when the trainer has waited although the servers were partly idle in the last steps, and falls after
//! several steps without that. The two are often idle in turn, and not at the same time.
//!
//! A pool would spend a short job on rising level by level, so the wait for a term's first batch sets the depth at once.

use super::groups::Groups;
use crate::job::STALENESS_MAX;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// Steps over which times are averaged.
const RECENT_STEPS: usize = 6;
/// The trainer has waited if it was idle for more than this share of the time that it trained.
const WAITING_SHARE_MAX: f64 = 0.1;
/// The servers are partly idle if more than this share of their capacity is unused.
const IDLE_SHARE_MAX: f64 = 0.05;
/// The depth falls after so many steps for each of its levels. A job needs a high depth for its rare long episodes, and
/// a few steps without one prove little.
const BUSY_STEPS_PER_LEVEL: u32 = 6;
/// A server with fewer completions counts as partly idle: a forward pass reads all weights however small its batch is.
const FULL_BATCH: f64 = 32.0;
/// An engine refuses completions beyond so many. They wait at their clients, where the earliest step has no priority.
const QUEUE_MAX: f64 = 1024.0;
/// Training becomes the limit when the trainer works for this share of the time.
const BUSY_SHARE: f64 = 0.8;
/// The time of the limit that is named counts so many times, so that two nearly equal limits do not alternate.
const NAMED_WEIGHT: f64 = 1.15;
/// Another limit is named once it has been the greatest after so many consecutive steps.
const STEPS_TO_RENAME: u32 = 3;

/// What keeps a job from being faster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Bottleneck {
    /// The trainer is hardly ever idle.
    Training,
    /// The trainer waits while many episodes run.
    Generation,
    /// The trainer waits while new weights are copied.
    Weights,
    /// The trainer waits for the last few episodes of a step.
    LongEpisodes,
    /// One that only newer releases know.
    #[serde(other)]
    Newer,
}

impl std::fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Training => {
                "training: a faster GPU would help, and so would more invited servers if steps can be shared"
            }
            Self::Generation => "generation: more servers would help, or more agents at once if the servers are idle",
            Self::Weights => "the transfer of weights: LoRA, a lower rank or a faster uplink would help",
            Self::LongEpisodes => "its longest episodes: a higher `staleness_max` would help",
            Self::Newer => "something that only newer releases know",
        })
    }
}

/// What the trainer does, or waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrainerActivity {
    Training,
    /// The job is being evaluated, which counts for no step.
    Evaluating,
    AwaitingEpisodes,
    /// Only a few episodes still run, while clients wait for work.
    AwaitingLastEpisodes,
}

/// The seconds between two commits by their use.
#[derive(Clone, Copy, Debug, Default)]
struct StepTimes {
    training: f64,
    generation: f64,
    weights: f64,
    long_episodes: f64,
    /// The time without a batch.
    waiting: f64,
    /// All the time, multiplied by the share of the servers' capacity that was unused meanwhile.
    servers_idle: f64,
}

impl StepTimes {
    fn total(&self) -> f64 {
        self.training + self.generation + self.weights + self.long_episodes
    }
}

/// The measured times of recent steps, and the depth that follows from them.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    /// 0 until the first batch is nearly complete.
    depth: u32,
    /// Newest first.
    steps: VecDeque<StepTimes>,
    current: StepTimes,
    /// The time up to which `current` counts.
    counted_until: Option<Timestamp>,
    /// Whether half of the servers or more lack the version that the newest group needs.
    do_servers_lag: bool,
    /// The number of the model's servers.
    servers: usize,
    /// The episodes of a full step.
    step_episodes: u64,
    /// The share of their time that the last batch's episodes spent outside of completions, for example in tools.
    tool_share: f64,
    /// Consecutive steps at this depth that gave no reason to raise it.
    busy_steps: u32,
    bottleneck: Option<Bottleneck>,
    /// Consecutive steps after which another limit was greater than `bottleneck`.
    contrary_steps: u32,
}

impl Pipeline {
    /// The number of steps after the next one whose episodes may run now.
    pub(crate) fn depth(&self, staleness_max: u32) -> u32 {
        self.depth.max(1).min(staleness_max)
    }

    /// What has limited the last steps; `None` before the second step.
    pub(crate) fn bottleneck(&self) -> Option<Bottleneck> {
        self.bottleneck
    }

    /// The estimated share of the servers' capacity that the last steps left unused.
    pub(crate) fn servers_idle_share(&self) -> f64 {
        let idle_s: f64 = self.steps.iter().map(|step| step.servers_idle).sum();
        idle_s / self.steps.iter().map(StepTimes::total).sum::<f64>().max(1e-3)
    }

    /// Notes the versions that the model's servers have now, each as its number of steps.
    pub(crate) fn note_served(&mut self, versions: &[u64], groups: &Groups, step_episodes: u64) {
        self.step_episodes = step_episodes;
        let needed = groups.values().map(|group| group.oldest_version.steps()).max().unwrap_or(0);
        let lagging = versions.iter().filter(|version| **version < needed).count();
        self.do_servers_lag = 2 * lagging >= versions.len();
        self.servers = versions.len();
    }

    /// Notes how much of the time that was counted as training went into storing and copying the new weights.
    pub(crate) fn note_published(&mut self, took: Duration) {
        let took_s = took.as_secs_f64().min(self.current.training);
        self.current.training -= took_s;
        self.current.weights += took_s;
    }

    /// Adds the time since the last call to `activity`. So many `episodes` were running meanwhile.
    pub(crate) fn count_time(&mut self, now: Timestamp, activity: TrainerActivity, episodes: u64) {
        let passed_s = self.counted_until.replace(now).map_or(0.0, |last| now.since(last).as_secs_f64());
        let is_wait_ending = matches!(activity, TrainerActivity::AwaitingLastEpisodes | TrainerActivity::Training);
        if is_wait_ending && self.depth <= 1 && self.steps.is_empty() {
            self.depth = self.first_depth();
        }
        match activity {
            TrainerActivity::Training => self.current.training += passed_s,
            TrainerActivity::Evaluating => {}
            TrainerActivity::AwaitingLastEpisodes => self.current.long_episodes += passed_s,
            TrainerActivity::AwaitingEpisodes if self.do_servers_lag => self.current.weights += passed_s,
            TrainerActivity::AwaitingEpisodes => self.current.generation += passed_s,
        }
        if matches!(activity, TrainerActivity::AwaitingEpisodes | TrainerActivity::AwaitingLastEpisodes) {
            self.current.waiting += passed_s;
        }
        if activity != TrainerActivity::Evaluating {
            let completions = episodes as f64 * (1.0 - self.tool_share);
            let load = completions / (FULL_BATCH * self.servers.max(1) as f64);
            self.current.servers_idle += passed_s * (1.0 - load).max(0.0);
        }
    }

    /// The depth that would have kept the servers busy while the trainer waited for its first batch.
    fn first_depth(&self) -> u32 {
        let load = 1.0 - self.current.servers_idle / self.current.total().max(1e-3);
        let would_idle = |depth: &u32| f64::from(depth + 1) / 2.0 * load < 1.0 - IDLE_SHARE_MAX;
        let may_rise = |depth: &u32| self.servers > 1 && self.has_room_above(*depth, self.step_episodes as f64);
        (1..STALENESS_MAX).find(|depth| !(would_idle(depth) && may_rise(depth))).unwrap_or(STALENESS_MAX)
    }

    /// Whether the servers' queues would hold the completions of one more step of so many `episodes`.
    fn has_room_above(&self, depth: u32, episodes: f64) -> bool {
        f64::from(depth + 2) * episodes * (1.0 - self.tool_share) <= QUEUE_MAX * self.servers.max(1) as f64
    }

    /// Measures the batch of `groups`, whose step is being committed, and chooses the depth anew.
    pub(crate) fn end_step(&mut self, groups: &Groups, staleness_max: u32) {
        let records = groups.in_batch().flat_map(|(_, group)| group.records());
        let episodes_s: f64 = records.clone().map(|it| it.ended.since(it.started).as_secs_f64()).sum();
        let episodes = records.clone().count();
        let completions_s: f64 = records.flat_map(|it| &it.turns).map(|turn| f64::from(turn.duration_ms) / 1e3).sum();
        self.tool_share = (episodes_s - completions_s).max(0.0) / episodes_s.max(1e-3);
        let step = std::mem::take(&mut self.current);
        self.steps.push_front(step);
        self.steps.truncate(RECENT_STEPS);
        // The first step of a term waits for all its episodes, whatever the depth is.
        if self.steps.len() > 1 {
            self.limit_first_depth();
            self.choose_depth(&step, episodes, staleness_max);
            self.name_bottleneck();
        }
    }

    /// Lowers the first depth to the steps that the trainer could make during a wait like the first one. The second step
    /// tells how long training takes, because the first one also loads the weights.
    fn limit_first_depth(&mut self) {
        if let [second, first] = self.steps.make_contiguous() {
            let steps = first.waiting / second.training.max(1e-3);
            self.depth = (1..self.depth).find(|depth| f64::from(*depth) >= steps).unwrap_or(self.depth);
        }
    }

    fn choose_depth(&mut self, step: &StepTimes, episodes: usize, staleness_max: u32) {
        self.busy_steps += 1;
        if step.waiting > WAITING_SHARE_MAX * step.training && self.servers_idle_share() > IDLE_SHARE_MAX {
            let depth = self.depth(staleness_max);
            self.depth = depth + u32::from(self.has_room_above(depth, episodes as f64));
            self.busy_steps = 0;
        } else if self.busy_steps >= BUSY_STEPS_PER_LEVEL * self.depth(staleness_max) {
            self.depth = self.depth(staleness_max).saturating_sub(1);
            self.busy_steps = 0;
        }
    }

    fn name_bottleneck(&mut self) {
        let greatest = Some(self.greatest_limit());
        self.contrary_steps = if greatest == self.bottleneck { 0 } else { self.contrary_steps + 1 };
        if self.bottleneck.is_none() || self.contrary_steps >= STEPS_TO_RENAME {
            self.bottleneck = greatest;
            self.contrary_steps = 0;
        }
    }

    fn greatest_limit(&self) -> Bottleneck {
        let weighted = |limit: Bottleneck, of: fn(&StepTimes) -> f64| {
            let weight = if self.bottleneck == Some(limit) { NAMED_WEIGHT } else { 1.0 };
            (limit, weight * self.steps.iter().map(of).sum::<f64>())
        };
        let (training, training_s) = weighted(Bottleneck::Training, |step| step.training);
        if training_s >= BUSY_SHARE * self.steps.iter().map(StepTimes::total).sum::<f64>() {
            return training;
        }
        let waits = [
            weighted(Bottleneck::Weights, |step| step.weights),
            weighted(Bottleneck::LongEpisodes, |step| step.long_episodes),
            weighted(Bottleneck::Generation, |step| step.generation),
        ];
        waits.into_iter().max_by(|a, b| a.1.total_cmp(&b.1)).map_or(Bottleneck::Generation, |(limit, _)| limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_depth_stops_rising_before_the_servers_queues_overflow() {
        let depth_with = |servers| {
            let step = StepTimes { generation: 1.0, waiting: 1.0, servers_idle: 1.0, ..StepTimes::default() };
            let mut pipeline = Pipeline { servers, steps: [step].into(), ..Pipeline::default() };
            (0..10).for_each(|_| pipeline.choose_depth(&step, 512, 4));
            pipeline.depth(4)
        };
        assert_eq!([1, 2, 3].map(depth_with), [1, 3, 4]);
    }

    #[test]
    fn the_first_wait_sets_the_depth_of_an_idle_pool_unless_its_trainer_is_the_limit() {
        let depths = |servers, episodes, training_s: u64| {
            let mut pipeline = Pipeline { servers, step_episodes: 128, ..Pipeline::default() };
            pipeline.count_time(Timestamp(0), TrainerActivity::AwaitingEpisodes, episodes);
            pipeline.count_time(Timestamp(10_000), TrainerActivity::AwaitingEpisodes, episodes);
            pipeline.count_time(Timestamp(10_000 + 1000 * training_s), TrainerActivity::Training, 0);
            let while_training = pipeline.depth(4);
            pipeline.steps = [pipeline.current; 2].into();
            pipeline.limit_first_depth();
            (while_training, pipeline.depth(4))
        };
        assert_eq!([depths(8, 64, 2), depths(8, 128, 2), depths(8, 256, 2)], [(4, 4), (3, 3), (1, 1)]);
        assert_eq!([depths(1, 8, 2), depths(8, 64, 5), depths(8, 64, 10)], [(1, 1), (4, 2), (4, 1)]);
    }

    #[test]
    fn the_named_limit_does_not_alternate_but_follows_a_lasting_change() {
        let mut pipeline = Pipeline::default();
        let mut named_after = |generation| {
            pipeline.steps.push_front(StepTimes { training: 10.0, generation, ..StepTimes::default() });
            pipeline.steps.truncate(RECENT_STEPS);
            pipeline.name_bottleneck();
            pipeline.bottleneck().unwrap()
        };
        // Over six of these steps the trainer works for 75 % or for 86 % of the time.
        for waited_s in [0.0, 0.0, 0.0, 10.0].repeat(10) {
            assert_eq!(named_after(waited_s), Bottleneck::Training);
        }
        assert_eq!((1..10).find(|_| named_after(20.0) == Bottleneck::Generation), Some(3));
    }
}
