//! The traits of a node's computation: engines that sample and trainers that step.
//!
//! [`LocalCompute`] implements them with `starling-engine`; the simulator brings a modelled device whose work takes
//! virtual time.

mod error;
mod local;
mod measure;

use starling_engine::device::UnusedGpu;
use starling_engine::{
    EngineError, GenerateRequest, InferenceStats, Sample, ScoreRequest, ScoreSink, StepReport, TokenSink,
};
use starling_protocol::PolicyVersion;
use starling_protocol::job::TrainerSpec;
use std::any::Any;
use std::sync::Arc;
use tokio::sync::oneshot;

pub use error::ComputeError;
pub use local::{LocalCompute, TrainerOptions};
pub(crate) use measure::measure;

/// A node's devices.
pub trait Compute: Send + Sync + 'static {
    /// Starts an engine for a model: its `config.json`, and weights as safetensors. Computes for a while: call it
    /// through [`crate::runtime::blocking`].
    ///
    /// # Errors
    /// When the configuration or the weights do not fit, or the device fails.
    fn start_engine(
        &self,
        config: &[u8],
        weights: &[u8],
        version: PolicyVersion,
    ) -> Result<Arc<dyn Engine>, ComputeError>;

    /// Starts a trainer. Returns at once; an error in the weights may come with the first step.
    ///
    /// # Errors
    /// When the configuration or the weights do not fit, or the device fails.
    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError>;

    /// The memory that a trainer for `spec` would take of the device beside the engine, and the memory that was free
    /// when the node started. Cheap.
    ///
    /// # Errors
    /// When the configuration is wrong.
    fn training_memory(&self, config: &[u8], spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError>;

    /// The GPU of this machine that is not used, if there is one.
    fn unused_gpu(&self) -> Option<UnusedGpu> {
        None
    }
}

/// Memory of a device against what a trainer takes of it, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrainingMemory {
    /// Memory of the trainer, and of the weights that are served meanwhile.
    pub needed_bytes: u64,
    /// Memory that was free when the node started; `None` when that is not known, or nothing limits it.
    pub free_bytes: Option<u64>,
}

impl TrainingMemory {
    /// Whether the device holds the trainer.
    #[must_use]
    pub fn fits(self) -> bool {
        self.free_bytes.is_none_or(|free| self.needed_bytes <= free)
    }

    /// Whether the device holds a second trainer beside the first.
    #[must_use]
    pub fn fits_twice(self) -> bool {
        Self { needed_bytes: self.needed_bytes.saturating_mul(2), ..self }.fits()
    }
}

/// The start of a trainer; weights and moments as safetensors.
#[derive(Clone, Debug, Default)]
pub struct TrainerStart {
    /// The current weights; empty if `adapters` make them.
    pub weights: Vec<u8>,
    /// The job's adapters as its last step published them, which lie on `reference`.
    pub adapters: Option<Vec<u8>>,
    /// The optimizer's moments, if there are any, perhaps from some steps earlier; with adapters, those too, unrounded.
    pub optimizer_state: Option<Vec<u8>>,
    /// The weights that the job started from, where its algorithm compares with them or its adapters lie on them.
    pub reference: Option<Vec<u8>>,
    /// Seed of fresh adapters.
    pub seed: u64,
    /// Held until the trainer's memory is free.
    pub place: Option<DevicePermit>,
}

/// The right to a device's memory, of which there is not always enough for two trainers: a lock's guard, in most cases.
/// It ends with its last copy.
pub type DevicePermit = Arc<dyn Any + Send + Sync>;

/// Input of one step.
#[derive(Clone, Debug, Default)]
pub struct StepInput {
    /// An empty batch leaves the weights as they are.
    pub samples: Vec<Sample>,
    /// The learning rate that the schedule gives for this step.
    pub learning_rate: f64,
    /// Whether the optimizer's moments after the step are wanted.
    pub with_optimizer_state: bool,
}

/// Samples from one model. It stops when the last handle drops; running requests end with an error.
pub trait Engine: Send + Sync {
    /// Queues a request; its tokens reach `sink` as they are drawn.
    ///
    /// # Errors
    /// [`EngineError`]; the sink is dropped without a call then.
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError>;
    /// Queues a sequence whose tokens are scored; nothing is sampled. An engine may lack this.
    ///
    /// # Errors
    /// [`EngineError`]; the sink is dropped without a call then.
    fn score(&self, _request: ScoreRequest, _sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        Err(EngineError::Internal { what: "this engine does not score".into() })
    }
    /// Replaces the weights (safetensors) between two steps. Computes for a while.
    ///
    /// # Errors
    /// When the weights do not fit; nothing changes then.
    fn swap_weights(&self, weights: &[u8], version: PolicyVersion) -> Result<(), ComputeError>;
    /// Whether its device is gone: then it answers nothing any more, and a new engine computes on what is left.
    fn has_failed(&self) -> bool {
        false
    }
    /// Numeric class of its answers, for their receipts; empty where it is not known.
    fn numeric_class(&self) -> &str {
        ""
    }
    /// Sequences that run or wait.
    fn queue(&self) -> usize;
    /// Figures for people and plots. An engine may lack them.
    fn stats(&self) -> InferenceStats {
        InferenceStats { running: self.queue(), ..InferenceStats::default() }
    }
}

/// Takes one optimizer step at a time. It ends when the handle drops, a step under way within a micro-batch.
pub trait StepTrainer: Send + Sync {
    /// Begins a step.
    fn step(&self, input: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>>;
}

/// Output of one step.
#[derive(Clone, Debug)]
pub struct Stepped {
    /// The new weights, as safetensors.
    pub weights: Vec<u8>,
    /// The adapters that make them on the job's first weights, if the job trains adapters: published in their place.
    pub adapters: Option<Vec<u8>>,
    /// The optimizer's moments as safetensors, if asked for.
    pub optimizer_state: Option<Vec<u8>>,
    /// Loss and its like.
    pub report: StepReport,
}
