//! Finds the secret files in the folders that a sandbox shows.

use crate::interpreter::holds_packages;
use crate::secrets::{Secret, Secrets, is_data_directory};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// How much is read of every file.
const HEAD_LEN_BYTES: u64 = 4 << 10;
/// How much is read of a text, such as a script or a log.
const TEXT_LEN_BYTES_MAX: u64 = 1 << 20;
/// A folder with up to this many entries is searched again for every program that starts, since a ticket is often saved
/// after its node has started. A larger one, such as a data set, gets a millisecond of rest for each further entry.
const ENTRIES_WITHOUT_REST: u64 = 5_000;

/// Searches folders for secrets, and remembers which files it has read.
#[derive(Debug, Default)]
pub struct SecretFiles {
    secrets: Secrets,
    searches: Mutex<HashMap<PathBuf, Search>>,
}

/// The outcome for one folder.
#[derive(Debug, Default)]
struct Search {
    /// By paths without links.
    found: BTreeMap<PathBuf, Secret>,
    /// The files without a secret, with their size and time when they were read.
    harmless: HashMap<PathBuf, (u64, Option<SystemTime>)>,
    entries: u64,
    valid_until: Option<Instant>,
}

impl SecretFiles {
    /// Searches for `secrets`, data directories and `.env` files.
    #[must_use]
    pub fn new(secrets: Secrets) -> Self {
        Self { secrets, searches: Mutex::default() }
    }

    /// The secret files and directories in `folder`. Its path and theirs have no links.
    pub(crate) fn within(&self, folder: &Path) -> Vec<PathBuf> {
        let mut searches = self.searches.lock();
        let last = searches.entry(folder.to_owned()).or_default();
        if last.valid_until.is_none_or(|until| until <= Instant::now()) {
            let mut search = Search::default();
            self.search(folder, last, &mut search);
            let rest = Duration::from_millis(search.entries.saturating_sub(ENTRIES_WITHOUT_REST));
            search.valid_until = Some(Instant::now() + rest);
            for (path, why) in search.found.iter().filter(|(path, _)| !last.found.contains_key(*path)) {
                tracing::info!("the sandbox hides {}: {why}", path.display());
            }
            *last = search;
        }
        last.found.keys().cloned().collect()
    }

    fn search(&self, root: &Path, last: &Search, search: &mut Search) {
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            if is_data_directory(|name| self.read(&folder.join(name)).is_some(), |name| folder.join(name).exists()) {
                search.found.insert(folder, Secret::DataDirectory);
                continue;
            }
            for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
                search.entries += 1;
                let (path, Ok(about)) = (entry.path(), entry.metadata()) else { continue };
                if entry.file_name().to_str().is_some_and(is_env_file) && path.is_file() {
                    search.found.extend(path.canonicalize().map(|file| (file, Secret::EnvFile)));
                } else if about.is_dir() && !holds_packages(&path) {
                    folders.push(path);
                } else if about.is_file() {
                    // A link needs no look: its target is either searched where it lies, or not in the sandbox.
                    self.look_at(path, &about, last, search);
                }
            }
        }
    }

    fn look_at(&self, file: PathBuf, about: &Metadata, last: &Search, search: &mut Search) {
        let state = (about.len(), about.modified().ok());
        let is_unchanged = last.harmless.get(&file) == Some(&state);
        match if is_unchanged { None } else { self.read(&file) } {
            Some(secret) => drop(search.found.insert(file, secret)),
            None => drop(search.harmless.insert(file, state)),
        }
    }

    /// A file that the node cannot read is closed to its agents too.
    fn read(&self, file: &Path) -> Option<Secret> {
        let (file, mut content) = (File::open(file).ok()?, Vec::new());
        (&file).take(HEAD_LEN_BYTES).read_to_end(&mut content).ok()?;
        let is_text = str::from_utf8(&content).err().is_none_or(|error| error.error_len().is_none());
        if is_text {
            file.take(TEXT_LEN_BYTES_MAX).read_to_end(&mut content).ok()?;
        }
        self.secrets.find(&content)
    }
}

fn is_env_file(name: &str) -> bool {
    name == ".env" || name == ".envrc" || name.starts_with(".env.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secrets::tests::{key, ticket};

    #[test]
    fn secrets_are_found_also_when_they_are_saved_later() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), text).unwrap();
        };
        write("agent.py", "print(1)");
        write("invitation", "");
        write("identity.key", &key());
        write("a/node/identity.key", &key());
        write("a/node/store/CURRENT", "");
        write("a/.env.local", "KEY=1");
        write("a/nohup.out", &format!("{}{}", "a line of the log\n".repeat(1000), ticket()));
        write("settings", "KEY=2");
        std::os::unix::fs::symlink("settings", root.join(".env")).unwrap();
        write("b/.env/pyvenv.cfg", "");
        let files = SecretFiles::default();
        let paths = |names: &[&str]| names.iter().map(|name| root.join(name)).collect::<Vec<_>>();
        assert_eq!(files.within(&root), paths(&["a/.env.local", "a/node", "a/nohup.out", "identity.key", "settings"]));
        write("invitation", &ticket());
        fs::remove_dir_all(root.join("a")).unwrap();
        assert_eq!(files.within(&root), paths(&["identity.key", "invitation", "settings"]));
    }
}
