//! Deployed agents on a client's disk: fetched from the mesh and unpacked when an episode first needs them.

use parking_lot::Mutex;
use starling_agents::archive::{BundleError, read_archive, unpack};
use starling_agents::{Program, Secrets};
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

pub struct Bundles {
    core: Arc<NodeCore>,
    folder: PathBuf,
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
    pub fn new(core: Arc<NodeCore>, folder: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&folder)?;
        for entry in fs::read_dir(&folder)? {
            // With `--data .`, a user's own files may be in a folder of this name.
            let entry = entry?;
            let is_ours = |name: &str| name.starts_with(".part-") || name.parse::<BundleId>().is_ok();
            if entry.file_name().to_str().is_some_and(is_ours) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(Self {
            core,
            folder: canonicalize(folder)?,
            unpacked: tokio::sync::Mutex::default(),
            trouble: Mutex::default(),
        })
    }

    /// Why no episodes should be taken now.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let trouble = self.trouble.lock();
        trouble.as_ref().filter(|(_, until)| Instant::now() < *until).map(|(why, _)| why.clone())
    }

    /// The program of a bundle that `model`'s leader offered.
    ///
    /// # Errors
    /// Why it cannot be had, in words; see [`Self::trouble`].
    pub async fn program(&self, model: &ModelName, bundle: &Bundle) -> Result<Arc<Program>, String> {
        let id = bundle.id();
        let mut unpacked = self.unpacked.lock().await;
        if let Some((_, program)) = unpacked.iter().find(|(known, _)| *known == id) {
            return Ok(Arc::clone(program));
        }
        let program = match self.fetch(model, bundle).await {
            Ok(program) => Arc::new(program),
            Err(why) => {
                let why = format!("{model}: agent {} ({}) cannot be run here: {why}", bundle.name, id.short());
                tracing::warn!("{why}");
                let until = Instant::now() + REST;
                *self.trouble.lock() = Some((why.clone(), until));
                return Err(why);
            }
        };
        tracing::info!(%model, agent = %bundle.name, bundle = %id.short(), "a deployed agent is here");
        unpacked.push((id, Arc::clone(&program)));
        // A bundle that an episode or a worker still uses stays.
        let free = |(_, program): &(BundleId, Arc<Program>)| Arc::strong_count(program) == 1;
        if unpacked.len() > UNPACKED_MAX
            && let Some(at) = unpacked.iter().position(free)
        {
            let (_, old) = unpacked.remove(at);
            if let Ok(Err(e)) = blocking(move || fs::remove_dir_all(&old.folder)).await {
                tracing::warn!(error = %e, "an old agent's directory could not be removed");
            }
        }
        Ok(program)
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

fn open(bytes: &[u8], folder: &Path) -> Result<Program, BundleError> {
    let files = read_archive(bytes, &Secrets::default())?.files;
    // The same check as at `deploy`: the signer may have made the bundle with another program.
    let program = Program::read(&files, folder)?;
    unpack(&files, folder)?;
    Ok(program)
}
