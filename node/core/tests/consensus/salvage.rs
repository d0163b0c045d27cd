//! Members whose store was salvaged.

use std::time::Duration;

use starling_protocol::NodeId;
use starling_protocol::record::Role;
use starling_storage::{Batch, Durability, Family, Store, salvage};

use super::support::*;

const LIMIT: Duration = Duration::from_secs(60);

/// Restarts `node` on a store as a salvage leaves it.
async fn restart_salvaged(world: &mut World, node: NodeId) {
    world.crash(node, false);
    let mut batch = Batch::new();
    batch.delete(Family::Meta, b"store_id".as_slice());
    batch.put(Family::Meta, salvage::mark_key(&model()), []);
    world.stores[&node].write(batch, Durability::Synced).unwrap();
    world.start(node, Role::Server).await;
}

#[tokio::test(start_paused = true)]
async fn a_salvaged_sole_voter_goes_on_in_a_new_generation_that_others_can_join() {
    let mut world = World::with_group(1, 1).await;
    restart_salvaged(&mut world, id(1)).await;
    assert_eq!(world.groups(id(1)).lineage(&model()).unwrap().branch.generation, 1);
    world.start(id(2), Role::Server).await;
    world.until("both vote", LIMIT, |w| w.groups(id(2)).voters(&model()).len() == 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_salvaged_leader_is_taken_in_again_by_its_peers() {
    let mut world = World::with_group(2, 3).await;
    let (victim, _) = world.leader().await;
    restart_salvaged(&mut world, victim).await;
    let (leader, _) = world.leader().await;
    assert_ne!(leader, victim);
    world.groups(leader).propose(&model(), submit()).await.unwrap();
    let is_back = |w: &World| {
        let groups = w.groups(victim);
        groups.voters(&model()).len() == 3 && groups.state(&model()).is_some_and(|s| s.get().jobs.len() == 1)
    };
    world.until("it votes again, with the entry", LIMIT, is_back).await;
    assert_eq!(world.groups(victim).lineage(&model()).unwrap().branch.generation, 0);
}
