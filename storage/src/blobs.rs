//! Content-addressed chunks, which are written into the database and read from there or from [files]. Every read checks
//! the hash (I10).

use crate::error::StoreError;
use crate::files;
use crate::named;
use crate::schema::{hash_at_end, successor};
use crate::store::{Batch, Durability, Family, KeyValue, Store};
use starling_protocol::Hash;
use starling_protocol::manifest::{Content, Manifest, ManifestError};
use std::collections::BTreeSet;

/// Chunks in one write: 4 × 1 MiB bounds the memory of a write whatever the length of the file.
const CHUNKS_PER_WRITE: usize = 4;

/// Stores `bytes` under their hash. If they are there already, only their durability may change; a corrupt
/// copy is replaced.
///
/// # Errors
/// As [`Store::write`]; the blob may be put again.
pub fn put_blob(store: &dyn Store, bytes: &[u8], durability: Durability) -> Result<Hash, StoreError> {
    let hash = Hash::of(bytes);
    let mut batch = Batch::new();
    add_blob(store, &mut batch, hash, bytes)?;
    store.write(batch, durability)?;
    Ok(hash)
}

/// Stores blobs whose hashes the caller has just checked, in one write. Unlike [`put_blob`] it does not look whether
/// they are here already: for chunks that are known to be missing, which need not be read, compared and copied again.
///
/// # Errors
/// As [`Store::write`]; then none is stored.
pub fn put_new_blobs<B: AsRef<[u8]>>(
    store: &dyn Store,
    blobs: &[(Hash, B)],
    durability: Durability,
) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    for (hash, bytes) in blobs {
        let bytes = bytes.as_ref();
        batch.put(Family::BlobIndex, hash.0, (bytes.len() as u64).to_be_bytes());
        batch.put(Family::Blobs, hash.0, bytes);
    }
    store.write(batch, durability)
}

/// The blob, whose hash was checked just now.
///
/// # Errors
/// [`StoreError::Corrupt`] when the stored bytes have another hash; else as [`Store::get`].
pub fn get_blob(store: &dyn Store, hash: Hash) -> Result<Option<Vec<u8>>, StoreError> {
    get_checked(store, Family::Blobs, hash)?.map_or_else(|| files::get_chunk(store, hash), |bytes| Ok(Some(bytes)))
}

/// Whether a blob is here, by the index; does not read it.
///
/// # Errors
/// As [`Store::get`].
pub fn has_blob(store: &dyn Store, hash: Hash) -> Result<bool, StoreError> {
    Ok(is_in_database(store, hash)? || files::has_chunk(store, hash)?)
}

fn is_in_database(store: &dyn Store, hash: Hash) -> Result<bool, StoreError> {
    Ok(store.get(Family::BlobIndex, &hash.0)?.is_some())
}

/// Whether the database has the first chunk of a byte string.
///
/// # Errors
/// As [`Store::get`].
pub fn begins_in_database(store: &dyn Store, part: &Manifest) -> Result<bool, StoreError> {
    part.chunks.first().map_or(Ok(false), |chunk| is_in_database(store, *chunk))
}

/// The length of a blob that is in the database, by the index.
///
/// # Errors
/// As [`Store::get`].
pub fn len_in_database(store: &dyn Store, hash: Hash) -> Result<Option<u64>, StoreError> {
    Ok(store.get(Family::BlobIndex, &hash.0)?.and_then(|value| value.try_into().ok()).map(u64::from_be_bytes))
}

/// Hashes and lengths of the blobs in the database, by the index: ascending, at most `limit`, after `after`.
///
/// # Errors
/// [`StoreError::Corrupt`] for a row that is none; else as [`Store::get`].
pub fn list_blobs(store: &dyn Store, after: Option<Hash>, limit: usize) -> Result<Vec<(Hash, u64)>, StoreError> {
    let from = after.map_or_else(Vec::new, |h| successor(&h.0));
    let rows = store.scan(Family::BlobIndex, &from, None, limit)?;
    let row = |(key, value): KeyValue| {
        let hash = hash_at_end(&key).filter(|_| key.len() == 32);
        let len = value.as_slice().try_into().ok().map(u64::from_be_bytes);
        hash.zip(len).ok_or_else(|| StoreError::corrupt(Family::BlobIndex, &key, "not a hash and a length"))
    };
    rows.into_iter().map(row).collect()
}

/// Stores `bytes` as chunks. When this returns, all of them are durable, by one sync; before, any of them may
/// be there, which is harmless.
///
/// # Errors
/// As [`Store::write`]; some chunks may be stored, the call may be repeated.
pub fn put_manifest_bytes(store: &dyn Store, bytes: &[u8]) -> Result<Manifest, StoreError> {
    let manifest = Manifest::of(bytes);
    let mut todo = manifest.chunks.iter().zip(Manifest::chunks_of(bytes)).peekable();
    let mut batch = Batch::new();
    let mut in_batch = 0;
    while let Some((hash, chunk)) = todo.next() {
        in_batch += usize::from(add_blob(store, &mut batch, *hash, chunk)?);
        if in_batch == CHUNKS_PER_WRITE && todo.peek().is_some() {
            store.write(std::mem::take(&mut batch), Durability::Buffered)?;
            in_batch = 0;
        }
    }
    // A synced write makes the buffered ones before it durable too.
    store.write(batch, Durability::Synced)?;
    Ok(manifest)
}

/// The bytes that the manifest describes, checked chunk by chunk and as a whole (I10); `None` if a chunk is missing.
///
/// # Errors
/// [`StoreError::Corrupt`] for a chunk, [`StoreError::Manifest`] when the manifest contradicts itself; else as
/// [`Store::get`].
pub fn read_manifest(store: &dyn Store, manifest: &Manifest) -> Result<Option<Vec<u8>>, StoreError> {
    manifest.check()?;
    // No room is reserved ahead: a length that no chunks back must not allocate.
    let mut bytes = Vec::new();
    for hash in &manifest.chunks {
        let Some(chunk) = get_blob(store, *hash)? else {
            return Ok(None);
        };
        bytes.extend_from_slice(&chunk);
    }
    let got = Hash::of(&bytes);
    if got != manifest.hash {
        let (len_bytes, expected) = (bytes.len(), manifest.hash);
        return Err(ManifestError::WrongHash { len_bytes, expected, got }.into());
    }
    Ok(Some(bytes))
}

/// The chunks of `manifest` that are not here, each once and in order. Of files without their list, these are the
/// list's.
///
/// A chunk that only another value's file has counts as missing, since it goes when that file does.
///
/// # Errors
/// As [`Store::get`].
pub fn missing_chunks(store: &dyn Store, manifest: &Manifest) -> Result<Vec<Hash>, StoreError> {
    let mut seen = BTreeSet::new();
    let mut missing = Vec::new();
    for part in files::parts_of(store, manifest)? {
        if files::has_file(store, &part)? {
            continue;
        }
        for hash in part.chunks {
            if seen.insert(hash) && !is_in_database(store, hash)? {
                missing.push(hash);
            }
        }
    }
    Ok(missing)
}

/// Whether all that `manifest` describes is here. Adapted weights never are: their base and their adapters may be.
///
/// # Errors
/// As [`Store::get`].
pub fn is_held(store: &dyn Store, manifest: &Manifest) -> Result<bool, StoreError> {
    Ok(manifest.content != Content::Adapted && missing_chunks(store, manifest)?.is_empty())
}

/// Deletes blobs and their index rows. The caller knows that no manifest needs them: equal chunks are stored once.
///
/// # Errors
/// As [`Store::write`]; then none is deleted.
pub fn delete_blobs(store: &dyn Store, hashes: impl IntoIterator<Item = Hash>) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    for hash in hashes {
        batch.delete(Family::BlobIndex, hash.0);
        batch.delete(Family::Blobs, hash.0);
    }
    store.write(batch, Durability::Buffered)
}

/// Adds a blob and its index row; tells whether the blob was not here.
fn add_blob(store: &dyn Store, batch: &mut Batch, hash: Hash, bytes: &[u8]) -> Result<bool, StoreError> {
    named::forget(store, batch, hash)?;
    let new = put_if_new(store, batch, Family::Blobs, hash, bytes)?;
    if new || !is_in_database(store, hash)? {
        batch.put(Family::BlobIndex, hash.0, (bytes.len() as u64).to_be_bytes());
    }
    Ok(new)
}

/// Adds a put to `batch` unless the same bytes are stored; tells whether it did.
pub(crate) fn put_if_new(
    store: &dyn Store,
    batch: &mut Batch,
    family: Family,
    hash: Hash,
    bytes: &[u8],
) -> Result<bool, StoreError> {
    let same = match store.get(family, &hash.0) {
        Ok(stored) => stored.is_some_and(|s| s == bytes),
        Err(StoreError::Corrupt { .. }) => false,
        Err(e) => return Err(e),
    };
    if !same {
        batch.put(family, hash.0, bytes);
    }
    Ok(!same)
}

/// Reads a value stored under its hash and checks it.
pub(crate) fn get_checked(store: &dyn Store, family: Family, hash: Hash) -> Result<Option<Vec<u8>>, StoreError> {
    let Some(bytes) = store.get(family, &hash.0)? else {
        return Ok(None);
    };
    let got = Hash::of(&bytes);
    if got == hash {
        Ok(Some(bytes))
    } else {
        Err(StoreError::corrupt(family, &hash.0, format!("{} bytes with hash {got}", bytes.len())))
    }
}
