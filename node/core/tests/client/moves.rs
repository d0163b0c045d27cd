//! Completions that move between servers, or wait for a version.

use super::compute::sampled;
use super::leases::{claim, submit_of};
use super::world::{SERVERS, World, request};
use crate::common::id;
use futures::future::join_all;
use starling_protocol::record::Pause;
use starling_protocol::wire::{Delay, Generate};
use starling_protocol::{PolicyVersion, Timestamp};
use std::collections::BTreeSet;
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

#[tokio::test(start_paused = true)]
async fn episodes_stay_with_their_prefix_and_share_the_servers() {
    let world = World::start().await;
    submit_of(&world, 60_000, 8).await;
    let world = &world;
    let episodes = claim(world, 16).await.into_iter().zip(0_u32..).map(async |(episode, seed)| {
        let mut servers = BTreeSet::new();
        let mut prompt = vec![7, 8, 9];
        for turn in 0..8 {
            // Turns of different lengths make the load of the servers uneven for a while.
            let max_tokens = 4 + (seed * 7 + turn * 3) % 20;
            let call = Generate { episode, prompt: prompt.clone(), ..request(seed.into(), max_tokens) };
            let mut completion = world.generate(call).await;
            completion.read_all(world).await;
            prompt.extend(completion.ids());
            servers.extend(completion.end.unwrap().1.unwrap().all().map(|receipt| receipt.signature.signer));
        }
        servers
    });
    let servers_of_episodes = join_all(episodes).await;
    assert!(servers_of_episodes.iter().all(|servers| servers.len() == 1), "{servers_of_episodes:?}");
    for server in SERVERS.map(id) {
        assert!(servers_of_episodes.iter().filter(|servers| servers.contains(&server)).count() >= 4);
    }
}
