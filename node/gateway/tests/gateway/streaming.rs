//! Streams over a real socket: tokens come as they are sampled, and a caller that goes away costs nothing.

use super::support::{MODEL, Script, World, bytes, calc, code, eventually, http_client, request, say, user};
use futures::StreamExt;
use serde_json::{Value, json};
use starling_gateway::GatewayConfig;
use starling_protocol::assignment::Purpose;
use starling_protocol::job::Sampling;
use starling_protocol::rollout::FinishReason;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Sends a chat request and returns the response as it arrives.
async fn post(url: &str, key: &str, body: &Value) -> reqwest::Response {
    let request = http_client().post(format!("{url}/v1/chat/completions"));
    let request = request.header("authorization", format!("Bearer {key}")).header("content-type", "application/json");
    request.body(body.to_string()).send().await.unwrap()
}

/// The events of a whole stream; the last one must be `[DONE]`.
async fn events(response: reqwest::Response) -> Vec<Value> {
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    let text = response.text().await.unwrap();
    let mut lines: Vec<&str> = text.split("\n\n").filter(|e| !e.is_empty()).collect();
    assert_eq!(lines.pop(), Some("data: [DONE]"), "{text}");
    lines.iter().map(|e| serde_json::from_str(e.strip_prefix("data: ").unwrap()).unwrap()).collect()
}

fn deltas(events: &[Value]) -> Vec<&Value> {
    events.iter().filter_map(|e| e["choices"].get(0)).map(|c| &c["delta"]).collect()
}

#[tokio::test]
async fn a_stream_has_a_chunk_a_token_and_whole_characters() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([say("Hé!")]);
    let more = json!({ "stream": true, "stream_options": { "include_usage": true }, "logprobs": true });
    let events = events(post(&url, &agent.key, &request(json!([user("q")]), more)).await).await;
    let deltas = deltas(&events);
    assert_eq!(*deltas[0], json!({ "role": "assistant", "content": "" }));
    let texts: Vec<_> = deltas[1..].iter().filter_map(|d| d["content"].as_str()).collect();
    assert_eq!(texts, ["H", "é", "!"]);
    // The character of two tokens comes with both of their logprobs.
    assert_eq!(events[2]["choices"][0]["logprobs"]["content"].as_array().unwrap().len(), 2);
    let n = events.len();
    assert_eq!(events[n - 2]["choices"][0]["finish_reason"], "stop");
    assert_eq!(events[n - 2]["choices"][0]["delta"], json!({}));
    assert_eq!(events[n - 1]["choices"], json!([]));
    assert_eq!(events[n - 1]["usage"]["completion_tokens"], 5);
    assert!(events[..n - 1].iter().all(|e| e["usage"].is_null() && e["id"] == events[0]["id"]));
    let turns = agent.done().await.rollout.turns;
    assert_eq!((turns.len(), turns[0].completion_len), (1, 5));
}

#[tokio::test]
async fn a_streamed_tool_call_is_announced_and_its_arguments_come_as_they_are_sampled() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([say(r#"hm <|call|>calc{"x":"1"}<|call|>calc{"x":"2"}"#)]);
    let more = json!({ "stream": true, "tools": calc() });
    let events = events(post(&url, &agent.key, &request(json!([user("q")]), more)).await).await;
    let deltas = deltas(&events);
    let text: String = deltas.iter().filter_map(|d| d["content"].as_str()).collect();
    assert_eq!(text, "hm ");
    let calls: Vec<_> = deltas.iter().filter_map(|d| d["tool_calls"].get(0)).collect();
    for (i, arguments) in [r#"{"x":"1"}"#, r#"{"x":"2"}"#].iter().enumerate() {
        let own: Vec<_> = calls.iter().filter(|c| c["index"] == i).collect();
        assert_eq!(
            (&own[0]["type"], &own[0]["function"]),
            (&json!("function"), &json!({ "name": "calc", "arguments": "" }))
        );
        assert!(own[0]["id"].as_str().unwrap().starts_with("call_"));
        // The call is announced with the second character of its arguments; then one delta follows for each token.
        assert_eq!(own.len(), arguments.len());
        assert!(own[1..].iter().all(|c| c.get("id").is_none() && c["function"].get("name").is_none()));
        let joined: String = own.iter().map(|c| c["function"]["arguments"].as_str().unwrap()).collect();
        assert_eq!(joined, *arguments);
    }
    assert!(events.iter().all(|e| e.get("usage").is_none()));
    assert_eq!(events.last().unwrap()["choices"][0]["finish_reason"], "tool_calls");
    assert_eq!(agent.done().await.rollout.turns[0].finish, FinishReason::ToolCalls);
}

#[tokio::test]
async fn streamed_stop_strings_are_held_back() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([say("ab STOX STOP c")]);
    let more = json!({ "stream": true, "stop": "STOP" });
    let events = events(post(&url, &agent.key, &request(json!([user("q")]), more)).await).await;
    let texts: Vec<_> = deltas(&events).into_iter().filter_map(|d| d["content"].as_str()).collect();
    assert_eq!(texts, ["", "a", "b", " ", "STOX", " "]);
    assert_eq!(events.last().unwrap()["choices"][0]["finish_reason"], "stop");
    agent.done().await;
}

#[tokio::test]
async fn several_streamed_answers_are_told_apart() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([say("aaa"), say("bb")]);
    let events =
        events(post(&url, &agent.key, &request(json!([user("q")]), json!({ "stream": true, "n": 2 }))).await).await;
    let mut texts = [String::new(), String::new()];
    let mut finished = 0;
    for event in &events {
        let choice = &event["choices"][0];
        let index = usize::try_from(choice["index"].as_u64().unwrap()).unwrap();
        texts[index].push_str(choice["delta"]["content"].as_str().unwrap_or_default());
        finished += usize::from(choice["finish_reason"] == "stop");
    }
    assert_eq!((texts, finished), (["aaa".into(), "bb".into()], 2));
    assert_eq!(agent.done().await.rollout.timelines.len(), 2);
}

#[tokio::test]
async fn tokens_are_sent_before_the_answer_ends_and_hanging_up_cancels_it() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([Script::Hang(vec![97, 98])]);
    let response = post(&url, &agent.key, &request(json!([user("q")]), json!({ "stream": true }))).await;
    let mut body = response.bytes_stream();
    let mut seen = String::new();
    while !seen.contains("\"b\"") {
        let chunk = tokio::time::timeout(Duration::from_secs(5), body.next()).await.unwrap().unwrap().unwrap();
        seen.push_str(std::str::from_utf8(&chunk).unwrap());
    }
    assert_eq!(world.node.cancelled.load(Ordering::SeqCst), 0);
    drop(body);
    eventually("the stream is dropped", || world.node.cancelled.load(Ordering::SeqCst) == 1).await;
    let rollout = agent.done().await.rollout;
    assert_eq!((rollout.turns.len(), rollout.timelines.len()), (0, 0));
}

#[tokio::test]
async fn hanging_up_on_a_whole_answer_cancels_it_too() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([Script::Hang(vec![97]), Script::Hang(vec![98])]);
    let body = request(json!([user("q")]), json!({ "n": 2 }));
    tokio::select! {
        _ = post(&url, &agent.key, &body) => panic!("the engine hangs"),
        () = eventually("both generations run", || world.node.requests.lock().len() == 2) => {}
    }
    eventually("both streams are dropped", || world.node.cancelled.load(Ordering::SeqCst) == 2).await;
    assert!(agent.done().await.rollout.turns.is_empty());
}

#[tokio::test]
async fn a_stream_that_fails_ends_with_an_error_event_and_not_with_done() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([Script::Fail(vec![97], true)]);
    let response = post(&url, &agent.key, &request(json!([user("q")]), json!({ "stream": true }))).await;
    let text = response.text().await.unwrap();
    let last = text.trim_end().rsplit("data: ").next().unwrap();
    assert_eq!(code(&serde_json::from_str(last).unwrap()), "engine_unavailable");
    assert!(!text.contains("[DONE]"));
    assert!(agent.done().await.rollout.turns.is_empty());
}

/// The server compiles a schema before the request waits in its queue, so a refusal comes at once.
#[tokio::test]
async fn a_stream_with_a_schema_gives_signs_of_life_before_its_first_token() {
    let config = GatewayConfig { heartbeat: Duration::from_millis(20), ..GatewayConfig::default() };
    let world = World::with(config, Purpose::Train, Sampling::default());
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([Script::Hang(vec![])]);
    let more = json!({ "stream": true, "response_format": { "type": "json_object" } });
    let response = post(&url, &agent.key, &request(json!([user("q")]), more)).await;
    assert_eq!(
        (response.status().as_u16(), &response.headers()["content-type"]),
        (200, &"text/event-stream".parse().unwrap())
    );
    let (mut body, mut seen) = (response.bytes_stream(), String::new());
    while !seen.contains(": waiting") {
        let chunk = tokio::time::timeout(Duration::from_secs(5), body.next()).await.unwrap().unwrap().unwrap();
        seen.push_str(std::str::from_utf8(&chunk).unwrap());
    }
}

#[tokio::test]
async fn a_refusal_of_a_stream_has_its_status() {
    let world = World::new();
    let url = world.listen().await;
    let response = post(&url, "EMPTY", &request(json!([user("q")]), json!({ "stream": true, "n": 99 }))).await;
    assert_eq!(response.status(), 400);
}

#[tokio::test]
async fn a_stream_that_cannot_go_on_tells_its_caller_why_in_each_api() {
    for (path, mut body) in [
        ("/v1/chat/completions", json!({ "messages": [user("q")] })),
        ("/v1/completions", json!({ "prompt": "q" })),
        ("/v1/responses", json!({ "input": "q" })),
        ("/v1/messages", json!({ "messages": [user("q")], "max_tokens": 9 })),
    ] {
        (body["model"], body["stream"]) = (MODEL.into(), true.into());
        let world = World::new();
        world.script([Script::Hang(bytes("a"))]);
        let stop = async {
            eventually("the request", || !world.node.requests.lock().is_empty()).await;
            world.gateway.end_streams();
        };
        let (events, ()) = tokio::join!(world.events(path, None, &body), stop);
        assert!(events.last().unwrap().1.to_string().contains("the node is stopping"), "{path}: {events:?}");
    }
}
