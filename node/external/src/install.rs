//! The installation of vLLM and PyTorch into a Python environment in the node's data directory.

mod environment;
mod error;
mod run;
mod select;
#[cfg(test)]
mod tests;
mod torch_environment;

pub use environment::{Environment, Versions};
pub use error::SetupError;
pub use select::{EngineChoice, Installation, Survey, select};
pub use torch_environment::TorchEnvironment;

use crate::{CudaError, CudaVersion, Devices, Driver, Gpu, Placement, Python};
pub(crate) use run::run;
use starling_protocol::job::WeightDtype;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const REQUIREMENTS: &str = include_str!("../requirements.txt");
/// Without it, linear attention trains more slowly. An operator's own environment need not have it.
const OPTIONAL: &str = "flash-linear-attention";
/// What PyTorch's wheel was built for. vLLM's is [`crate::WHEEL_CUDA`].
const PINNED_CUDA: CudaVersion = CudaVersion { major: 13, minor: 0 };
/// The Pythons that vLLM supports, the best tested first.
const PYTHONS: [&str; 5] = ["python3.12", "python3.13", "python3.11", "python3.14", "python3"];
const PYTHON_CHECK: &str =
    "import sys, ensurepip, venv; sys.exit(None if (3, 11) <= sys.version_info < (3, 15) else sys.version)";
/// The environment, and two copies of the downloads, which pip holds until the end.
const DISK_BYTES: u64 = 18 << 30;
/// pip is silent while it downloads one wheel, which has up to 1 GiB, and while it unpacks them all.
const SILENCE_MAX: Duration = Duration::from_secs(2 * 3600);
const SELF_TEST_SILENCE_MAX: Duration = Duration::from_secs(900);
/// The file in the environment that lists its pins. It is written last, so an environment without it is unfinished.
const STAMP: &str = "starling-requirements.txt";

/// `starling engine install`.
#[derive(Debug)]
pub struct Installer<'a> {
    pub engine_directory: &'a Path,
    /// The Python to build on; `None`: uv if there is one, else a suitable Python on the `PATH`.
    pub python: Option<&'a Path>,
    /// Free space on the directory's disk.
    pub disk_free_bytes: u64,
    pub driver: &'a Result<Driver, CudaError>,
}

/// What an installation is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress<'a> {
    /// A step begins.
    Step(&'a str),
    /// A line from pip or uv.
    Output(&'a str),
}

/// What makes the environment.
enum Tool {
    Uv,
    Pip(PathBuf),
}

/// Whether an installation into this directory has finished.
#[must_use]
pub fn is_installed(engine_directory: &Path) -> bool {
    engine_directory.join("env").join(STAMP).exists()
}

/// The Python of that installation.
#[must_use]
pub fn installed_python(engine_directory: &Path) -> PathBuf {
    engine_directory.join("env/bin/python")
}

/// The packages on PyPI with their versions.
fn pins() -> Vec<(&'static str, &'static str)> {
    REQUIREMENTS.lines().filter_map(|line| line.split_once("==")).collect()
}

fn requirements(pins: &[(&str, &str)]) -> Vec<String> {
    pins.iter().map(|(name, version)| format!("{name}=={version}")).collect()
}

/// The GPUs on which the pinned packages will run.
///
/// # Errors
/// Why there is none. That does not prevent an installation, as for an image that will run elsewhere.
pub fn pinned_gpus(driver: &Result<Driver, CudaError>) -> Result<Vec<Gpu>, SetupError> {
    select::usable_gpus(driver, PINNED_CUDA)
}

impl Installer<'_> {
    /// Makes the environment unless it is there, and tests it. It may be interrupted at any time; the next run reuses
    /// the downloads. Blocks.
    ///
    /// # Errors
    /// [`SetupError`].
    pub fn install(&self, mut progress: impl FnMut(Progress<'_>)) -> Result<Environment, SetupError> {
        let directory = &std::path::absolute(self.engine_directory)?;
        fs::create_dir_all(directory)?;
        let lock = File::create(directory.join("install.lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => SetupError::Busy(directory.clone()),
            TryLockError::Error(error) => error.into(),
        })?;
        let (stamp, wanted) = (directory.join("env").join(STAMP), requirements(&pins()).join("\n"));
        let program = installed_python(directory);
        let is_current = fs::read_to_string(&stamp).is_ok_and(|installed| installed == wanted);
        // An update of the system may have removed the Python that the environment links to.
        let intact = is_current.then(|| Environment::inspect(&program).ok()).flatten();
        let environment = match intact.filter(|environment| environment.versions.untested().is_none()) {
            Some(environment) => {
                progress(Progress::Step("The packages are already installed"));
                environment
            }
            None => {
                self.make(directory, &mut progress)?;
                Environment::inspect(&program)?
            }
        };
        self.test(directory, &mut progress)?;
        fs::write(stamp, wanted)?;
        remove(&directory.join("downloads"))?;
        Ok(environment)
    }

    fn make(&self, directory: &Path, progress: &mut impl FnMut(Progress<'_>)) -> Result<(), SetupError> {
        let (env, downloads) = (directory.join("env"), directory.join("downloads"));
        let free_bytes = self.disk_free_bytes.saturating_add(len_bytes(&env) + len_bytes(&downloads));
        if free_bytes < DISK_BYTES {
            return Err(SetupError::DiskFull { directory: directory.into(), needed_bytes: DISK_BYTES, free_bytes });
        }
        let (mut create, mut install);
        match Tool::find(self.python)? {
            Tool::Uv => {
                (create, install) = (Command::new("uv"), Command::new("uv"));
                // A Python that uv downloads must be readable for a service, which sees no home directory.
                create.env("UV_PYTHON_INSTALL_DIR", directory.join("python"));
                create.args(["venv", "--no-project", "--no-cache", "--python", ">=3.11,<3.15"]);
                install.args(["pip", "install", "--python"]).arg(installed_python(directory));
            }
            Tool::Pip(python) => {
                (create, install) = (Command::new(python), Command::new(installed_python(directory)));
                create.args(["-I", "-m", "venv"]);
                // Python compiles the few modules that are used when it first imports them.
                install.args([
                    "-I",
                    "-m",
                    "pip",
                    "install",
                    "--no-compile",
                    "--no-input",
                    "--disable-pip-version-check",
                ]);
            }
        }
        create.arg(&env);
        // Building a package from source would run its code here, and take hours.
        install
            .args(["--only-binary", ":all:", "--cache-dir"])
            .arg(downloads.join("cache"))
            .args(requirements(&pins()));
        // /tmp is often too small for the wheels.
        let temporary = downloads.join("tmp");
        install.env("TMPDIR", &temporary);
        drop(fs::remove_file(env.join(STAMP)));
        remove(&env)?;
        remove(&temporary)?;
        fs::create_dir_all(&temporary)?;
        let installing = format!("Downloading and installing {}", requirements(&pins()).join(", "));
        for (step, doing, command) in [
            (format!("Creating a Python environment in {}", env.display()), "creating the environment", create),
            (installing, "installing the packages", install),
        ] {
            progress(Progress::Step(&step));
            run(command, SILENCE_MAX, |line| progress(Progress::Output(line)))
                .map_err(|why| SetupError::Failed { doing, why })?;
        }
        // Otherwise a power cut could leave the stamp without the packages.
        starling_machine::files::sync_all_disks();
        Ok(())
    }

    fn test(&self, directory: &Path, progress: &mut impl FnMut(Progress<'_>)) -> Result<(), SetupError> {
        let gpu = pinned_gpus(self.driver).unwrap_or_default().into_iter().max_by_key(|gpu| gpu.free_bytes);
        let place = gpu.as_ref().map_or("the CPU".into(), Gpu::to_string);
        progress(Progress::Step(&format!("Testing the packages with a tiny model on {place}")));
        // A running node has its temporary files in `directory` itself.
        let python = Python::new(installed_python(directory), &directory.join("downloads"))?;
        let (devices, kind) = gpu.map_or((Devices::Cpu(1), "cpu"), |gpu| (Devices::Gpus(vec![gpu.index]), "cuda"));
        let placement = Placement { devices, dtype: WeightDtype::F32, threads: 1 };
        let mut command = python.command(&placement);
        command.args(["-c", include_str!("install/self_test.py"), kind]);
        run(command, SELF_TEST_SILENCE_MAX, |_| {}).map_err(|why| SetupError::Failed { doing: "the self-test", why })
    }
}

impl Tool {
    fn find(given: Option<&Path>) -> Result<Self, SetupError> {
        let tries = |program: &Path, arguments: &[&str]| {
            let mut command = Command::new(program);
            command.args(arguments);
            run(command, Duration::from_secs(60), |_| {})
        };
        if given.is_none() && tries(Path::new("uv"), &["--version"]).is_ok() {
            return Ok(Self::Uv);
        }
        let mut last = String::new();
        for python in given.map_or_else(|| PYTHONS.map(Path::new).to_vec(), |given| vec![given]) {
            match tries(python, &["-I", "-c", PYTHON_CHECK]) {
                Ok(()) => return Ok(Self::Pip(python.to_owned())),
                Err(why) => last = format!("{} ({why})", python.display()),
            }
        }
        Err(SetupError::NoPython(last))
    }
}

fn remove(directory: &Path) -> io::Result<()> {
    fs::remove_dir_all(directory).or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// The length of all files below `directory`, without following links.
pub(crate) fn len_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let of_entry = |entry: fs::DirEntry| {
        entry.metadata().map_or(0, |meta| if meta.is_dir() { len_bytes(&entry.path()) } else { meta.len() })
    };
    entries.map(of_entry).sum()
}
