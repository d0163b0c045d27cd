//! Means over the rollouts of a step or of an evaluation: completion lengths, agents' metrics, and the parts of rewards.

use crate::ledger::CLIENT_ACTIVE_METRIC;
use crate::reward::Reward;
use crate::rollout::{FinishReason, Rollout};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Most names in each table of a step. Any client can invent names, and a step must fit into an entry of the log:
/// 64 × (128 + 9) bytes are 9 KiB.
pub const NAMES_MAX: usize = 64;
/// Longest name that is counted.
const NAME_LEN_BYTES_MAX: usize = 128;

/// Means over some rollouts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RolloutStats {
    /// Number of completions: one for each turn.
    pub completions: u64,
    /// Mean length of a completion, in tokens.
    pub completion_length_mean: f64,
    /// Share of the completions that `max_tokens` or the end of the context cut off.
    pub truncated_fraction: f64,
    /// Mean of each of the agents' `metrics`, over the episodes that reported it.
    pub metrics: BTreeMap<String, f64>,
    /// Mean reward of each agent, over the episodes that have a reward for each agent.
    pub agent_rewards: BTreeMap<String, f64>,
    /// Mean reward of the first, second and later turns, over the episodes that have a reward for that turn.
    pub turn_rewards: Vec<f64>,
}

/// What one rollout adds to [`RolloutStats`]. Its size is bounded, so it can be kept in place of the rollout.
#[derive(Clone, Debug, Default)]
pub struct RolloutFigures {
    completions: u64,
    tokens: u64,
    truncated: u64,
    metrics: Vec<(String, Weighted)>,
    agent_rewards: Vec<(String, Weighted)>,
    turn_rewards: Vec<f32>,
}

/// A value and its weight in a mean.
type Weighted = (f32, f32);

impl From<&Rollout> for RolloutFigures {
    fn from(rollout: &Rollout) -> Self {
        let bounded = |values: &BTreeMap<String, f32>, weights: &BTreeMap<String, f32>| {
            let weight = |name| weights.get(name).copied().unwrap_or(1.0);
            let named =
                values.iter().filter(|(name, _)| name.len() <= NAME_LEN_BYTES_MAX && *name != CLIENT_ACTIVE_METRIC);
            named.take(NAMES_MAX).map(|(name, value)| (name.clone(), (*value, weight(name)))).collect()
        };
        let mut figures = Self { metrics: bounded(&rollout.metrics, &rollout.metric_weights), ..Self::default() };
        match &rollout.reward {
            Reward::Episode(_) => {}
            Reward::Turns(rewards) => figures.turn_rewards.extend(rewards.iter().take(NAMES_MAX)),
            Reward::Agents(rewards) => figures.agent_rewards = bounded(rewards, &BTreeMap::new()),
        }
        for turn in &rollout.turns {
            figures.completions += 1;
            figures.tokens += u64::from(turn.completion_len);
            figures.truncated += u64::from(turn.finish == FinishReason::Length);
        }
        figures
    }
}

impl RolloutStats {
    /// The means over `rollouts`. Each table keeps the `names_max` names that most episodes have.
    #[must_use]
    pub fn of<'a>(rollouts: impl Iterator<Item = &'a RolloutFigures> + Clone, names_max: usize) -> Self {
        let sum = |of: fn(&RolloutFigures) -> u64| rollouts.clone().map(of).sum::<u64>();
        let completions = sum(|r| r.completions);
        let named = |of: fn(&RolloutFigures) -> &[(String, Weighted)]| {
            let means = means(rollouts.clone().flat_map(of).map(|(name, value)| (name, *value)), names_max);
            means.map(|(name, mean)| (name.clone(), mean)).collect()
        };
        let turns = rollouts.clone().flat_map(|r| r.turn_rewards.iter().map(|reward| (*reward, 1.0)).enumerate());
        Self {
            completions,
            completion_length_mean: sum(|r| r.tokens) as f64 / completions.max(1) as f64,
            truncated_fraction: sum(|r| r.truncated) as f64 / completions.max(1) as f64,
            metrics: named(|r| &r.metrics),
            agent_rewards: named(|r| &r.agent_rewards),
            turn_rewards: means(turns, names_max).map(|(_, mean)| mean).collect(),
        }
    }

    /// Every mean with its group and its name, for curves.
    #[must_use]
    pub fn series(&self) -> Vec<(&'static str, String, f64)> {
        let lengths = [("mean_length", self.completion_length_mean), ("truncated_fraction", self.truncated_fraction)];
        let lengths = lengths.into_iter().filter(|_| self.completions > 0);
        let mut all: Vec<_> = lengths.map(|(name, mean)| ("completions", name.to_owned(), mean)).collect();
        for (group, means) in [("metrics", &self.metrics), ("agent_reward", &self.agent_rewards)] {
            all.extend(means.iter().map(|(name, mean)| (group, name.clone(), *mean)));
        }
        all.extend(
            (1..).zip(&self.turn_rewards).map(|(turn, mean): (u32, _)| ("turn_reward", turn.to_string(), *mean)),
        );
        all
    }
}

/// The mean of each of the `most` keys that have the most values, in the order of the keys.
fn means<K: Ord>(values: impl Iterator<Item = (K, Weighted)>, most: usize) -> impl Iterator<Item = (K, f64)> {
    let mut sums = BTreeMap::<K, (f64, f64, u64)>::new();
    for (key, (value, weight)) in values {
        let (sum, weights, count) = sums.entry(key).or_default();
        *sum += f64::from(value) * f64::from(weight);
        *weights += f64::from(weight);
        *count += 1;
    }
    most_frequent(sums, most, |(.., count)| *count).into_iter().map(|(key, (sum, weights, _))| (key, sum / weights))
}

/// The `most` entries with the highest counts; of equal ones, those with the lowest keys.
#[must_use]
pub fn most_frequent<K: Ord, V>(all: BTreeMap<K, V>, most: usize, count: impl Fn(&V) -> u64) -> BTreeMap<K, V> {
    let mut entries: Vec<(K, V)> = all.into_iter().collect();
    entries.sort_by_key(|(_, value)| Reverse(count(value)));
    entries.into_iter().take(most).collect()
}
