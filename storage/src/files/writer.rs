//! Files that are made on this node, hashed while they are written.

use super::{offset_of, publish};
use crate::blobs;
use crate::error::StoreError;
use crate::schema::NEW_FILE_SUFFIX;
use crate::store::{FileOp, SharedStore};
use starling_protocol::Hash;
use starling_protocol::files::FileSink;
use starling_protocol::ids::Hasher;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Content, FileList, Manifest};
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

/// Numbers the unfinished files of this process.
static NEXT_FILE: AtomicU64 = AtomicU64::new(0);

/// Writes files into a store with one chunk in memory. None is stored before [`FilesWriter::finish`], and dropping the
/// writer deletes them.
#[derive(Debug)]
pub struct FilesWriter {
    store: SharedStore,
    files: Vec<NewFile>,
    /// The end of the last file, which is not written yet.
    chunk: Vec<u8>,
}

#[derive(Debug)]
struct NewFile {
    name: String,
    /// Its name in the store until it is whole.
    temporary: String,
    whole: Hasher,
    chunks: Vec<Hash>,
    len_bytes: u64,
}

impl FilesWriter {
    /// A writer without a file yet.
    #[must_use]
    pub fn new(store: SharedStore) -> Self {
        Self { store, files: Vec::new(), chunk: Vec::new() }
    }

    /// Ends the file before and begins one of about `len_bytes`.
    ///
    /// # Errors
    /// As [`Store::change_file`](crate::Store::change_file).
    pub fn begin(&mut self, name: &str, len_bytes: u64) -> Result<(), StoreError> {
        self.write_chunk()?;
        self.store.change_file(FileOp::Expect(len_bytes))?;
        let temporary = format!("{}{NEW_FILE_SUFFIX}", NEXT_FILE.fetch_add(1, Ordering::Relaxed));
        self.store.change_file(FileOp::Write { name: &temporary, offset: 0, bytes: &[] })?;
        let (whole, chunks) = Default::default();
        self.files.push(NewFile { name: name.to_owned(), temporary, whole, chunks, len_bytes: 0 });
        Ok(())
    }

    /// Appends to the file that was begun last.
    ///
    /// # Errors
    /// As [`Store::change_file`](crate::Store::change_file).
    pub fn append(&mut self, mut bytes: &[u8]) -> Result<(), StoreError> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK_LEN_BYTES - self.chunk.len()));
            self.chunk.extend_from_slice(now);
            if self.chunk.len() == CHUNK_LEN_BYTES {
                self.write_chunk()?;
            }
            bytes = later;
        }
        Ok(())
    }

    fn write_chunk(&mut self) -> Result<(), StoreError> {
        if let Some(file) = self.files.last_mut().filter(|_| !self.chunk.is_empty()) {
            let (name, offset, bytes) = (&file.temporary, offset_of(file.chunks.len()), &self.chunk);
            let mut whole = file.whole.clone();
            let mut hash = || {
                whole.update(bytes);
                Hash::of(bytes)
            };
            let write = || self.store.change_file(FileOp::Write { name, offset, bytes });
            // Hashing takes as long as writing, but a thread pays off only for a whole chunk.
            let chunk = match bytes.len() {
                CHUNK_LEN_BYTES => std::thread::scope(|scope| {
                    let hashing = scope.spawn(hash);
                    write().map(|()| hashing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                }),
                _ => write().map(|()| hash()),
            }?;
            file.whole = whole;
            file.chunks.push(chunk);
            file.len_bytes += bytes.len() as u64;
        }
        self.chunk.clear();
        Ok(())
    }

    /// Stores the files durably, without a list of them.
    ///
    /// # Errors
    /// As [`Store::change_file`](crate::Store::change_file); files that are stored by then are orphans.
    pub fn finish_unlisted(mut self) -> Result<FileList, StoreError> {
        self.write_chunk()?;
        let mut list = FileList::default();
        for NewFile { name, temporary, whole, chunks, len_bytes } in &self.files {
            let (len_bytes, chunks) = (*len_bytes, chunks.clone());
            let manifest = Manifest { len_bytes, hash: whole.finish(), chunks, content: Content::Bytes };
            // A file with the same hash is replaced: it may have become corrupt.
            publish(&self.store, temporary, &manifest)?;
            list.files.insert(name.clone(), manifest);
        }
        Ok(list)
    }

    /// Stores the files and their list durably, and returns the manifest of them all.
    ///
    /// # Errors
    /// As [`FilesWriter::finish_unlisted`].
    pub fn finish(self) -> Result<Manifest, StoreError> {
        self.finish_beside(FileList::default())
    }

    /// [`FilesWriter::finish`] with a list that also has the `stored` files, unless a new one has the same name.
    ///
    /// # Errors
    /// As [`FilesWriter::finish`].
    pub fn finish_beside(self, mut stored: FileList) -> Result<Manifest, StoreError> {
        let store = self.store.clone();
        stored.files.extend(self.finish_unlisted()?.files);
        let (list, manifest) = stored.encode();
        blobs::put_manifest_bytes(&store, &list)?;
        Ok(manifest)
    }
}

impl Drop for FilesWriter {
    fn drop(&mut self) {
        for file in &self.files {
            // The next start of the store deletes what is left.
            let _left = self.store.change_file(FileOp::Remove(&file.temporary));
        }
    }
}

impl Write for FilesWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl FileSink for FilesWriter {
    fn create(&mut self, name: &str, len_bytes: u64) -> io::Result<&mut dyn Write> {
        self.begin(name, len_bytes).map_err(io::Error::other)?;
        Ok(self)
    }
}
