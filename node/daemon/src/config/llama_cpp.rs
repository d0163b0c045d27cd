//! Whether a server has llama.cpp among its engines, and what to install if it has only the built-in one.

use super::settings::RunSettings;
use crate::lifecycle::run::COMPUTE_NICE;
use starling_engine::DeviceChoice;
use starling_external::EngineChoice;
use starling_llama::{Gpu, INSTALL_COMMAND, LlamaError, LlamaOptions, Preference, Runtime};
use starling_protocol::record::Role;
use std::path::Path;

/// With less, vLLM cannot serve a 4-bit model of 8B parameters, and llama.cpp can.
const VLLM_GPU_BYTES_MIN: u64 = 10 << 30;

/// Whether the node refuses to start without it.
#[must_use]
pub fn is_required(settings: &RunSettings) -> bool {
    settings.engine == EngineChoice::LlamaCpp || settings.llama_cpp_lib.is_some()
}

/// Its options and its GPU; `None` if it is neither installed nor asked for. `directory` is that of the engines. Blocks.
///
/// # Errors
/// Why it cannot run.
pub fn find(settings: &RunSettings, directory: &Path) -> Result<Option<(LlamaOptions, Option<Gpu>)>, LlamaError> {
    let is_allowed = matches!(settings.engine, EngineChoice::Auto | EngineChoice::LlamaCpp);
    let library = match settings.llama_cpp_lib.clone().or_else(|| starling_llama::installed(directory)) {
        _ if !is_allowed || !settings.roles.contains(&Role::Server) => return Ok(None),
        None if is_required(settings) => return Err(LlamaError::NotInstalled),
        None => return Ok(None),
        Some(library) => library,
    };
    let device = match settings.device {
        DeviceChoice::Auto => starling_llama::DeviceChoice::Auto,
        DeviceChoice::Cpu => starling_llama::DeviceChoice::Cpu,
        DeviceChoice::Vulkan(index) => starling_llama::DeviceChoice::Vulkan(index),
        // CUDA's numbers are not Vulkan's, so it might take a card that the operator has kept back.
        DeviceChoice::Cuda(_) => {
            return Err(LlamaError::Worker("expected --device auto, cpu or vulkan, got cuda".into()));
        }
    };
    let runtime = Runtime { device, threads: settings.threads, nice: COMPUTE_NICE, ..Runtime::new(library) };
    let (gpu, dtype, cache_bytes) = (runtime.gpu()?, settings.engine_dtype, settings.cache_bytes);
    Ok(Some((
        LlamaOptions {
            runtime,
            engine_directory: directory.to_owned(),
            dtype,
            cache_bytes,
            aborts: Default::default(),
        },
        gpu,
    )))
}

#[must_use]
pub fn preference(settings: &RunSettings, has_vllm: bool) -> Preference {
    match settings.engine {
        EngineChoice::LlamaCpp => Preference::Always,
        _ if has_vllm => Preference::AfterVllm,
        _ => Preference::BeforeBuiltin,
    }
}

/// Whether llama.cpp suits a machine with a GPU better than vLLM, which could use the NVIDIA cards `of_vllm`.
#[must_use]
pub fn is_advised(of_vllm: &[starling_external::Gpu]) -> bool {
    of_vllm.iter().all(|gpu| gpu.total_bytes < VLLM_GPU_BYTES_MIN)
}

/// The one command that makes a machine's GPU useful, as a sentence without its full stop.
#[must_use]
pub fn advice(of_vllm: &[starling_external::Gpu]) -> String {
    match is_advised(of_vllm) {
        true => format!("Run `{INSTALL_COMMAND}`, with which this GPU serves 4-bit models and newer families"),
        false => "Run `starling engine install`, with which this GPU serves with vLLM and trains with PyTorch".into(),
    }
}
