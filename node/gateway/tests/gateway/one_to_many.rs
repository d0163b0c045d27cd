//! One request is answered in several episodes, and the best answer comes back.

use super::support::{MODEL, Script, World, code, events, eventually, request, say, user};
use async_trait::async_trait;
use serde_json::{Value, json};
use starling_gateway::{Candidate, Gateway, Judge, JudgeError};
use std::sync::Arc;
use std::time::Duration;

const CHAT: &str = "/one-to-many/v1/chat/completions";

/// Scores an answer by its length.
struct Length;

#[async_trait]
impl Judge for Length {
    async fn score(&self, _: &Gateway, answer: &Candidate<'_>) -> Result<f64, JudgeError> {
        assert_eq!(answer.request["model"], MODEL);
        if answer.text == "bad" {
            return Err(JudgeError::Failed("it is bad".into()));
        }
        Ok(f64::from(u32::try_from(answer.text.len()).unwrap()))
    }
}

fn judged() -> World {
    let world = World::new();
    world.gateway.judged_by(Arc::new(Length));
    world
}

fn ask() -> Value {
    request(json!([user("q")]), json!({}))
}

#[tokio::test]
async fn the_best_answer_comes_back_and_all_are_sealed_as_one_task() {
    let world = judged();
    world.script([say("a"), say("the longest"), say("abc"), say("ab")]);
    let (status, headers, text) = world.post(CHAT, &[], &ask()).await;
    assert!(status == 200 && text.contains("\"the longest\""), "{text}");
    assert!(headers["starling-episodes"] == "4" && headers["starling-reward"] == "11", "{headers:?}");
    eventually("all are sealed", || world.sealed().len() == 4).await;
    let sealed = world.sealed();
    let mut rewards: Vec<f32> = sealed.iter().map(|r| r.reward.value()).collect();
    rewards.sort_by(f32::total_cmp);
    assert_eq!(rewards, [1.0, 2.0, 3.0, 11.0]);
    assert!(sealed.iter().all(|r| r.task.id == sealed[0].task.id && r.task.id.starts_with("ask-")));
}

#[tokio::test]
async fn a_stream_is_that_of_the_best_answer() {
    let world = judged();
    world.script([say("a"), say("abc"), say("b"), say("c")]);
    let mut body = ask();
    body["stream"] = true.into();
    let (status, headers, text) = world.post(CHAT, &[], &body).await;
    assert!(status == 200 && headers["content-type"] == "text/event-stream", "{text}");
    let message: String =
        events(&text).iter().filter_map(|(_, e)| e["choices"][0]["delta"]["content"].as_str()).collect();
    assert_eq!(message, "abc");
    assert!(text.ends_with("data: [DONE]\n\n"));
}

#[tokio::test]
async fn without_a_score_or_a_place_the_application_is_answered_all_the_same() {
    let world = judged();
    world.script([say("a"), say("bad"), say("b"), say("c")]);
    let (status, _, text) = world.post(CHAT, &[], &ask()).await;
    assert!(status == 200 && text.contains("\"a\""), "{text}");
    eventually("the episodes are given back", || world.node.aborted.lock().len() == 4).await;
    assert!(world.sealed().is_empty());

    *world.node.wait.lock() = Some("no job runs".into());
    world.script([say("alone")]);
    let (status, headers, text) = world.post(CHAT, &[], &ask()).await;
    assert!(status == 200 && text.contains("\"alone\"") && headers["starling-episodes"] == "0", "{text}");
    assert!(headers["warning"].to_str().unwrap().contains("no job runs"), "{headers:?}");
}

#[tokio::test]
async fn what_is_wrong_is_refused_as_anywhere_and_costs_no_episode() {
    let world = judged();
    let mut body = ask();
    body["temperature"] = 9.into();
    let (status, _, text) = world.post(CHAT, &[], &body).await;
    assert!(status == 400 && text.contains("\"temperature\"") && text.contains("got 9"), "{text}");
    eventually("the episodes are given back", || world.node.aborted.lock().len() == 4).await;
    body = ask();
    body["n"] = 2.into();
    let (status, answer) = world.send("POST", CHAT, None, &body.to_string()).await;
    assert_eq!((status.as_u16(), code(&answer)), (400, "unsupported_parameter"));
    let agent = world.begin().await;
    let (status, answer) = world.send("POST", CHAT, Some(&agent.key), &ask().to_string()).await;
    assert_eq!((status.as_u16(), code(&answer)), (403, "wrong_key"));
    let (status, answer) = World::new().send("POST", CHAT, None, &ask().to_string()).await;
    assert_eq!((status.as_u16(), code(&answer)), (404, "no_judge"));
}

#[tokio::test]
async fn hanging_up_gives_the_episodes_back() {
    let world = judged();
    world.script(std::iter::repeat_n(Script::Hang(vec![65]), 4));
    let body = ask();
    let asked = world.post(CHAT, &[], &body);
    assert!(tokio::time::timeout(Duration::from_millis(200), asked).await.is_err());
    eventually("the episodes are given back", || world.node.aborted.lock().len() == 4).await;
}
