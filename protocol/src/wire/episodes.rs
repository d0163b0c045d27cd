//! Questions with which any invited node lists a job's episodes, without fetching their tokens.

use crate::assignment::Purpose;
use crate::episode::{EpisodeEnd, EpisodeSpec};
use crate::ids::{GroupId, JobId, PolicyVersion, RolloutId, TaskRef};
use crate::job::JobSpec;
use crate::judge::Scores;
use crate::rollout::Rollout;
use crate::step::{LimitReward, StepCommitted};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A question about the episodes of one model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EpisodesCall {
    /// Which rollouts did these steps consume? Members of the model's group know it.
    Batches {
        /// The job whose steps are meant.
        job: JobId,
        /// The number of the newest wanted step, counted from 1 within the job.
        newest: u64,
        /// The number of wanted steps.
        count: u32,
    },
    /// Summarize those of these rollouts that you store.
    Summaries(Vec<RolloutId>),
    /// Which step consumed this rollout? Members of the model's group know it.
    BatchWith(RolloutId),
}

/// The answer to an [`EpisodesCall`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EpisodesReply {
    /// Consecutive steps from the newest wanted one backwards, as far as the node has them and they fit.
    pub batches: Vec<StepBatch>,
    /// The stored ones among the first `examined` rollouts of the question.
    pub summaries: Vec<EpisodeSummary>,
    /// The caller asks again for the rollouts behind this many.
    pub examined: u32,
}

/// The rollouts that a step consumed, with what it takes to know the rewards that trained.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepBatch {
    /// The version that the step made.
    pub version: PolicyVersion,
    /// Its rollouts, group by group.
    pub consumed: Vec<RolloutId>,
    /// The judges' scores of each, in the same order; empty without judges.
    pub scores: Vec<Scores>,
    /// See [`StepMetrics::lowest_rewards`](crate::step::StepMetrics::lowest_rewards).
    pub lowest_rewards: BTreeMap<String, f32>,
    /// See [`StepMetrics::limit_rewards`](crate::step::StepMetrics::limit_rewards).
    pub limit_rewards: Vec<LimitReward>,
}

impl From<StepCommitted> for StepBatch {
    fn from(StepCommitted { version, consumed, scores, metrics, .. }: StepCommitted) -> Self {
        Self { version, consumed, scores, lowest_rewards: metrics.lowest_rewards, limit_rewards: metrics.limit_rewards }
    }
}

impl StepBatch {
    /// The judges' scores of one of its rollouts.
    #[must_use]
    pub fn scores_of(&self, id: RolloutId) -> Option<&Scores> {
        self.consumed.iter().zip(&self.scores).find(|(consumed, _)| **consumed == id).map(|(_, scores)| scores)
    }

    /// The reward with which the step trained those episodes of a group that [needed one](Rollout::needs_limit_reward).
    #[must_use]
    pub fn limit_reward(&self, group: GroupId, set: &str, episode: &EpisodeSpec) -> f32 {
        let of_group = self.limit_rewards.iter().find(|it| it.group == group);
        of_group.map_or_else(|| episode.limit_reward_of(set, &self.lowest_rewards), |it| it.reward)
    }

    /// Gives one of its rollouts the reward with which it trained.
    pub fn set_reward(&self, id: RolloutId, rollout: &mut Rollout, spec: &JobSpec) {
        if rollout.needs_limit_reward() {
            rollout.reward = self.limit_reward(rollout.group, &rollout.task.set, &spec.episode).into();
            rollout.unscored = false;
        } else if let Some(scores) = self.scores_of(id) {
            (rollout.reward, rollout.unscored) = (spec.judging.reward(&rollout.reward, scores), false);
        }
    }

    /// The reward with which one of its episodes trained, as one number; `None` if it had none.
    #[must_use]
    pub fn reward_of(&self, episode: &EpisodeSummary, spec: &JobSpec) -> Option<f32> {
        if episode.reward.is_none() && (episode.end.is_limit() || episode.end.is_failure()) {
            return Some(self.limit_reward(episode.group, &episode.task.set, &spec.episode));
        }
        let own = episode.reward.unwrap_or_default().into();
        self.scores_of(episode.id).map(|scores| spec.judging.reward(&own, scores).value()).or(episode.reward)
    }
}

/// What a list shows of an episode. It has none of the episode's texts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EpisodeSummary {
    /// Its rollout.
    pub id: RolloutId,
    /// The group in which its reward is compared.
    pub group: GroupId,
    /// Its task.
    pub task: TaskRef,
    /// Whether it trains or evaluates.
    pub purpose: Purpose,
    /// The name of the agent's program.
    pub agent: String,
    /// The agent's reward; `None` if it gave none.
    pub reward: Option<f32>,
    /// How it ended.
    pub end: EpisodeEnd,
    /// The number of its model calls.
    pub turns: u64,
    /// The metric `tools/failures`, if the agent reports it.
    pub tool_failures: Option<f32>,
    /// When it began, on its gateway's clock.
    pub started: Timestamp,
}

impl EpisodeSummary {
    /// Summarizes the rollout that has this id.
    #[must_use]
    pub fn new(id: RolloutId, rollout: Rollout) -> Self {
        Self {
            id,
            reward: rollout.score(),
            end: rollout.end(),
            turns: rollout.turns.len() as u64,
            tool_failures: rollout.metrics.get("tools/failures").copied(),
            group: rollout.group,
            task: rollout.task,
            purpose: rollout.purpose,
            agent: rollout.agent,
            started: rollout.started,
        }
    }
}
