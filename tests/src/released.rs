//! What a former release left, in `tests/released`.

use crate::repository;
use anyhow::Context;
use starling_protocol::codec::bare;
use starling_storage::{Batch, Durability, Family, RocksOptions, RocksStore, Store};
use std::fs;
use std::path::{Path, PathBuf};

/// The files of release 0.1.0.
#[must_use]
pub fn release() -> PathBuf {
    repository().join("tests/released/794d224")
}

/// Puts the rows of the store of a `release` into a new one at `path`, as far as they are `wanted`, by family and key.
///
/// # Errors
/// When they cannot be read or written.
pub fn put_rows(release: &Path, path: &Path, wanted: impl Fn(&str, &[u8]) -> bool) -> anyhow::Result<()> {
    let rows = fs::read(release.join("store.rows"))?;
    let rows: Vec<(String, Vec<u8>, Vec<u8>)> = bare::decode("rows", &rows, rows.len())?;
    let mut batch = Batch::new();
    for (family, key, value) in rows.into_iter().filter(|(family, key, _)| wanted(family, key)) {
        let family = Family::ALL.into_iter().find(|f| f.name() == family).context("a family")?;
        batch.put(family, key, value);
    }
    RocksStore::open(path, &RocksOptions::default())?.write(batch, Durability::Synced)?;
    Ok(())
}
