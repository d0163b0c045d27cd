//! Scores from any server that answers, some of which may be of an older release.

use super::world::{CLIENT, SERVERS, World};
use crate::common::{id, model};
use async_trait::async_trait;
use bytes::Bytes;
use starling_core::Dispatch;
use starling_core::client::GenerationError;
use starling_protocol::wire::{SCORED_TOP_MAX, Scores, Service, Topic};
use starling_protocol::{ModelName, NodeId};
use starling_transport::{FrameStream, Inbound, InboundError, Verdict};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// A server that answers calls of a service as the release before it did.
struct OldServer(Dispatch);

#[async_trait]
impl Inbound for OldServer {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        if service == Service::Scoring {
            return Err(InboundError::Unknown("it does not know service 5".into()));
        }
        self.0.on_call(from, service, body).await
    }
    async fn on_generate(&self, from: NodeId, stream: FrameStream) {
        self.0.on_generate(from, stream).await;
    }
    fn on_gossip(&self, from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        self.0.on_gossip(from, topic, body)
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.0.on_connection(peer, connected);
    }
}

impl World {
    async fn make_old(&self, n: u8) {
        let node = &self.nodes[&n];
        let old = Arc::new(OldServer(Dispatch(node.core.clone())));
        node.scope.run(async { self.network.attach(id(n), old) }).await;
        for other in self.nodes.keys().filter(|other| **other != n) {
            self.network.connect(id(n), id(*other));
        }
        let all_serve = |w: &Self| w.nodes[&CLIENT].core.models().servers_of(&model()).len() == SERVERS.len();
        self.eventually("it is known again", all_serve).await;
    }

    async fn score(&self, tokens: &[u32], top: u8) -> Result<Scores, GenerationError> {
        self.as_client(self.client.score(&model(), tokens, top)).await
    }
}

#[tokio::test(start_paused = true)]
async fn each_token_has_its_score_however_long_the_prompt_is() {
    let world = World::start().await;
    let tokens: Vec<u32> = (0..60_000).collect();
    let scores = world.score(&tokens, SCORED_TOP_MAX).await.unwrap();
    assert!(tokens.len() > 2 * Scores::places_max(SCORED_TOP_MAX), "they come in several replies");
    assert_eq!(scores.logprobs.len(), tokens.len());
    assert!(scores.logprobs.iter().zip(&tokens).all(|(l, t)| (l + (t % 100) as f32).abs() < 0.5));
    assert!((0..tokens.len()).all(|i| scores.top_at(i).len() == 20 && scores.top_at(i)[0].0 == tokens[i]));
    assert_eq!(scores.next.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn old_servers_are_passed_over() {
    let world = World::start().await;
    world.make_old(1).await;
    world.make_old(2).await;
    let many = (0..40).map(|i| {
        let client = world.client.clone();
        async move { client.score(&model(), &[i, 2, 3], 1).await }
    });
    let scored = world.as_client(futures::future::join_all(many)).await;
    assert!(scored.iter().all(|s| s.is_ok()), "{scored:?}");
    assert_eq!(world.asked(), [3]);
    world.make_old(3).await;
    let begun = Instant::now();
    let error = world.score(&[1, 2], 1).await.unwrap_err();
    assert!(matches!(&error, GenerationError::Refused(why) if why.ends_with("update one")), "{error}");
    assert!(begun.elapsed() < Duration::from_secs(1), "nobody waits for an update");
}

#[tokio::test(start_paused = true)]
async fn a_busy_server_is_passed_over() {
    let world = World::start().await;
    world.nodes[&1].control.busy.store(true, Ordering::Relaxed);
    assert_eq!(world.score(&[5, 6], 1).await.unwrap().logprobs, [-5.0, -6.0]);
    assert_eq!(world.asked(), [2]);
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_scored_is_refused_at_once() {
    let world = World::start().await;
    let unknown = ModelName::new("unknown").unwrap();
    let got = world.as_client(world.client.score(&unknown, &[1], 1)).await.unwrap_err();
    assert_eq!(got, GenerationError::NoModel(unknown));
    for (tokens, top) in [(vec![], 1), (vec![1], 0), (vec![1], 21), (vec![1; 1 << 20], 1)] {
        assert!(matches!(world.score(&tokens, top).await, Err(GenerationError::Refused(_))), "{top}");
    }
}

#[tokio::test(start_paused = true)]
async fn scores_wait_while_all_queues_are_full() {
    let world = World::start().await;
    let set_busy = |is_busy| SERVERS.iter().for_each(|n| world.nodes[n].control.busy.store(is_busy, Ordering::Relaxed));
    set_busy(true);
    let (scores, ()) = tokio::join!(world.score(&[5, 6], 1), async {
        tokio::time::sleep(Duration::from_secs(200)).await;
        set_busy(false);
    });
    assert_eq!(scores.unwrap().logprobs, [-5.0, -6.0]);
}
