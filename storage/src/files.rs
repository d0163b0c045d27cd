//! Content-addressed files beside the database: weights, optimizer states and other large values. They are written once,
//! can be mapped, and give their space back as soon as they are deleted.
//!
//! A file has its hash as its name only once it is whole, checked and durable, and counts as stored only when the index
//! has its manifest. The index also has the place of each chunk, so that peers fetch chunks wherever they are kept.
//!
//! ```text
//! written here:  N.new ────────┐
//!                              ├─▶ hashed, synced ─▶ HASH ─▶ index ─▶ mapped, after its hash was checked (I10)
//! fetched:       HASH.partial ─┘
//! ```
//!
//! A file that is found corrupt is marked, and mended in place. Its intact chunks are still served, so that two replicas
//! with different faults can mend each other.

mod writer;

pub use writer::FilesWriter;

use crate::blobs;
use crate::error::StoreError;
use crate::named;
use crate::schema::{
    CORRUPT_FILE_PREFIX, FILE_PREFIX, PARTIAL_FILE_SUFFIX, corrupt_file_key, file_chunk_prefix, file_key, hash_at_end,
    prefix_end, successor,
};
use crate::store::{Batch, Durability, Family, FileOp, Store};
use starling_protocol::Hash;
use starling_protocol::codec::stored;
use starling_protocol::files::FileBytes;
use starling_protocol::ids::Hasher;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, FileList, Manifest, ManifestError};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Byte strings up to this length are kept in the database, where a write takes one sync and not three.
pub const SMALL_LEN_BYTES_MAX: u64 = 16 << 20;

/// A file in the store's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredFile {
    /// Hash of the file's content once it is whole.
    pub hash: Hash,
    /// Its present length.
    pub len_bytes: u64,
}

fn partial_name(file: Hash) -> String {
    format!("{file}{PARTIAL_FILE_SUFFIX}")
}

fn offset_of(chunk_index: usize) -> u64 {
    chunk_index as u64 * CHUNK_LEN_BYTES as u64
}

/// The manifest of the stored file with this hash.
///
/// # Errors
/// [`StoreError::Corrupt`] for a row that is none; else as [`Store::get`].
pub fn manifest_of(store: &dyn Store, file: Hash) -> Result<Option<Manifest>, StoreError> {
    let key = file_key(file);
    let decode = |row: Vec<u8>| stored::decode("manifest", &row, row.len());
    let found = store.get(Family::Meta, &key)?.map(decode).transpose();
    found.map_err(|e| StoreError::corrupt(Family::Meta, &key, e.to_string()))
}

/// Whether the byte string of `manifest` is stored as a file that is not known to be corrupt.
///
/// # Errors
/// As [`manifest_of`].
pub fn has_file(store: &dyn Store, manifest: &Manifest) -> Result<bool, StoreError> {
    Ok(manifest_of(store, manifest.hash)?.is_some_and(|stored| stored == *manifest)
        && !is_marked(store, manifest.hash)?)
}

/// The number of files that were found corrupt, and have been neither mended nor deleted.
///
/// # Errors
/// As [`Store::get`].
pub fn corrupt_count(store: &dyn Store) -> Result<usize, StoreError> {
    let end = prefix_end(CORRUPT_FILE_PREFIX);
    Ok(store.scan(Family::Meta, CORRUPT_FILE_PREFIX, end.as_deref(), usize::MAX)?.len())
}

fn is_marked(store: &dyn Store, file: Hash) -> Result<bool, StoreError> {
    Ok(store.get(Family::Meta, &corrupt_file_key(file))?.is_some())
}

fn mark_corrupt(store: &dyn Store, file: Hash) -> Result<(), StoreError> {
    tracing::error!(file = %file.short(), "a stored file is corrupt or missing, and is to be fetched again");
    let mut batch = Batch::new();
    batch.put(Family::Meta, corrupt_file_key(file), []);
    store.write(batch, Durability::Synced)
}

/// The list of the files of `manifest`; `None` if it is not here, or `manifest` describes no files.
///
/// # Errors
/// As [`blobs::read_manifest`].
pub fn list_of(store: &dyn Store, manifest: &Manifest) -> Result<Option<FileList>, StoreError> {
    let Some(list) = manifest.list() else { return Ok(None) };
    let bytes = blobs::read_manifest(store, &list)?;
    Ok(bytes.map(|bytes| FileList::decode(manifest, &bytes)).transpose()?)
}

/// The byte strings that make up `manifest`: itself, or its list and, if that is here and intact, the files in it.
///
/// # Errors
/// As [`Store::get`].
pub fn parts_of(store: &dyn Store, manifest: &Manifest) -> Result<Vec<Manifest>, StoreError> {
    let files = match list_of(store, manifest) {
        Ok(list) => list.unwrap_or_default().files,
        Err(StoreError::Corrupt { .. } | StoreError::Manifest(_)) => BTreeMap::new(),
        Err(error) => return Err(error),
    };
    Ok(std::iter::once(manifest.list().unwrap_or_else(|| manifest.clone())).chain(files.into_values()).collect())
}

/// Maps a stored file and checks its hash. `None` if it is not stored, or corrupt; it is marked then.
///
/// # Errors
/// As [`Store::map_file`] and [`Store::write`].
pub fn map_checked(store: &dyn Store, manifest: &Manifest) -> Result<Option<Arc<dyn FileBytes>>, StoreError> {
    if !has_file(store, manifest)? {
        return Ok(None);
    }
    let mapped = store.map_file(&manifest.hash.to_string())?;
    let intact = mapped.filter(|file| hash_of(&**file).is_ok_and(|hash| hash == manifest.hash));
    if intact.is_none() {
        mark_corrupt(store, manifest.hash)?;
    }
    Ok(intact)
}

/// Each check gives back the pages that were read, so that a file of any size takes little memory.
fn hash_of(file: &dyn FileBytes) -> std::io::Result<Hash> {
    let mut hasher = Hasher::default();
    for part in file.bytes().chunks(64 << 20) {
        hasher.update(part);
        file.check()?;
    }
    Ok(hasher.finish())
}

/// The files that have `chunk`, each with the chunk's offset.
fn places(store: &dyn Store, chunk: Hash) -> Result<Vec<(Hash, u64)>, StoreError> {
    let prefix = file_chunk_prefix(chunk);
    let rows = store.scan(Family::Meta, &prefix, prefix_end(&prefix).as_deref(), usize::MAX)?;
    let place = |(key, value): (Vec<u8>, Vec<u8>)| {
        let offset = value.as_slice().try_into().ok().map(u64::from_be_bytes);
        hash_at_end(&key).zip(offset).ok_or_else(|| StoreError::corrupt(Family::Meta, &key, "not a file and an offset"))
    };
    rows.into_iter().map(place).collect()
}

/// Whether a file that is not marked as corrupt has `chunk`, by the index.
pub(crate) fn has_chunk(store: &dyn Store, chunk: Hash) -> Result<bool, StoreError> {
    for (file, _) in places(store, chunk)? {
        if !is_marked(store, file)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn read_checked(store: &dyn Store, (file, offset): (Hash, u64), chunk: Hash) -> Result<Option<Vec<u8>>, StoreError> {
    Ok(store.read_file(&file.to_string(), offset, CHUNK_LEN_BYTES)?.filter(|bytes| Hash::of(bytes) == chunk))
}

/// A chunk of a stored file, whose hash was checked just now.
pub(crate) fn get_chunk(store: &dyn Store, chunk: Hash) -> Result<Option<Vec<u8>>, StoreError> {
    for (file, offset) in places(store, chunk)? {
        if let Some(bytes) = read_checked(store, (file, offset), chunk)? {
            return Ok(Some(bytes));
        }
        // The file may have been deleted between the two reads.
        if manifest_of(store, file)?.is_some() && !is_marked(store, file)? {
            return Err(StoreError::corrupt(
                Family::Blobs,
                &chunk.0,
                format!("file {file} has other bytes at {offset}"),
            ));
        }
    }
    Ok(None)
}

/// Marks the files in which `chunk` is corrupt, and returns their manifests.
///
/// # Errors
/// As [`Store::write`].
pub fn mark_files_with(store: &dyn Store, chunk: Hash) -> Result<Vec<Manifest>, StoreError> {
    let mut corrupt = Vec::new();
    for place in places(store, chunk)? {
        if read_checked(store, place, chunk)?.is_none()
            && let Some(manifest) = manifest_of(store, place.0)?
        {
            mark_corrupt(store, place.0)?;
            corrupt.push(manifest);
        }
    }
    Ok(corrupt)
}

/// Gives the file `from`, whose content `manifest` describes, its final name and adds it to the index.
fn publish(store: &dyn Store, from: &str, manifest: &Manifest) -> Result<(), StoreError> {
    store.change_file(FileOp::Rename { from, to: &manifest.hash.to_string() })?;
    let mut batch = Batch::new();
    named::forget(store, &mut batch, manifest.hash)?;
    batch.put(Family::Meta, file_key(manifest.hash), stored::encode(manifest));
    batch.delete(Family::Meta, corrupt_file_key(manifest.hash));
    for (i, chunk) in manifest.chunks.iter().enumerate() {
        let key = [file_chunk_prefix(*chunk).as_slice(), &manifest.hash.0].concat();
        batch.put(Family::Meta, key, offset_of(i).to_be_bytes());
    }
    store.write(batch, Durability::Synced)
}

/// Deletes a file, whole or partial.
///
/// # Errors
/// As [`Store::write`]; the call may be repeated.
pub fn delete(store: &dyn Store, file: Hash) -> Result<(), StoreError> {
    // The index goes first, and durably: it must never name a file that is gone.
    if let Some(manifest) = manifest_of(store, file)? {
        let mut batch = Batch::new();
        batch.delete(Family::Meta, file_key(file));
        batch.delete(Family::Meta, corrupt_file_key(file));
        for chunk in manifest.chunks {
            batch.delete(Family::Meta, [file_chunk_prefix(chunk).as_slice(), &file.0].concat());
        }
        store.write(batch, Durability::Synced)?;
    }
    store.change_file(FileOp::Remove(&file.to_string()))?;
    store.change_file(FileOp::Remove(&partial_name(file)))
}

/// The whole and the partial files in the store's directory.
///
/// # Errors
/// As [`Store::list_files`].
pub fn list(store: &dyn Store) -> Result<Vec<StoredFile>, StoreError> {
    let file = |(name, len_bytes): (String, u64)| {
        Some(StoredFile { hash: name.trim_end_matches(PARTIAL_FILE_SUFFIX).parse().ok()?, len_bytes })
    };
    Ok(store.list_files()?.into_iter().filter_map(file).collect())
}

/// The manifests of all files that the index names.
///
/// # Errors
/// As [`manifest_of`].
pub fn indexed(store: &dyn Store) -> Result<Vec<Manifest>, StoreError> {
    let (mut from, end, mut all) = (FILE_PREFIX.to_vec(), prefix_end(FILE_PREFIX), Vec::new());
    while let Some((key, _)) = store.scan(Family::Meta, &from, end.as_deref(), 1)?.pop() {
        all.extend(hash_at_end(&key).map(|file| manifest_of(store, file)).transpose()?.flatten());
        from = successor(&key);
    }
    Ok(all)
}

/// Bytes of all files, unfinished ones included.
///
/// # Errors
/// As [`Store::list_files`].
pub fn size_bytes(store: &dyn Store) -> Result<u64, StoreError> {
    Ok(store.list_files()?.iter().map(|(_, len_bytes)| len_bytes).sum())
}

/// A file that is put together from chunks in any order. If two exist for a hash, the one that ends later may fail.
#[derive(Debug)]
pub struct PartialFile {
    manifest: Manifest,
    name: String,
    /// The offsets of each chunk that was missing at the start.
    missing: BTreeMap<Hash, Vec<u64>>,
}

impl PartialFile {
    /// Goes on from what an earlier transfer left, or from a corrupt file, and copies the chunks that the store has elsewhere.
    ///
    /// # Errors
    /// [`StoreError::NoRoom`] before anything is written; else as [`Store::change_file`].
    pub fn resume(store: &dyn Store, manifest: &Manifest) -> Result<Self, StoreError> {
        manifest.check()?;
        let whole = manifest.hash.to_string();
        let is_in_place = match manifest_of(store, manifest.hash)? {
            Some(indexed) => indexed == *manifest,
            // A process that was killed between the rename and the index left the file under its final name.
            None => store.read_file(&whole, 0, 0)?.is_some(),
        };
        let name = if is_in_place { whole } else { partial_name(manifest.hash) };
        let mut missing: BTreeMap<Hash, Vec<u64>> = BTreeMap::new();
        // One that has grown beyond its length cannot be mended in place.
        if store.read_file(&name, manifest.len_bytes, 1)?.is_some_and(|beyond| !beyond.is_empty()) {
            store.change_file(FileOp::Remove(&name))?;
        }
        for (i, chunk) in manifest.chunks.iter().enumerate() {
            if store.read_file(&name, offset_of(i), CHUNK_LEN_BYTES)?.is_none_or(|bytes| Hash::of(&bytes) != *chunk) {
                missing.entry(*chunk).or_default().push(offset_of(i));
            }
        }
        let missing_bytes = offset_of(missing.values().map(Vec::len).sum());
        store.change_file(FileOp::Expect(missing_bytes.min(manifest.len_bytes)))?;
        let mut partial = Self { manifest: manifest.clone(), name, missing };
        for chunk in partial.missing() {
            match blobs::get_blob(store, chunk) {
                Ok(Some(bytes)) => {
                    partial.write(store, chunk, &bytes)?;
                    partial.missing.remove(&chunk);
                }
                Ok(None) | Err(StoreError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(partial)
    }

    /// The chunks that were missing at the start, each once, in the order of the file.
    #[must_use]
    pub fn missing(&self) -> Vec<Hash> {
        let mut chunks: Vec<_> = self.missing.iter().map(|(chunk, offsets)| (offsets.first(), *chunk)).collect();
        chunks.sort_unstable();
        chunks.into_iter().map(|(_, chunk)| chunk).collect()
    }

    /// Writes a missing chunk, whose hash the caller has checked, wherever the file has it.
    ///
    /// # Errors
    /// As [`Store::change_file`].
    pub fn write(&self, store: &dyn Store, chunk: Hash, bytes: &[u8]) -> Result<(), StoreError> {
        let mut offsets = self.missing.get(&chunk).into_iter().flatten();
        offsets.try_for_each(|&offset| store.change_file(FileOp::Write { name: &self.name, offset, bytes }))
    }

    /// A chunk that was written since the start, checked against its hash.
    ///
    /// # Errors
    /// As [`Store::read_file`].
    pub fn read(&self, store: &dyn Store, chunk: Hash) -> Result<Option<Vec<u8>>, StoreError> {
        let Some(offset) = self.missing.get(&chunk).and_then(|offsets| offsets.first()) else { return Ok(None) };
        Ok(store.read_file(&self.name, *offset, CHUNK_LEN_BYTES)?.filter(|bytes| Hash::of(bytes) == chunk))
    }

    /// Checks the whole against its manifest (I10) and makes it a stored file.
    ///
    /// # Errors
    /// [`StoreError::Manifest`] if the chunks do not add up to the manifest; they are deleted then.
    pub fn finish(&self, store: &dyn Store) -> Result<(), StoreError> {
        let Self { manifest, name, .. } = self;
        if manifest.chunks.is_empty() {
            store.change_file(FileOp::Write { name, offset: 0, bytes: &[] })?;
        }
        let mapped = store.map_file(name)?;
        let bytes = mapped.as_deref().map_or(&[][..], FileBytes::bytes);
        let (expected, got, len_bytes) = (manifest.hash, Hash::of(bytes), bytes.len());
        drop(mapped);
        let wrong = if got != expected {
            ManifestError::WrongHash { len_bytes, expected, got }
        } else if len_bytes as u64 != manifest.len_bytes {
            ManifestError::WrongLength { expected: manifest.len_bytes, got: len_bytes as u64 }
        } else {
            return publish(store, name, manifest);
        };
        store.change_file(FileOp::Remove(name))?;
        Err(wrong.into())
    }
}

#[cfg(test)]
mod tests;
