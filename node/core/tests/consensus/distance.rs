//! Groups whose members are far apart, with the default times.

use std::time::Duration;

use starling_memory_network::LinkProfile;
use starling_protocol::NodeId;
use starling_protocol::control::Applied;
use starling_protocol::record::Role;
use tokio::time::{Instant, sleep};

use super::support::*;
use crate::common::{id, model};

const SECOND: Duration = Duration::from_secs(1);

fn move_away(world: &World, node: NodeId, round_trip_ms: u64) {
    let one_way = Duration::from_millis(round_trip_ms / 2);
    world.network.set_node_profile(node, LinkProfile { latency: one_way * 9 / 10..=one_way, ..LinkProfile::default() });
}

/// Commits steps for a minute, in which the leader must not change or lapse, and no member may seem dead.
async fn trains_for_a_minute(world: &World) {
    let ((leader, term), end) = (world.leader().await, Instant::now() + 60 * SECOND);
    let training = async {
        world.groups(leader).propose(&model(), submit()).await.unwrap();
        while Instant::now() < end {
            world.groups(leader).linearizable_barrier(&model()).await.unwrap();
            let step = next_step(&world.state(leader), term, &[]);
            assert_eq!(world.groups(leader).propose_as(&model(), term, step).await, Ok(Applied::Yes));
            // Entries would renew the lease in the place of heartbeats.
            sleep(Duration::from_millis(4300)).await;
        }
    };
    let watching = async {
        while Instant::now() < end {
            assert_eq!(world.leaders(), [(leader, term)]);
            assert_eq!(world.nodes[&leader].membership.live_count(), world.nodes.len());
            sleep(SECOND / 20).await;
        }
    };
    tokio::join!(training, watching);
}

#[tokio::test(start_paused = true)]
async fn voters_up_to_a_second_apart_keep_their_leader_and_replace_it_in_one_election() {
    for (seed, round_trip_ms) in [300, 400, 600, 1000, 1000, 1000].into_iter().enumerate() {
        let mut world = World::with_group(seed as u64, 3).await;
        world.nodes.keys().for_each(|node| move_away(&world, *node, round_trip_ms));
        sleep(5 * SECOND).await;
        trains_for_a_minute(&world).await;
        let (old, term) = world.leader().await;
        world.crash(old, false);
        assert_eq!(world.leader().await.1.0, term.0 + 1, "{round_trip_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_server_votes_only_if_its_replies_come_in_time() {
    for (round_trip_ms, voters) in [(280, 2), (1000, 2), (1800, 1)] {
        let mut world = World::with_group(1, 1).await;
        let (before, leader) = (world.leader().await, id(1));
        move_away(&world, leader, round_trip_ms);
        world.start(id(2), Role::Server).await;
        sleep(30 * SECOND).await;
        let (voting, learning) = (world.groups(leader).voters(&model()), world.groups(leader).learners(&model()));
        assert_eq!((voting.len(), learning.len()), (voters, 2 - voters), "{round_trip_ms} ms");
        assert_eq!(world.leader().await, before);
        trains_for_a_minute(&world).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_becomes_too_distant_hands_over() {
    let world = World::with_group(2, 3).await;
    let (old, _) = world.leader().await;
    move_away(&world, old, 2400);
    let others: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != old).collect();
    world.leader_among(&others).await;
    trains_for_a_minute(&world).await;
}

#[tokio::test(start_paused = true)]
async fn two_voters_that_are_too_distant_name_their_round_trip() {
    let world = World::with_group(3, 2).await;
    move_away(&world, id(1), 2400);
    sleep(20 * SECOND).await;
    for node in [id(1), id(2)] {
        let wait = world.view(node).wait.unwrap();
        assert!(wait.contains("a round trip takes 2.4 s to") && wait.contains("--election-timeout"), "{wait}");
    }
    move_away(&world, id(1), 100);
    world.leader().await;
}
