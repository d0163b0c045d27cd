//! Keeps the machine's other users out of the data directory.

use super::DataDir;
use anyhow::Context;
use starling_machine::files;
use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;

/// The directories that a node and the Python package make.
const DIRECTORIES: [&str; 8] =
    ["agentjet-code", "agents", "engine", "python-jobs", "python-scripts", "python-workers", "scratch", "store"];
/// Their files. Those of [`DataDir::write_json`] are private from the start, unless an older release wrote them.
const FILES: [&str; 20] = [
    "admin.token",
    "agentjet.json",
    "connect.json",
    "credit.json",
    "dashboard.json",
    "identity.key",
    "listen.json",
    "mesh.json",
    "node.json",
    "node.lock",
    "node.log",
    "node.previous.log",
    "notified.json",
    "pause.json",
    "python-node.lock",
    "python-scripts.lock",
    "retention.json",
    "roles.json",
    "service.json",
    "traffic.json",
];

impl DataDir {
    /// Makes the node's files private, and the directory too unless it holds other things, as a home directory does.
    ///
    /// # Errors
    /// When other users would keep their access.
    pub fn make_private(&self) -> anyhow::Result<()> {
        let mut entries = fs::read_dir(&self.0).with_context(|| format!("cannot read {}", self.0.display()))?;
        let is_nodes_alone = self.0 != std::env::temp_dir()
            && entries.all(|entry| entry.is_ok_and(|entry| is_nodes(&entry.file_name())));
        // Only its owner can change a directory, and the volume of a container may belong to root.
        let is_closed = is_nodes_alone && files::make_private(&self.0).is_ok() || !files::is_open_to_others(&self.0);
        // Engines hold no secrets, and an image shares them among all users.
        for name in DIRECTORIES.into_iter().chain(FILES).filter(|name| *name != "engine") {
            let path = self.0.join(name);
            match files::make_private(&path) {
                _ if is_closed => Ok(()),
                Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
                // Whoever makes it later would leave it open.
                Err(_) if DIRECTORIES.contains(&name) => files::create_private_directory(&path),
                _ => Ok(()),
            }
            .with_context(|| {
                format!(
                    "cannot keep other users out of {}; choose a --data directory that this user owns",
                    path.display()
                )
            })?;
        }
        Ok(())
    }
}

/// Temporary files have a longer name. `lost+found` is in the root of a disk.
fn is_nodes(name: &OsStr) -> bool {
    let is_known = |name: &str| {
        DIRECTORIES.contains(&name) || FILES.iter().any(|file| name.starts_with(file)) || name == "lost+found"
    };
    name.to_str().is_some_and(is_known)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    fn mode(path: impl AsRef<Path>) -> u32 {
        path.as_ref().metadata().unwrap().permissions().mode() & 0o777
    }

    /// A directory as release 0.6.0 left it, with these files.
    fn open_to_all(names: &[&str]) -> (tempfile::TempDir, DataDir) {
        let directory = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(directory.path())).unwrap();
        fs::create_dir(data.store()).unwrap();
        for name in names {
            fs::write(data.path().join(name), "{}").unwrap();
        }
        for name in names.iter().chain(&["store", "."]) {
            fs::set_permissions(data.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        (directory, data)
    }

    #[test]
    fn a_new_directory_and_one_of_an_older_release_have_mode_700() {
        let (directory, data) = open_to_all(&["mesh.json", "mesh.json.tmp", "node.log"]);
        data.make_private().unwrap();
        assert_eq!(mode(data.path()), 0o700);
        assert_eq!(mode(DataDir::open(Some(&directory.path().join("a/b"))).unwrap().path()), 0o700);
    }

    #[test]
    fn in_a_directory_with_other_things_only_the_nodes_own_become_private() {
        let (_directory, data) = open_to_all(&["mesh.json", "node.log", "thesis.tex"]);
        data.make_private().unwrap();
        data.write_json("node.json", &0).unwrap();
        let modes = |names: &[&str]| names.iter().map(|name| mode(data.path().join(name))).collect::<Vec<_>>();
        assert_eq!(modes(&[".", "thesis.tex"]), [0o755; 2]);
        assert_eq!(modes(&["store", "scratch", "agents", "mesh.json", "node.log"]), [0o700; 5]);
        assert_eq!(modes(&["node.json"]), [0o600]);
    }
}
