//! What a node takes of its machine, and what it has contributed.

use crate::units::show_bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::volunteers::{Contribution, JobCredit};

/// The days over which `--traffic` counts.
pub const TRAFFIC_DAYS: u64 = 30;

/// A node's pauses, traffic and credit.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MachineStatus {
    /// Every reason for which the node is paused; empty while it computes.
    pub pause_reasons: Vec<PauseReason>,
    /// Sentences about sensors that the node's settings need and that do not work.
    pub sensor_warnings: Vec<String>,
    /// Whether the node keeps the machine from going to sleep.
    pub stays_awake: bool,
    pub traffic: TrafficStatus,
    /// The node's tokens as a volunteer in each job, the oldest job first.
    pub credit: Vec<JobCredit>,
}

impl MachineStatus {
    /// The node's tokens in all jobs.
    #[must_use]
    pub fn total_credit(&self) -> Contribution {
        let mut total = Contribution::default();
        self.credit.iter().for_each(|job| total += job.tokens);
        total
    }
}

/// One reason for a pause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PauseReason {
    pub cause: PauseCause,
    /// The reason for people, as a clause that can follow "because".
    pub text: String,
}

/// The reasons as one clause.
#[must_use]
pub fn describe_reasons(reasons: &[PauseReason]) -> String {
    reasons.iter().map(|reason| reason.text.as_str()).collect::<Vec<_>>().join(", and ")
}

/// What has paused a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PauseCause {
    /// `starling node pause`.
    Command,
    /// `--hours`.
    Hours,
    /// Another program needs the GPU's memory.
    GpuMemory,
    /// `--when-idle`.
    UserActive,
    /// `--pause-for`.
    Program,
    /// The machine runs on its battery.
    Battery,
    /// `--traffic`.
    Traffic,
}

/// The bytes that a node has sent and received together, relayed ones included.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TrafficStatus {
    /// In the last 30 days.
    pub bytes: u64,
    /// `--traffic`.
    pub limit_bytes: Option<u64>,
}

impl std::fmt::Display for TrafficStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let limit = self.limit_bytes.map(|limit| format!(" of {}", show_bytes(limit))).unwrap_or_default();
        write!(f, "{}{limit} in the last {TRAFFIC_DAYS} days", show_bytes(self.bytes))
    }
}
