//! What a server computes with, and whether a job fits into its memory.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The engines that a server chose at its start.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct EngineSummary {
    /// Their names, for people.
    pub name: String,
    /// Whether they are vLLM and PyTorch.
    pub has_vllm: bool,
    /// Sentences for people about what limits them on this machine.
    pub warnings: Vec<String>,
    /// An NVIDIA GPU on which vLLM and PyTorch do not run, although the node's options allow that.
    pub without_vllm: Option<GpuWithoutVllm>,
    /// Why the Python that the node was started from cannot take other families than the built-in engine's, and what helps.
    #[serde(default)]
    pub without_torch: Option<String>,
}

/// How PyTorch without vLLM computes a job's model on the node that was asked.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TorchChoice {
    /// The device and the precision with their reasons, for people.
    pub text: String,
    /// Why a GPU stays unused.
    pub warning: Option<String>,
}

/// An NVIDIA GPU of a server that has no vLLM.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct GpuWithoutVllm {
    pub name: String,
    /// Whether the server trains on the CPU.
    pub is_unused: bool,
    /// Why `starling engine install` would not help, and what would.
    pub obstacle: Option<String>,
}

/// Whether the node that was asked can train a job.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "verdict", rename_all = "snake_case")]
pub enum Fit {
    /// The node is no server, the job has no steps, or the model's size is not known before its import.
    #[default]
    Unknown,
    Fits,
    TooLarge {
        shortage: MemoryShortage,
        /// The number of other invited servers, one of which may have room.
        other_servers: usize,
    },
}

/// The memory that a server lacks to train a job.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MemoryShortage {
    /// What training takes and what is free, for people.
    pub problem: String,
    /// The same with what helps, in the terms of job files and of the command line.
    pub text: String,
    /// Each of these makes the job fit.
    pub fixes: Vec<Fix>,
}

/// A change of a job or of its server. If it has neither keys nor options, only its text describes it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Fix {
    pub text: String,
    /// The keys of the job file to set, as nested tables.
    pub keys: Map<String, Value>,
    /// The options of `starling node run` to add.
    pub node_options: Vec<String>,
}
