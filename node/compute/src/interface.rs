//! The traits of a node's computation: engines that sample and trainers that step.
//!
//! `starling-engine` and `starling-external` implement them, and so does the simulator's modelled device.

use crate::train::shared::{GradientSum, SharedWork};
use crate::{
    ComputeError, EngineError, GenerateRequest, InferenceStats, ModelNeed, ModelWeights, Outlook, Sample, ScoreRequest,
    ScoreSink, StepReport, TokenSink, WeightFiles,
};
use starling_protocol::image::{Image, ImageSpan, Images};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_protocol::record::BUILTIN_ENGINE;
use starling_protocol::shared_step::Ability;
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::files::FilesWriter;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A model's configuration and tokenizer by the names of their files. `config.json` is always among them.
pub type SmallFiles = BTreeMap<String, Vec<u8>>;

/// A node's devices.
pub trait Compute: Send + Sync + 'static {
    /// Starts an engine for a model: its small files, and its weights. Computes for a while: call it
    /// outside the async runtime.
    ///
    /// # Errors
    /// When the configuration or the weights do not fit, or the device fails.
    fn start_engine(
        &self,
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        outlook: Outlook,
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
    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError>;

    /// Refuses a model that this device cannot serve, or cannot train by `trainer`. Cheap, and asked before the weights
    /// are fetched.
    ///
    /// # Errors
    /// An unknown architecture, or [`ComputeError::Memory`] with both numbers and what would help.
    fn check_fit(&self, _model: ModelSize<'_>, _trainer: Option<&TrainerSpec>) -> Result<(), ComputeError> {
        Ok(())
    }

    /// Whether the device holds these models and their trainers together. Each fits alone, and so do all but the last
    /// together if that one is idle. Cheap.
    fn fits_together(&self, needs: &[ModelNeed]) -> bool {
        ModelNeed::fit_side_by_side(self, needs)
    }

    /// Divides the device among these models, which fit together. Engines that take more than their new part become
    /// [outdated](Engine::is_outdated). It does not block.
    fn reserve(&self, _needs: &[ModelNeed]) {}

    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    /// Whether the gradient of such a trainer is small enough to send, so that its steps can be shared.
    fn can_share_steps(&self, spec: &TrainerSpec) -> bool {
        spec.lora.is_some()
    }

    /// Training tokens a second by an estimate, where a trainer is too slow to start for a measurement.
    fn rating(&self, _model: ModelSize<'_>) -> Option<u32> {
        None
    }

    /// A small model to measure the device with in place of a large one.
    fn stand_in(&self, _config: &[u8]) -> Option<StandIn> {
        None
    }

    /// The GPU of this machine that is not used, if there is one.
    fn unused_gpu(&self) -> Option<UnusedGpu> {
        None
    }
}

/// A GPU of this machine that is not used, or not for all models.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusedGpu {
    /// Its name, and what is wrong.
    pub why: String,
    /// Whether it would be used if more of its memory were free.
    pub lacks_room: bool,
}

/// The ways in which engines differ for the node that hosts them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// It may take models that `LlamaConfig` does not describe, and [`Compute::check_fit`] decides which.
    pub takes_other_architectures: bool,
    /// A swap overwrites the old weights, and so needs no memory for two versions.
    pub reloads_in_place: bool,
    /// It needs the tokenizer and the other small files beside `config.json`.
    pub needs_all_files: bool,
    /// It is a process that may die while idle or while it loads, so the node polls it and restarts it with a backoff.
    pub needs_supervision: bool,
    /// Sampler and trainer have different kernels, so their log-probabilities differ.
    pub has_sampler_mismatch: bool,
}

/// What the memory of a model follows from.
#[derive(Clone, Copy, Debug)]
pub struct ModelSize<'a> {
    /// Its `config.json`.
    pub config: &'a [u8],
    /// Length of the files of its weights, which tells their precision.
    pub weights_len_bytes: u64,
    /// Memory that other models and their trainers take meanwhile.
    pub others_bytes: u64,
}

impl<'a> ModelSize<'a> {
    #[must_use]
    pub fn of(config: &'a [u8], base: &WeightFiles) -> Self {
        Self { config, weights_len_bytes: base.manifest.len_bytes, others_bytes: 0 }
    }
}

/// A small model of the same architecture as a large one.
#[derive(Clone, Debug)]
pub struct StandIn {
    /// Its `config.json`.
    pub config: Vec<u8>,
    pub weights: ModelWeights,
    /// Its parameters as a share of the large model's.
    pub share: f64,
}

/// Memory of a device against what a trainer takes of it, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrainingMemory {
    /// Memory of the trainer, and of the weights that are served meanwhile.
    pub needed_bytes: u64,
    /// Memory that was free when the node started, less that of other models; `None` when that is not known, or nothing
    /// limits it.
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

/// The start of a trainer.
#[derive(Clone, Debug)]
pub struct TrainerStart {
    /// As [`Outlook::model`].
    pub model: Option<ModelName>,
    /// The current weights: for a job with adapters, their base, and the adapters of its last step if it has made one.
    pub weights: ModelWeights,
    /// The optimizer's moments, if there are any, perhaps from some steps earlier; with adapters, those too, unrounded.
    pub optimizer_state: Option<Arc<WeightFiles>>,
    /// The weights that the job started from, where its algorithm compares with them.
    pub reference: Option<Arc<WeightFiles>>,
    /// The model's small files if it takes images, and none otherwise.
    pub processor_files: SmallFiles,
    /// Seed of fresh adapters.
    pub seed: u64,
    /// As [`ModelSize::others_bytes`].
    pub others_bytes: u64,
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
    /// Those of the samples. A sample whose image is missing is left out.
    pub images: Images,
    /// The learning rate that the schedule gives for this step.
    pub learning_rate: f64,
    /// As [`crate::TrainerConfig::measured_episodes`].
    pub measured_episodes: usize,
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
    /// Set if prompts may have images.
    fn vision(&self) -> Option<&dyn Vision> {
        None
    }
    /// Replaces the weights between two steps. Computes for a while.
    ///
    /// # Errors
    /// When the weights do not fit; nothing changes then.
    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError>;
    /// Whether it computes as a new engine would for a job with this `dtype`. If not, a new one takes its place.
    fn suits(&self, _dtype: WeightDtype) -> bool {
        true
    }
    /// Why it answers nothing any more, if its device or its process is gone. A new engine then takes its place.
    fn failure(&self) -> Option<String> {
        None
    }
    /// Whether it must start again, because the device was [divided anew](Compute::reserve). That is no failure.
    fn is_outdated(&self) -> bool {
        false
    }
    /// Whether the priorities of its requests are compared with those of other models.
    fn shares_queue(&self) -> bool {
        false
    }
    /// Whether its completions take time from a trainer on this node.
    fn shares_device_with_trainer(&self) -> bool {
        true
    }
    /// As [`starling_protocol::record::HostedModel::engine`].
    fn name(&self) -> &str {
        BUILTIN_ENGINE
    }
    /// Numeric class of its answers, for their receipts; empty where it is not known.
    fn numeric_class(&self) -> &str {
        ""
    }
    /// Memory that its weights take, in bytes.
    fn weights_bytes(&self) -> u64 {
        0
    }

    /// Sequences that run or wait.
    fn queue(&self) -> usize;
    /// Figures for people and plots. An engine may lack them.
    fn stats(&self) -> InferenceStats {
        InferenceStats { running: self.queue(), ..InferenceStats::default() }
    }
}

/// The images of a prompt, in its order.
pub type PromptImages = Vec<(ImageSpan, Arc<Image>)>;

/// An engine's service for prompts with images.
pub trait Vision: Send + Sync {
    /// The tokens into which the model's processor expands the placeholder of `image`.
    fn expand(&self, image: Arc<Image>) -> oneshot::Receiver<Result<Vec<u32>, EngineError>>;

    /// As [`Engine::generate`], for a prompt that has these tokens in checked spans.
    ///
    /// # Errors
    /// The same.
    fn generate_with(
        &self,
        request: GenerateRequest,
        images: PromptImages,
        sink: Box<dyn TokenSink>,
    ) -> Result<(), EngineError>;
}

/// Takes one optimizer step at a time. It ends when the handle drops, a step under way within a micro-batch.
pub trait StepTrainer: Send + Sync {
    /// Begins a step.
    fn step(&self, input: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>>;

    /// Writes `part` as the steps so far have left it, and gives the writer back. A step that is begun meanwhile waits.
    fn save(&self, part: Saved, writer: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>>;

    /// Set if it can take part in shared steps.
    fn sharing(&self) -> Option<&dyn SharingTrainer> {
        None
    }

    fn health(&self) -> TrainerHealth {
        TrainerHealth::Ready
    }

    /// As [`starling_protocol::step::StepEngines::trainer`]; known once it has made a step.
    fn name(&self) -> &str {
        BUILTIN_ENGINE
    }
}

/// A trainer's calls for a [shared step](crate::train::shared). Each begins once the calls before it have ended.
pub trait SharingTrainer: Send + Sync {
    /// [`StepTrainer::step`] for a batch of which `input` has only the samples that are in no part.
    fn lead(&self, input: StepInput, work: SharedWork) -> oneshot::Receiver<Result<Stepped, ComputeError>>;

    /// Keeps the current adapters as a former version, and loads those of the next version. A job's first weights have
    /// none, and a new trainer then keeps its own.
    fn follow(&self, weights: ModelWeights) -> oneshot::Receiver<Result<Ability, ComputeError>>;

    /// Computes parts with the adapters that it has loaded last, and returns the sum of their gradients.
    fn contribute(&self, work: SharedWork) -> oneshot::Receiver<Result<GradientSum, ComputeError>>;
}

/// What a trainer does between steps.
#[derive(Clone, Debug)]
pub enum TrainerHealth {
    /// A step would wait; the sentence says for what.
    Starting(String),
    Ready,
    /// As [`ComputeError::TrainerLost`].
    Lost(Arc<ComputeError>),
}

/// What a trainer writes as files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saved {
    /// All weights as they are published, by a job without adapters.
    Weights,
    OptimizerState,
}

/// Output of one step.
#[derive(Clone, Debug)]
pub struct Stepped {
    /// The adapters as they are published, if the job trains adapters.
    pub adapters: Option<Vec<u8>>,
    /// Loss and its like, and whether the weights have changed.
    pub report: StepReport,
}
