//! Every field is honoured or refused by name.

use super::support::{Script, World, calc, code, request, say, user};
use serde_json::{Value, json};
use starling_gateway::GatewayConfig;
use starling_protocol::assignment::Purpose;
use starling_protocol::job::Sampling;
use std::sync::atomic::Ordering;

const CHAT: &str = "/v1/chat/completions";

async fn refused(world: &World, body: &Value, expected: (u16, &str, &str)) {
    let (status, answer) = world.send("POST", CHAT, None, &body.to_string()).await;
    let e = &answer["error"];
    let got = (status.as_u16(), code(&answer), e["param"].as_str().unwrap_or("none"));
    assert_eq!(got, expected, "{body}: {answer}");
    assert_eq!(e["type"], "invalid_request_error");
    assert!(!e["message"].as_str().unwrap().is_empty());
}

#[tokio::test]
async fn fields_that_are_not_honoured_are_refused_by_name() {
    let world = World::new();
    for (name, value) in [
        ("store", json!(true)),
        ("modalities", json!(["text", "audio"])),
        ("audio", json!({})),
        ("prompt_cache_options", json!({ "prewarm": true })),
        ("moderation", json!({ "model": "m" })),
        ("functions", json!([])),
        ("function_call", json!("auto")),
        ("min_tokens", json!(1)),
        ("ignore_eos", json!(true)),
        ("skip_special_tokens", json!(false)),
        ("stop_token_ids", json!([1])),
        ("continue_final_message", json!(true)),
        ("length_penalty", json!(0.5)),
    ] {
        let body = request(json!([user("q")]), json!({ name: value, "tools": calc() }));
        refused(&world, &body, (400, "unsupported_parameter", name)).await;
    }
    for name in ["best_of", "max_token", "guided_json"] {
        let body = request(json!([user("q")]), json!({ name: 1 }));
        refused(&world, &body, (400, "unknown_parameter", name)).await;
    }
}

#[tokio::test]
async fn values_that_change_nothing_are_let_through() {
    let world = World::new();
    world.script([say("a")]);
    let body = request(
        json!([
            { "role": "system", "content": [{ "type": "text", "text": "s" }] }, user("q"),
            { "role": "assistant", "content": null, "refusal": null, "annotations": [], "audio": null,
              "function_call": null, "tool_calls": null },
            user("r"),
        ]),
        json!({
            "presence_penalty": 0, "frequency_penalty": 0.0, "logit_bias": {}, "store": false, "service_tier": "auto",
            "modalities": ["text"], "response_format": { "type": "text" }, "tool_choice": "none", "stop": null,
            "user": "u", "metadata": { "a": "b" }, "parallel_tool_calls": true, "tools": null, "seed": null, "n": 1,
            "audio": null, "functions": null, "stream": false, "logprobs": false, "safety_identifier": "x",
            "verbosity": "medium", "prompt_cache_key": "k", "prompt_cache_retention": "24h",
            "prompt_cache_options": { "mode": "implicit", "ttl": "30m" }, "min_tokens": 0, "ignore_eos": false,
            "skip_special_tokens": true, "spaces_between_special_tokens": false, "stop_token_ids": [], "echo": false,
            "add_generation_prompt": true, "continue_final_message": false, "include_reasoning": true, "priority": 0,
        }),
    );
    let (status, headers, text) = world.post(CHAT, &[], &body).await;
    assert_eq!(status, 200, "{text}");
    assert!(!headers.contains_key("warning"), "{headers:?}");
}

#[tokio::test]
async fn values_out_of_range_are_refused_with_their_field() {
    let world = World::new();
    for (more, param) in [
        (json!({ "temperature": 2.1 }), "temperature"),
        (json!({ "temperature": -0.1 }), "temperature"),
        (json!({ "temperature": "hot" }), "temperature"),
        (json!({ "top_p": 0 }), "top_p"),
        (json!({ "top_p": 1.5 }), "top_p"),
        (json!({ "top_k": -2 }), "top_k"),
        (json!({ "top_k": 1.5 }), "top_k"),
        (json!({ "min_p": 1.5 }), "min_p"),
        (json!({ "presence_penalty": 2.5 }), "presence_penalty"),
        (json!({ "frequency_penalty": -3 }), "frequency_penalty"),
        (json!({ "repetition_penalty": 0 }), "repetition_penalty"),
        (json!({ "logit_bias": { "5": 101 } }), "logit_bias"),
        (json!({ "logit_bias": { "five": 1 } }), "logit_bias"),
        (json!({ "max_tokens": 0 }), "max_tokens"),
        (json!({ "max_tokens": -1 }), "max_tokens"),
        (json!({ "max_completion_tokens": 0 }), "max_completion_tokens"),
        (json!({ "max_tokens": 1, "max_completion_tokens": 2 }), "max_tokens"),
        (json!({ "stop": ["a", "b", "c", "d", "e"] }), "stop"),
        (json!({ "stop": "" }), "stop"),
        (json!({ "stop": 5 }), "stop"),
        (json!({ "stop": ["a", 5] }), "stop[1]"),
        (json!({ "n": 0 }), "n"),
        (json!({ "n": 17 }), "n"),
        (json!({ "seed": 1.5 }), "seed"),
        (json!({ "logprobs": 1 }), "logprobs"),
        (json!({ "top_logprobs": 3 }), "top_logprobs"),
        (json!({ "logprobs": true, "top_logprobs": 21 }), "top_logprobs"),
        (json!({ "stream_options": {} }), "stream_options"),
        (json!({ "stream": "yes" }), "stream"),
        (json!({ "model": "a b" }), "model"),
        (json!({ "model": 5 }), "model"),
        (json!({ "reasoning_effort": 5 }), "reasoning_effort"),
        (json!({ "chat_template_kwargs": 5 }), "chat_template_kwargs"),
        (json!({ "tools": [{ "type": "function" }] }), "tools[0].function.name"),
        (json!({ "tools": [{}] }), "tools[0].type"),
        (
            json!({ "tools": [{ "type": "function", "function": { "name": "a", "parameters": 1 } }] }),
            "tools[0].function.parameters",
        ),
    ] {
        refused(&world, &request(json!([user("q")]), more), (400, "invalid_value", param)).await;
    }
    let strict = json!({ "tools": [{ "type": "function", "function": { "name": "a", "strict": "very" } }] });
    refused(&world, &request(json!([user("q")]), strict), (400, "invalid_value", "tools[0].function.strict")).await;
    let search = json!({ "tools": [{ "type": "web_search" }] });
    refused(&world, &request(json!([user("q")]), search), (400, "unsupported_parameter", "tools[0].type")).await;
    let padded = json!({ "stream": true, "stream_options": { "include_usages": true } });
    refused(&world, &request(json!([user("q")]), padded), (400, "unknown_parameter", "stream_options.include_usages"))
        .await;
}

#[tokio::test]
async fn messages_that_cannot_be_are_refused_with_their_place() {
    let world = World::new();
    let call = json!([{ "id": "c", "type": "function", "function": { "name": "f", "arguments": "{}" } }]);
    for (message, code, param) in [
        (json!({ "role": "critic", "content": "x" }), "invalid_value", "messages[1].role"),
        (json!({ "role": "function", "content": "x" }), "unsupported_parameter", "messages[1].role"),
        (json!({ "content": "x" }), "missing_required_parameter", "messages[1].role"),
        (json!({ "role": "user" }), "missing_required_parameter", "messages[1].content"),
        (json!({ "role": "user", "content": 5 }), "invalid_value", "messages[1].content"),
        (json!({ "role": "user", "content": "x", "mood": 1 }), "unknown_parameter", "messages[1].mood"),
        (
            json!({ "role": "user", "content": [{ "type": "text", "text": "x" }, { "type": "image_url", "image_url": {} }] }),
            "unsupported_parameter",
            "messages[1].content[1].type",
        ),
        (json!({ "role": "tool", "content": "x" }), "missing_required_parameter", "messages[1].tool_call_id"),
        (json!({ "role": "user", "content": "x", "tool_call_id": "c" }), "invalid_value", "messages[1].tool_call_id"),
        (json!({ "role": "user", "content": "x", "tool_calls": call }), "invalid_value", "messages[1].tool_calls"),
        (
            json!({ "role": "assistant", "content": "x", "audio": { "id": "a" } }),
            "unsupported_parameter",
            "messages[1].audio",
        ),
        (
            json!({ "role": "assistant", "content": "x", "refusal": "no" }),
            "unsupported_parameter",
            "messages[1].refusal",
        ),
        (
            json!({ "role": "assistant", "tool_calls": [{ "type": "custom", "function": { "name": "f", "arguments": "{}" } }] }),
            "unsupported_parameter",
            "messages[1].tool_calls[0].type",
        ),
        (
            json!({ "role": "assistant", "tool_calls": [{ "function": { "name": "f", "arguments": {} } }] }),
            "invalid_value",
            "messages[1].tool_calls[0].function.arguments",
        ),
    ] {
        refused(&world, &request(json!([user("q"), message]), json!({})), (400, code, param)).await;
    }
    refused(&world, &request(json!([]), json!({})), (400, "invalid_value", "messages")).await;
    refused(&world, &json!({ "messages": [] }), (400, "missing_required_parameter", "model")).await;
    refused(&world, &request(json!([user("q")]), json!({ "model": "other" })), (404, "model_not_found", "model")).await;
}

#[tokio::test]
async fn bodies_that_are_no_json_or_too_long_are_refused() {
    let config = GatewayConfig { body_len_bytes_max: 1000, ..GatewayConfig::default() };
    let world = World::with(config, Purpose::Train, Sampling::default());
    for body in ["", "{", "null", "[]", "\"x\"", "{\"model\": \"test/bytes\",}", "{} {}"] {
        let (status, answer) = world.send("POST", CHAT, None, body).await;
        assert_eq!(status, 400, "{body}");
        assert!(answer["error"]["message"].is_string(), "{body}: {answer}");
    }
    let body = request(json!([user("q")]), json!({})).to_string() + " x";
    let (status, answer) = world.send("POST", CHAT, None, &body).await;
    assert_eq!((status.as_u16(), code(&answer)), (400, "invalid_json"));
    let body = request(json!([user(&"x".repeat(4000))]), json!({})).to_string();
    let (status, answer) = world.send("POST", CHAT, None, &body).await;
    assert_eq!((status.as_u16(), code(&answer)), (413, "body_too_long"));
}

/// The SDKs repeat a call that was answered by 409 or 5xx, unless a header tells them that it is of no use.
#[tokio::test]
async fn what_will_never_become_better_is_not_to_be_sent_again() {
    let world = World::new();
    let agent = world.begin().await;
    let bearer = format!("Bearer {}", agent.key);
    let ask = async |path: &str| {
        let more = json!({ "max_tokens": 9 });
        let (status, headers, _) =
            world.post(path, &[("authorization", &bearer)], &request(json!([user("q")]), more)).await;
        let text = |name: &str| headers.get(name).map(|v| v.to_str().unwrap().to_owned());
        (status.as_u16(), text("x-should-retry"), text("retry-after"))
    };
    let (never, soon) = (Some("false".to_owned()), Some("1".to_owned()));
    world.script([Script::Fail(vec![], true), Script::Fail(vec![], false), Script::Fail(vec![], false)]);
    assert_eq!(ask(CHAT).await, (503, None, soon));
    assert_eq!(ask(CHAT).await, (500, never.clone(), None));
    assert_eq!(ask("/v1/messages").await, (500, never.clone(), None));
    agent.done().await;
    for path in [CHAT, "/v1/messages"] {
        assert_eq!(ask(path).await, (409, never.clone(), None), "{path}");
    }
    let other = world.begin().await;
    world.node.leased.store(false, Ordering::SeqCst);
    let (status, headers, text) =
        world.post(CHAT, &[("x-api-key", &other.key)], &request(json!([user("q")]), json!({}))).await;
    assert!(status == 409 && text.contains("lease_lost") && headers["x-should-retry"] == "false", "{text}");
}

#[tokio::test]
async fn an_episodes_model_is_its_own() {
    let world = World::new();
    let agent = world.begin().await;
    let (status, answer) = agent.chat(request(json!([user("q")]), json!({ "model": "gpt-4o" }))).await;
    assert_eq!((status.as_u16(), code(&answer)), (404, "model_not_found"));
    assert!(answer["error"]["message"].as_str().unwrap().contains("test/bytes"), "{answer}");
}

#[tokio::test]
async fn a_model_that_is_still_read_is_to_be_asked_again_in_every_api() {
    let world = World::new();
    let why = "model smol is not there yet: reading smol: 257.1 MiB, for 32 s";
    *world.node.not_yet.lock() = Some(why.into());
    let body = json!({ "model": "smol", "messages": [user("q")], "max_tokens": 9 });
    let text = |field: &str| json!({ "model": "smol", field: "q" });
    let openai = ("server_error", "engine_unavailable", why.to_owned());
    let anthropic = ("overloaded_error", "", format!("engine_unavailable: {why}"));
    for (path, body, (kind, code, message)) in [
        (CHAT, &body, &openai),
        ("/v1/completions", &text("prompt"), &openai),
        ("/v1/responses", &text("input"), &openai),
        ("/v1/messages", &body, &anthropic),
    ] {
        let (status, headers, answer) = world.post(path, &[], body).await;
        // Anthropic has a status of its own for it.
        let expected = if path == "/v1/messages" { 529 } else { 503 };
        assert_eq!((status.as_u16(), headers["retry-after"].as_bytes()), (expected, &b"1"[..]), "{path}: {answer}");
        let error = &serde_json::from_str::<Value>(&answer).unwrap()["error"];
        let got = (error["type"].as_str(), error["code"].as_str().unwrap_or_default(), error["message"].as_str());
        assert_eq!(got, (Some(*kind), *code, Some(message.as_str())), "{path}: {answer}");
    }
    let (status, answer) = world.send("GET", "/v1/models/smol", None, "").await;
    assert_eq!((status.as_u16(), answer["error"]["message"].as_str()), (503, Some(why)));
    let (_, list) = world.send("GET", "/v1/models", None, "").await;
    assert_eq!((list["data"].as_array().unwrap().len(), &list["data"][0]["id"]), (1, &json!("test/bytes")));
}
