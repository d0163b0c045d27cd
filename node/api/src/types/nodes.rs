//! Nodes, their connections, and pauses.

use crate::units::{short, show_time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::record::{DeviceRecord, NodeRecord, Pause};
use starling_protocol::{NodeId, Timestamp};
use std::fmt;

/// The nodes of the mesh.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeList {
    pub nodes: Vec<NodeEntry>,
}

/// A node of the mesh.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeEntry {
    pub live: bool,
    /// Whether the node announced that it was leaving.
    pub left: bool,
    /// Whether it is the node that responds.
    #[serde(rename = "self")]
    pub is_self: bool,
    /// The responding node's connection to it.
    #[serde(rename = "line")]
    pub connection: Option<Connection>,
    pub record: NodeRecord,
}

/// A connection to a peer.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Connection {
    pub peer: NodeId,
    #[serde(rename = "line")]
    pub kind: ConnectionKind,
    pub relay: Option<NodeId>,
    pub address: String,
    /// Why the connection is direct or relayed.
    pub why: String,
    /// The measured round trip in milliseconds, with the queues on the way.
    #[serde(default)]
    pub round_trip_ms: u64,
}

/// A member to dial.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ConnectRequest {
    /// The member's multiaddrs, each with its `/p2p/` id at the end.
    pub addresses: Vec<String>,
}

/// Whether a connection goes through a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionKind {
    Direct,
    Relayed,
}

/// `relayed by 0a1b2c3d, 120 ms: a direct connection is being tried`.
impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ConnectionKind::Direct => "direct",
            ConnectionKind::Relayed => "relayed",
        };
        let by = self.relay.map(|relay| format!(" by {}", short(&relay))).unwrap_or_default();
        write!(f, "{kind}{by}, {} ms: {}", self.round_trip_ms, self.why)
    }
}

/// From where a node is reachable at best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Reach {
    #[default]
    Machine,
    Network,
    Outside,
}

/// A request to pause the node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// The length of the pause in milliseconds. Without it, the pause lasts until the node is resumed.
    #[serde(default)]
    #[schemars(range(min = 1))]
    pub for_ms: Option<u64>,
}

/// Whether the node is paused.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PauseStatus {
    pub paused: Option<Pause>,
    /// The work that has not stopped yet.
    pub ending: Vec<String>,
}

/// The operator's last `node pause` or `node resume`, which outlives a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PauseOverride {
    Paused(Pause),
    /// The node computes outside its `--hours` too, until they begin again.
    Resumed {
        until: Option<Timestamp>,
    },
}

/// `since 2026-06-01 18:30, until 2026-06-01 22:00`, without the end if that is not known.
#[must_use]
pub fn describe_pause(pause: &Pause) -> String {
    let until = pause.until.map(|until| format!(", until {}", show_time(until))).unwrap_or_default();
    format!("since {}{until}", show_time(pause.since))
}

/// `cpu AMD EPYC 7B13, 23 GiB at 25 GB/s, 170 GFLOP/s`.
#[must_use]
pub fn describe_device(device: &DeviceRecord) -> String {
    let mut line = format!("{}, {} GiB", device.name, device.memory_bytes >> 30);
    if let Some(rate) = device.bandwidth_bytes_per_s {
        line += &format!(" at {} GB/s", rate / 1_000_000_000);
    }
    if let Some(rate) = device.flops_per_s {
        line += &format!(", {} GFLOP/s", rate / 1_000_000_000);
    }
    line
}
