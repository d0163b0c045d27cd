//! External engines: vLLM or PyTorch samples and PyTorch trains, each as a child process that the node starts, watches and ends.

mod compute;
mod cuda;
mod devices;
mod install;
mod model_dir;
mod nvml;
mod parallelism;
mod plan;
mod python;
mod sample_limit;
mod torch;
mod vllm;

pub use compute::{ExternalCompute, ExternalOptions, TorchEngine, TorchOptions, WithTorch};
pub use cuda::{CudaError, CudaVersion, Driver, Gpu};
pub use devices::{Devices, GpuChoice};
pub use install::{
    EngineChoice, Environment, Installation, Installer, Progress, SetupError, Survey, TorchEnvironment, Versions,
    installed_python, is_installed, pinned_gpus, select,
};
pub use model_dir::{ModelDir, ModelDirError, ModelFiles, check_architecture, check_config};
pub use nvml::{NvidiaMemory, WatchedNvidiaGpu};
pub use parallelism::{Parallelism, ParallelismError, RemoteRanks, check_private};
pub use plan::{BaseInput, BasePlan, Batch, Capacity, Plan, PlanInput, Sharing, TorchPlan, usual_trainer};
pub use python::{Placement, Python, caches};
pub use sample_limit::SampleLimit;
pub use starling_compute::Probe;
pub use starling_machine::Process;
pub use torch::{
    SmallerPasses, TorchDevice, TorchGpu, TorchSampler, TorchSamplerOptions, TorchStart, TorchTrainer, run_remote_rank,
};
pub use vllm::{
    HeadsTooLarge, SamplerError, SamplerMemory, SamplerOptions, SamplerTimeouts, SamplerWeights, VllmFlags,
    VllmProcess, VllmSampler, WHEEL_CUDA, check_gpus,
};
