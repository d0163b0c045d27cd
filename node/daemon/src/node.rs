//! A running node as its HTTP handlers see it.

use crate::admin::job_progress::ProgressCache;
use crate::admin::trained::AdvantageCache;
use crate::guest::credit::Credit;
use crate::guest::pauses::Pauses;
use crate::metrics::Metrics;
use crate::notify::Notifier;
use crate::serving::backend::NodeBackend;
use crate::serving::bundles::Bundles;
use crate::serving::model_choice::ModelChoice;
use crate::serving::model_loading::Arrivals;
use crate::waits::Waits;
use parking_lot::Mutex;
use starling_agents::Runner;
use starling_api::data_dir::DataDir;
use starling_api::types::fit::EngineSummary;
use starling_api::types::status::{JobProgress, Loading};
use starling_core::NodeCore;
use starling_core::feedback::Feedback;
use starling_gateway::Gateway;
use starling_mesh::Mesh;
use starling_protocol::Hash;
use starling_protocol::node_status::DrainReport;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The parts of a running node that HTTP handlers use.
#[derive(Clone)]
pub struct Node {
    /// The node's services above the wire.
    pub core: Arc<NodeCore>,
    pub mesh: Arc<Mesh>,
    /// The agents' API.
    pub gateway: Gateway,
    /// The backend of the gateway.
    pub backend: Arc<NodeBackend>,
    /// The agent runner; only a client has one.
    pub runner: Option<Runner>,
    /// The deployed agents that this node has unpacked, if it runs those.
    pub bundles: Option<Arc<Bundles>>,
    /// The models for which its agent works.
    pub(crate) model_choice: Arc<ModelChoice>,
    /// When the node gives compute.
    pub pauses: Arc<Pauses>,
    /// The node's tokens as a volunteer.
    pub credit: Arc<Credit>,
    /// The mesh's id.
    pub network: Hash,
    /// Models of `--model` that are still on their way to the mesh.
    pub arrivals: Arrivals,
    /// The calls that applications have had recorded.
    pub(crate) feedback: Arc<Feedback>,
    pub(crate) data: DataDir,
    /// The keys and tokens of the node's options.
    pub(crate) secrets: Arc<starling_agents::Secrets>,
    pub(crate) job_progress: Arc<ProgressCache>,
    pub(crate) advantages: Arc<AdvantageCache>,
    /// Held while a script's job chooses its model and is logged.
    pub(crate) submissions: Arc<tokio::sync::Mutex<()>>,
    /// The progress of each set that is being tokenized.
    pub tokenizing: Arc<Mutex<BTreeMap<Hash, Loading>>>,
    /// What the node waits for, and since when.
    pub waits: Arc<Waits>,
    /// What is counted for `/metrics`.
    pub metrics: Arc<Metrics>,
    /// The jobs that train, as of the last look.
    pub progress: Arc<Mutex<Vec<JobProgress>>>,
    pub notifier: Arc<Notifier>,
    pub(crate) engine: Arc<EngineSummary>,
    /// Set if PyTorch takes some or all models without vLLM.
    pub torch: Option<Arc<starling_external::TorchEngine>>,
}

starling_send_sync::checked_send_sync!(
    Node: core, mesh, gateway, backend, runner, bundles, pauses, credit, network, arrivals, tokenizing, waits, metrics,
    progress, notifier, job_progress, advantages, submissions, data, secrets, engine, torch, model_choice, feedback
);

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("node", &self.core.node()).finish_non_exhaustive()
    }
}

impl Node {
    pub(crate) fn drain_status(&self) -> DrainReport {
        let open = self.gateway.running().len();
        let busy = if open > 0 { vec![format!("{open} episodes run through this node")] } else { Vec::new() };
        self.core.drain_report(busy)
    }
}
