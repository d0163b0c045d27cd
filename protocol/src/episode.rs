//! How an episode ends, and the limits that a job sets for its episodes.

use crate::field::{JobError, need};
use crate::reward::Reward;
use crate::rollout::{Rollout, TURNS_MAX};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use std::collections::BTreeMap;
use std::time::Duration;

/// How an episode ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EpisodeEnd {
    /// The agent finished without reaching a limit.
    Done,
    /// The agent wanted more turns than the episode may have.
    MaxTurns,
    /// The episode used up the tokens that it may sample or store, or its agent failed at a completion that
    /// `sampling.max_tokens` cut off.
    MaxTokens,
    /// The conversation outgrew the model's context.
    Context,
    /// The last completion was cut off by the `max_tokens` of its request.
    Truncated,
    /// The first prompt did not fit into the model's context, which is not the model's fault.
    PromptTooLong,
    /// The agent ran out of time after a completion.
    Timeout,
    /// The agent failed after a completion, without having reached a limit.
    Error,
    /// An end that only newer releases know.
    #[serde(other)]
    Newer,
}

impl EpisodeEnd {
    /// All ends that this release knows.
    pub const ALL: [Self; 8] = [
        Self::Done,
        Self::MaxTurns,
        Self::MaxTokens,
        Self::Context,
        Self::Truncated,
        Self::PromptTooLong,
        Self::Timeout,
        Self::Error,
    ];

    /// Whether the policy ran into a limit. Such an episode trains even if its agent gives no reward.
    #[must_use]
    pub fn is_limit(self) -> bool {
        matches!(self, Self::MaxTurns | Self::MaxTokens | Self::Context)
    }

    /// Whether the agent crashed or hung at what the policy did. Such an episode trains as one at a limit does.
    #[must_use]
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Timeout | Self::Error)
    }

    /// The end with this name.
    ///
    /// # Errors
    /// A message that lists the names.
    pub fn named(name: &str) -> Result<Self, String> {
        let end = Self::ALL.into_iter().find(|end| end.name() == name);
        end.ok_or_else(|| format!("expected one of {}, got {name:?}", Self::ALL.map(Self::name).join(", ")))
    }

    /// The end with this name, if it is one that an agent may report.
    ///
    /// # Errors
    /// The names that are allowed.
    pub fn reported(name: &str) -> Result<Self, &'static str> {
        let mut allowed = Self::ALL.into_iter().filter(|end| end.can_be_masked() || *end == Self::Done);
        allowed.find(|end| end.name() == name).ok_or(r#""done", "max_turns", "max_tokens", "context" or "truncated""#)
    }

    /// The end with this name in `episode.mask`.
    ///
    /// # Errors
    /// [`JobError`] for a name that is not allowed there.
    pub fn masked(name: &str) -> Result<Self, JobError> {
        let end = Self::ALL.into_iter().find(|end| end.can_be_masked() && end.name() == name);
        let expected = r#""max_turns", "max_tokens", "context" or "truncated""#;
        end.ok_or_else(|| JobError { field: "episode.mask".into(), expected, got: format!("{name:?}") })
    }

    fn can_be_masked(self) -> bool {
        self.is_limit() || self == Self::Truncated
    }
    /// Its name in job files, metrics and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::MaxTurns => "max_turns",
            Self::MaxTokens => "max_tokens",
            Self::Context => "context",
            Self::Truncated => "truncated",
            Self::PromptTooLong => "prompt_too_long",
            Self::Timeout => "timeout",
            Self::Error => "error",
            Self::Newer => "newer",
        }
    }

    /// What such episodes did, to follow "3 episodes".
    #[must_use]
    pub fn in_words(self) -> &'static str {
        match self {
            Self::Done => "finished",
            Self::MaxTurns => "reached the turn limit",
            Self::MaxTokens => "reached the token limit",
            Self::Context => "overflowed the context",
            Self::Truncated => "ended in a truncated completion",
            Self::PromptTooLong => "had an overlong first prompt",
            Self::Timeout => "timed out",
            Self::Error => "failed with an agent error",
            Self::Newer => "ended in a way that only newer releases know",
        }
    }
}

/// What an agent reports when it ends an episode.
#[derive(Clone, Debug, PartialEq)]
pub struct EpisodeOutcome {
    /// The agent's reward.
    pub reward: Reward,
    /// See [`Rollout::unscored`].
    pub unscored: bool,
    /// See [`Rollout::masked`].
    pub masked: bool,
    /// The end, if the agent knows it better than the gateway, as when its environment has a turn limit of its own.
    pub end: Option<EpisodeEnd>,
    /// See [`Rollout::cause`].
    pub cause: String,
    /// See [`Rollout::metric_weights`].
    pub metric_weights: BTreeMap<String, f32>,
}

impl EpisodeOutcome {
    /// The outcome of an agent that gave no reward.
    pub const UNSCORED: Self = Self {
        reward: Reward::Episode(0.0),
        unscored: true,
        masked: false,
        end: None,
        cause: String::new(),
        metric_weights: BTreeMap::new(),
    };

    /// The outcome of an agent that failed for this `cause`.
    #[must_use]
    pub fn failed(end: EpisodeEnd, cause: String) -> Self {
        Self { end: Some(end), cause, ..Self::UNSCORED }
    }
}

impl<R: Into<Reward>> From<R> for EpisodeOutcome {
    fn from(reward: R) -> Self {
        Self { reward: reward.into(), unscored: false, ..Self::UNSCORED }
    }
}

/// What one episode may use. The gateway refuses a call beyond it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EpisodeBudget {
    /// The most completions of the job's model in an episode.
    pub max_turns: Option<u32>,
    /// The most sampled tokens in all of these completions together.
    pub max_tokens: Option<u32>,
    /// The seconds that an agent has for an episode on every client, without its waits for the model.
    #[serde(default)]
    pub time_limit_s: Option<u32>,
}

impl EpisodeBudget {
    /// [`EpisodeBudget::time_limit_s`] as a duration.
    #[must_use]
    pub fn time_limit(self) -> Option<Duration> {
        self.time_limit_s.map(|seconds| Duration::from_secs(seconds.into()))
    }
}

/// The table `[episode]` of a job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EpisodeSpec {
    /// The limits of each episode.
    pub budget: EpisodeBudget,
    /// The reward of an episode whose agent failed, or gave none at a limit. If it is null, the lower of 0 and
    /// the lowest reward of its group, or in an evaluation the lowest that the task set has had so far.
    pub limit_reward: Option<f32>,
    /// The ends whose episodes get no gradient. Their rewards still count in means and baselines.
    pub mask: Vec<EpisodeEnd>,
}

impl EpisodeSpec {
    /// The `limit_reward` of a task set, given the lowest reward of each set that has had a negative one.
    #[must_use]
    pub fn limit_reward_of(&self, set: &str, lowest_rewards: &BTreeMap<String, f32>) -> f32 {
        self.limit_reward.or(lowest_rewards.get(set).copied()).unwrap_or(0.0)
    }

    /// Whether the job or the rollout's agent keeps it from getting a gradient.
    #[must_use]
    pub fn masks(&self, rollout: &Rollout) -> bool {
        rollout.masked || self.mask.contains(&rollout.end())
    }

    pub(crate) fn validate(&self) -> Result<(), JobError> {
        if let Some(turns) = self.budget.max_turns {
            need((1..=TURNS_MAX).contains(&(turns as usize)), "episode.max_turns", "1 to 4096", turns)?;
        }
        need(self.budget.max_tokens != Some(0), "episode.max_tokens", "at least 1", 0)?;
        need(self.budget.time_limit_s != Some(0), "episode.time_limit_s", "at least 1", 0)?;
        if let Some(reward) = self.limit_reward {
            need(reward.is_finite(), "episode.limit_reward", "a finite number", reward)?;
        }
        self.mask.iter().try_for_each(|end| EpisodeEnd::masked(end.name()).map(drop))
    }
}
