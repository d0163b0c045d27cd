//! Thoughts as callers of `/v1/messages` see them. The tokens of the conversation are the same in any case.

use super::support::{MODEL, Script, World, bytes, events, say, user};
use serde_json::{Value, json};
use std::time::Duration;

const PATH: &str = "/v1/messages";
const SAMPLED: &str = "<think>\nTwo and two.\n</think>\n\nFour";

fn request(messages: Value, thinking: &Value) -> Value {
    json!({ "model": MODEL, "max_tokens": 100, "messages": messages, "thinking": thinking })
}

fn thinking(text: &str) -> Value {
    json!({ "type": "thinking", "thinking": text, "signature": "unsigned" })
}

#[tokio::test]
async fn thoughts_are_shown_to_whoever_asks_for_them_and_history_has_them_in_any_case() {
    let adaptive = |display: Value| json!({ "type": "adaptive", "display": display });
    for (wish, shown) in [
        (json!(null), vec![]),
        (adaptive(json!("omitted")), vec![thinking("")]),
        (adaptive(json!(null)), vec![thinking("Two and two.")]),
        (json!({ "type": "enabled", "budget_tokens": 2000 }), vec![thinking("Two and two.")]),
    ] {
        let world = World::thinking();
        let agent = world.begin().await;
        let key = [("x-api-key", agent.key.as_str())];
        // An agent continues after a call: the template keeps thoughts after the last question.
        let sampled = format!("{SAMPLED}<|call|>calc{{}}");
        world.script([say(&sampled), say("done")]);
        let tools = json!([{ "name": "calc", "input_schema": { "type": "object" } }]);
        let ask = async |messages: Value| {
            let mut body = request(messages, &wish);
            body["tools"] = tools.clone();
            let (status, _, text) = world.post(PATH, &key, &body).await;
            assert_eq!(status, 200, "{text}");
            serde_json::from_str::<Value>(&text).unwrap()
        };
        let answer = ask(json!([user("2+2?")])).await;
        let before = world.last_request().prompt;
        let content = answer["content"].as_array().unwrap();
        assert_eq!(content[..shown.len()], shown);
        assert_eq!(content[shown.len()], json!({ "type": "text", "text": "Four" }));
        let result = json!({ "type": "tool_result", "tool_use_id": content[shown.len() + 1]["id"], "content": "4" });
        let message = json!({ "role": "assistant", "content": content });
        ask(json!([user("2+2?"), message, { "role": "user", "content": [result] }])).await;
        let exact = [before, bytes(&sampled), bytes("<|end|><|tool|>4<|end|><|assistant|>")].concat();
        assert_eq!(world.last_request().prompt, exact, "{wish}");
        assert_eq!(agent.done().await.rollout.timelines.len(), 1);
    }
}

#[tokio::test]
async fn a_stream_shows_the_same_blocks_as_a_whole_message() {
    let world = World::thinking();
    for (wish, sampled, kinds) in [
        (json!(null), SAMPLED, vec![(0, "text_delta")]),
        (json!({ "type": "adaptive", "display": "omitted" }), SAMPLED, vec![(0, "signature_delta"), (1, "text_delta")]),
        (
            json!({ "type": "adaptive" }),
            SAMPLED,
            vec![(0, "thinking_delta"), (0, "signature_delta"), (1, "text_delta")],
        ),
    ] {
        world.script([say(sampled)]);
        let mut body = request(json!([user("q")]), &wish);
        body["stream"] = json!(true);
        let events = world.events(PATH, None, &body).await;
        let delta = |e: &Value| Some((e["index"].as_u64()?, e["delta"]["type"].as_str()?.to_owned()));
        let mut got: Vec<_> = events.iter().filter_map(|(_, e)| delta(e)).collect();
        got.dedup();
        let got: Vec<_> = got.iter().map(|(index, kind)| (*index, kind.as_str())).collect();
        assert_eq!(got, kinds, "{wish}");
    }
}

/// Quickstarts read the first block.
#[tokio::test]
async fn an_answer_that_was_cut_in_hidden_thoughts_has_an_empty_text() {
    let world = World::thinking();
    for stream in [false, true] {
        world.script([say(SAMPLED)]);
        let mut body = request(json!([user("q")]), &json!(null));
        (body["max_tokens"], body["stream"]) = (json!(12), json!(stream));
        let (_, _, text) = world.post(PATH, &[], &body).await;
        if stream {
            let events = events(&text);
            let names: Vec<_> = events.iter().map(|(name, _)| name.as_str()).collect();
            let own = ["content_block_start", "content_block_stop", "message_delta", "message_stop"];
            assert_eq!(names, [&["message_start", "ping"], &own[..]].concat());
            assert_eq!(events[2].1["content_block"], json!({ "type": "text", "text": "" }));
        } else {
            let answer: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(answer["content"], json!([{ "type": "text", "text": "" }]));
            assert_eq!(answer["stop_reason"], "max_tokens");
        }
    }
}

/// Proxies and clients give up on a silent stream, whatever the model does meanwhile.
#[tokio::test(start_paused = true)]
async fn a_stream_gives_signs_of_life_while_nothing_of_the_thoughts_is_shown() {
    let world = World::thinking();
    world.script([Script::Slowly(bytes("<think>\nLet me see."), Duration::from_secs(10))]);
    let mut body = request(json!([user("q")]), &json!(null));
    body["stream"] = json!(true);
    let events = world.events(PATH, None, &body).await;
    let pings = events.iter().filter(|(name, _)| name == "ping").count();
    // 19 tokens and the end take 200 s, and 15 s may be silent.
    assert_eq!(pings, 1 + 13, "{events:?}");
}
