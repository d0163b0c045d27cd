//! Servers that take long until the first token, and say so.

use super::compute::sampled;
use super::world::{CLIENT, SERVERS, World, request};
use starling_core::client::{Client, ClientConfig, GenerationError};
use starling_protocol::wire::{Delay, Generate};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// A world whose client gives a silent server 10 s, and one that reports progress 20 s and 40 s.
async fn impatient_world() -> World {
    let mut world = World::start().await;
    let [silence_max, progress_hedge, progress_max] = [10, 20, 40].map(Duration::from_secs);
    let config = ClientConfig { silence_max, progress_hedge, progress_max, ..ClientConfig::default() };
    world.client = Client::new(world.nodes[&CLIENT].core.clone(), config);
    world
}

fn report(world: &World, server: u8, delays: impl IntoIterator<Item = Delay>) {
    *world.nodes[&server].control.delays.lock() = delays.into_iter().collect();
}

/// A prefill of ten tokens a second.
fn prefill(seconds: u32) -> impl Iterator<Item = Delay> {
    (0..seconds).map(|s| Delay::Prefill { computed: 10 * s })
}

#[tokio::test(start_paused = true)]
async fn a_server_that_queues_and_prefills_for_long_is_neither_hedged_nor_given_up() {
    let world = impatient_world().await;
    report(&world, 1, [Delay::Queued; 15].into_iter().chain(prefill(50)));
    let asked = Generate { prompt: vec![7; 8000], ..request(1, 5) };
    let mut answer = world.generate(asked.clone()).await;
    answer.read_all(&world).await;
    assert_eq!(answer.ids(), sampled(&asked.prompt, 1, 0, 5));
    assert_eq!((world.asked(), world.client.counts().hedges), (vec![1], 0));
    assert_eq!((answer.delays[0], answer.delays.last().copied()), (Delay::Queued, prefill(50).last()));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_stalls_in_its_prefill_is_hedged() {
    let world = impatient_world().await;
    report(&world, 1, prefill(20));
    world.set_silent(1, true);
    let since = Instant::now();
    let mut answer = world.generate(request(2, 5)).await;
    answer.read_all(&world).await;
    assert!((25..27).contains(&since.elapsed().as_secs()), "{:?}", since.elapsed());
    assert_eq!((world.client.counts().hedges_won, answer.unreceipted(5)), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_claims_progress_for_ever_is_hedged() {
    let world = impatient_world().await;
    report(&world, 1, prefill(100));
    let since = Instant::now();
    world.generate(request(3, 5)).await.read_all(&world).await;
    assert!((23..30).contains(&since.elapsed().as_secs()), "{:?}", since.elapsed());
    world.eventually("its prefill is cancelled", |w| w.nodes[&1].control.cancelled.load(Ordering::Relaxed) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_answer_fails_if_all_servers_only_claim_progress() {
    let world = impatient_world().await;
    SERVERS.iter().for_each(|n| report(&world, *n, [Delay::Queued; 100]));
    let mut answer = world.generate(request(4, 5)).await;
    let error = loop {
        if let Err(e) = world.as_client(answer.generation.next()).await.unwrap() {
            break e;
        }
    };
    let is_in_time = |waited: &Duration| (40..42).contains(&waited.as_secs());
    assert!(matches!(&error, GenerationError::Overdue { waited, .. } if is_in_time(waited)), "{error}");
}
