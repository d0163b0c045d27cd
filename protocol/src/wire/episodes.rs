//! Questions with which any invited node lists a job's episodes, without fetching their tokens.

use crate::assignment::Purpose;
use crate::episode::EpisodeEnd;
use crate::ids::{GroupId, JobId, RolloutId, TaskRef};
use crate::rollout::Rollout;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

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
}

/// The answer to an [`EpisodesCall`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EpisodesReply {
    /// The rollouts of consecutive steps from the newest wanted one backwards, as far as the node has them and they fit.
    pub batches: Vec<Vec<RolloutId>>,
    /// The stored ones among the first `examined` rollouts of the question.
    pub summaries: Vec<EpisodeSummary>,
    /// The caller asks again for the rollouts behind this many.
    pub examined: u32,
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
