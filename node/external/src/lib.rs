//! External engines: vLLM samples and PyTorch trains, each as a child process that the node starts, watches and ends.

mod cuda;
mod install;
mod model_dir;
mod plan;
mod probe;
mod process;
mod python;
mod torch;
mod vllm;

pub use cuda::{CudaError, CudaVersion, Driver, Gpu};
pub use install::{
    EngineChoice, Environment, Installation, Installer, Progress, SetupError, Survey, Versions, is_installed,
    pinned_gpus, select,
};
pub use model_dir::{ModelDir, ModelDirError, ModelFiles, check_config};
pub use plan::{Capacity, Plan, PlanInput, PlanRemedy, PlanShortage, Sharing};
pub use probe::Probe;
pub use process::Process;
pub use python::{Placement, Python};
pub use torch::{TorchStart, TorchTrainer};
pub use vllm::{SamplerError, SamplerOptions, SamplerTimeouts, SamplerWeights, VllmSampler};
