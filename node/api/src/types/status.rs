//! The status of a node.

use super::fit::EngineSummary;
use super::machine::MachineStatus;
use super::models::ModelView;
use super::nodes::{Connection, Reach};
use super::waits::Wait;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::feedback::ApplicationCounts;
use starling_protocol::node_status::{ClientCounts, MaintenanceStatus, SlowPeer};
use starling_protocol::record::{DeviceRecord, HostedModel, Intake, Pause};
use starling_protocol::{Hash, JobId, ModelName, NodeId, Timestamp};
use std::collections::BTreeMap;

/// A node's state, its current work and its waits.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub node: NodeId,
    /// The release of Starling.
    pub version: String,
    /// The id of the mesh.
    pub network: Hash,
    pub pid: u32,
    pub process: ProcessStatus,
    pub paused: Option<Pause>,
    pub device: DeviceRecord,
    /// Why a GPU of this machine is not used.
    pub gpu_unused: Option<String>,
    /// Null unless the node is a server.
    #[serde(default)]
    pub engine: Option<EngineSummary>,
    pub addresses: Vec<String>,
    pub reach: Reach,
    /// The connection to each peer.
    #[serde(rename = "lines")]
    pub connections: Vec<Connection>,
    /// Null unless the node relays for others.
    pub relays: Option<RelayStatus>,
    pub connected: Vec<NodeId>,
    /// The live nodes of the mesh.
    pub members: Vec<NodeId>,
    pub unreachable: Vec<UnreachablePeer>,
    /// The models that the node serves for inference.
    pub serving: Vec<HostedModel>,
    pub models: Vec<ModelView>,
    /// Null unless the node runs agents.
    pub agents: Option<AgentsStatus>,
    /// The number of episodes that run through this node's gateway.
    pub episodes_open: usize,
    pub client: ClientCounts,
    pub store: StoreStatus,
    /// Requests of other nodes that were refused for lack of authorization, the newest last.
    pub refused: Vec<RefusedRequest>,
    /// Sentences for people: the current work, then the waits, then notices.
    pub doing: Vec<String>,
    pub waits: Vec<Wait>,
    /// Models and their files that are being read, fetched or loaded. `doing` has their sentences too.
    #[serde(default)]
    pub loading: Vec<Loading>,
    /// Risks that hold up nothing yet, each with its remedy.
    #[serde(default)]
    pub advice: Vec<String>,
    /// The models whose running job has `strangers = "checked"`.
    #[serde(default)]
    pub open_to_volunteers: Vec<ModelName>,
    /// The models that an owner has dropped, perhaps on the other side of a partition.
    #[serde(default)]
    pub dropped: Vec<ModelName>,
    /// Peers that have delayed this node within the last ten minutes.
    #[serde(default)]
    pub slow_peers: Vec<SlowPeer>,
    #[serde(default)]
    pub machine: MachineStatus,
    /// The names that live nodes have given themselves with `--name`.
    #[serde(default)]
    pub names: BTreeMap<NodeId, String>,
    /// The progress of each job that trains.
    #[serde(default)]
    pub progress: Vec<JobProgress>,
    /// A sentence for each notification target whose last delivery failed.
    #[serde(default)]
    pub notification_failures: Vec<String>,
    /// The calls that this node has recorded, by application.
    #[serde(default)]
    pub feedback: BTreeMap<String, ApplicationCounts>,
}

/// Whether a running job commits steps, as this node sees it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobProgress {
    pub model: ModelName,
    pub job: JobId,
    /// Null until the node knows of a step of the job.
    pub last_step_age_ms: Option<u64>,
    /// The time within which nine of ten recent steps came. Null until the node knows of two steps.
    pub usual_step_ms: Option<u64>,
    /// Whether the next step is far overdue.
    pub stalled: bool,
    /// The same in a sentence for people.
    pub text: String,
}

/// The resources of the node's process.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ProcessStatus {
    /// The number of live asynchronous tasks.
    pub tasks: usize,
    /// Null where the C library does not report it.
    pub heap: Option<Heap>,
    pub store_memory_bytes: u64,
}

/// The heap of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Heap {
    /// Allocated bytes.
    pub in_use_bytes: usize,
    /// Bytes that were freed and not returned to the system.
    pub free_bytes: usize,
}

/// The traffic that the node relays for others.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RelayStatus {
    pub members: Vec<RelayedMember>,
    pub connections: usize,
    pub bytes_per_s_max: u64,
    /// Whether that limit has slowed a transfer within the last minute.
    #[serde(default)]
    pub is_at_limit: bool,
}

/// A member that is reached through this node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RelayedMember {
    pub node: NodeId,
    /// The bytes relayed from and to it.
    pub bytes: u64,
}

/// An address at which a peer cannot be reached.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct UnreachablePeer {
    pub peer: NodeId,
    pub address: String,
    pub error: String,
}

/// The episodes of this node's agents.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AgentsStatus {
    pub running: usize,
    pub started: u64,
    pub ended: u64,
    /// Episodes whose end is not acknowledged yet.
    pub ending: usize,
    /// The number of aborted episodes, by cause.
    pub aborted: BTreeMap<String, u64>,
    /// The number of episodes that may run at once.
    pub slots: usize,
    pub worker_restarts: u64,
    /// Why the agents get fewer episodes than they could run.
    pub wait: Option<String>,
    /// The newest failure, with the end of the agent's standard error.
    pub last_failure: Option<String>,
}

/// The capacity of the node's store.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct StoreStatus {
    /// Whether the store accepts new replicas.
    pub intake: Intake,
    pub size_bytes: u64,
    /// The bytes that the store can still take.
    pub headroom_bytes: Option<u64>,
    pub maintenance: MaintenanceStatus,
}

/// A request of another node that was refused.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RefusedRequest {
    pub from: NodeId,
    pub what: String,
    pub why: String,
    pub times: u64,
    /// The time of the newest attempt.
    pub at: Timestamp,
}

/// The progress of a model, or of one of its files, on its way into this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Loading {
    pub text: String,
    /// The estimated time left, in milliseconds.
    pub left_ms: Option<u64>,
}
