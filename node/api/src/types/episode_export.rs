//! The pages of `starling rollout export`.

use schemars::JsonSchema;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::{JobId, NodeId, RolloutId};

/// A request for the next episodes of a job.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct EpisodePageRequest {
    pub job: JobId,
    /// The previous page's `next`; null for the first page.
    pub cursor: Option<EpisodeCursor>,
    /// The previous page's `unreachable`. These nodes are not asked again.
    #[serde(default)]
    pub unreachable: Vec<NodeId>,
    #[serde(default)]
    pub filter: EpisodeFilter,
}

/// Which episodes are wanted. They must meet all conditions that are set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EpisodeFilter {
    /// True for only the episodes of evaluations, and false for only the others.
    pub evaluation: Option<bool>,
    pub step: Option<u64>,
    /// An episode without a reward meets neither bound.
    pub min_reward: Option<f32>,
    pub max_reward: Option<f32>,
    #[serde(deserialize_with = "known_end")]
    pub end: Option<EpisodeEnd>,
    /// A text that a message or the agent's output contains, in any letter case.
    pub text: Option<String>,
}

/// [`EpisodeEnd`] itself accepts any name, so a misspelled one would match nothing in silence.
fn known_end<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<EpisodeEnd>, D::Error> {
    let name = Option::<String>::deserialize(deserializer)?;
    name.as_deref().map(EpisodeEnd::named).transpose().map_err(D::Error::custom)
}

/// The numbers of stored episodes that a filter has left out, each under the first cause that applies.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct LeftOut {
    pub evaluations_left_out: usize,
    pub below_min_reward: usize,
    pub filtered_out: usize,
}

/// Where a page begins. The episodes of the steps come first, and then those that no step took.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EpisodeCursor {
    Step { number: u64, offset: usize },
    Untrained { submission: usize, after: Option<RolloutId> },
}

/// Some episodes of a job.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct EpisodePage {
    pub episodes: Vec<ExportedEpisode>,
    /// The number of this page's episodes that no reachable node stores any more.
    pub missing: usize,
    pub left_out: LeftOut,
    /// The number of this page's stored episodes that belong to evaluations, including those that were left out.
    pub evaluations: usize,
    /// The nodes that have not answered so far.
    pub unreachable: Vec<NodeId>,
    /// Null after the last page.
    pub next: Option<EpisodeCursor>,
}

/// An episode with its messages.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExportedEpisode {
    pub columns: EpisodeColumns,
    /// The messages of each timeline, decoded from its tokens for display.
    pub conversations: Vec<Vec<starling_gateway::text::TranscriptMessage>>,
    /// The rows for fine-tuning.
    #[serde(default)]
    pub rows: Vec<starling_gateway::export::ExportedRow>,
}

/// What all rows of an episode have in common.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct EpisodeColumns {
    pub rollout: RolloutId,
    /// Equal for the episodes of a group, and empty in an evaluation.
    pub group: String,
    pub task_set: String,
    pub task_id: String,
    /// The task's row as the text of a JSON object, because the columns may differ between sets. A value of more than
    /// 64 KiB is replaced by its length. Null if a caller brought the task, or if no node has its set any more.
    pub task: Option<String>,
    pub evaluation: bool,
    /// The job's step that took the episode, or whose version it evaluated; 0 for another episode.
    pub step: u64,
    /// With the judges' scores; null if the episode is unscored, or the job has judges and no step took it.
    pub reward: Option<f32>,
    pub end: EpisodeEnd,
    pub turns: usize,
    /// The agent's metrics as the text of a JSON object, because their names may differ between episodes.
    pub metrics: String,
}
