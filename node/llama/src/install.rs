//! The installation of the pinned build into the node's data directory.

use crate::{BUILD, LlamaError, Runtime};
use starling_machine::{Os, c_runtime};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// It is written last, so a directory without it is unfinished.
const STAMP: &str = "starling-build.txt";

/// Where a build comes from. Both have Vulkan, or Metal on a Mac.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The makers' release.
    Github,
    /// Through micromamba, mamba or conda. It takes 1 GB, and is much slower on a CPU, as it uses no AVX.
    CondaForge,
}

impl std::str::FromStr for Source {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "github" => Ok(Self::Github),
            "conda-forge" => Ok(Self::CondaForge),
            _ => Err(format!("expected github or conda-forge, got {text:?}")),
        }
    }
}

fn prefix(engine_directory: &Path) -> PathBuf {
    engine_directory.join("llama.cpp")
}

fn library_in(prefix: &Path) -> Option<PathBuf> {
    let places = [&format!("llama-b{BUILD}"), "", "lib", "Library/bin"].map(|place| prefix.join(place));
    places.into_iter().find(|place| place.join(libloading::library_filename("llama")).exists())
}

/// The directory of libllama, if the pinned build has been installed.
#[must_use]
pub fn installed(engine_directory: &Path) -> Option<PathBuf> {
    let prefix = prefix(engine_directory);
    library_in(&prefix).filter(|_| fs::read_to_string(prefix.join(STAMP)).is_ok_and(|build| build == BUILD.to_string()))
}

/// Installs the first of `sources` that works here, unless a working build is there, and returns the directory of
/// libllama. It may be interrupted at any time. Blocks.
///
/// # Errors
/// What has failed with each source.
pub fn install(engine_directory: &Path, sources: &[Source]) -> Result<PathBuf, LlamaError> {
    fs::create_dir_all(engine_directory)?;
    let lock = File::create(engine_directory.join("llama.cpp.lock"))?;
    lock.lock()?;
    let tested = |library: PathBuf| Runtime::new(library.clone()).gpu().map(|_| library);
    if let Some(Ok(library)) = installed(engine_directory).map(tested) {
        return Ok(library);
    }
    let (prefix, mut failures) = (std::path::absolute(prefix(engine_directory))?, Vec::new());
    drop(fs::remove_file(prefix.join(STAMP)));
    drop(fs::remove_dir_all(&prefix));
    for source in sources {
        let (name, fetched) = match source {
            Source::Github => ("GitHub", crate::release::fetch(&prefix).map_err(|error| format!("{error:#}"))),
            Source::CondaForge => ("conda-forge", from_conda_forge(&prefix)),
        };
        let library = fetched.and_then(|()| library_in(&prefix).ok_or("expected libllama in it, got none".into()));
        let with_remedy =
            |error| format!("{error}; if that does not name the cause, {}", c_runtime::remedy(Os::CURRENT));
        match library.and_then(|library| tested(library).map_err(with_remedy)) {
            Ok(library) => {
                failures.iter().for_each(|failure| tracing::warn!("llama.cpp was not installed {failure}"));
                fs::write(prefix.join(STAMP), BUILD.to_string())?;
                return Ok(library);
            }
            Err(why) => failures.push(format!("from {name}: {why}")),
        }
        drop(fs::remove_dir_all(&prefix));
    }
    Err(LlamaError::Install(failures.join("; ")))
}

fn run(command: &mut Command) -> Result<(), String> {
    let program = command.get_program().display().to_string();
    match command.stdin(Stdio::null()).stdout(std::io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{program} ended with {status}")),
        Err(error) => Err(format!("cannot run {program}: {error}")),
    }
}

fn from_conda_forge(prefix: &Path) -> Result<(), String> {
    let exists = |program: &&str| Command::new(program).arg("--version").output().is_ok();
    let program = ["micromamba", "mamba", "conda"].into_iter().find(exists);
    let mut command = Command::new(program.ok_or("expected micromamba, mamba or conda on the PATH, got none")?);
    command.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
    // The builds for CUDA bring gigabytes of its libraries.
    run(command.arg(prefix).arg(format!("llama.cpp={BUILD}")).env("CONDA_OVERRIDE_CUDA", ""))
}
