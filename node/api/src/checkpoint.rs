//! A checkpoint on its way from the node to the caller's disk.
//!
//! It travels as a tar archive, because a path may mean another place to the node than to its caller: a service has a
//! `/tmp` of its own and no home directories, and a container has a file system of its own.

use anyhow::{Context, ensure};
use bytes::Bytes;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use starling_protocol::PolicyVersion;
use std::borrow::Cow;
use std::io::Read;
use std::path::Path;

/// The media type of the archive.
pub const MEDIA_TYPE: &str = "application/x-tar";
/// The response header with the version whose weights the archive has.
pub const VERSION_HEADER: &str = "starling-version";

/// A tar archive consists of blocks of this length, and ends with two empty ones.
const BLOCK_BYTES: usize = 512;

/// The files of a checkpoint.
#[derive(Clone, Debug)]
pub struct CheckpointFiles {
    pub version: PolicyVersion,
    /// Names and contents. The configuration comes last, so that no program takes a partial directory for a model.
    pub files: Vec<(String, Bytes)>,
}

impl JsonSchema for CheckpointFiles {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "CheckpointFiles".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let description = format!("The checkpoint's files. The header `{VERSION_HEADER}` has their version.");
        json_schema!({ "description": description, "contentMediaType": MEDIA_TYPE })
    }
}

impl CheckpointFiles {
    /// The pieces of the archive. They share the files' memory, which may be gigabytes.
    ///
    /// # Errors
    /// When a name does not fit into a tar header.
    pub fn into_archive(self) -> anyhow::Result<Vec<Bytes>> {
        let zeros = |len| Bytes::from(vec![0; len]);
        let mut pieces = Vec::new();
        for (name, content) in self.files {
            let mut header = tar::Header::new_gnu();
            header.set_path(&name).with_context(|| format!("the model's file {name:?}"))?;
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(crate::wall_clock().0 / 1000);
            header.set_cksum();
            let padding = zeros(content.len().next_multiple_of(BLOCK_BYTES) - content.len());
            pieces.extend([Bytes::copy_from_slice(header.as_bytes()), content, padding]);
        }
        pieces.push(zeros(2 * BLOCK_BYTES));
        Ok(pieces)
    }

    /// Writes the files into the directory `out`.
    ///
    /// # Errors
    /// With the path that cannot be written.
    pub fn save(&self, out: &Path) -> anyhow::Result<()> {
        self.files.iter().try_for_each(|(name, content)| write(out, name, content.len() as u64, &content[..]))
    }
}

/// Refuses a directory that has files: those of two checkpoints must not mix.
///
/// # Errors
/// When `out` is not empty.
pub fn check_empty(out: &Path) -> anyhow::Result<()> {
    ensure!(!std::fs::read_dir(out).is_ok_and(|mut files| files.next().is_some()), "{} is not empty", out.display());
    Ok(())
}

/// Writes the files of an archive into the directory `out`.
///
/// # Errors
/// When the archive breaks off, or with the path that cannot be written.
pub fn unpack(archive: impl Read, out: &Path) -> anyhow::Result<()> {
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry.context("cannot read the checkpoint from the node")?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        write(out, &name, entry.size(), entry)?;
    }
    Ok(())
}

/// Writes one file, which gets its name only once it is complete.
fn write(out: &Path, name: &str, len_bytes: u64, mut content: impl Read) -> anyhow::Result<()> {
    // Whoever created the model chose the names.
    ensure!(Path::new(name).file_name() == Some(name.as_ref()), "expected a plain file name, got {name:?}");
    let (path, partial) = (out.join(name), out.join(format!("{name}.partial")));
    let mut copy = || -> anyhow::Result<()> {
        std::fs::create_dir_all(out)?;
        let mut file = std::io::BufWriter::with_capacity(1 << 20, std::fs::File::create(&partial)?);
        let copied = std::io::copy(&mut content, &mut file)?;
        ensure!(copied == len_bytes, "expected {len_bytes} bytes, got {copied}");
        file.into_inner()?.sync_all()?;
        Ok(std::fs::rename(&partial, &path)?)
    };
    let remove = |_: &anyhow::Error| drop(std::fs::remove_file(&partial));
    copy().inspect_err(remove).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(files: &[(&str, usize)]) -> CheckpointFiles {
        let files = files.iter().map(|(name, len)| ((*name).to_owned(), vec![7; *len].into())).collect();
        CheckpointFiles { version: PolicyVersion(2), files }
    }

    #[test]
    fn files_of_any_length_arrive_whole() {
        let files = [("empty", 0), ("block", 512), ("model.safetensors", 70_001), ("config.json", 3)];
        let out = tempfile::tempdir().unwrap();
        unpack(&checkpoint(&files).into_archive().unwrap().concat()[..], out.path()).unwrap();
        for (name, len) in files {
            assert_eq!(std::fs::read(out.path().join(name)).unwrap(), vec![7; len], "{name}");
        }
        assert_eq!(std::fs::read_dir(out.path()).unwrap().count(), files.len());
    }

    #[test]
    fn an_archive_that_breaks_off_leaves_no_part_of_a_file() {
        let archive = checkpoint(&[("model.safetensors", 70_001), ("config.json", 3)]).into_archive().unwrap().concat();
        let out = tempfile::tempdir().unwrap();
        let error = format!("{:#}", unpack(&archive[..1512], out.path()).unwrap_err());
        assert!(error.ends_with("model.safetensors: expected 70001 bytes, got 1000"), "{error}");
        assert_eq!(std::fs::read_dir(out.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_name_stays_inside_the_directory() {
        let out = tempfile::tempdir().unwrap();
        for name in ["../beside", "below/file", "..", ""] {
            let error = checkpoint(&[(name, 1)]).save(&out.path().join("out")).unwrap_err();
            assert!(error.to_string().starts_with("expected a plain file name"), "{name}: {error}");
        }
    }
}
