//! The way back from a damaged write-ahead log: the writes before the damage, under a new [id](mod@crate::store_id).
//!
//! The lost writes may have had votes, so the old id must never open with the shortened log (I1). A note in the store's
//! directory keeps it from opening between the first change and the last, and lets a killed salvage go on.
//!
//! ```text
//! copy the logs ─▶ write the note ─▶ shorten the logs ─▶ delete the id, mark the groups ─▶ delete the note
//! ```

use crate::error::StoreError;
use crate::rocks::{RocksOptions, RocksStore, check_closed};
use crate::schema::model_prefix;
use crate::store::{Batch, Durability, Family, Store};
use crate::{files, raft_log, store_id, wal};
use starling_machine::files::{publish, sync_directory};
use starling_protocol::ModelName;
use std::fs;
use std::path::Path;

/// The file that exists while a salvage is unfinished. It has the report.
const NOTE: &str = "SALVAGE";

/// Salvages the store in `path` if it does not open for [`StoreError::DamagedLog`], and then says what is lost and where
/// the damaged logs are kept. Any other store is only opened.
///
/// # Errors
/// As [`RocksStore::open`]. The call may be repeated.
pub fn salvage(path: &Path) -> Result<Option<String>, StoreError> {
    let reason = match RocksStore::open(path, &RocksOptions::default()) {
        Err(StoreError::DamagedLog { reason, .. }) => reason,
        other => return other.map(|_intact| None),
    };
    check_closed(path)?;
    let (note, damage) = (path.join(NOTE), wal::find_damage(path)?);
    if !is_unfinished(path) {
        let lost = match &damage {
            Some(damage) => format!("the last {} bytes of the log are lost", damage.lost_bytes),
            None => "the missing writes are lost".to_owned(),
        };
        let report = format!("{reason}: {lost}. The damaged logs are kept in {}", keep_logs(path)?);
        let new = note.with_extension("new");
        fs::write(&new, report).and_then(|()| publish(&new, &note)).map_err(StoreError::io("write", &note))?;
    }
    damage.as_ref().map(wal::Damage::cut_off).transpose()?;
    renew(&RocksStore::open_logs_as_they_are(path)?)?;
    let report = fs::read_to_string(&note).map_err(StoreError::io("read", &note))?;
    fs::remove_file(&note).and_then(|()| sync_directory(path)).map_err(StoreError::io("delete", &note))?;
    Ok(Some(report))
}

pub(crate) fn is_unfinished(path: &Path) -> bool {
    path.join(NOTE).exists()
}

/// Copies the logs into a directory of their own, and returns its path for people.
fn keep_logs(path: &Path) -> Result<String, StoreError> {
    let logs = wal::logs(path)?;
    // The numbers of logs only grow, so no later salvage takes this name.
    let kept = path.join(format!("damaged-{}", logs.last().map_or(0, |(number, _)| *number)));
    fs::create_dir_all(&kept).map_err(StoreError::io("create", &kept))?;
    for (_, log) in &logs {
        let copy = kept.join(log.file_name().unwrap_or_default());
        fs::copy(log, &copy).and_then(|_| publish(&copy, &copy)).map_err(StoreError::io("write", &copy))?;
    }
    Ok(kept.display().to_string())
}

/// Makes another store of one that has lost writes.
fn renew(store: &dyn Store) -> Result<(), StoreError> {
    // The lost writes may have taken files out of the index, which were then deleted. The check marks them as missing.
    for manifest in files::indexed(store)? {
        if store.read_file(&manifest.hash.to_string(), 0, 0)?.is_none() {
            files::map_checked(store, &manifest)?;
        }
    }
    let mut batch = Batch::new();
    batch.delete(Family::Meta, store_id::KEY);
    for group in raft_log::groups(store)? {
        batch.put(Family::Meta, mark_key(&group), []);
    }
    store.write(batch, Durability::Synced)?;
    store.flush()
}

/// The key in [`Family::Meta`] that says that `group` has not run since a salvage. Its seat is that of the former
/// store, and its log and its state may end at different times, as RocksDB flushes each family by itself.
#[must_use]
pub fn mark_key(group: &ModelName) -> Vec<u8> {
    [b"salvaged/".as_slice(), &model_prefix(group)].concat()
}
