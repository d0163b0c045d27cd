//! Memory-mapped files whose shrinking is an error and not a crash.

use starling_machine::files::Mapping;
use starling_protocol::files::FileBytes;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

#[derive(Debug)]
pub(crate) struct MappedFile {
    map: Mapping,
    file: File,
    path: PathBuf,
    modified: SystemTime,
}

impl MappedFile {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let modified = file.metadata()?.modified()?;
        // SAFETY: the store never changes a file that it maps. If another program does, the bytes are still valid `u8`s
        // or become zeros, and `check` refuses whatever was made of them.
        let map = unsafe { Mapping::new(&file)? };
        Ok(Self { map, file, path: path.to_owned(), modified })
    }
}

impl FileBytes for MappedFile {
    fn bytes(&self) -> &[u8] {
        &self.map
    }

    fn path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn check(&self) -> io::Result<()> {
        // The reader is done.
        self.map.release_pages();
        let (now, path) = (self.file.metadata()?, self.path.display());
        let what = if now.len() != self.map.len() as u64 {
            format!("had {} bytes and now has {}", self.map.len(), now.len())
        } else if now.modified()? != self.modified {
            "was changed while it was in use".to_owned()
        } else if self.map.has_faulted() {
            "cannot be read from its disk".to_owned()
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("{path} {what}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn mapped(dir: &Path) -> (MappedFile, File) {
        let path = dir.join("weights");
        std::fs::write(&path, vec![7; 1 << 20]).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let mapped = MappedFile::open(&path).unwrap();
        mapped.check().unwrap();
        (mapped, file)
    }

    #[test]
    #[cfg(unix)] // Windows refuses to truncate a mapped file.
    fn a_file_that_shrinks_reads_as_zeros_and_fails_its_check() {
        let dir = tempfile::tempdir().unwrap();
        let (mapped, file) = mapped(dir.path());
        file.set_len(10).unwrap();
        assert_eq!(std::hint::black_box(mapped.bytes())[500_000], 0);
        assert!(mapped.check().unwrap_err().to_string().ends_with("weights had 1048576 bytes and now has 10"));
        // The mapping has lost its content even if the file seems as it was.
        file.set_len(1 << 20).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(mapped.check().unwrap_err().to_string().ends_with("cannot be read from its disk"));
    }

    #[test]
    fn a_file_that_changes_fails_its_check_and_a_deleted_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let (mapped, file) = mapped(dir.path());
        starling_machine::files::unlink(&dir.path().join("weights")).unwrap();
        mapped.check().unwrap();
        assert_eq!(mapped.bytes()[500_000], 7);
        (&file).write_all(&[8]).unwrap();
        assert!(mapped.check().unwrap_err().to_string().ends_with("was changed while it was in use"));
    }
}
