//! A group from a store of a former release.

use std::sync::Arc;
use std::time::Duration;

use starling_core::consensus::stored_states;
use starling_protocol::PolicyVersion;
use starling_protocol::codec::bare;
use starling_protocol::control::{Applied, ControlEntry, JobEnd};
use starling_protocol::record::Role;
use starling_storage::{Batch, Durability, Family, MemoryStore, SharedStore, Store};

use super::support::*;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn a_group_from_a_store_of_format_6_goes_on() {
    let rows = include_bytes!("../../../../tests/released/794d224/store.rows");
    let rows: Vec<(String, Vec<u8>, Vec<u8>)> = bare::decode("rows", rows, rows.len()).unwrap();
    let (store, mut batch) = (Arc::new(MemoryStore::new()), Batch::new());
    for (family, key, value) in rows {
        batch.put(Family::ALL.into_iter().find(|f| f.name() == family).unwrap(), key, value);
    }
    store.write(batch, Durability::Synced).unwrap();
    let shared: SharedStore = store.clone();
    let (name, state) = stored_states(&shared).unwrap().remove(0);
    assert_eq!((state.version, state.consumed.len(), state.agents.kept.len()), (PolicyVersion(2), 48, 1));
    let node = state.weights_holders[0];

    let mut world = World::new(72);
    world.stores.insert(node, store);
    world.start(node, Role::Server).await;
    let groups = world.groups(node);
    world.until("it leads", LIMIT, |_| groups.leadership(&name).is_some_and(|view| view.get().is_self)).await;
    let propose = async |entry| groups.propose(&name, entry).await;
    for job in state.jobs.iter().filter(|job| job.end.is_none()) {
        assert_eq!(
            propose(ControlEntry::JobEnded { job: job.job, end: JobEnd::Stopped, by: None }).await,
            Ok(Applied::Yes)
        );
    }
    assert_eq!(propose(submit()).await, Ok(Applied::Yes));
    let term = groups.leadership(&name).unwrap().get().term;
    assert_eq!(propose(next_step(&state, term, &[1])).await, Ok(Applied::Yes));
    drop(groups);
    // Old and new values lie side by side.
    world.crash(node, false);
    let (_, now) = stored_states(&shared).unwrap().remove(0);
    assert_eq!((now.version, now.consumed.len(), now.agents), (PolicyVersion(3), 49, state.agents));
}
