//! Deployed agents on a client's disk: fetched from the mesh and unpacked when an episode first needs them.

use super::packages::{self, NotReady, Packages};
use parking_lot::Mutex;
use starling_agents::archive::{BundleError, read_archive, unpack};
use starling_agents::{Program, RunnerConfig, Secrets};
use starling_core::NodeCore;
use starling_core::runtime::blocking;
use starling_machine::files::canonicalize;
use starling_protocol::ModelName;
use starling_protocol::deployment::{Bundle, BundleId};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Number of bundles that stay unpacked: as many as a model keeps.
const UNPACKED_MAX: usize = 8;
/// Pause without new episodes after a bundle could not be had: they would only be given back.
const REST: Duration = Duration::from_secs(3);

pub(super) const INSTALLING: &str = "this client installs the packages of a deployed agent";

pub struct Bundles {
    core: Arc<NodeCore>,
    folder: PathBuf,
    packages: Packages,
    /// The newest last.
    unpacked: tokio::sync::Mutex<Vec<(BundleId, Arc<Program>)>>,
    /// Why the last bundle could not be had, and until when no episodes are taken for it.
    trouble: Mutex<Option<(String, Instant)>>,
}

impl std::fmt::Debug for Bundles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bundles").field("folder", &self.folder).finish_non_exhaustive()
    }
}

impl Bundles {
    /// Bundles in `folder`, where those of earlier runs are removed: the node's store has their archives.
    ///
    /// # Errors
    /// When the folder cannot be made.
    pub fn new(core: Arc<NodeCore>, folder: PathBuf, runner: RunnerConfig) -> io::Result<Self> {
        fs::create_dir_all(&folder)?;
        for entry in fs::read_dir(&folder)? {
            // With `--data .`, a user's own files may be in a folder of this name.
            let entry = entry?;
            let is_ours = |name: &str| {
                name.starts_with(".part-") || name.starts_with(packages::PREFIX) || name.parse::<BundleId>().is_ok()
            };
            if entry.file_name().to_str().is_some_and(is_ours) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(Self {
            core,
            folder: canonicalize(folder)?,
            packages: Packages::new(runner),
            unpacked: tokio::sync::Mutex::default(),
            trouble: Mutex::default(),
        })
    }

    /// Whether the packages of a bundle are being installed.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.packages.is_installing()
    }

    /// Why no episodes should be taken now.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        if self.is_installing() {
            return Some(INSTALLING.into());
        }
        let trouble = self.trouble.lock();
        trouble.as_ref().filter(|(_, until)| Instant::now() < *until).map(|(why, _)| why.clone())
    }

    /// The program of a bundle that `model`'s leader offered.
    ///
    /// # Errors
    /// Why it cannot run now; see [`Self::trouble`].
    pub async fn program(&self, model: &ModelName, bundle: &Bundle) -> Result<Arc<Program>, NotReady> {
        let id = bundle.id();
        let failed = |why: String| {
            let why = format!("{model}: agent {} ({}) cannot be run here: {why}", bundle.name, id.short());
            let before = self.trouble.lock().replace((why.clone(), Instant::now() + REST));
            if before.is_none_or(|(before, _)| before != why) {
                tracing::warn!("{why}");
            }
            NotReady::Failed(why)
        };
        let mut unpacked = self.unpacked.lock().await;
        if unpacked.iter().all(|(known, _)| *known != id) {
            let program = self.fetch(model, bundle).await.map_err(failed)?;
            tracing::info!(%model, agent = %bundle.name, bundle = %id.short(), "a deployed agent is here");
            make_room(&mut unpacked, &program).await;
            unpacked.push((id, Arc::new(program)));
        }
        let at = unpacked.iter().position(|(known, _)| *known == id).unwrap_or_default();
        let program = &mut unpacked[at].1;
        if !program.requirements.is_empty() && program.packages.is_none() {
            match self.packages.environment(&program.requirements, &self.folder) {
                Ok(folder) => Arc::make_mut(program).packages = Some(folder),
                Err(NotReady::Failed(why)) => return Err(failed(why)),
                Err(NotReady::Installing) => return Err(NotReady::Installing),
            }
        }
        Ok(Arc::clone(program))
    }

    async fn fetch(&self, model: &ModelName, bundle: &Bundle) -> Result<Program, String> {
        let peers = self.core.models().sources_of(model);
        let bytes = self.core.blobs().fetch(&bundle.archive, &peers).await.map_err(|e| e.to_string())?;
        let (folder, name) = (self.folder.join(bundle.id().to_string()), bundle.name.clone());
        let opened = blocking(move || open(&bytes, &folder)).await.map_err(|e| e.to_string())?;
        let opened = opened.map_err(|e| e.to_string())?;
        Ok(Program { name, ..opened })
    }
}

/// Removes the oldest bundle that no episode or worker uses, with its packages unless another bundle or `next` needs them.
async fn make_room(unpacked: &mut Vec<(BundleId, Arc<Program>)>, next: &Program) {
    let free = unpacked.iter().position(|(_, program)| Arc::strong_count(program) == 1);
    let Some(at) = free.filter(|_| unpacked.len() >= UNPACKED_MAX) else { return };
    let (_, old) = unpacked.remove(at);
    let is_shared = unpacked.iter().map(|(_, it)| &**it).chain([next]).any(|it| it.requirements == old.requirements);
    let remove =
        move || old.packages.iter().filter(|_| !is_shared).chain([&old.folder]).try_for_each(fs::remove_dir_all);
    if let Ok(Err(e)) = blocking(remove).await {
        tracing::warn!(error = %e, "an old agent's directory could not be removed");
    }
}

fn open(bytes: &[u8], folder: &Path) -> Result<Program, BundleError> {
    let files = read_archive(bytes, &Secrets::default())?.files;
    // The same check as at `deploy`: the signer may have made the bundle with another program.
    let program = Program::read(&files, folder)?;
    unpack(&files, folder)?;
    Ok(program)
}
