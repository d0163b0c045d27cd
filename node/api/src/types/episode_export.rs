//! The pages of `starling rollout export`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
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
