//! External engines: vLLM samples and PyTorch trains, each as a child process that the node starts, watches and ends.

mod model_dir;
mod probe;
mod process;
mod python;
mod vllm;

pub use model_dir::{ModelDir, ModelDirError, ModelFiles, check_config};
pub use probe::Probe;
pub use process::Process;
pub use python::{Placement, Python};
pub use vllm::{SamplerError, SamplerOptions, SamplerTimeouts, SamplerWeights, VllmSampler};
