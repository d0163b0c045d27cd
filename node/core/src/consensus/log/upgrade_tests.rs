//! The logs that former releases wrote have the effect that they had: `tests/released`.

use std::path::Path;
use std::sync::Arc;

use starling_protocol::ModelName;
use starling_protocol::codec::bare;
use starling_storage::MemoryStore;

use super::*;

/// The captured entries were checked by the release that logged them.
#[derive(Debug)]
struct Trusting;

impl Verifier for Trusting {
    fn verify(&self, _: NodeId, _: &[u8], _: &[u8]) -> bool {
        true
    }
}

fn captured(file: &str) -> SharedStore {
    let rows = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released").join(file)).unwrap();
    let rows: Vec<(String, Vec<u8>, Vec<u8>)> = bare::decode("rows", &rows, rows.len()).unwrap();
    let (store, mut batch) = (MemoryStore::new(), Batch::new());
    for (family, key, value) in rows {
        batch.put(Family::ALL.into_iter().find(|it| it.name() == family).unwrap(), key, value);
    }
    store.write(batch, Durability::Synced).unwrap();
    Arc::new(store)
}

fn migrated(file: &str) -> SharedStore {
    let store = captured(file);
    upgrade(&store, &Trusting, UPGRADE_ROWS, |_, _| {}).unwrap();
    store
}

fn trained_model(store: SharedStore) -> Disk {
    Disk::new(store, ModelName::new("starling-byte").unwrap())
}

/// What today's code makes of `from` with the entries that `disk` has applied since.
fn replayed(disk: &Disk, from: AppliedState) -> ModelState {
    let [first, end] = [&from, &disk.applied().unwrap()].map(|it| it.last_applied.map_or(0, |id| id.index + 1));
    let entries = disk.entries(first, end, usize::MAX).unwrap();
    assert!(first < end && entries.len() as u64 == end - first, "{} of the entries {first}..{end}", entries.len());
    let mut state = from.state;
    for entry in entries {
        if let EntryPayload::Normal(payload) = entry.payload {
            state.apply(Term(entry.log_id.committed_leader_id().term), &payload.0);
        }
    }
    state
}

#[test]
fn each_log_adds_up_to_the_state_that_its_release_stored() {
    for release in ["794d224", "951351b", "3b7d51c", "9d5812c", "d5a495b"] {
        let store = migrated(&format!("{release}/store.rows"));
        let models = raft_log::groups(&*store).unwrap();
        assert!(!models.is_empty());
        for model in models {
            let disk = Disk::new(store.clone(), model);
            assert_eq!(replayed(&disk, AppliedState::default()), disk.applied().unwrap().state, "{release}");
        }
    }
}

#[test]
fn a_lagging_replica_reaches_the_state_that_the_others_reached_with_their_release() {
    for release in ["9d5812c", "d5a495b"] {
        let [ahead, lagging] = ["store", "lagging"].map(|it| trained_model(migrated(&format!("{release}/{it}.rows"))));
        let state = ahead.applied().unwrap().state;
        assert!(state.running_job().is_some() && state.version > lagging.applied().unwrap().state.version);
        assert_eq!(replayed(&ahead, lagging.applied().unwrap()), state, "{release}");
    }
}

#[test]
fn a_replica_that_went_past_unknown_entries_gets_what_they_added() {
    let store = captured("d5a495b/incomplete.rows");
    let disk = trained_model(store.clone());
    let (whole, vote) = (replayed(&disk, AppliedState::default()), disk.vote().unwrap());
    let before = disk.applied().unwrap();
    assert_ne!(before.state, whole);
    assert!(upgrade(&store, &Trusting, UPGRADE_ROWS, |_, _| {}).unwrap() > 0);
    assert_eq!((disk.applied().unwrap(), disk.vote().unwrap()), (AppliedState { state: whole, ..before }, vote));
    assert_eq!(upgrade(&store, &Trusting, UPGRADE_ROWS, |_, _| {}).unwrap(), 0);
}
