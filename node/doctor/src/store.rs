//! The store: its format, values that were found corrupt, and a check that did not end.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_protocol::words::count;
use starling_storage::{RocksStore, Store, StoreError, files, fsck, quarantine};

/// Blocks. A store without a node is opened for reading, which changes nothing.
pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let outcomes = match &target.node {
        Some(node) => look_into(&**node.core.store()),
        None => RocksStore::open_read_only(target.data.store()).and_then(|store| look_into(&store)),
    };
    outcomes.unwrap_or_else(|error| vec![judge_error(&error)])
}

fn look_into(store: &dyn Store) -> Result<Vec<Outcome>, StoreError> {
    let mut outcomes = vec![match quarantine::quarantined(store)?.len() {
        0 => Outcome::Fine("no corrupt value was found".into()),
        values => Outcome::Fault(Finding::new(
            Fault::StoreCorrupt,
            format!("{} found corrupt and quarantined", count(values as u64, "value")),
            "intact replicas are fetched from other nodes, but the disk or memory may be failing",
            "Stop the node and run `starling store fsck`, which checks all; `starling store gc` then empties the quarantine.",
        )),
    }];
    if let files @ 1.. = files::corrupt_count(store)? {
        outcomes.retain(|outcome| !matches!(outcome, Outcome::Fine(_)));
        outcomes.push(Outcome::Fault(Finding::new(
            Fault::StoreCorrupt,
            format!("{} found corrupt", count(files as u64, "file")),
            "other nodes mend what they have, but the disk or memory may be failing",
            "If `starling status` says that a model's weights are corrupt, `starling group reopen MODEL` goes on from an \
             intact version.",
        )));
    }
    if fsck::is_unfinished(store)? {
        outcomes.push(Outcome::Fault(Finding::new(
            Fault::StoreUnchecked,
            "the last check of the store did not reach its end",
            "corrupt values that it did not read still count as replicas",
            "Stop the node and run `starling store fsck` again.",
        )));
    }
    Ok(outcomes)
}

fn judge_error(error: &StoreError) -> Outcome {
    let remedy = match error {
        StoreError::Missing { .. } => return Outcome::Fine("the first start makes one".into()),
        StoreError::Format { .. } | StoreError::UnknownFamily { .. } => {
            "Start the program that wrote it, or this one with another --data directory."
        }
        StoreError::DamagedLog { .. } => {
            "Run that `starling store fsck`, which keeps the damaged files, and start the node."
        }
        _ => {
            "If other servers have the models, move the directory `store` away and start the node: it fetches their data. \
             Otherwise restore the data directory from a backup."
        }
    };
    let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
    Outcome::Fault(Finding::new(Fault::StoreFails, format!("{error}{cause}"), "the node will not start", remedy))
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;
    use starling_storage::blobs::put_blob;
    use starling_storage::schema::{FORMAT_KEY, FORMAT_VERSION};
    use starling_storage::{Batch, Durability, Family, RocksOptions};

    #[test]
    fn a_store_of_a_newer_release_and_corrupt_values_are_found() {
        let (_folder, target, _) = target(&[]);
        assert_eq!(ids(&look(&target)), [""; 0], "there is none yet");
        let open = || RocksStore::open(target.data.store(), &RocksOptions::default()).unwrap();
        let hash = put_blob(&open(), b"weights", Durability::Synced).unwrap();
        assert_eq!(ids(&look(&target)), [""; 0]);
        quarantine::quarantine_blob(&open(), hash).unwrap();
        assert_eq!(ids(&look(&target)), ["store-corrupt"]);

        let mut batch = Batch::new();
        batch.put(Family::Meta, FORMAT_KEY, (FORMAT_VERSION + 1).to_be_bytes());
        open().write(batch, Durability::Synced).unwrap();
        let found = look(&target);
        assert_eq!(ids(&found), ["store-fails"]);
        assert!(format!("{found:?}").contains("Start the program that wrote it"), "{found:?}");
    }

    #[test]
    fn a_damaged_store_comes_with_the_database_s_words() {
        let (_folder, target, _) = target(&[]);
        drop(RocksStore::open(target.data.store(), &RocksOptions::default()).unwrap());
        std::fs::write(target.data.store().join("CURRENT"), "nonsense").unwrap();
        assert_eq!(ids(&look(&target)), ["store-fails"]);
    }
}
