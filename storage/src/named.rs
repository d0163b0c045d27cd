//! The files and chunks that models' states have named. Once those states name one no more, the collector knows that it
//! is no upload whose log entry is still to come, also after a restart.
//!
//! Storing a value again removes its note, since it is such an upload then.

use crate::error::StoreError;
use crate::schema::{hash_at_end, successor};
use crate::store::{Batch, Durability, Family, Store};
use crate::{blobs, files};
use starling_protocol::codec::stored;
use starling_protocol::manifest::Manifest;
use starling_protocol::{Hash, ModelName};
use std::collections::BTreeMap;

const PREFIX: &[u8] = b"named/";
/// End of the prefix's range: `0` is the character after the slash.
const END: &[u8] = b"named0";
const PAGE: usize = 1024;

/// Files and chunks, each with the models that have named it, ascending.
pub type Notes = BTreeMap<Hash, Vec<ModelName>>;

fn key(hash: Hash) -> Vec<u8> {
    [PREFIX, &hash.0].concat()
}

/// The hashes under which a byte string is noted: its own, and its chunks' if they are in the database. A large file that
/// only other nodes hold would otherwise take a note for each of its chunks.
///
/// # Errors
/// As [`Store::get`].
pub fn hashes_of(store: &dyn Store, part: &Manifest) -> Result<Vec<Hash>, StoreError> {
    let chunks = if blobs::begins_in_database(store, part)? { &part.chunks[..] } else { &[] };
    Ok([chunks, &[part.hash]].concat())
}

/// Notes that `model` has named `manifests`.
///
/// # Errors
/// As [`Store::write`] and [`all`].
pub fn add(store: &dyn Store, model: &ModelName, manifests: &[Manifest]) -> Result<(), StoreError> {
    let mut notes = Notes::new();
    for manifest in manifests {
        for part in files::parts_of(store, manifest)? {
            for hash in hashes_of(store, &part)? {
                let noted = store.get(Family::Meta, &key(hash))?.map(|value| decode(&key(hash), &value)).transpose()?;
                let mut models = noted.map(|(_, models)| models).unwrap_or_default();
                if let Err(place) = models.binary_search(model) {
                    models.insert(place, model.clone());
                    notes.insert(hash, models);
                }
            }
        }
    }
    write(store, &notes)
}

fn decode(key: &[u8], value: &[u8]) -> Result<(Hash, Vec<ModelName>), StoreError> {
    let note = hash_at_end(key).zip(stored::decode("models", value, value.len()).ok());
    note.ok_or_else(|| StoreError::corrupt(Family::Meta, key, "not a hash and models"))
}

/// Replaces the notes on these values. One without models is removed.
///
/// # Errors
/// As [`Store::write`].
pub fn write(store: &dyn Store, notes: &Notes) -> Result<(), StoreError> {
    let mut batch = Batch::new();
    for (hash, models) in notes {
        if models.is_empty() {
            batch.delete(Family::Meta, key(*hash));
        } else {
            batch.put(Family::Meta, key(*hash), stored::encode(models));
        }
    }
    store.write(batch, Durability::Buffered)
}

/// Adds the removal of the note on a value that is being stored to `batch`.
pub(crate) fn forget(store: &dyn Store, batch: &mut Batch, hash: Hash) -> Result<(), StoreError> {
    if store.get(Family::Meta, &key(hash))?.is_some() {
        batch.delete(Family::Meta, key(hash));
    }
    Ok(())
}

/// All notes.
///
/// # Errors
/// [`StoreError::Corrupt`] for a row that is none; else as [`Store::get`].
pub fn all(store: &dyn Store) -> Result<Notes, StoreError> {
    let (mut notes, mut from) = (Notes::new(), PREFIX.to_vec());
    loop {
        let page = store.scan(Family::Meta, &from, Some(END), PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(notes) };
        from = successor(last);
        for (key, value) in page {
            notes.extend([decode(&key, &value)?]);
        }
    }
}
