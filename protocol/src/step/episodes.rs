//! How the episodes of a step or of an evaluation ended.

use crate::episode::EpisodeEnd;
use crate::rollout::{FinishReason, Rollout};
use crate::statistics::{mean, standard_deviation};
use crate::words::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of episodes with each end that occurred.
pub type EndCounts = BTreeMap<EpisodeEnd, u64>;

/// How some episodes ended, and how long they were.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EpisodeStats {
    /// The number of episodes with a rollout. The `ends` also count those that the leader stopped waiting for and retried.
    pub episodes: u64,
    /// The number of episodes with each end that occurred.
    #[schemars(with = "BTreeMap<String, u64>")]
    pub ends: EndCounts,
    /// Episodes that have no reward, and are in no mean.
    pub unscored: u64,
    /// Episodes that got no gradient because of `episode.mask`, or because their agent asked for that.
    pub masked: u64,
    /// Episodes that reached a limit or failed, and got `limit_reward`.
    pub limit_rewarded: u64,
    /// Episodes with at least one truncated completion.
    pub with_truncation: u64,
    /// The mean number of turns in an episode.
    pub turns_mean: f64,
    /// The standard deviation of the rewards within a group, averaged over the groups. In an evaluation, the episodes of
    /// one task are a group. Null if no group has two rewards.
    pub group_reward_std: Option<f64>,
}

/// What one episode adds to [`EpisodeStats`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct EpisodeSummary {
    pub(crate) reward: Option<f32>,
    pub(crate) has_limit_reward: bool,
    end: EpisodeEnd,
    is_masked: bool,
    has_truncation: bool,
    turns: usize,
}

impl From<&Rollout> for EpisodeSummary {
    fn from(rollout: &Rollout) -> Self {
        Self {
            reward: rollout.score(),
            has_limit_reward: rollout.needs_limit_reward(),
            end: rollout.end(),
            is_masked: rollout.masked,
            has_truncation: rollout.turns.iter().any(|turn| turn.finish == FinishReason::Length),
            turns: rollout.turns.len(),
        }
    }
}

/// The rewards of the episodes that have one.
pub(crate) fn rewards_of(episodes: &[EpisodeSummary]) -> Vec<f64> {
    episodes.iter().filter_map(|episode| episode.reward).map(f64::from).collect()
}

impl EpisodeStats {
    /// The statistics of the episodes in `groups`, and of the `failures` that were retried meanwhile.
    pub(crate) fn of(groups: &[Vec<EpisodeSummary>], failures: EndCounts) -> Self {
        let mut stats = Self { ends: failures, ..Self::default() };
        let mut turns = Vec::new();
        for episode in groups.iter().flatten() {
            stats.episodes += 1;
            *stats.ends.entry(episode.end).or_default() += 1;
            stats.unscored += u64::from(episode.reward.is_none());
            stats.masked += u64::from(episode.is_masked);
            stats.limit_rewarded += u64::from(episode.has_limit_reward);
            stats.with_truncation += u64::from(episode.has_truncation);
            turns.push(episode.turns as f64);
        }
        let deviations: Vec<f64> = groups.iter().filter_map(|group| standard_deviation(&rewards_of(group))).collect();
        stats.turns_mean = mean(&turns);
        stats.group_reward_std = (!deviations.is_empty()).then(|| mean(&deviations));
        stats
    }

    /// The number of episodes whose agent failed or timed out.
    #[must_use]
    pub fn errors(&self) -> u64 {
        self.ended(EpisodeEnd::Error).saturating_add(self.ended(EpisodeEnd::Timeout))
    }

    /// The number of those errors that were retried, and so are in no mean.
    pub(crate) fn retried(&self) -> u64 {
        self.runs() - self.episodes
    }

    fn ended(&self, end: EpisodeEnd) -> u64 {
        self.ends.get(&end).copied().unwrap_or(0)
    }

    fn runs(&self) -> u64 {
        self.ends.values().copied().fold(0, u64::saturating_add).max(self.episodes)
    }

    /// The share of the episodes that have a truncated completion.
    #[must_use]
    pub fn truncated_fraction(&self) -> f64 {
        self.with_truncation as f64 / self.episodes.max(1) as f64
    }

    /// The share of all runs that ended in each way.
    pub fn end_shares(&self) -> impl Iterator<Item = (EpisodeEnd, f64)> {
        EpisodeEnd::ALL.into_iter().map(|end| (end, self.ended(end) as f64 / self.runs().max(1) as f64))
    }

    /// Every figure with its group and its name, for curves.
    #[must_use]
    pub fn series(&self) -> Vec<(&'static str, String, f64)> {
        let share = |episodes: u64| episodes as f64 / self.episodes.max(1) as f64;
        let mut figures = vec![
            ("turns_mean", self.turns_mean),
            ("truncated_fraction", self.truncated_fraction()),
            ("unscored_fraction", share(self.unscored)),
            ("masked_fraction", share(self.masked)),
        ];
        figures.extend(self.group_reward_std.map(|deviation| ("group_reward_std", deviation)));
        let ends = self.end_shares().map(|(end, share)| ("ends", end.name().to_owned(), share));
        figures.into_iter().map(|(name, value)| ("episode", name.to_owned(), value)).chain(ends).collect()
    }

    /// The limits, errors and missing rewards that a reader of the mean reward has to know of; `None` if there are none.
    #[must_use]
    pub fn remark(&self) -> Option<String> {
        let unusual = self.ends.iter().filter(|(end, _)| !matches!(end, EpisodeEnd::Done | EpisodeEnd::Truncated));
        // An overlong first prompt gets no score either, and has a clause of its own.
        let unscored = self.unscored.saturating_sub(self.ended(EpisodeEnd::PromptTooLong));
        let mut clauses = unusual
            .map(|(end, episodes)| (*episodes, end.in_words()))
            .chain((unscored > 0).then_some((unscored, "got no score")));
        let (episodes, what) = clauses.next()?;
        let others: String = clauses.map(|(episodes, what)| format!(", {episodes} {what}")).collect();
        Some(format!("{episodes} of {} {what}{others}", count(self.runs(), "episode")))
    }
}
