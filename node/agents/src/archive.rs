//! A bundle's files as one archive: the same bytes for the same files, so that its hash is the bundle's name.
//!
//! A plain tar: names in order, no times, no owners. It is not compressed, as its hash would then depend on the
//! compressor's version.

use crate::secrets::{Secret, Secrets, is_data_directory};
use starling_machine::files::{is_executable, permissions, rename};
use starling_machine::{Os, names};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

/// Most bytes of a bundle's files together; the archive has a little more.
pub const FILES_LEN_BYTES_MAX: u64 = 48 << 20;
const FILES_MAX: usize = 10_000;
/// First bytes of a gzipped archive.
const GZIP: [u8; 2] = [0x1f, 0x8b];

/// One file of a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    pub bytes: Vec<u8>,
    /// Whether it is a program.
    pub executable: bool,
}

/// A bundle's files by their paths, with `/` between folders.
pub type Files = BTreeMap<String, File>;

/// What a folder or an archive gives a bundle. The paths of directories end with `/`.
#[derive(Debug, Default)]
pub struct Contents {
    /// The bundle's files.
    pub files: Files,
    /// The hidden files and caches that were left out.
    pub hidden: BTreeSet<String>,
    /// The secrets that were left out.
    pub secrets: BTreeMap<String, Secret>,
}

/// Why a file, folder or archive is not a bundle. Its author has to correct it.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    /// A key of `agent.toml` is wrong or missing.
    #[error("{file}: key `{key}`: {what}; {fix}")]
    Key {
        file: String,
        key: String,
        what: String,
        /// The value to write instead.
        fix: String,
    },
    /// `agent.toml` is not TOML.
    #[error("{file}: {reason}")]
    Toml {
        file: String,
        /// The parser's message.
        reason: String,
    },
    /// A file or folder cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// An entry that is neither a file nor a folder, or leads out of the bundle.
    #[error("{path}: {reason}")]
    Entry {
        path: String,
        /// The kind of the entry.
        reason: String,
    },
    /// The bundle is too large.
    #[error("{path}: with it the bundle has more than {max}; leave out what the agent does not need to run")]
    TooMuch {
        /// The file that exceeded the limit.
        path: String,
        max: String,
    },
    /// The bundle's own folder is a node's.
    #[error("expected the agent's own directory, got a node's data directory; move the agent's files out of it")]
    DataDirectory,
    /// Not a tar archive.
    #[error("expected a directory, a .tar or a .tar.gz: {0}")]
    NoArchive(io::Error),
}

/// Counts the bytes and files that are read, so that a bundle above the limits is refused early.
struct Reading<'a> {
    secrets: &'a Secrets,
    contents: Contents,
    len_bytes: u64,
}

impl<'a> Reading<'a> {
    fn new(secrets: &'a Secrets) -> Self {
        Self { secrets, contents: Contents::default(), len_bytes: 0 }
    }

    fn add(&mut self, path: String, from: impl Read, executable: bool) -> Result<(), BundleError> {
        if self.contents.files.len() + self.contents.secrets.len() >= FILES_MAX {
            return Err(BundleError::TooMuch { path, max: format!("{FILES_MAX} files") });
        }
        let mut bytes = Vec::new();
        let room = FILES_LEN_BYTES_MAX - self.len_bytes;
        let read = from.take(room + 1).read_to_end(&mut bytes);
        read.map_err(|source| BundleError::Io { path: path.clone().into(), source })?;
        if bytes.len() as u64 > room {
            return Err(BundleError::TooMuch { path, max: format!("{} MiB", FILES_LEN_BYTES_MAX >> 20) });
        }
        self.len_bytes += bytes.len() as u64;
        match self.secrets.find(&bytes) {
            Some(secret) => drop(self.contents.secrets.insert(path, secret)),
            None => drop(self.contents.files.insert(path, File { bytes, executable })),
        }
        Ok(())
    }

    fn add_folder(&mut self, folder: &Path, inside: &str) -> Result<(), BundleError> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| BundleError::Io { path, source }
        };
        for entry in fs::read_dir(folder).map_err(failed(folder))? {
            let entry = entry.map_err(failed(folder))?;
            let (path, name) = (entry.path(), entry.file_name());
            let Some(name) = name.to_str() else {
                return Err(BundleError::Entry { path: path.display().to_string(), reason: "not a UTF-8 name".into() });
            };
            let as_listed = || format!("{inside}{name}{}", if path.is_dir() { "/" } else { "" });
            if is_hidden(name) {
                self.contents.hidden.insert(as_listed());
                continue;
            }
            if is_data_folder(&path) {
                self.contents.secrets.insert(as_listed(), Secret::DataDirectory);
                continue;
            }
            // Links are followed: a link's target is a file of the bundle.
            let about = fs::metadata(&path).map_err(failed(&path))?;
            let inside = format!("{inside}{name}");
            if about.is_dir() && entry.file_type().map_err(failed(&path))?.is_symlink() {
                let reason = "a link to a directory; put the directory itself there".into();
                return Err(BundleError::Entry { path: path.display().to_string(), reason });
            } else if about.is_dir() {
                self.add_folder(&path, &format!("{inside}/"))?;
            } else if about.is_file() {
                let file = fs::File::open(&path).map_err(failed(&path))?;
                self.add(inside, file, is_executable(&path))?;
            } else {
                let reason = "neither a file nor a directory".into();
                return Err(BundleError::Entry { path: path.display().to_string(), reason });
            }
        }
        Ok(())
    }
}

/// Whether the name is that of a hidden file, such as a repository or a virtual environment, or of Python's cache.
fn is_hidden(name: &str) -> bool {
    name.starts_with('.') || name == "__pycache__"
}

fn is_data_folder(folder: &Path) -> bool {
    let is_secret = |name: &str| fs::read(folder.join(name)).is_ok_and(|it| Secrets::default().find(&it).is_some());
    is_data_directory(is_secret, |name| folder.join(name).exists())
}

/// Whether a bundle leaves out this entry of a folder, whatever is saved in it.
#[must_use]
pub fn is_left_out(entry: &Path) -> bool {
    entry.file_name().and_then(|name| name.to_str()).is_some_and(is_hidden) || is_data_folder(entry)
}

/// Reads a bundle's folder. Hidden files, `__pycache__`, data directories and files with `secrets` are left out.
///
/// # Errors
/// [`BundleError`] for the first file that cannot be part of a bundle.
pub fn read_folder(folder: &Path, secrets: &Secrets) -> Result<Contents, BundleError> {
    if is_data_folder(folder) {
        return Err(BundleError::DataDirectory);
    }
    let mut reading = Reading::new(secrets);
    reading.add_folder(folder, "")?;
    Ok(reading.contents)
}

/// Reads a tar archive, gzipped or not, and leaves out the same as [`read_folder`]. If it holds a single folder, the
/// files are read from that.
///
/// # Errors
/// [`BundleError`] when it is no archive, or has an entry that a bundle cannot have.
pub fn read_archive(bytes: &[u8], secrets: &Secrets) -> Result<Contents, BundleError> {
    let mut reading = Reading::new(secrets);
    let tar: Box<dyn Read + '_> =
        if bytes.starts_with(&GZIP) { Box::new(flate2::read::GzDecoder::new(bytes)) } else { Box::new(bytes) };
    let mut archive = tar::Archive::new(tar);
    for entry in archive.entries().map_err(BundleError::NoArchive)? {
        let entry = entry.map_err(BundleError::NoArchive)?;
        // A `Path` would be split differently on Windows.
        let shown = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let refused = |reason: &str| Err(BundleError::Entry { path: shown.clone(), reason: reason.into() });
        let names: Vec<_> = shown.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        if shown.starts_with('/') || names.contains(&"..") || str::from_utf8(&entry.path_bytes()).is_err() {
            return refused("it leads out of the archive, or is not UTF-8");
        }
        match entry.header().entry_type() {
            tar::EntryType::Directory | tar::EntryType::XGlobalHeader => continue,
            tar::EntryType::Regular | tar::EntryType::Continuous => {}
            _ => return refused("a bundle has files and directories only"),
        }
        if let Some(at) = names.iter().position(|name| is_hidden(name)) {
            let end = if at + 1 < names.len() { "/" } else { "" };
            if reading.contents.hidden.len() < FILES_MAX {
                reading.contents.hidden.insert(names[..=at].join("/") + end);
            }
            continue;
        }
        if names.is_empty() {
            continue;
        }
        let executable = entry.header().mode().is_ok_and(|mode| mode & 0o111 != 0);
        reading.add(names.join("/"), entry, executable)?;
    }
    let mut contents = without_data_directories(reading.contents)?;
    contents.files = without_top_folder(contents.files);
    Ok(contents)
}

/// An archive's entries come in any order, so its data directories are known only at its end.
fn without_data_directories(mut contents: Contents) -> Result<Contents, BundleError> {
    let folder_of = |path: &String| path[..path.rfind('/').map_or(0, |at| at + 1)].to_owned();
    for folder in contents.secrets.keys().map(folder_of).collect::<BTreeSet<_>>() {
        let Contents { files, secrets, .. } = &mut contents;
        let has = |name: &str| {
            let entry = format!("{folder}{name}");
            files.keys().chain(secrets.keys()).any(|path| Path::new(path).starts_with(&entry))
        };
        if is_data_directory(|name| secrets.contains_key(&format!("{folder}{name}")), has) {
            files.retain(|path, _| !path.starts_with(&folder));
            if files.is_empty() {
                return Err(BundleError::DataDirectory);
            }
            secrets.retain(|path, _| !path.starts_with(&folder));
            secrets.insert(folder, Secret::DataDirectory);
        }
    }
    Ok(contents)
}

fn without_top_folder(files: Files) -> Files {
    let top = files.keys().next().and_then(|first| Some(format!("{}/", first.split_once('/')?.0)));
    match top.filter(|top| files.keys().all(|path| path.starts_with(top))) {
        Some(top) => files.into_iter().map(|(path, file)| (path[top.len()..].to_owned(), file)).collect(),
        None => files,
    }
}

/// The archive of `files`.
///
/// # Errors
/// When a path does not fit into an archive.
pub fn pack(files: &Files) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, file) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(file.bytes.len() as u64);
        header.set_mode(if file.executable { 0o755 } else { 0o644 });
        header.set_mtime(0);
        archive.append_data(&mut header, path, &*file.bytes)?;
    }
    archive.into_inner()
}

/// Writes `files` into the new folder `to`, whole or not at all.
///
/// # Errors
/// [`BundleError::Io`], also for a name that is not safe on this system.
pub fn unpack(files: &Files, to: &Path) -> Result<(), BundleError> {
    let parent = to.parent().unwrap_or(Path::new("."));
    let write = || {
        names::check_paths(Os::CURRENT, files.keys().map(String::as_str))?;
        let part = tempfile::Builder::new().prefix(".part-").tempdir_in(parent)?;
        for (path, file) in files {
            let path = part.path().join(path);
            fs::create_dir_all(path.parent().unwrap_or(part.path()))?;
            fs::File::create_new(&path)?.write_all(&file.bytes)?;
            if let Some(permissions) = permissions(if file.executable { 0o755 } else { 0o644 }) {
                fs::set_permissions(&path, permissions)?;
            }
        }
        rename(part.path(), to)?;
        // The folder was renamed, so there is nothing to remove.
        let _moved = part.keep();
        Ok::<_, io::Error>(())
    };
    write().map_err(|source| BundleError::Io { path: to.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secrets::tests::{key, ticket};
    use std::os::unix::fs::PermissionsExt;

    fn read_folder(folder: &Path) -> Result<Files, BundleError> {
        super::read_folder(folder, &Secrets::default()).map(|contents| contents.files)
    }

    fn read_archive(bytes: &[u8]) -> Result<Files, BundleError> {
        super::read_archive(bytes, &Secrets::default()).map(|contents| contents.files)
    }

    fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = folder.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        folder
    }

    #[test]
    fn the_same_files_are_the_same_bytes_and_come_out_as_they_went_in() {
        let long = format!("{}/{}", "d".repeat(90), "f".repeat(90));
        let content = [("b/x.txt", "1"), ("a.py", "2"), (&long, "3"), (".git/config", "4"), ("__pycache__/a.pyc", "5")];
        let one = folder(&content);
        fs::set_permissions(one.path().join("a.py"), fs::Permissions::from_mode(0o700)).unwrap();
        let files = read_folder(one.path()).unwrap();
        assert_eq!(files.keys().collect::<Vec<_>>(), ["a.py", "b/x.txt", &long]);
        let packed = pack(&files).unwrap();
        assert_eq!(read_archive(&packed).unwrap(), files);
        let place = tempfile::tempdir().unwrap();
        let there = place.path().join("there");
        unpack(&files, &there).unwrap();
        assert_eq!(pack(&read_folder(&there).unwrap()).unwrap(), packed, "another folder, other times");
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1, "nothing is left beside it");
    }

    #[test]
    fn a_folder_and_its_archive_leave_out_the_same_secrets_and_name_them() {
        let (key, ticket) = (key(), ticket());
        let all = folder(&[
            ("agent.py", "1"),
            ("store/items.json", "2"),
            ("node2/notes", "3"),
            ("node/identity.key", &key),
            ("node/store/CURRENT", "4"),
            ("keys/identity.key", &key),
            ("invitation", &ticket),
            (".env", "5"),
            (".git/config", "6"),
        ]);
        let archive_of = |folder: &Path| {
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_dir_all(".", folder).unwrap();
            archive.into_inner().unwrap()
        };
        let secrets = Secrets::default();
        for read in [super::read_folder(all.path(), &secrets), super::read_archive(&archive_of(all.path()), &secrets)] {
            let Contents { files, hidden, secrets } = read.unwrap();
            assert_eq!(files.keys().collect::<Vec<_>>(), ["agent.py", "node2/notes", "store/items.json"]);
            assert_eq!(hidden.iter().collect::<Vec<_>>(), [".env", ".git/"]);
            let named = [
                ("invitation", Secret::Ticket),
                ("keys/identity.key", Secret::NodeKey),
                ("node/", Secret::DataDirectory),
            ];
            assert_eq!(secrets, named.map(|(path, secret)| (path.to_owned(), secret)).into());
        }
        let node = all.path().join("node");
        for read in [read_folder(&node), read_archive(&archive_of(&node))] {
            assert!(matches!(read, Err(BundleError::DataDirectory)), "{read:?}");
        }
    }

    #[test]
    fn an_archive_with_a_folder_around_everything_is_that_folder() {
        let made = |files: &[(&str, &str)]| {
            let files = files
                .iter()
                .map(|(path, text)| ((*path).to_owned(), File { bytes: text.as_bytes().to_vec(), executable: false }));
            files.collect::<Files>()
        };
        let plain = made(&[("a.py", "1"), ("b/c", "2")]);
        let wrapped = pack(&made(&[("top-1.0/a.py", "1"), ("top-1.0/b/c", "2")])).unwrap();
        assert_eq!(read_archive(&wrapped).unwrap(), plain);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&wrapped).unwrap();
        assert_eq!(read_archive(&gzip.finish().unwrap()).unwrap(), plain);
    }

    #[test]
    fn what_leads_out_of_a_bundle_or_is_no_archive_is_refused() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(1);
        header.as_old_mut().name[..4].copy_from_slice(b"../x");
        header.set_cksum();
        archive.append(&header, &b"1"[..]).unwrap();
        let error = read_archive(&archive.into_inner().unwrap()).unwrap_err().to_string();
        assert!(error.starts_with("../x: it leads out"), "{error}");
        let error = read_archive(&[7; 2000]).unwrap_err().to_string();
        assert!(error.starts_with("expected a directory, a .tar or a .tar.gz"), "{error}");
        let with_link = folder(&[("a", "1")]);
        std::os::unix::fs::symlink("/", with_link.path().join("root")).unwrap();
        assert!(read_folder(with_link.path()).unwrap_err().to_string().contains("a link to a directory"));
    }
}
