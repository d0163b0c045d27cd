//! How many steps ahead of the trainer episodes run, and what limits the job.
//!
//! With a depth of `d`, a step takes at least `(T + L) / (d + 1)`, where `T` is the time of training and `L` that of the
//! slowest group. Depth costs staleness, so the ledger takes the least that does not limit the job. Where generation is
//! the limit, more depth only makes every episode slower. As in BBR's congestion control, `L` is therefore taken at the
//! best speed seen, and the depth aims only a little beyond the present rate.

use super::Ledger;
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
            Self::Training => "training: a faster trainer would help, and more servers would not",
            Self::Generation => "generation: more servers would help, or more agents at once if the servers are idle",
            Self::Weights => "the transfer of weights: LoRA, a lower rank or a faster uplink would help",
            Self::LongEpisodes => "its longest episodes: a higher `staleness_max` would help",
            Self::Newer => "something that only newer releases know",
        })
    }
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

#[derive(Debug, Default)]
pub(super) struct Pipeline {
    depth: u32,
    /// Newest first.
    steps: VecDeque<StepTimes>,
    current: StepTimes,
    /// The time up to which `current` counts.
    counted: Option<Timestamp>,
    awaits_weights: bool,
}

impl Pipeline {
    fn recent(&self) -> impl ExactSizeIterator<Item = &StepTimes> {
        self.steps.iter().take(RECENT_STEPS)
    }

    fn mean(&self, of: fn(&StepTimes) -> f64) -> f64 {
        self.recent().map(of).sum::<f64>() / self.recent().len() as f64
    }

    fn step(&self) -> f64 {
        self.mean(|s| s.training + s.generation + s.weights + s.long_episodes)
    }

    fn end_step(&mut self, ceiling: u32) {
        self.steps.push_front(std::mem::take(&mut self.current));
        self.steps.truncate(KEPT_STEPS);
        let best = self.steps.iter().map(|s| s.per_token).fold(f64::INFINITY, f64::min);
        let slowest = self.recent().map(|s| s.slowest_group * best / s.per_token).fold(0.0, f64::max);
        let training = self.mean(|s| s.training);
        let aim = training.max(self.step() / PROBE_GAIN);
        let least = (1..ceiling).find(|depth| f64::from(depth + 1) * aim >= training + slowest).unwrap_or(ceiling);
        // Falling by more would leave servers without new episodes for several steps.
        self.depth = least.max(self.depth.saturating_sub(1));
    }
}

impl Ledger {
    /// The number of steps behind the next one whose episodes may run now; at most the job's `staleness_max`.
    #[must_use]
    pub fn depth(&self) -> u32 {
        let ceiling = self.job.spec.staleness_max;
        if self.job.spec.has_callers_tasks() { ceiling } else { self.pipeline.depth.max(1).min(ceiling) }
    }

    /// What has limited the last steps; `None` before the second step of a term, and in a job without episodes.
    #[must_use]
    pub fn bottleneck(&self) -> Option<Bottleneck> {
        let times = Some(&self.pipeline).filter(|times| times.steps.len() > 1 && !self.job.spec.supervised)?;
        if times.mean(|s| s.training) >= BUSY_SHARE * times.step() {
            return Some(Bottleneck::Training);
        }
        let waits = [
            (times.mean(|s| s.weights), Bottleneck::Weights),
            (times.mean(|s| s.long_episodes), Bottleneck::LongEpisodes),
            (times.mean(|s| s.generation), Bottleneck::Generation),
        ];
        waits.into_iter().max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, bottleneck)| bottleneck)
    }

    /// Notes the versions that the model's servers have now, each as its number of steps.
    pub fn note_served(&mut self, versions: &[u64]) {
        let needed = self.groups.values().map(|group| group.oldest_version.steps()).max().unwrap_or(0);
        self.pipeline.awaits_weights =
            2 * versions.iter().filter(|version| **version < needed).count() >= versions.len();
    }

    /// Notes how long the weights of the step that ends `now` took to be stored and copied.
    pub fn note_published(&mut self, now: Timestamp, took: Duration) {
        self.set_time(now);
        let times = &mut self.pipeline.current;
        let took = took.as_secs_f64().min(times.training);
        (times.training, times.weights) = (times.training - took, times.weights + took);
    }

    /// Adds the time since the last call to what the trainer does, or waits for.
    pub(super) fn count_time(&mut self) {
        let passed = self.pipeline.counted.replace(self.now).map_or(0.0, |last| self.now.since(last).as_secs_f64());
        let few = (u64::from(self.depth()) + 1) * self.job.spec.episodes_per_step() / 4;
        let is_tail = !self.hungry.is_empty() && (1..=few).contains(&self.running());
        let times = &mut self.pipeline.current;
        if self.evaluation.is_some() {
            return;
        }
        *match (self.training.is_empty(), is_tail, self.pipeline.awaits_weights) {
            (false, ..) => &mut times.training,
            (true, true, _) => &mut times.long_episodes,
            (true, false, true) => &mut times.weights,
            (true, false, false) => &mut times.generation,
        } += passed;
    }

    /// Chooses the depth anew, as the batch in training is committed.
    pub(super) fn measure_step(&mut self) {
        let groups = || self.training.iter().filter_map(|id| self.groups.get(id));
        let rollouts = || groups().flat_map(|group| group.records());
        let took: f64 = rollouts().map(|r| r.ended.since(r.started).as_secs_f64().max(1e-3)).sum();
        let tokens: f64 = rollouts().flat_map(|r| &r.turns).map(|turn| f64::from(turn.completion_len)).sum();
        self.pipeline.current.per_token = took.max(1e-3) / tokens.max(1.0);
        self.pipeline.current.slowest_group = groups().map(|group| group.took).max().unwrap_or_default().as_secs_f64();
        self.pipeline.end_step(self.job.spec.staleness_max);
    }
}
