//! Whether a server without vLLM has PyTorch among its engines.

use super::settings::RunSettings;
use crate::lifecycle::run::COMPUTE_NICE;
use starling_compute::TrainerOptions;
use starling_engine::DeviceChoice;
use starling_external::{
    Driver, EngineChoice, SetupError, TorchEnvironment, TorchOptions, installed_python, is_installed,
};
use starling_protocol::record::Role;
use std::path::{Path, PathBuf};

/// `starling.train` names its own Python in this variable.
const SCRIPT_PYTHON: &str = "STARLING_SCRIPT_PYTHON";
/// What helps a node that has no Python.
pub const ADVICE: &str =
    "run `pip install \"WHEEL[torch]\"` with Starling's wheel in a virtual environment, and start that `starling`";

/// Whether the node refuses to start without it.
#[must_use]
pub fn is_required(settings: &RunSettings) -> bool {
    settings.engine == EngineChoice::Torch || settings.engine_python.is_some()
}

/// The Python of the script that has started the node, or else that of the virtual environment that has this program.
fn hint() -> Option<PathBuf> {
    std::env::var_os(SCRIPT_PYTHON).filter(|python| !python.is_empty()).map(PathBuf::from).or_else(|| {
        let program = std::env::current_exe().ok()?;
        let is_in_environment = program.parent()?.with_file_name("pyvenv.cfg").exists();
        is_in_environment.then(|| program.with_file_name(format!("python{}", std::env::consts::EXE_SUFFIX)))
    })
}

/// Its options; `None` if it is not asked for and there is no Python. `directory` is that of the engines. Blocks.
///
/// # Errors
/// Why it cannot run.
pub fn find(settings: &RunSettings, directory: &Path) -> Result<Option<TorchOptions>, SetupError> {
    let takes_all = settings.engine == EngineChoice::Torch;
    if !settings.roles.contains(&Role::Server) || !takes_all && settings.engine != EngineChoice::Auto {
        return Ok(None);
    }
    let installed = (takes_all && is_installed(directory)).then(|| installed_python(directory));
    let Some(program) = settings.engine_python.clone().or(installed).or_else(hint) else {
        return if takes_all { Err(SetupError::NoTorchPython) } else { Ok(None) };
    };
    let device = match settings.device {
        DeviceChoice::Cpu => "cpu".into(),
        DeviceChoice::Cuda(index) => format!("cuda:{index}"),
        DeviceChoice::Auto | DeviceChoice::Vulkan(_) => "auto".into(),
    };
    Ok(Some(TorchOptions {
        environment: TorchEnvironment::inspect(&program, !is_required(settings))?,
        directory: directory.to_owned(),
        takes_all,
        device,
        dtype: settings.named_engine_dtype,
        cache_bytes: settings.cache_bytes,
        trainer: TrainerOptions { threads: settings.threads, nice: COMPUTE_NICE, micro_batch_tokens: 8192 },
        host_free_bytes: starling_machine::memory().free_bytes,
        known_gpu: Driver::list().ok().and_then(|driver| Some(driver.gpus.into_iter().next()?.name)),
    }))
}
