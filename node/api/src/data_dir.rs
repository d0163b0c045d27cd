//! The node's folder: identity, store, admin token, and the running node's address.

mod privacy;

use crate::types::nodes::PauseOverride;
use anyhow::{Context, anyhow, bail};
use serde::{Deserialize, Serialize};
use starling_machine::files;
use starling_protocol::roster::{Credential, InterimRoster};
use starling_protocol::{Hash, NodeId};
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Time within which a starting node takes its lock.
const LOCKS_WITHIN: Duration = Duration::from_secs(1);
/// Time within which a starting node answers; one that reads a large model may need longer.
const STARTS_WITHIN: Duration = Duration::from_secs(60);

/// The file of [`DataDir::mark_in_use`].
const LOCK: &str = "node.lock";
/// The file of [`DataDir::by_hand`].
const PAUSE: &str = "pause.json";
const DIALLED: &str = "connect.json";

/// The folder's layout.
#[derive(Debug, Clone)]
pub struct DataDir(PathBuf);

/// `node.json`: the running node writes it, and the command line reads it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Running {
    /// The node's process id.
    pub pid: u32,
    pub node: NodeId,
    /// `http://address:port`.
    pub http: String,
    /// Addresses at which peers dial the node.
    pub addresses: Vec<String>,
}

/// `mesh.json`: the node's mesh, and the nodes that it knows there.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MeshFile {
    pub network: Hash,
    /// Nodes to contact, from the ticket and from earlier runs.
    pub nodes: Vec<(NodeId, Vec<String>)>,
    /// Nodes whose word counts until a model's log says more. `None`, as in files of release 0.1.0: everybody's.
    #[serde(default)]
    pub trusted: Option<BTreeSet<NodeId>>,
    /// The invitation by which the node came.
    #[serde(default, with = "signed_text")]
    pub credential: Option<Credential>,
    /// The members, invitations and decisions, while the mesh has no model whose log keeps them.
    #[serde(default, with = "signed_text", skip_serializing_if = "Option::is_none")]
    pub interim: Option<InterimRoster>,
    /// Whether the mesh has a model.
    #[serde(default)]
    pub has_models: bool,
}

impl MeshFile {
    /// Whether `node`, whose file this is, came with a public ticket and has not been invited since.
    #[must_use]
    pub fn is_of_volunteer(&self, node: NodeId) -> bool {
        self.credential.is_none() && self.trusted.as_ref().is_some_and(|trusted| !trusted.contains(&node))
    }
}

/// A value as hexadecimal digits: its signatures cover bytes that JSON would not keep.
mod signed_text {
    use serde::{
        Deserialize, Deserializer, Serialize, Serializer,
        de::{DeserializeOwned, Error},
    };
    use starling_protocol::codec::{decode, encode};

    pub(super) fn serialize<T: Serialize, S: Serializer>(value: &Option<T>, s: S) -> Result<S::Ok, S::Error> {
        value.as_ref().map(|value| hex::encode(encode(value))).serialize(s)
    }

    pub(super) fn deserialize<'de, T: DeserializeOwned, D: Deserializer<'de>>(d: D) -> Result<Option<T>, D::Error> {
        let read = |text: String| {
            let bytes = hex::decode(text).map_err(D::Error::custom)?;
            decode("signed value", &bytes, bytes.len()).map_err(D::Error::custom)
        };
        Option::<String>::deserialize(d)?.map(read).transpose()
    }
}

impl DataDir {
    /// The folder asked for, or `~/.starling`.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn open(asked: Option<&Path>) -> anyhow::Result<Self> {
        let path = match asked {
            Some(p) => p.to_owned(),
            None => match std::env::home_dir() {
                Some(home) => home.join(".starling"),
                None => bail!("--data: expected a directory, and this user has no home directory for a default"),
            },
        };
        if !path.is_dir() {
            let parents = path.parent().map_or(Ok(()), std::fs::create_dir_all);
            let made = parents.and_then(|()| files::create_private_directory(&path));
            made.with_context(|| format!("cannot make {}", path.display()))?;
        }
        Ok(Self(path))
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The RocksDB folder.
    #[must_use]
    pub fn store(&self) -> PathBuf {
        self.0.join("store")
    }

    /// The RocksDB folder of the calls that applications have had recorded.
    #[must_use]
    pub fn recordings(&self) -> PathBuf {
        self.0.join("recordings")
    }

    /// The directory of vLLM's and PyTorch's environment and files.
    #[must_use]
    pub fn engine(&self) -> PathBuf {
        self.0.join("engine")
    }

    /// The admin token, made on first use; readable by the owner only.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn admin_token(&self) -> anyhow::Result<String> {
        let name = "admin.token";
        let path = self.0.join(name);
        match std::fs::read_to_string(&path) {
            // An empty token would admit callers that bring none.
            Ok(token) if !token.trim().is_empty() => return Ok(token.trim().to_owned()),
            Err(e) if e.kind() != ErrorKind::NotFound => {
                return Err(e).with_context(|| format!("cannot read {}", path.display()));
            }
            Ok(_) | Err(_) => {}
        }
        let token = format!("st-{}", hex::encode(rand::random::<[u8; 24]>()));
        self.write_whole(name, token.as_bytes())?;
        Ok(token)
    }

    /// The entry that the running node wrote.
    ///
    /// # Errors
    /// When no node runs on this folder.
    pub fn running(&self) -> anyhow::Result<Running> {
        let path = self.0.join("node.json");
        let text = std::fs::read_to_string(&path);
        if text.as_ref().is_err_and(|e| e.kind() == ErrorKind::PermissionDenied) {
            bail!("{} belongs to another user: run this command as that user, or with sudo", self.0.display());
        }
        let text = text.with_context(|| {
            format!(
                "no node runs on {} (start one with `starling node run` or `starling join`; `--data` names \
                another directory)",
                self.0.display()
            )
        })?;
        serde_json::from_str(&text).with_context(|| format!("{} is damaged", path.display()))
    }

    /// [`Self::running`], but waits for a node that is just starting, as on the line before in a script. Blocks the
    /// thread.
    ///
    /// # Errors
    /// When no node runs on this folder, nor starts.
    pub fn running_soon(&self) -> anyhow::Result<Running> {
        let begun = Instant::now();
        loop {
            let running = self.running();
            let patience = if self.is_in_use() { STARTS_WITHIN } else { LOCKS_WITHIN };
            if running.is_ok() || begun.elapsed() >= patience {
                return running;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Tells commands that a node is starting or running here, until the result is dropped. `None` where the file system
    /// has no locks; it is the store that keeps a second node out.
    #[must_use]
    pub fn mark_in_use(&self) -> Option<File> {
        let file = File::options().read(true).append(true).create(true).open(self.0.join(LOCK));
        file.ok().filter(|file| file.lock_shared().is_ok())
    }

    fn is_in_use(&self) -> bool {
        let file = File::options().write(true).open(self.0.join(LOCK));
        file.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Writes the node's address for the command line.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_running(&self, running: &Running) -> anyhow::Result<()> {
        self.write_json("node.json", running)
    }

    /// Removes the entry of a node that has ended.
    pub fn clear_running(&self) {
        let path = self.0.join("node.json");
        let _ = files::retrying(&path, || std::fs::remove_file(&path));
    }

    /// The mesh of earlier runs, if any.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn mesh(&self) -> anyhow::Result<Option<MeshFile>> {
        let path = self.0.join("mesh.json");
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                Ok(Some(serde_json::from_str(&text).with_context(|| format!("{} is damaged", path.display()))?))
            }
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Remembers the mesh.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_mesh(&self, mesh: &MeshFile) -> anyhow::Result<()> {
        self.write_json("mesh.json", mesh)
    }

    /// Addresses of the node's last run, as multiaddrs; empty if they are not known. A damaged file
    /// counts as missing: the node can start without it.
    #[must_use]
    pub fn listened(&self) -> Vec<String> {
        let path = self.0.join("listen.json");
        let Ok(text) = std::fs::read_to_string(&path) else { return Vec::new() };
        serde_json::from_str(&text).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "not read: this node listens on new ports");
            Vec::new()
        })
    }

    /// Remembers the addresses on which the node listens.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_listened(&self, addresses: &[String]) -> anyhow::Result<()> {
        self.write_json("listen.json", &addresses)
    }

    /// The multiaddrs of `starling node connect`, each with its node's id at the end.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn dialled(&self) -> anyhow::Result<Vec<String>> {
        let path = self.0.join(DIALLED);
        let Ok(text) = std::fs::read_to_string(&path) else { return Ok(Vec::new()) };
        serde_json::from_str(&text).with_context(|| format!("{}: expected a list of multiaddrs", path.display()))
    }

    /// Replaces [`Self::dialled`].
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_dialled(&self, addresses: &[String]) -> anyhow::Result<()> {
        self.write_json(DIALLED, &addresses)
    }

    /// What the operator said last about pauses, if it still counts.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn by_hand(&self) -> anyhow::Result<Option<PauseOverride>> {
        let path = self.0.join(PAUSE);
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                Ok(Some(serde_json::from_str(&text).with_context(|| format!("{} is damaged", path.display()))?))
            }
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Remembers what the operator says about pauses.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_by_hand(&self, message: Option<&PauseOverride>) -> anyhow::Result<()> {
        match message {
            Some(message) => self.write_json(PAUSE, message),
            None => match std::fs::remove_file(self.0.join(PAUSE)) {
                Err(e) if e.kind() != ErrorKind::NotFound => {
                    Err(e).with_context(|| format!("cannot remove {}", self.0.join(PAUSE).display()))
                }
                _ => Ok(()),
            },
        }
    }

    /// Writes a JSON file into the directory, atomically. Only this user can read it.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_json(&self, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
        self.write_whole(name, serde_json::to_string_pretty(value)?.as_bytes())
    }

    /// Writes the whole file or nothing: after a crash in the middle, or of the machine, the old file is there.
    fn write_whole(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
        // The temporary file has a fixed name, so that the next write replaces what a killed node left.
        let (tmp, path) = (self.0.join(format!("{name}.tmp")), self.0.join(name));
        let write = || {
            drop(std::fs::remove_file(&tmp));
            let mut file = files::retrying(&tmp, || files::create_private(&tmp))?;
            file.write_all(bytes)?;
            file.sync_all()?;
            drop(file);
            files::rename(&tmp, &path)
        };
        write().map_err(|e: std::io::Error| anyhow!("cannot write {}: {e}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn an_empty_token_is_made_anew_and_nobody_else_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(dir.path())).unwrap();
        let path = dir.path().join("admin.token");
        // A full disk or a power cut leaves such a file.
        std::fs::write(&path, "\n").unwrap();
        let token = data.admin_token().unwrap();
        assert!(token.len() > 32 && data.admin_token().unwrap() == token, "{token}");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1, "no other file stays");
    }
}
