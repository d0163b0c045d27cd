//! How many steps ahead of the trainer episodes run, and what limits the job.
//!
//! With a depth of `d`, a step takes at least `(T + L) / (d + 1)`, where `T` is the time of training and `L` that of the
//! slowest group. Depth costs staleness, so the ledger takes the least that does not limit the job. Where generation is
//! the limit, more depth only makes every episode slower. As in BBR's congestion control, `L` is therefore taken at the
//! best speed seen, and the depth aims only a little beyond the present rate.

use super::groups::Groups;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// Steps over which times are averaged, and over which the best speed is remembered.
const RECENT_STEPS: usize = 6;
const KEPT_STEPS: usize = 100;
/// The factor by which the depth allows steps to become quicker.
const PROBE_GAIN: f64 = 1.4;
/// Training is the limit while the trainer works for this share of the time.
const BUSY_SHARE: f64 = 0.8;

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

/// The seconds between two commits by their use, and the speed of the step's episodes.
#[derive(Clone, Copy, Debug, Default)]
struct StepTimes {
    training: f64,
    generation: f64,
    weights: f64,
    long_episodes: f64,
    slowest_group: f64,
    per_token: f64,
}

/// The measured times of recent steps, and the depth that follows from them.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    /// 0 before the first step.
    depth: u32,
    /// Newest first.
    steps: VecDeque<StepTimes>,
    current: StepTimes,
    /// The time up to which `current` counts.
    counted_until: Option<Timestamp>,
    /// Whether half of the servers or more lack the version that the newest group needs.
    do_servers_lag: bool,
}

impl Pipeline {
    /// The number of steps after the next one whose episodes may run now.
    pub(crate) fn depth(&self, staleness_max: u32) -> u32 {
        self.depth.max(1).min(staleness_max)
    }

    /// What has limited the last steps; `None` before the second step.
    pub(crate) fn bottleneck(&self) -> Option<Bottleneck> {
        if self.steps.len() < 2 {
            return None;
        }
        if self.mean(|step| step.training) >= BUSY_SHARE * self.mean_step_s() {
            return Some(Bottleneck::Training);
        }
        let waits = [
            (self.mean(|step| step.weights), Bottleneck::Weights),
            (self.mean(|step| step.long_episodes), Bottleneck::LongEpisodes),
            (self.mean(|step| step.generation), Bottleneck::Generation),
        ];
        waits.into_iter().max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, bottleneck)| bottleneck)
    }

    /// Notes the versions that the model's servers have now, each as its number of steps.
    pub(crate) fn note_served(&mut self, versions: &[u64], groups: &Groups) {
        let needed = groups.values().map(|group| group.oldest_version.steps()).max().unwrap_or(0);
        let lagging = versions.iter().filter(|version| **version < needed).count();
        self.do_servers_lag = 2 * lagging >= versions.len();
    }

    /// Notes how much of the time that was counted as training went into storing and copying the new weights.
    pub(crate) fn note_published(&mut self, took: Duration) {
        let took_s = took.as_secs_f64().min(self.current.training);
        self.current.training -= took_s;
        self.current.weights += took_s;
    }

    /// Adds the time since the last call to `activity`.
    pub(crate) fn count_time(&mut self, now: Timestamp, activity: TrainerActivity) {
        let passed_s = self.counted_until.replace(now).map_or(0.0, |last| now.since(last).as_secs_f64());
        match activity {
            TrainerActivity::Training => self.current.training += passed_s,
            TrainerActivity::Evaluating => {}
            TrainerActivity::AwaitingLastEpisodes => self.current.long_episodes += passed_s,
            TrainerActivity::AwaitingEpisodes if self.do_servers_lag => self.current.weights += passed_s,
            TrainerActivity::AwaitingEpisodes => self.current.generation += passed_s,
        }
    }

    /// Measures the batch of `groups`, whose step is being committed, and chooses the depth anew.
    pub(crate) fn end_step(&mut self, groups: &Groups, staleness_max: u32) {
        let batch = groups.in_batch().map(|(_, group)| group);
        let records = batch.clone().flat_map(|group| group.records());
        let took_s: f64 = records.clone().map(|it| it.ended.since(it.started).as_secs_f64().max(1e-3)).sum();
        let tokens: f64 = records.flat_map(|it| &it.turns).map(|turn| f64::from(turn.completion_len)).sum();
        self.current.per_token = took_s.max(1e-3) / tokens.max(1.0);
        self.current.slowest_group = batch.map(|group| group.took).max().unwrap_or_default().as_secs_f64();
        self.steps.push_front(std::mem::take(&mut self.current));
        self.steps.truncate(KEPT_STEPS);
        // Falling by more than one would leave servers without new episodes for several steps.
        self.depth = self.sufficient_depth(staleness_max).max(self.depth.saturating_sub(1));
    }

    /// The least depth that does not limit the job.
    fn sufficient_depth(&self, staleness_max: u32) -> u32 {
        let best_per_token = self.steps.iter().map(|step| step.per_token).fold(f64::INFINITY, f64::min);
        let at_best_speed = self.recent().map(|step| step.slowest_group * best_per_token / step.per_token);
        let slowest_group_s = at_best_speed.fold(0.0, f64::max);
        let training_s = self.mean(|step| step.training);
        let target_step_s = training_s.max(self.mean_step_s() / PROBE_GAIN);
        let suffices = |depth: &u32| f64::from(depth + 1) * target_step_s >= training_s + slowest_group_s;
        (1..staleness_max).find(suffices).unwrap_or(staleness_max)
    }

    fn recent(&self) -> impl ExactSizeIterator<Item = &StepTimes> {
        self.steps.iter().take(RECENT_STEPS)
    }

    fn mean(&self, of: fn(&StepTimes) -> f64) -> f64 {
        self.recent().map(of).sum::<f64>() / self.recent().len() as f64
    }

    fn mean_step_s(&self) -> f64 {
        self.mean(|step| step.training + step.generation + step.weights + step.long_episodes)
    }
}
