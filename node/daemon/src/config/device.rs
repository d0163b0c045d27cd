//! The device of a node, for its record and for the engine.

use crate::config::settings::RunSettings;
use crate::config::{llama_cpp, torch};
use crate::guest::gpu_memory::GpuSensor;
use crate::lifecycle::run::COMPUTE_NICE;
use anyhow::{Context, anyhow};
use starling_api::BadInput;
use starling_api::types::fit::{EngineSummary, GpuWithoutVllm};
use starling_api::types::nodes::describe_device;
use starling_compute::{Compute, TrainerOptions, WeightFormat};
use starling_engine::device::{self, Probe, WatchedGpu};
use starling_engine::{ComputeDevice, Device, DeviceChoice, DeviceError, InferenceOptions, LocalCompute, SharedBases};
use starling_external::{
    Driver, EngineChoice, ExternalCompute, ExternalOptions, TorchEngine, VllmFlags, WatchedNvidiaGpu, WithTorch,
    pinned_gpus,
};
use starling_llama::WithLlama;
use starling_machine::gpus::Hardware;
use starling_protocol::record::{DeviceRecord, Role};
use std::path::Path;
use std::sync::Arc;

/// A node's device, as it was found.
#[derive(Debug)]
pub struct Opened {
    pub device: ComputeDevice,
    pub probe: Probe,
    /// Bytes that were free where trainers run: in main memory, unless candle has a GPU.
    pub trainer_free_bytes: u64,
}

/// A node's engines with their device.
pub struct Engines {
    pub opened: Opened,
    pub compute: Arc<dyn Compute>,
    /// One for each GPU on which an engine computes.
    pub(crate) gpu_sensors: Vec<GpuSensor>,
    pub(crate) summary: EngineSummary,
    pub(crate) torch: Option<Arc<TorchEngine>>,
}

impl std::fmt::Debug for Engines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engines").field("opened", &self.opened).finish_non_exhaustive()
    }
}

/// Chooses the engines, and opens their device. `directory` is that of the external engines. Blocks.
///
/// # Errors
/// If the device or an engine that the settings name does not work.
pub fn start(settings: &RunSettings, directory: &Path) -> anyhow::Result<Engines> {
    let llama = match llama_cpp::find(settings, directory) {
        Err(error) if llama_cpp::is_required(settings) => return Err(BadInput::wrap(anyhow!("--engine: {error}"))),
        found => found.inspect_err(|error| tracing::warn!("llama.cpp is installed, but stays unused: {error}")),
    };
    let Engines { mut opened, compute: training, mut gpu_sensors, mut summary, torch } =
        start_training_engine(settings, directory)?;
    let has_vllm = summary.has_vllm;
    let would_take_vllm = !has_vllm
        && settings.engine == EngineChoice::Auto
        && settings.device != DeviceChoice::Cpu
        && settings.roles.contains(&Role::Server);
    summary.without_vllm = would_take_vllm.then(|| gpu_without_vllm(&opened)).flatten();
    let Ok(Some((options, gpu))) = llama else {
        if llama.is_ok() && would_take_vllm {
            advise(&opened);
        }
        return Ok(Engines { opened, compute: training, gpu_sensors, summary, torch });
    };
    if let Some(gpu) = gpu.as_ref().filter(|gpu| !opened.probe.record.name.contains(&gpu.name)) {
        let index = if let DeviceChoice::Vulkan(index) = settings.device { Some(index) } else { None };
        gpu_sensors
            .push(WatchedGpu::find(&gpu.name, index).map_or(GpuSensor::Unknown(gpu.name.clone()), GpuSensor::LlamaCpp));
    }
    if let Some(gpu) = gpu.as_ref().filter(|_| !has_vllm && opened.device.is_cpu()) {
        let name = format!("{} {}", gpu.backend, gpu.name);
        opened.probe.record = DeviceRecord { name, memory_bytes: gpu.total_bytes, ..DeviceRecord::default() };
    }
    // Each model's engine has a class of its own.
    opened.probe.record.numeric_class.clear();
    let compute = Arc::new(WithLlama::new(training, llama_cpp::preference(settings, has_vllm), options, gpu.as_ref()));
    summary.name += ", and llama.cpp";
    Ok(Engines { opened, compute, gpu_sensors, summary, torch })
}

fn gpu_without_vllm(opened: &Opened) -> Option<GpuWithoutVllm> {
    let driver = Driver::list();
    let name = driver.as_ref().ok()?.gpus.first()?.name.clone();
    let absent = starling_machine::Capability::Vllm.check().err().map(|why| why.to_string());
    let obstacle = absent.or_else(|| pinned_gpus(&driver).err().map(|why| why.to_string()));
    Some(GpuWithoutVllm { name, is_unused: opened.device.is_cpu(), obstacle })
}

fn advise(opened: &Opened) {
    let of_vllm = pinned_gpus(&Driver::list()).unwrap_or_default();
    if !opened.device.is_cpu() || opened.device.unused_gpu().is_some() || !of_vllm.is_empty() {
        tracing::warn!("{}", llama_cpp::advice(&of_vllm));
    }
}

/// The built-in engine, and PyTorch if there is a Python for it.
fn start_without_vllm(settings: &RunSettings, directory: &Path) -> anyhow::Result<Engines> {
    let found = match torch::find(settings, directory) {
        Err(error) if torch::is_required(settings) => return Err(BadInput::wrap(anyhow!("--engine: {error}"))),
        found => found,
    };
    let mut opened = open(settings)?;
    let builtin = Arc::new(compute(settings, &opened));
    let mut gpu_sensors = vec![match opened.device.tensors().is_cpu() {
        true => GpuSensor::Builtin(opened.device.clone()),
        false => GpuSensor::Unknown(opened.probe.record.name.clone()),
    }];
    let mut summary = EngineSummary { name: "the built-in engine".into(), ..EngineSummary::default() };
    let Ok(Some(mut options)) = found else {
        summary.without_torch = found.err().map(|why| why.to_string());
        return Ok(Engines { opened, compute: builtin, gpu_sensors, summary, torch: None });
    };
    options.known_gpu =
        options.known_gpu.or_else(|| (!opened.device.is_cpu()).then(|| opened.probe.record.name.clone()));
    let (torch, flops_per_s) = (Arc::new(TorchEngine::new(options)), opened.probe.record.flops_per_s);
    if torch.options.takes_all {
        let (_, device) = torch.choose().map_err(|error| BadInput::wrap(anyhow!("--engine: {error}")))?;
        summary.name = device.to_string();
        opened.probe.record.numeric_class.clear();
        if let Some(gpu) = &device.gpu {
            let name = format!("{} {}", gpu.device, gpu.name);
            opened.probe.record = DeviceRecord { name, memory_bytes: gpu.total_bytes, ..DeviceRecord::default() };
            let nvidia = Driver::list().ok().and_then(|driver| driver.gpus.into_iter().find(|it| it.name == gpu.name));
            let watched = nvidia.and_then(|gpu| WatchedNvidiaGpu::find(&gpu));
            gpu_sensors = vec![watched.map_or(GpuSensor::Unknown(gpu.name.clone()), GpuSensor::Nvidia)];
        }
    } else {
        summary.name += ", and PyTorch for other families";
    }
    let compute = Arc::new(WithTorch::new(builtin, torch.clone(), flops_per_s.unwrap_or_default()));
    Ok(Engines { opened, compute, gpu_sensors, summary, torch: Some(torch) })
}

/// The engines that train: those of [`start_without_vllm`], or PyTorch beside vLLM.
fn start_training_engine(settings: &RunSettings, directory: &Path) -> anyhow::Result<Engines> {
    let choice = if settings.roles.contains(&Role::Server) { settings.engine_choice() } else { EngineChoice::Builtin };
    let selected = starling_external::select(choice, settings.engine_python.as_deref(), directory);
    let Some(mut installation) = selected.context("--engine").map_err(BadInput::wrap)? else {
        if settings.vllm_flags != VllmFlags::default() {
            tracing::warn!("--vllm-flag has no effect, as this node does not use vLLM");
        }
        return start_without_vllm(settings, directory);
    };
    installation.gpus = settings.gpus.take(&installation.gpus).map_err(BadInput::wrap)?;
    installation.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    let (device, probe) = measured(Device::Cpu.into(), settings.threads)?;
    let mut opened = Opened { device, trainer_free_bytes: probe.memory_free_bytes, probe };
    let options = ExternalOptions {
        parallelism: settings.gpus.parallelism,
        dtype: settings.engine_dtype,
        cache_bytes: settings.cache_bytes,
        vllm_flags: settings.vllm_flags.clone(),
        trainer: compute(settings, &opened).trainer,
        host_free_bytes: opened.trainer_free_bytes,
    };
    let sensor = |gpu: &starling_external::Gpu| {
        WatchedNvidiaGpu::find(gpu).map_or(GpuSensor::Unknown(gpu.name.clone()), GpuSensor::Nvidia)
    };
    let gpu_sensors = installation.gpus.iter().map(sensor).collect();
    let summary = EngineSummary {
        name: "vLLM and PyTorch".into(),
        has_vllm: true,
        warnings: installation.warnings.clone(),
        ..EngineSummary::default()
    };
    let compute = ExternalCompute::new(options, installation, &mut opened.probe.record);
    Ok(Engines { opened, compute: Arc::new(compute), gpu_sensors, summary, torch: None })
}

/// Opens the device that `--device` names and measures it. A node that hosts no models computes nothing: it only names
/// its processor.
///
/// # Errors
/// A device that is missing, or does not compute; it is the caller's mistake if `--device` named it.
pub fn open(settings: &RunSettings) -> anyhow::Result<Opened> {
    if !settings.roles.contains(&Role::Server) {
        let device = ComputeDevice::from(Device::Cpu);
        let probe = device::probe(&device)?;
        return Ok(Opened { device, trainer_free_bytes: probe.memory_free_bytes, probe });
    }
    // These take all of their GPU.
    let choice = if matches!(settings.engine, EngineChoice::LlamaCpp | EngineChoice::Torch) {
        DeviceChoice::Cpu
    } else {
        settings.device
    };
    let mut opened = choice.open_nicely(COMPUTE_NICE).map_err(|e| match e {
        DeviceError::NoCuda | DeviceError::Absent { .. } | DeviceError::Gpu(_) => {
            BadInput::wrap(anyhow!("--device: {e}"))
        }
        e => anyhow::Error::new(e).context("--device"),
    })?;
    if !opened.tensors().is_cpu() && settings.weight_format != WeightFormat::F32 {
        if choice != DeviceChoice::Auto {
            let format = settings.weight_format;
            return Err(BadInput::wrap(anyhow!("--weight-format {format}: not with CUDA, add --device cpu or vulkan")));
        }
        opened = Device::Cpu.into();
    }
    if let Some(unused) = opened.unused_gpu() {
        tracing::warn!("this machine has a GPU, which stays unused: {}", unused.why);
    } else if choice == DeviceChoice::Auto && opened.is_cpu() {
        let why = device::no_gpu();
        if Hardware::of_this_machine().is_some_and(|hardware| hardware.nvidia_driver.is_some()) {
            tracing::warn!("this machine has an NVIDIA GPU, which stays unused: {why}");
        } else {
            tracing::info!("the CPU is used, as there is no GPU: {why}");
        }
    }
    let (mut opened, mut probe) = measured(opened, settings.threads)?;
    if choice == DeviceChoice::Auto && !opened.is_cpu() {
        // The GPU in a processor may be slower than its cores.
        let processor = measured(Device::Cpu.into(), settings.threads)?;
        if processor.1.record.flops_per_s > probe.record.flops_per_s {
            tracing::info!("the CPU is used, as it computes faster than {}", describe_device(&probe.record));
            (opened, probe) = processor;
        }
    }
    let trainer_free_bytes = match opened.tensors().is_cpu() {
        true => device::probe(&Device::Cpu.into())?.memory_free_bytes,
        false => probe.memory_free_bytes,
    };
    Ok(Opened { device: opened, probe, trainer_free_bytes })
}

/// The options of a node's engines on this device.
pub fn inference(settings: &RunSettings, probe: &Probe) -> InferenceOptions {
    InferenceOptions {
        max_batch: 128,
        max_batch_tokens: 8192,
        threads: settings.threads,
        nice: COMPUTE_NICE,
        weight_format: settings.weight_format,
        cache_bytes: settings.cache_bytes.unwrap_or(probe.memory_free_bytes / 4),
        ..InferenceOptions::default()
    }
}

/// What a node computes with on this device.
pub fn compute(settings: &RunSettings, opened: &Opened) -> LocalCompute {
    let mut inference = inference(settings, &opened.probe);
    if opened.device.is_cpu() {
        // Longer passes are no faster there, and the memory plan would keep room for them.
        inference.max_batch_tokens = 1024;
    }
    LocalCompute {
        device: opened.device.clone(),
        inference,
        bases: SharedBases::default(),
        cache_is_chosen: settings.cache_bytes.is_some(),
        trainer: TrainerOptions { threads: settings.threads, nice: COMPUTE_NICE, micro_batch_tokens: 8192 },
        memory_free_bytes: Some(opened.trainer_free_bytes),
    }
}

fn measured(device: ComputeDevice, threads: usize) -> anyhow::Result<(ComputeDevice, Probe)> {
    let mut probe = device::probe(&device).context("cannot look at the device")?;
    device::measure(&device, threads, &mut probe).context("cannot measure the device")?;
    Ok((device, probe))
}
