//! Models, sampling, KV cache, losses and optimizers of Starling; knows nothing of networks, text or templates.
//!
//! Data flows one way: a [`Checkpoint`] gives [`LlamaConfig`] and [`Weights`]; an [`InferenceEngine`] turns prompts
//! into [`SampledToken`]s; a [`Trainer`] turns [`Sample`]s into new [`Weights`], which the engine takes between two
//! decoding steps. Everything takes a `candle_core::Device`. See `docs/internals/engine.md`.

pub mod bench;
pub mod checkpoint;
mod companions;
mod composed;
pub mod config;
pub mod convert;
mod cpu;
pub mod device;
mod device_model;
pub mod error;
mod folder;
mod gguf;
mod gpu;
pub mod grammar;
pub mod import;
pub mod infer;
mod kernels;
pub mod memory;
mod packing;
mod par;
mod params;
pub mod sampling;
pub mod score;
mod shape;
pub mod tensor_files;
mod tensors;
#[cfg(test)]
mod testing;
pub mod train;
pub mod weights;

pub use candle_core::Device;
pub use checkpoint::{Checkpoint, SaveDtype};
pub use config::{Architecture, Llama3Scaling, LlamaConfig, UnknownArchitecture};
pub use convert::{Conversion, Precision, declared_dtype};
pub use device::{ComputeDevice, DeviceChoice};
pub use error::{CheckpointError, DeviceError, EngineError, GpuError, TrainError};
pub use gguf::stored_name as gguf_tensor_name;
pub use gpu::plan::GpuPlan;
pub use grammar::{Constraint, Grammars};
pub use import::{Import, ImportLayout};
pub use infer::{
    FinishReason, GenerateRequest, InferenceEngine, InferenceOptions, InferenceStats, SampledToken, ScoreRequest,
    ScoreSink, TokenScores, TokenSink, WeightFormat,
};
pub use sampling::SamplingParams;
pub use score::sequence_logprobs;
pub use shape::ModelShape;
pub use train::{CheckedTokens, PeftAdapter, Sample, StepReport, Trainer, TrainerConfig};
pub use weights::Weights;

/// Adapters in files: published ones, those in optimizer state, and PEFT's.
pub mod lora {
    pub use crate::convert::merge_files;
    pub use crate::train::merging::MergePrecision;
    pub use crate::train::{has_adapters, peft_adapter, read_peft};
}
