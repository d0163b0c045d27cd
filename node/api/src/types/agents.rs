//! Deployed agents.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::ModelName;
use starling_protocol::deployment::{Change, DeploymentsReport};

/// The model whose agents to list.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AgentsQuery {
    /// The default is the only model, or the only one that is being trained.
    pub model: Option<ModelName>,
}

/// A change to the deployed agents of a model.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AgentsChange {
    /// The model whose clients run the agent. The default is the only model, or the only one that is being trained.
    pub model: Option<ModelName>,
    pub change: Change,
}

/// The deployed agents of one model.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AgentsReport {
    pub model: ModelName,
    #[serde(flatten)]
    pub deployments: DeploymentsReport,
}
