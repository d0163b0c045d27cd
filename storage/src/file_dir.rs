//! The directory in which a [`RocksStore`](crate::RocksStore) keeps its files.

use crate::error::StoreError;
use crate::mapped::MappedFile;
use crate::schema::NEW_FILE_SUFFIX;
use starling_machine::files::{self, UNLINKED_SUFFIX, retrying};
use starling_protocol::files::FileBytes;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct FileDir(PathBuf);

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

impl FileDir {
    pub(crate) fn of_store(store: &Path) -> Self {
        Self(store.join("files"))
    }

    fn with<T>(
        &self,
        operation: &'static str,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<T, StoreError> {
        let path = self.0.join(name);
        work(&path).map_err(|source| StoreError::Io { operation, path, source })
    }

    /// Creates the directory, and deletes what a killed process had not finished writing.
    pub(crate) fn prepare(&self) -> Result<(), StoreError> {
        self.with("create", "", |dir| fs::create_dir_all(dir))?;
        let unfinished = self.list_where(|name| name.ends_with(NEW_FILE_SUFFIX) || name.ends_with(UNLINKED_SUFFIX))?;
        unfinished.into_iter().try_for_each(|(name, _)| self.remove(&name))
    }

    pub(crate) fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StoreError> {
        self.with("write", name, |path| {
            let mut file = retrying(path, || File::options().write(true).create(true).truncate(false).open(path))?;
            file.seek(SeekFrom::Start(offset))?;
            file.write_all(bytes)?;
            files::start_writeback(&file, offset, bytes.len());
            Ok(())
        })
    }

    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<(), StoreError> {
        self.with("rename", from, |path| files::publish(path, &self.0.join(to)))
    }

    pub(crate) fn remove(&self, name: &str) -> Result<(), StoreError> {
        self.with("delete", name, |path| if_found(files::unlink(path)).map(drop))
    }

    pub(crate) fn read(&self, name: &str, offset: u64, len: usize) -> Result<Option<Vec<u8>>, StoreError> {
        self.with("read", name, |path| {
            let Some(mut file) = if_found(retrying(path, || File::open(path)))? else { return Ok(None) };
            file.seek(SeekFrom::Start(offset))?;
            let mut bytes = Vec::with_capacity(len);
            file.take(len as u64).read_to_end(&mut bytes)?;
            Ok(Some(bytes))
        })
    }

    pub(crate) fn map(&self, name: &str) -> Result<Option<Arc<dyn FileBytes>>, StoreError> {
        let mapped = self.with("map", name, |path| if_found(retrying(path, || MappedFile::open(path))))?;
        Ok(mapped.map(|file| Arc::new(file) as Arc<dyn FileBytes>))
    }

    pub(crate) fn list(&self) -> Result<Vec<(String, u64)>, StoreError> {
        self.list_where(|name| !name.ends_with(UNLINKED_SUFFIX))
    }

    fn list_where(&self, is_wanted: fn(&str) -> bool) -> Result<Vec<(String, u64)>, StoreError> {
        self.with("list", "", |dir| {
            let mut files = Vec::new();
            // The store of a former release has no such directory, and may be open for reading only.
            for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
                let entry = entry?;
                let found = if_found(entry.metadata())?.filter(fs::Metadata::is_file);
                files.extend(
                    entry
                        .file_name()
                        .into_string()
                        .ok()
                        .filter(|name| is_wanted(name))
                        .zip(found.map(|found| found.len())),
                );
            }
            files.sort_unstable();
            Ok(files)
        })
    }
}
