//! The GGUF files that a server writes for its own worker, so that no peer's file reaches llama.cpp's parser.

use crate::LlamaError;
use parking_lot::{Mutex, MutexGuard};
use starling_checkpoint::gguf_export::GgufFile;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory, for as long as one sampler writes and loads its files. A worker needs no file once it has loaded it.
/// The last base stays, so that a restart or a pause does not write gigabytes again.
pub(crate) struct GgufCache {
    directory: PathBuf,
    _alone: MutexGuard<'static, ()>,
}

impl GgufCache {
    pub(crate) fn lock(engine_directory: &Path) -> Self {
        static LOCK: Mutex<()> = Mutex::new(());
        Self { directory: engine_directory.join("gguf"), _alone: LOCK.lock() }
    }

    /// The file of the base that `key` stands for.
    pub(crate) fn base(&self, key: &str, content: &GgufFile) -> Result<PathBuf, LlamaError> {
        let path = self.directory.join(format!("{key}.gguf"));
        let checksum = path.with_extension("blake3");
        // I10: a file that was cut short or damaged on the disk is written again.
        if fs::read(&checksum).is_ok_and(|expected| hash_of(&path).is_ok_and(|found| found == expected[..])) {
            return Ok(path);
        }
        drop(fs::remove_dir_all(&self.directory));
        fs::create_dir_all(&self.directory)?;
        let mut partial = tempfile::NamedTempFile::new_in(&self.directory)?;
        content.write(&mut partial)?;
        let partial = partial.into_temp_path().keep().map_err(|failed| failed.error)?;
        starling_machine::files::rename(&partial, &path)?;
        fs::write(checksum, hash_of(&path)?.as_bytes())?;
        Ok(path)
    }

    /// The file is deleted with the result, as a rule before the system has written it to the disk.
    pub(crate) fn adapters(&self, content: &GgufFile) -> Result<tempfile::TempPath, LlamaError> {
        fs::create_dir_all(&self.directory)?;
        let mut file = tempfile::NamedTempFile::new_in(&self.directory)?;
        content.write(&mut file)?;
        Ok(file.into_temp_path())
    }
}

fn hash_of(file: &Path) -> std::io::Result<blake3::Hash> {
    Ok(blake3::Hasher::new().update_reader(fs::File::open(file)?)?.finalize())
}
