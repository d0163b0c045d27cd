//! What a Python environment has, found without importing any of it.

use super::run::run;
use super::{OPTIONAL, SetupError, pins};
use crate::CudaVersion;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// It takes a tenth of a second, unless the disk is slow.
pub(super) const DESCRIBES_WITHIN: Duration = Duration::from_secs(60);

/// A Python that has all packages of the engines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Environment {
    pub program: PathBuf,
    pub versions: Versions,
    /// The CUDA that PyTorch was built for; `None` for a build without.
    pub cuda: Option<CudaVersion>,
    /// Whether there are a C compiler and Python's headers, with which Triton builds the launchers of its kernels.
    pub can_compile: bool,
    /// The architectures that transformers has, by the names of their modules.
    pub architectures: Vec<String>,
}

/// Versions as their packages state them, such as `2.14.0+cu130`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versions {
    pub python: String,
    pub vllm: String,
    pub torch: String,
    pub transformers: String,
    pub peft: String,
}

/// The output of `describe.py`.
#[derive(Deserialize)]
pub(super) struct Description {
    pub(super) versions: BTreeMap<String, String>,
    cuda: Option<CudaVersion>,
    can_compile: bool,
    #[serde(default)]
    pub(super) architectures: Vec<String>,
}

impl Description {
    /// With the absolute path of `program`. Blocks.
    pub(super) fn of(program: &Path, limit: Duration) -> Result<(PathBuf, Self), SetupError> {
        // Not `canonicalize`: a virtual environment's Python is a link to one without its packages.
        let program = std::path::absolute(program).unwrap_or_else(|_| program.to_owned());
        let mut command = Command::new(&program);
        // The engines see neither PYTHONPATH nor the user's own packages.
        command.args(["-I", "-c", include_str!("describe.py")]).args(pins().iter().map(|(name, _)| name));
        let mut description = None::<Description>;
        let ran = run(command, limit, |line| {
            description = serde_json::from_str(line).ok().or(description.take());
        });
        match ran.and_then(|()| description.ok_or_else(|| "it does not run Python code".into())) {
            Ok(description) => Ok((program, description)),
            Err(why) => Err(SetupError::NotPython { program, why }),
        }
    }
}

impl Environment {
    /// Blocks.
    pub(super) fn inspect(program: &Path) -> Result<Self, SetupError> {
        let (program, Description { mut versions, cuda, can_compile, architectures }) =
            Description::of(program, DESCRIBES_WITHIN)?;
        let missing: Vec<_> =
            pins().into_iter().filter(|(name, _)| *name != OPTIONAL && !versions.contains_key(*name)).collect();
        if !missing.is_empty() {
            return Err(SetupError::MissingPackages { program, missing });
        }
        let [python, vllm, torch, transformers, peft] =
            ["python", "vllm", "torch", "transformers", "peft"].map(|name| versions.remove(name).unwrap_or_default());
        Ok(Self {
            program,
            versions: Versions { python, vllm, torch, transformers, peft },
            cuda,
            can_compile,
            architectures,
        })
    }
}

impl Versions {
    /// A sentence about the packages whose versions are not the pinned ones.
    pub(super) fn untested(&self) -> Option<String> {
        let found =
            [("vllm", &self.vllm), ("torch", &self.torch), ("transformers", &self.transformers), ("peft", &self.peft)];
        let found = BTreeMap::from(found);
        let both = pins().into_iter().filter_map(|pin| Some((pin, *found.get(pin.0)?)));
        let other = both.filter(|((_, pinned), found)| found.split('+').next() != Some(pinned));
        let other: Vec<_> =
            other.map(|((name, pinned), found)| format!("{name} {found} (expected {pinned})")).collect();
        (!other.is_empty()).then(|| {
            format!("untested versions: {}; `starling engine install` installs the expected ones", other.join(", "))
        })
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { python, vllm, torch, transformers, peft } = self;
        write!(f, "vLLM {vllm}, PyTorch {torch}, transformers {transformers}, PEFT {peft}, Python {python}")
    }
}
