//! A job's rows as its model will see them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::jobs::Submission;

/// A job to preview, which is not submitted.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PreviewRequest {
    pub submission: Submission,
    /// The number of rows to show of each set, at most 1000.
    pub rows: usize,
    /// Tools in the form of OpenAI's chat completions, with which the tasks' prompts are rendered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tools: Vec<serde_json::Value>,
}

/// The transcripts and the tasks of a job.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Preview {
    /// The model's context, in tokens.
    pub context_len: usize,
    pub sets: Vec<SetPreview>,
}

/// The rows of one split of a set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SetPreview {
    /// The set and the split, as in `transcripts.train`.
    pub name: String,
    pub rows: u32,
    /// Fewer than `rows` if `tokens` is estimated from a sample, as for more than 4,000 tasks.
    pub measured_rows: u32,
    pub first_rows: Vec<RowPreview>,
    /// The tokens of a row, before the context cuts it off. Null if no row has any.
    pub tokens: Option<Lengths>,
    /// The tokens of a row that train. Null for tasks.
    pub trained_tokens: Option<Lengths>,
    /// The columns that do not reach the model. Those of tasks reach the reward functions or the agent.
    pub unused_columns: Vec<String>,
    /// What is skipped, cut off or repaired, each with the first such row.
    pub warnings: Vec<String>,
    /// Why TRL's `SFTTrainer` would train other tokens.
    pub unlike_trl: Vec<String>,
}

/// One row.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RowPreview {
    pub id: String,
    /// One, and one more wherever the chat template rewrites earlier turns.
    pub sequences: Vec<Vec<TokenSpan>>,
}

/// Consecutive tokens, of which all train or none.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TokenSpan {
    pub text: String,
    pub tokens: Vec<u32>,
    pub trained: bool,
}

/// The distribution of lengths.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Lengths {
    pub min: usize,
    pub median: usize,
    pub p90: usize,
    pub p99: usize,
    pub max: usize,
    pub total: usize,
}

impl Lengths {
    /// `None` if all are 0.
    #[must_use]
    pub fn of(mut all: Vec<usize>) -> Option<Self> {
        all.sort_unstable();
        let max = all.last().copied().filter(|max| *max > 0)?;
        let [median, p90, p99] = [50, 90, 99].map(|percent| all[(all.len() * percent).div_ceil(100) - 1]);
        Some(Self { min: all[0], median, p90, p99, max, total: all.iter().sum() })
    }
}
