//! A checkpoint on its way from the node to the caller's disk.
//!
//! It travels as a tar archive, because a path may mean another place to the node than to its caller: a service has a
//! `/tmp` of its own and no home directories, and a container has a file system of its own.

use anyhow::{Context, ensure};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use starling_machine::files::rename;
use starling_protocol::PolicyVersion;
use starling_protocol::files::FileSink;
use std::borrow::Cow;
use std::fs::{DirEntry, File, TryLockError};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

/// The media type of the archive.
pub const MEDIA_TYPE: &str = "application/x-tar";
/// The response header with the version whose weights the archive has.
pub const VERSION_HEADER: &str = "starling-version";
/// The response header with that version's number in its job, if it has one.
pub const STEP_HEADER: &str = "starling-step";

/// The version that a checkpoint has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointVersion {
    /// Its number in the model's history.
    pub version: PolicyVersion,
    /// Its number in its job.
    pub step: Option<u64>,
}

/// A tar archive consists of blocks of this length, and ends with two empty ones.
const BLOCK_BYTES: u64 = 512;
/// The directory inside the output directory in which files stay until all of them are complete.
const PARTIAL: &str = ".starling-partial";
/// The file in [`PARTIAL`] that a running export has locked.
const LOCK: &str = ".lock";
/// The file in [`PARTIAL`] that lists the complete files while they are moved out, separated by zero bytes.
const MOVING: &str = ".moving";

/// Writes the files of a checkpoint. It blocks, for minutes with a large model.
pub type WriteFiles = Box<dyn FnOnce(&mut dyn FileSink) -> anyhow::Result<()> + Send>;

/// The files of a checkpoint, which are made while they are written.
pub struct CheckpointFiles {
    pub version: CheckpointVersion,
    /// The length of each file.
    pub lens_bytes: Vec<u64>,
    /// The configuration comes last, so that no program takes a partial directory for a model.
    pub write: WriteFiles,
}

impl std::fmt::Debug for CheckpointFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CheckpointFiles").field("version", &self.version).finish_non_exhaustive()
    }
}

impl JsonSchema for CheckpointFiles {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "CheckpointFiles".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let description = format!(
            "The checkpoint's files. The header `{VERSION_HEADER}` has their policy version, and `{STEP_HEADER}` its step."
        );
        json_schema!({ "description": description, "contentMediaType": MEDIA_TYPE })
    }
}

impl CheckpointFiles {
    /// Files that are small enough to be held in memory, in this order.
    #[must_use]
    pub fn small(version: CheckpointVersion, files: Vec<(String, Vec<u8>)>) -> Self {
        Self {
            version,
            lens_bytes: files.iter().map(|(_, content)| content.len() as u64).collect(),
            write: Box::new(move |sink| files.iter().try_for_each(|(name, content)| write_file(sink, name, content))),
        }
    }

    /// The length of what [`CheckpointFiles::write_archive`] writes.
    #[must_use]
    pub fn archive_len_bytes(&self) -> u64 {
        let entries = self.lens_bytes.iter().map(|len| BLOCK_BYTES + len.next_multiple_of(BLOCK_BYTES));
        entries.sum::<u64>() + 2 * BLOCK_BYTES
    }

    /// Writes the files as a tar archive.
    ///
    /// # Errors
    /// When a file cannot be made, its name does not fit into a tar header, or `out` fails. The archive then has no end.
    pub fn write_archive(self, out: impl Write + Send) -> anyhow::Result<()> {
        let mut archive = Archive { out, padding_bytes: 0 };
        (self.write)(&mut archive)?;
        archive.padding_bytes += 2 * BLOCK_BYTES;
        archive.pad()?;
        Ok(archive.out.flush()?)
    }

    /// Writes the files into the directory `out`.
    ///
    /// # Errors
    /// When a file cannot be made, or with the path that cannot be written.
    pub fn save(self, out: &Path) -> anyhow::Result<()> {
        let mut directory = CheckpointDirectory::begin(out)?;
        (self.write)(&mut directory).with_context(|| format!("cannot export to {}", out.display()))?;
        directory.finish()
    }
}

/// Writes a file that is in memory.
///
/// # Errors
/// With the file's name.
pub fn write_file(sink: &mut dyn FileSink, name: &str, content: &[u8]) -> anyhow::Result<()> {
    let written = sink.create(name, content.len() as u64).and_then(|file| file.write_all(content));
    written.with_context(|| format!("cannot write {name}"))
}

struct Archive<W> {
    out: W,
    /// The zeros that fill the last block of the current file.
    padding_bytes: u64,
}

impl<W: Write> Archive<W> {
    fn pad(&mut self) -> io::Result<()> {
        io::copy(&mut io::repeat(0).take(self.padding_bytes), &mut self.out).map(drop)
    }
}

impl<W: Write + Send> FileSink for Archive<W> {
    fn create(&mut self, name: &str, len_bytes: u64) -> io::Result<&mut dyn Write> {
        self.pad()?;
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(len_bytes);
        header.set_mode(0o644);
        header.set_mtime(crate::wall_clock().0 / 1000);
        header.set_cksum();
        self.out.write_all(header.as_bytes())?;
        self.padding_bytes = len_bytes.next_multiple_of(BLOCK_BYTES) - len_bytes;
        Ok(&mut self.out)
    }
}

/// Refuses a directory that has files: those of two checkpoints must not mix. What an interrupted export has left
/// does not count.
///
/// # Errors
/// When `out` is not empty.
pub fn check_empty(out: &Path) -> anyhow::Result<()> {
    let (mut entries, moved) = (std::fs::read_dir(out).into_iter().flatten().flatten(), moved_files(out));
    let is_left_over = |entry: DirEntry| entry.file_name() == PARTIAL || moved.contains(&entry.path());
    ensure!(entries.all(is_left_over), "{} is not empty", out.display());
    Ok(())
}

/// The files in `out` that belong to an export which was interrupted while it moved them there.
fn moved_files(out: &Path) -> Vec<PathBuf> {
    let names = std::fs::read_to_string(out.join(PARTIAL).join(MOVING)).unwrap_or_default();
    let entries = std::fs::read_dir(out).into_iter().flatten().flatten();
    entries.filter(|entry| names.split('\0').any(|name| entry.file_name() == name)).map(|entry| entry.path()).collect()
}

/// Writes the files of an archive into the directory `out`.
///
/// # Errors
/// When the archive breaks off, or with the path that cannot be written.
pub fn unpack(archive: impl Read, out: &Path) -> anyhow::Result<()> {
    let mut directory = CheckpointDirectory::begin(out)?;
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry.context("cannot read the checkpoint from the node")?;
        let (name, len_bytes) = (String::from_utf8_lossy(&entry.path_bytes()).into_owned(), entry.size());
        let mut copy = || -> anyhow::Result<()> {
            let copied = io::copy(&mut entry, directory.create(&name, len_bytes)?)?;
            ensure!(copied == len_bytes, "expected {len_bytes} bytes, got {copied}");
            Ok(())
        };
        copy().with_context(|| format!("cannot write {}", out.join(&name).display()))?;
    }
    directory.finish()
}

/// A directory that gets its files only once all of them are complete. Dropping it before that deletes them, and
/// after a crash the next export does.
#[derive(Debug)]
pub struct CheckpointDirectory {
    out: PathBuf,
    partial: PathBuf,
    /// Tells a running export from an interrupted one.
    lock: Option<File>,
    names: Vec<String>,
    file: Option<BufWriter<File>>,
}

impl CheckpointDirectory {
    /// Creates `out` if it does not exist.
    ///
    /// # Errors
    /// When `out` cannot be written, or another export is writing to it.
    pub fn begin(out: &Path) -> anyhow::Result<Self> {
        let partial = out.join(PARTIAL);
        let begin = || -> anyhow::Result<File> {
            std::fs::create_dir_all(&partial)?;
            let lock = File::options().write(true).create(true).truncate(false).open(partial.join(LOCK))?;
            // Some network file systems have no locks, and are written to all the same.
            ensure!(!matches!(lock.try_lock(), Err(TryLockError::WouldBlock)), "another export is writing to it");
            moved_files(out).iter().try_for_each(std::fs::remove_file)?;
            let mut left = std::fs::read_dir(&partial)?.flatten().filter(|left| left.file_name() != LOCK);
            left.try_for_each(|left| std::fs::remove_file(left.path()))?;
            Ok(lock)
        };
        let lock = begin().with_context(|| format!("cannot write {}", out.display()))?;
        Ok(Self { out: out.to_owned(), partial, lock: Some(lock), names: Vec::new(), file: None })
    }

    /// Moves the files to their places, in the order in which they were written.
    ///
    /// # Errors
    /// With the directory that cannot be written.
    pub fn finish(mut self) -> anyhow::Result<()> {
        let moved = self.move_files().and_then(|()| std::fs::remove_file(self.partial.join(MOVING)));
        moved.with_context(|| format!("cannot write {}", self.out.display()))
    }

    fn move_files(&mut self) -> io::Result<()> {
        self.end_file()?;
        File::create_new(self.partial.join(MOVING))?.write_all(self.names.join("\0").as_bytes())?;
        self.names.iter().try_for_each(|name| rename(&self.partial.join(name), &self.out.join(name)))
    }

    fn end_file(&mut self) -> io::Result<()> {
        self.file.take().map_or(Ok(()), |file| file.into_inner()?.sync_all())
    }
}

impl FileSink for CheckpointDirectory {
    fn create(&mut self, name: &str, _len_bytes: u64) -> io::Result<&mut dyn Write> {
        // Whoever created the model chose the names.
        starling_machine::names::check_name(name)?;
        if name == MOVING {
            return Err(io::Error::other(format!("expected a plain file name, got {name:?}")));
        }
        self.end_file()?;
        let file = File::create_new(self.partial.join(name))?;
        self.names.push(name.to_owned());
        Ok(self.file.insert(BufWriter::with_capacity(1 << 20, file)))
    }
}

impl Drop for CheckpointDirectory {
    fn drop(&mut self) {
        drop(moved_files(&self.out).iter().try_for_each(std::fs::remove_file));
        drop(std::fs::remove_dir_all(&self.partial));
        // Windows may keep deleted files, and so their directory, until they are closed.
        drop((self.file.take(), self.lock.take()));
        drop(std::fs::remove_dir(&self.partial));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(files: &[(&str, usize)]) -> CheckpointFiles {
        let files = files.iter().map(|(name, len)| ((*name).to_owned(), vec![7; *len])).collect();
        CheckpointFiles::small(CheckpointVersion { version: PolicyVersion(2), step: None }, files)
    }

    fn archive(files: &[(&str, usize)]) -> Vec<u8> {
        let mut archive = Vec::new();
        checkpoint(files).write_archive(&mut archive).unwrap();
        assert_eq!(archive.len() as u64, checkpoint(files).archive_len_bytes());
        archive
    }

    #[test]
    fn files_of_any_length_arrive_whole() {
        let files = [("empty", 0), ("block", 512), ("model.safetensors", 70_001), ("config.json", 3)];
        let out = tempfile::tempdir().unwrap();
        unpack(&archive(&files)[..], out.path()).unwrap();
        for (name, len) in files {
            assert_eq!(std::fs::read(out.path().join(name)).unwrap(), vec![7; len], "{name}");
        }
        assert_eq!(std::fs::read_dir(out.path()).unwrap().count(), files.len());
    }

    #[test]
    fn an_archive_that_breaks_off_leaves_no_file() {
        let archive = archive(&[("tokenizer.json", 3), ("model.safetensors", 70_001), ("config.json", 3)]);
        let out = tempfile::tempdir().unwrap();
        let error = format!("{:#}", unpack(&archive[..2536], out.path()).unwrap_err());
        assert!(error.ends_with("model.safetensors: expected 70001 bytes, got 1000"), "{error}");
        assert_eq!(std::fs::read_dir(out.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_export_that_was_killed_does_not_block_the_next_one_and_a_running_one_does() {
        let out = tempfile::tempdir().unwrap();
        std::fs::create_dir(out.path().join(PARTIAL)).unwrap();
        for name in ["model-00001-of-00002.safetensors", "config.json"] {
            std::fs::write(out.path().join(PARTIAL).join(name), "half").unwrap();
        }
        check_empty(out.path()).unwrap();
        let mut running = CheckpointDirectory::begin(out.path()).unwrap();
        write_file(&mut running, "config.json", b"{}").unwrap();
        let error = checkpoint(&[("config.json", 1)]).save(out.path()).unwrap_err();
        assert!(format!("{error:#}").ends_with("another export is writing to it"), "{error:#}");
        running.finish().unwrap();
        assert_eq!(std::fs::read(out.path().join("config.json")).unwrap(), b"{}");
        assert_eq!(std::fs::read_dir(out.path()).unwrap().count(), 1);
        assert!(check_empty(out.path()).is_err());
    }

    #[test]
    fn an_export_that_was_killed_between_two_renames_is_replaced_whole() {
        let out = tempfile::tempdir().unwrap();
        let mut killed = CheckpointDirectory::begin(out.path()).unwrap();
        write_file(&mut killed, "model-00001-of-00002.safetensors", b"old").unwrap();
        killed.names.push("config.json".into());
        killed.move_files().unwrap_err();
        // A kill releases the lock, and runs no destructor.
        killed.lock.as_ref().unwrap().unlock().unwrap();
        std::mem::forget(killed);
        check_empty(out.path()).unwrap();
        std::fs::write(out.path().join("notes.txt"), "the user's").unwrap();
        assert!(check_empty(out.path()).is_err());
        checkpoint(&[("config.json", 1)]).save(out.path()).unwrap();
        let mut names: Vec<_> = std::fs::read_dir(out.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["config.json", "notes.txt"]);
    }

    #[test]
    fn a_name_stays_inside_the_directory() {
        let out = tempfile::tempdir().unwrap();
        for name in ["../beside", "below/file", "..", "", MOVING] {
            let error = checkpoint(&[(name, 1)]).save(&out.path().join("out")).unwrap_err();
            assert!(error.root_cause().to_string().starts_with("expected a plain file name"), "{name}: {error:#}");
        }
    }
}
