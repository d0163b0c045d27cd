//! Voters that restart from an older copy of their store.

use std::sync::Arc;
use std::time::Duration;

use starling_protocol::NodeId;
use starling_protocol::record::Role;
use tokio::time::sleep;

use super::support::*;

const LIMIT: Duration = Duration::from_secs(30);

/// A group of `servers` that has committed a step, with its leader and a follower that has just lost that step.
async fn with_restored_follower(seed: u64, servers: u8) -> (World, NodeId, NodeId) {
    let mut world = World::with_group(seed, servers).await;
    let (leader, term) = world.leader().await;
    let follower = world.nodes.keys().copied().find(|node| *node != leader).unwrap();
    world.groups(leader).propose(&model(), submit()).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let backup = Arc::new(world.stores[&follower].snapshot());
    world.groups(leader).propose(&model(), step(term, 1, &[1])).await.unwrap();
    world.until("the follower has the step", LIMIT, |w| w.state(follower).version.steps() == 1).await;
    sleep(Duration::from_secs(1)).await;
    world.crash(follower, true);
    world.lose_store(follower);
    world.stores.insert(follower, backup);
    world.start(follower, Role::Server).await;
    assert_eq!(world.state(follower).version.steps(), 0);
    (world, leader, follower)
}

#[tokio::test(start_paused = true)]
async fn a_restored_voter_is_taken_in_again_and_then_makes_a_quorum() {
    for seed in 1..=3 {
        let (mut world, leader, restored) = with_restored_follower(seed, 3).await;
        world.until("it is removed", LIMIT, |w| !w.groups(leader).voters(&model()).contains(&restored)).await;
        let is_back =
            |w: &World| w.groups(leader).voters(&model()).len() == 3 && w.state(restored).version.steps() == 1;
        world.until("it votes again, with the step", LIMIT, is_back).await;
        sleep(Duration::from_secs(1)).await;
        let third = world.nodes.keys().copied().find(|node| ![leader, restored].contains(node)).unwrap();
        world.crash(third, false);
        world.groups(leader).propose(&model(), step(world.view(leader).term, 2, &[2])).await.unwrap();
        assert_eq!(world.state(leader).version.steps(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_two_voters_catches_up_where_it_is() {
    for seed in 1..=3 {
        let (world, _, restored) = with_restored_follower(seed, 2).await;
        world.until("it has the step again", LIMIT, |w| w.state(restored).version.steps() == 1).await;
        let (leader, term) = world.leader().await;
        world.groups(leader).propose(&model(), step(term, 2, &[2])).await.unwrap();
        assert_eq!(world.state(leader).version.steps(), 2);
    }
}
