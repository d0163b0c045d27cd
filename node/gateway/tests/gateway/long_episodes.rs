//! Episodes of which each turn begins a timeline, and prompts that take long.

use super::support::{Agent, END, Script, World, code, request, say, user};
use serde_json::{Value, json};
use starling_gateway::GatewayConfig;
use starling_protocol::assignment::Purpose;
use starling_protocol::job::Sampling;
use std::time::Duration;

/// Asks up to `turns` questions, each of which adds 640 tokens to the history. Returns the number of answers, and the
/// refusal if there was one.
async fn converse(world: &World, agent: &Agent<'_>, turns: usize) -> (usize, Option<Value>) {
    let mut messages = Vec::new();
    for turn in 0..turns {
        messages.push(user(&format!("{turn:0630}")));
        world.script([say(&format!("<think>\n{}\n</think>\n\nanswer", "hm ".repeat(30)))]);
        let (status, answer) = agent.chat(request(json!(messages), json!({ "max_tokens": 200 }))).await;
        if status != 200 {
            assert_eq!((status.as_u16(), code(&answer)), (400, "episode_too_long"), "{answer}");
            return (turn, Some(answer));
        }
        messages.push(answer["choices"][0]["message"].clone());
    }
    (turns, None)
}

#[tokio::test]
async fn fifty_turns_with_thoughts_to_32000_tokens_are_sealed_as_a_tree() {
    let world = World::thinking_within(40_960);
    let agent = world.begin().await;
    assert_eq!(converse(&world, &agent, 50).await, (50, None));
    let timelines = agent.done().await.rollout.timelines;
    assert!(timelines.len() == 50 && timelines.lengths().max() > Some(32_000));
    assert_eq!(timelines.trained_versions().count(), 50 * 116);
    assert!(world.node.sealed_len_bytes() < 100_000, "{}", world.node.sealed_len_bytes());
}

#[tokio::test]
async fn an_episode_is_refused_before_its_tree_expands_beyond_the_limit_and_can_end() {
    let world = World::thinking_within(1 << 17);
    let agent = world.begin().await;
    let (answered, refusal) = converse(&world, &agent, 100).await;
    assert!(refusal.unwrap().to_string().contains("at most 2097152"));
    assert!(answered >= 79 && agent.done().await.rollout.turns.len() == answered, "{answered}");
}

#[tokio::test]
async fn an_engine_that_reports_progress_is_waited_for() {
    let config = GatewayConfig { frame_timeout: Duration::from_millis(500), ..GatewayConfig::default() };
    let world = World::with(config, Purpose::Train, Sampling::default());
    world.script([Script::Late(40, Duration::from_millis(20), vec![97, END])]);
    let answer = world.begin().await.ask(json!([user("q")]), json!({})).await;
    assert_eq!(answer["choices"][0]["message"]["content"], "a");
}
