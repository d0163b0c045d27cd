//! A group whose members run neighbouring releases, and one from a store of a former release.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use starling_core::consensus::ProposeError;
use starling_core::consensus::stored_states;
use starling_protocol::codec::bare;
use starling_protocol::control::{Applied, ControlEntry, JobEnd};
use starling_protocol::record::Role;
use starling_protocol::{NodeId, PolicyVersion};
use starling_storage::{Batch, Durability, Family, MemoryStore, SharedStore, Store};

use super::support::*;

const LIMIT: Duration = Duration::from_secs(60);

/// An entry that only the next release has.
fn novelty(servers: &[u8]) -> ControlEntry {
    ControlEntry::ModelMoved { servers: servers.iter().map(|n| id(*n)).collect() }
}

impl World {
    async fn restart(&mut self, node: NodeId, next: bool) {
        if self.nodes.contains_key(&node) {
            self.crash(node, false);
        }
        if next {
            self.next.insert(node);
        } else {
            self.next.remove(&node);
        }
        self.start(node, Role::Server).await;
        self.settle().await;
    }

    /// Proposes as the leader itself does, whose release counts.
    async fn propose(&self, leader: NodeId, entry: ControlEntry) -> Result<Applied, ProposeError> {
        let groups = self.groups(leader);
        self.nodes[&leader].scope.run(async { groups.propose(&model(), entry).await }).await
    }

    /// Has the leader log the next step, and waits until all nodes have it.
    async fn train(&self) {
        let (leader, term) = self.leader().await;
        let state = self.state(leader);
        let next = next_step(&state, term, &[state.version.0 + 1]);
        assert_eq!(self.propose(leader, next).await, Ok(Applied::Yes));
        self.until("all have the step", LIMIT, |w| w.nodes.keys().all(|n| w.state(*n).version > state.version)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_new_is_logged_once_all_voters_know_it_and_nobody_waits_meanwhile() {
    let mut world = World::with_group(70, 3).await;
    let (leader, _) = world.leader().await;
    world.propose(leader, submit()).await.unwrap();
    for n in 1..=3 {
        world.restart(id(n), true).await;
        world.train().await;
        let (leader, _) = world.leader().await;
        let proposed = world.propose(leader, novelty(&[1, 2, 3])).await;
        if n < 3 && world.next.contains(&leader) {
            let old = (n + 1..=3).map(id).collect();
            assert_eq!(proposed, Err(ProposeError::Outdated(old)));
        }
        if n == 3 {
            assert_eq!(proposed, Ok(Applied::Yes));
        }
    }
    // Back to the older release: it knows all that is in its store, but for the newest entry.
    for n in 1..=2 {
        world.restart(id(n), false).await;
        world.train().await;
    }
    assert!(world.nodes.keys().all(|n| world.state(*n).version == PolicyVersion(5)));
}

#[tokio::test(start_paused = true)]
async fn a_replica_goes_on_past_what_it_does_not_know_and_knows_it_after_its_update() {
    let mut world = World::new(71);
    world.next = (1..=3).map(id).collect();
    world.grow(3).await;
    let (leader, _) = world.leader().await;
    world.propose(leader, submit()).await.unwrap();
    world.train().await;
    // The others believe that it knows all, until its record comes.
    let old = world.nodes.keys().copied().find(|n| *n != leader).unwrap();
    world.crash(old, false);
    let (leader, _) = world.leader().await;
    let servers = BTreeSet::from([1, 2, 3].map(id));
    world.propose(leader, novelty(&[1, 2, 3])).await.unwrap();
    world.restart(old, false).await;
    world.train().await;
    assert_eq!(world.state(old).servers, BTreeSet::new(), "it does not know the entry");
    // It votes: with another node away the group needs it.
    let other = world.nodes.keys().copied().find(|n| *n != leader && *n != old).unwrap();
    world.crash(other, false);
    world.train().await;
    world.start(other, Role::Server).await;
    world.train().await;
    // It does not lead, as it could not go on from what it lacks.
    let (leader, _) = world.leader().await;
    world.crash(leader, false);
    let (next, _) = world.leader().await;
    assert_eq!(next, other);
    world.start(leader, Role::Server).await;
    for _ in 0..3 {
        world.train().await;
    }
    let before = world.state(next);
    world.restart(old, true).await;
    world.until("it has all of the state", LIMIT, |w| *w.state(old) == *before).await;
    assert_eq!(world.state(old).servers, servers);
    world.train().await;
}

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
        assert_eq!(propose(ControlEntry::JobEnded { job: job.job, end: JobEnd::Stopped }).await, Ok(Applied::Yes));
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
