//! The operating systems, and what only some of them can do.

use std::{fmt, io};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Os {
    Linux,
    MacOs,
    Windows,
}

impl Os {
    /// The one that this program was compiled for.
    pub const CURRENT: Self = cfg_select! {
        target_os = "linux" => Self::Linux,
        target_os = "macos" => Self::MacOs,
        windows => Self::Windows,
    };
}

impl fmt::Display for Os {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Linux => "Linux",
            Self::MacOs => "macOS",
            Self::Windows => "Windows",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// Namespaces, through bubblewrap.
    Sandbox,
    /// Limits on the number and the size of a child's files.
    FileLimits,
    Vllm,
    /// Memory limits for benchmarks.
    ControlGroups,
}

impl Capability {
    /// # Errors
    /// If this system lacks it.
    pub fn check(self) -> Result<(), Absent> {
        match (Os::CURRENT, self) {
            (Os::Linux, _) | (Os::MacOs, Self::FileLimits) => Ok(()),
            _ => Err(Absent(self)),
        }
    }
}

/// A capability that this system lacks. Its text has the reason and the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Absent(pub(crate) Capability);

impl fmt::Display for Absent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let os = Os::CURRENT;
        let linux = if os == Os::Windows { "WSL2" } else { "a Linux virtual machine" };
        match self.0 {
            Capability::Sandbox => write!(f, "the sandbox needs namespaces, which {os} lacks; it works in {linux}"),
            Capability::FileLimits => {
                write!(f, "{os} cannot limit the number or size of a process's files; --agent-disk limits their total")
            }
            Capability::Vllm if os == Os::Windows => {
                write!(f, "vLLM does not run on {os}; use WSL2, or run `starling engine install llama.cpp`")
            }
            Capability::Vllm => write!(f, "vLLM has no GPU on {os}; run `starling engine install llama.cpp`"),
            Capability::ControlGroups => write!(f, "{os} has no cgroups; they work in {linux}"),
        }
    }
}

impl std::error::Error for Absent {}

impl From<Absent> for io::Error {
    fn from(absent: Absent) -> Self {
        Self::new(io::ErrorKind::Unsupported, absent)
    }
}
