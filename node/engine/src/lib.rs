//! The built-in engine: inference and training on CPUs, Vulkan and CUDA. A node uses it through [`LocalCompute`].
//!
//! An [`InferenceEngine`] samples tokens from [`Weights`], and a [`Trainer`] turns samples into new [`Weights`], which
//! the engine takes between two decoding steps. See `docs/internals/engine.md`.

pub mod bench;
pub mod checkpoint;
mod composed;
mod cpu;
pub mod device;
mod device_model;
pub mod error;
mod gpu;
#[cfg(test)]
mod grammar_tests;
pub mod infer;
mod kernels;
mod local;
pub mod memory;
mod packing;
mod par;
mod params;
pub mod score;
mod tensors;
#[cfg(test)]
mod testing;
pub mod train;
pub mod weights;

pub use candle_core::Device;
pub use checkpoint::{Checkpoint, SaveDtype};
pub use device::{ComputeDevice, DeviceChoice};
pub use error::DeviceError;
pub use gpu::plan::GpuPlan;
pub use infer::{InferenceEngine, InferenceOptions};
pub use kernels::is_bf16_faster;
pub use local::{LocalCompute, SharedBases};
pub use score::sequence_logprobs;
pub use train::Trainer;
pub use weights::Weights;
