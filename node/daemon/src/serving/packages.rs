//! The virtual environments of deployed agents. Bundles with the same requirements share one.

use parking_lot::Mutex;
use starling_agents::{RunnerConfig, install_packages};
use starling_protocol::Hash;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The beginning of an environment's name.
pub(super) const PREFIX: &str = ".packages-";
/// A failed installation is repeated after this time, as the index may only have been away.
const RETRY_AFTER: Duration = Duration::from_mins(5);

/// Why a bundle's program cannot run now.
#[derive(Clone, Debug)]
pub enum NotReady {
    /// Its packages are being installed, or wait for those of another bundle.
    Installing,
    /// The cause in words.
    Failed(String),
}

#[derive(Debug, Default)]
enum Installation {
    #[default]
    None,
    Running,
    Failed {
        folder: PathBuf,
        cause: String,
        at: Instant,
    },
}

#[derive(Debug)]
pub(super) struct Packages {
    config: RunnerConfig,
    newest: Arc<Mutex<Installation>>,
}

impl Packages {
    pub(super) fn new(config: RunnerConfig) -> Self {
        Self { config, newest: Arc::default() }
    }

    pub(super) fn is_installing(&self) -> bool {
        matches!(*self.newest.lock(), Installation::Running)
    }

    /// The environment with `requirements` below `parent`. If there is none, its installation begins.
    pub(super) fn environment(&self, requirements: &[String], parent: &Path) -> Result<PathBuf, NotReady> {
        if !self.config.may_install {
            return Err(NotReady::Failed(
                "it declares Python packages, and this client was started without --agent-install".into(),
            ));
        }
        let folder = parent.join(format!("{PREFIX}{}", Hash::of(requirements.join("\n").as_bytes())));
        let mut newest = self.newest.lock();
        match &*newest {
            _ if folder.exists() => return Ok(folder),
            Installation::Running => return Err(NotReady::Installing),
            Installation::Failed { folder: failed, cause, at } if *failed == folder && at.elapsed() < RETRY_AFTER => {
                return Err(NotReady::Failed(format!("its packages could not be installed: {cause}")));
            }
            Installation::None | Installation::Failed { .. } => *newest = Installation::Running,
        }
        let (config, requirements, newest) = (self.config.clone(), requirements.to_vec(), self.newest.clone());
        tokio::spawn(async move {
            tracing::info!(packages = requirements.len(), "installing the packages of a deployed agent");
            let installation = match install_packages(&config, &requirements, &folder).await {
                Ok(()) => Installation::None,
                Err(cause) => Installation::Failed { folder, cause, at: Instant::now() },
            };
            *newest.lock() = installation;
        });
        Err(NotReady::Installing)
    }
}
