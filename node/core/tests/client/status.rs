//! The status that a model's leader gives, asked for at any node.

use super::leases::submit_of;
use super::world::{SERVERS, World};
use crate::common::model;
use starling_protocol::cause::AbortKind;
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn every_node_has_the_leaders_word_on_failures_or_a_reason_in_time() {
    let world = World::start().await;
    submit_of(&world, 60_000, 2).await;
    let episode = loop {
        let claimed = world.as_client(world.client.claim(&[], 1, &[])).await;
        match claimed.assignments.first() {
            Some(a) => break a.episode,
            None => sleep(Duration::from_millis(10)).await,
        }
    };
    world
        .as_client(world.client.report_failure(episode, AbortKind::Agent, "agent exited with exit code 7".into()))
        .await;
    sleep(Duration::from_millis(100)).await;
    let leader = world.leader().unwrap();
    for node in world.nodes.values() {
        let message = node.scope.run(node.core.status_at_leader(&model())).await.unwrap();
        let (failures, doing) = (message.ledger.and_then(|l| l.failures).unwrap(), message.activity.doing);
        assert_eq!((failures.count, &*failures.newest.cause), (1, "agent exited with exit code 7"));
        assert!(doing.contains("1 episode failed and none has succeeded yet, on client "), "{doing}");
    }
    world.kill(leader);
    let follower = &world.nodes[SERVERS.iter().find(|server| **server != leader).unwrap()];
    let asked = Instant::now();
    let message = follower.scope.run(follower.core.status_at_leader(&model())).await;
    assert!(message.is_err() && asked.elapsed() <= Duration::from_secs(2), "{message:?} after {:?}", asked.elapsed());
}
