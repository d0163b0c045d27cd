//! Completions that move between servers, or wait for a version.

use super::compute::sampled;
use super::world::{SERVERS, World, request};
use crate::common::id;
use starling_protocol::record::Pause;
use starling_protocol::wire::{Delay, Generate};
use starling_protocol::{PolicyVersion, Timestamp};
use std::time::Duration;
use tokio::time::timeout;

#[tokio::test(start_paused = true)]
async fn all_tokens_train_although_two_servers_pause_in_turn() {
    let world = World::start().await;
    let mut completion = world.generate(Generate { can_move: true, ..request(5, 30) }).await;
    for (server, tokens) in [(1, 10), (2, 20)] {
        completion.read(&world, tokens).await;
        let node = &world.nodes[&server];
        node.scope.enter(|| node.core.pause(Some(Pause { since: Timestamp(0), until: None })));
    }
    completion.read_all(&world).await;
    assert_eq!((completion.ids(), completion.unreceipted(30)), (sampled(&[7, 8, 9], 5, 0, 30), 0));
    let receipt = completion.end.unwrap().1.unwrap();
    assert_eq!(receipt.all().map(|receipt| receipt.signature.signer).collect::<Vec<_>>(), SERVERS.map(id));
    assert_eq!(world.client.counts().servers_lost, 0);
}

#[tokio::test(start_paused = true)]
async fn no_server_samples_with_an_older_version_than_the_request_allows() {
    let world = World::start().await;
    let mut completion = world.generate(Generate { oldest_version: PolicyVersion(1), ..request(5, 30) }).await;
    timeout(Duration::from_secs(30), completion.read(&world, 1)).await.unwrap_err();
    assert!(world.asked().is_empty() && completion.delays.contains(&Delay::Loading));
}
