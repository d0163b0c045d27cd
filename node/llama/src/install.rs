//! The installation of the pinned build into the node's data directory, with programs that every system has.

use crate::{BUILD, LlamaError, Runtime};
use std::env::consts::{ARCH, OS};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// It is written last, so a directory without it is unfinished.
const STAMP: &str = "starling-build.txt";
const RELEASES: &str = "https://github.com/ggml-org/llama.cpp/releases/download";

/// Where a build comes from. Both have Vulkan, or Metal on a Mac.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The makers' release, through curl and tar.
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
            Source::Github => ("GitHub", from_github(&prefix)),
            Source::CondaForge => ("conda-forge", from_conda_forge(&prefix)),
        };
        let library = fetched.and_then(|()| library_in(&prefix).ok_or("expected libllama in it, got none".into()));
        match library.and_then(|library| tested(library).map_err(|error| error.to_string())) {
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

fn from_github(prefix: &Path) -> Result<(), String> {
    let system = match (OS, ARCH) {
        ("linux", "x86_64") => "ubuntu-vulkan-x64.tar.gz",
        ("linux", "aarch64") => "ubuntu-vulkan-arm64.tar.gz",
        ("windows", "x86_64") => "win-vulkan-x64.zip",
        ("macos", "aarch64") => "macos-arm64.tar.gz",
        _ => return Err(format!("there is no build for {OS} on {ARCH}")),
    };
    fs::create_dir_all(prefix).map_err(|error| error.to_string())?;
    let options =
        ["--fail", "--location", "--proto", "=https", "--retry", "3", "--connect-timeout", "30", "--speed-time", "60"];
    let address = format!("{RELEASES}/b{BUILD}/llama-b{BUILD}-bin-{system}");
    run(Command::new("curl").args(options).args(["--progress-bar", "--output", system, &address]).current_dir(prefix))?;
    run(Command::new("tar").args(["--no-same-owner", "-xf", system]).current_dir(prefix))?;
    fs::remove_file(prefix.join(system)).map_err(|error| error.to_string())
}

fn from_conda_forge(prefix: &Path) -> Result<(), String> {
    let exists = |program: &&str| Command::new(program).arg("--version").output().is_ok();
    let program = ["micromamba", "mamba", "conda"].into_iter().find(exists);
    let mut command = Command::new(program.ok_or("expected micromamba, mamba or conda on the PATH, got none")?);
    command.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
    // The builds for CUDA bring gigabytes of its libraries.
    run(command.arg(prefix).arg(format!("llama.cpp={BUILD}")).env("CONDA_OVERRIDE_CUDA", ""))
}
