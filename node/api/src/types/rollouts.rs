//! Rollouts in a node's store.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_gateway::text::TranscriptMessage;
use starling_protocol::assignment::Purpose;
use starling_protocol::deployment::BundleId;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::reward::Reward;
use starling_protocol::rollout::Rollout;
use starling_protocol::{JobId, PolicyVersion, RolloutId, TaskRef, Timestamp};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The rollouts to list.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RolloutsQuery {
    pub job: JobId,
    /// The largest number of rollouts to list.
    pub limit: u32,
}

/// Rollouts of a job.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RolloutList {
    pub job: JobId,
    pub rollouts: Vec<RolloutEntry>,
}

/// The summary of a rollout.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RolloutEntry {
    pub id: RolloutId,
    pub task: TaskRef,
    pub reward: f32,
    /// Whether the episode ended without a score, so that `reward` does not count.
    #[serde(default)]
    pub unscored: bool,
    /// How the episode ended; null if a node of an older release ran it.
    pub end: Option<EpisodeEnd>,
    pub turns: usize,
    /// Equal for the episodes of a group, and empty in an evaluation.
    #[serde(default)]
    pub group: String,
    /// The metric `tools/failures`: the number of tool calls that failed, if the agent reports it.
    pub tool_failures: Option<f32>,
    pub purpose: Purpose,
    pub agent: String,
    pub bundle: Option<BundleId>,
    pub started: Timestamp,
    /// The version whose step trained on the rollout.
    pub consumed_by: Option<PolicyVersion>,
}

/// A rollout's group as a text, because JavaScript and pandas would round its 64-bit number.
#[must_use]
pub fn group_name(rollout: &Rollout) -> String {
    match rollout.purpose {
        Purpose::Train => format!("{}-{}", rollout.group.term.0, rollout.group.seq),
        Purpose::Eval { .. } => String::new(),
    }
}

impl RolloutEntry {
    #[must_use]
    pub fn new(id: RolloutId, rollout: Rollout, consumed_by: Option<PolicyVersion>) -> Self {
        let (reward, turns) = (rollout.reward.value(), rollout.turns.len());
        let tool_failures = rollout.metrics.get("tools/failures").copied();
        let group = group_name(&rollout);
        let Rollout { task, purpose, agent, bundle, started, unscored, end, .. } = rollout;
        Self {
            id,
            task,
            reward,
            unscored,
            end,
            turns,
            group,
            tool_failures,
            purpose,
            agent,
            bundle,
            started,
            consumed_by,
        }
    }
}

/// A rollout's id, or a prefix of it.
#[derive(Clone, Debug, JsonSchema)]
pub struct RolloutPrefix(#[schemars(pattern("^[0-9a-f]{1,64}$"))] String);

impl FromStr for RolloutPrefix {
    type Err = String;

    fn from_str(digits: &str) -> Result<Self, String> {
        match (1..=64).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_hexdigit()) {
            true => Ok(Self(digits.to_ascii_lowercase())),
            false => Err(format!(
                "rollout: expected the 64 hexadecimal digits of its id, or the first of them, got {digits:?}"
            )),
        }
    }
}

impl fmt::Display for RolloutPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A rollout with its texts.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RolloutDetails {
    pub id: RolloutId,
    pub len_bytes: usize,
    pub rollout: Rollout,
    /// The reward as one number, with the judges' scores if there are any.
    #[serde(default)]
    pub total_reward: f32,
    /// The number of turns that started a new timeline, by cause.
    pub fork_causes: BTreeMap<String, u64>,
    /// The text of each timeline.
    pub texts: Vec<String>,
    /// The messages of each timeline.
    pub messages: Vec<Vec<TranscriptMessage>>,
    /// Null until a step has trained on the rollout.
    pub trained: Option<TrainingUse>,
    /// Null until a step has trained on the rollout, and for a job without judges.
    pub judged: Option<JudgeScores>,
}

/// The step that trained on a rollout.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TrainingUse {
    /// The version that the step made.
    pub version: PolicyVersion,
    /// Whether the rewards of the rollout's group differ; otherwise its advantage was zero. Null if this node cannot
    /// read all rollouts that the advantage depends on.
    pub teaches: Option<bool>,
    /// One advantage for the whole episode, or one for each turn if turns or agents have rewards of their own. Null if
    /// this node cannot read all rollouts that they depend on.
    #[serde(default)]
    pub advantages: Option<Vec<f32>>,
    /// Whether the episode was masked, and so got no gradient.
    #[serde(default)]
    pub masked: bool,
    /// The rollouts of its group, if this node knows them.
    #[serde(default)]
    pub group: Vec<RolloutId>,
    /// The reward that trained, as one number. It includes the judges' scores, or is the job's `limit_reward`. Null if
    /// the episode had none, or if this node cannot read the step.
    #[serde(default)]
    pub reward: Option<f32>,
}

/// The judges' scores of a rollout.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JudgeScores {
    pub scores: BTreeMap<String, f32>,
    /// The reward that the rollout was trained with.
    pub reward: Reward,
}
