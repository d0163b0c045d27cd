//! Scores from any server that answers.

use super::world::{SERVERS, World};
use crate::common::model;
use starling_core::client::GenerationError;
use starling_protocol::ModelName;
use starling_protocol::wire::{SCORED_TOP_MAX, Scores};
use std::sync::atomic::Ordering;
use std::time::Duration;

impl World {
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
