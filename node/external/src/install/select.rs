//! The choice between the built-in engine and vLLM.

use super::environment::{DESCRIBES_WITHIN, Description};
use super::{Environment, SetupError, Versions, installed_python, is_installed};
use crate::{CudaError, CudaVersion, Driver, Gpu, Python, WHEEL_CUDA};
use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// The oldest GPUs for which vLLM's wheel has kernels.
const COMPUTE_CAPABILITY_MIN: (u16, u16) = (7, 5);
const COMPUTE_CAPABILITY_BF16: (u16, u16) = (8, 0);

/// `--engine`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineChoice {
    /// vLLM if the operator names a Python that has it, or if it is installed and has a GPU. Otherwise the built-in
    /// engine for its families, and PyTorch for the others if there is a Python with it.
    #[default]
    Auto,
    Builtin,
    /// PyTorch for inference and for training.
    Torch,
    /// vLLM for inference, and PyTorch for training.
    Vllm,
    /// llama.cpp for inference, and the built-in engine on the CPU for training.
    LlamaCpp,
}

/// The engines that a node uses.
#[derive(Clone, Debug)]
pub struct Installation {
    pub python: Python,
    /// The GPUs that the engines can use; empty: they use the CPU.
    pub gpus: Vec<Gpu>,
    /// The newest CUDA that their driver supports.
    pub driver: CudaVersion,
    /// Sentences for the operator.
    pub warnings: Vec<String>,
    pub versions: Versions,
    /// As in [`Environment`].
    pub architectures: Vec<String>,
}

/// What vLLM and PyTorch would run on. Unlike [`select`] it changes no file, so a node may be running.
#[derive(Clone, Debug)]
pub struct Survey {
    pub environment: Environment,
    /// As in [`Installation`].
    pub gpus: Vec<Gpu>,
    pub warnings: Vec<String>,
}

/// The engines for a node that starts, or `None` for the built-in engine. It deletes the temporary files that engines
/// have left in `engine_directory`. Blocks.
///
/// # Errors
/// When the operator has asked for vLLM, by `choice` or by naming a `python`, and it cannot run.
pub fn select(
    choice: EngineChoice,
    python: Option<&Path>,
    engine_directory: &Path,
) -> Result<Option<Installation>, SetupError> {
    select_with(choice, python, engine_directory, Driver::find)
}

pub(super) fn select_with(
    choice: EngineChoice,
    python: Option<&Path>,
    directory: &Path,
    driver: impl FnOnce() -> Result<Driver, CudaError>,
) -> Result<Option<Installation>, SetupError> {
    let is_required = choice.requires_vllm(python);
    if !is_required && (choice != EngineChoice::Auto || python.is_some() || !is_installed(directory)) {
        return Ok(None);
    }
    let driver = driver();
    match Survey::new(python, directory, &driver) {
        Ok(Survey { environment: Environment { program, versions, architectures, .. }, gpus, warnings }) => {
            Ok(Some(Installation {
                python: Python::new(program, directory)?.knowing(&gpus),
                driver: driver.map_or(WHEEL_CUDA, |driver| driver.cuda),
                gpus,
                warnings,
                versions,
                architectures,
            }))
        }
        Err(error) if is_required => Err(error),
        Err(error) => {
            tracing::warn!("vLLM is installed, but the built-in engine is used: {error}");
            Ok(None)
        }
    }
}

impl EngineChoice {
    /// Whether a node refuses to start without vLLM, where `python` is `--engine-python`. Blocks.
    #[must_use]
    pub fn requires_vllm(self, python: Option<&Path>) -> bool {
        let has_vllm =
            |python| Description::of(python, DESCRIBES_WITHIN).is_ok_and(|(_, it)| it.versions.contains_key("vllm"));
        self == Self::Vllm || self == Self::Auto && python.is_some_and(has_vllm)
    }
}

impl Survey {
    /// Inspects `python`, or else the environment that is installed in `engine_directory`. Blocks.
    ///
    /// # Errors
    /// When the engines cannot run. The installed vLLM needs a GPU; the operator's own may be one for the CPU.
    pub fn new(
        python: Option<&Path>,
        engine_directory: &Path,
        driver: &Result<Driver, CudaError>,
    ) -> Result<Self, SetupError> {
        starling_machine::Capability::Vllm.check()?;
        let environment = match python {
            Some(program) => Environment::inspect(program)?,
            None if is_installed(engine_directory) => Environment::inspect(&installed_python(engine_directory))?,
            None => return Err(SetupError::NotInstalled(engine_directory.to_owned())),
        };
        let mut warnings = Vec::from_iter(environment.versions.untested());
        let cuda = environment.cuda.ok_or(SetupError::TorchWithoutCuda);
        let gpus = match cuda.and_then(|cuda| usable_gpus(driver, cuda)) {
            Ok(gpus) => gpus,
            Err(error) if python.is_some() && error.leaves_only_the_cpu() => {
                warnings.push(format!("vLLM and PyTorch run on the CPU: {error}"));
                Vec::new()
            }
            Err(error) => return Err(error),
        };
        for gpu in gpus.iter().filter(|gpu| gpu.compute_capability < COMPUTE_CAPABILITY_BF16) {
            warnings.push(format!("{gpu} has no bf16, so vLLM samples in f16, and PyTorch emulates bf16 slowly; Gemma needs --engine torch"));
        }
        if driver.as_ref().is_ok_and(|driver| driver.cuda < WHEEL_CUDA)
            && gpus.iter().any(|gpu| gpu.compute_capability.0 > 8)
        {
            warnings
                .push("some of vLLM's kernels for this GPU need NVIDIA's driver 595, so slower ones are used".into());
        }
        if !gpus.is_empty() && !environment.can_compile {
            let remedy = "install them (Debian and Ubuntu: gcc and python3-dev)";
            warnings.push(format!("vLLM compiles kernels with a C compiler and Python's headers; {remedy}"));
        }
        Ok(Self { environment, gpus, warnings })
    }
}

impl SetupError {
    /// Whether there is just no GPU for this environment, as opposed to something that is broken.
    #[must_use]
    pub fn leaves_only_the_cpu(&self) -> bool {
        matches!(self, Self::TorchWithoutCuda) || matches!(self, Self::Cuda(error) if error.is_absence())
    }
}

/// The GPUs on which engines that were built for `needed` run: at least one.
pub(super) fn usable_gpus(driver: &Result<Driver, CudaError>, needed: CudaVersion) -> Result<Vec<Gpu>, SetupError> {
    let Driver { cuda: found, gpus } = driver.clone()?;
    let (usable, old): (Vec<_>, Vec<_>) =
        gpus.into_iter().partition(|gpu| gpu.compute_capability >= COMPUTE_CAPABILITY_MIN);
    if usable.is_empty() {
        return Err(old.into_iter().next().map_or(CudaError::NoGpu.into(), SetupError::OldGpu));
    }
    // A driver runs programs of all minor versions of its major version.
    if found.major < needed.major {
        return Err(SetupError::OldDriver { found, needed });
    }
    Ok(usable)
}

impl FromStr for EngineChoice {
    type Err = SetupError;

    fn from_str(text: &str) -> Result<Self, SetupError> {
        let named = [Self::Auto, Self::Builtin, Self::Torch, Self::Vllm, Self::LlamaCpp]
            .into_iter()
            .find(|choice| choice.to_string() == text);
        named.ok_or_else(|| SetupError::UnknownEngine(text.to_owned()))
    }
}

impl fmt::Display for EngineChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Builtin => "builtin",
            Self::Torch => "torch",
            Self::Vllm => "vllm",
            Self::LlamaCpp => "llama.cpp",
        })
    }
}
