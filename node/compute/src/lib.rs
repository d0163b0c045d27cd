//! The interface of all engines, and what they share: requests, grammars, the training step and the terms of a memory
//! plan. An engine implements [`Compute`].

pub mod draw;
mod error;
mod grammar;
mod inference;
mod interface;
pub mod memory;
mod needs;
mod probe;
mod sampling;
pub mod simd;
pub mod train;
mod trainer_thread;
mod weight_format;
mod weights;

pub use error::{ComputeError, EngineError, GpuError, TrainError};
pub use grammar::{
    ConstrainedCompletion, Constraint, Grammars, MaskTable, ReplayLimits, ReplayReport, TokenMask, replay,
};
pub use inference::{
    FinishReason, GenerateRequest, InferenceStats, SampledToken, ScoreRequest, ScoreSink, TokenScores, TokenSink,
    check_token_ids,
};
pub use interface::{
    Capabilities, Compute, DevicePermit, Engine, ModelSize, PromptImages, Saved, SharingTrainer, SmallFiles, StandIn,
    StepInput, StepTrainer, Stepped, TrainerHealth, TrainerStart, TrainingMemory, UnusedGpu, Vision,
};
pub use needs::{ModelNeed, Outlook};
pub use probe::Probe;
pub use sampling::{GREEDY_BELOW, SamplingParams};
pub use train::batch::{CheckedTokens, Sample};
pub use train::options::{TrainerConfig, TrainerOptions};
pub use train::report::StepReport;
pub use trainer_thread::{BlockingTrainer, TrainerThread};
pub use weight_format::WeightFormat;
pub use weights::{ModelWeights, WeightFiles};
