//! `/v1/responses`: items in, items and numbered events out.

use super::support::{MODEL, Script, World, bytes, code, eventually, http_client, say, text_of};
use serde_json::{Value, json};
use starling_gateway::GatewayConfig;
use starling_protocol::assignment::Purpose;
use starling_protocol::job::Sampling;
use std::sync::atomic::Ordering;

const PATH: &str = "/v1/responses";

fn request(input: Value, more: Value) -> Value {
    let mut body = json!({ "model": MODEL, "input": input });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

async fn ask(world: &World, key: Option<&str>, body: Value) -> Value {
    let (status, answer) = world.send("POST", PATH, key, &body.to_string()).await;
    assert_eq!(status, 200, "{answer}");
    answer
}

fn calc() -> Value {
    let schema = json!({ "type": "object", "properties": { "x": { "type": "string" } }, "required": ["x"] });
    json!([{ "type": "function", "name": "calc", "description": "Calculates.", "parameters": schema, "strict": false }])
}

#[tokio::test]
async fn a_response_says_what_was_asked_and_what_came() {
    let world = World::new();
    world.script([say("hello")]);
    let more = json!({
        "instructions": "Be brief.", "temperature": 0.5, "top_p": 0.9, "max_output_tokens": 20,
        "metadata": { "run": "7" }, "user": "u", "text": { "format": { "type": "text" } }, "store": false,
    });
    let answer = ask(&world, None, request(json!("hi"), more)).await;
    assert_eq!(world.last_request().prompt, bytes("<|system|>Be brief.<|end|><|user|>hi<|end|><|assistant|>"));
    assert_eq!((answer["object"].as_str(), answer["status"].as_str()), (Some("response"), Some("completed")));
    assert!(answer["id"].as_str().unwrap().starts_with("resp_"));
    let item = &answer["output"][0];
    assert!(item["id"].as_str().unwrap().starts_with("msg_"));
    assert_eq!(
        (&item["type"], &item["role"], &item["status"]),
        (&json!("message"), &json!("assistant"), &json!("completed"))
    );
    assert_eq!(item["content"], json!([{ "type": "output_text", "text": "hello", "annotations": [], "logprobs": [] }]));
    let usage = &answer["usage"];
    assert_eq!(
        (&usage["output_tokens"], &usage["total_tokens"]),
        (&json!(6), &json!(6 + world.last_request().prompt.len()))
    );
    for (field, value) in [
        ("instructions", json!("Be brief.")),
        ("temperature", json!(0.5)),
        ("max_output_tokens", json!(20)),
        ("metadata", json!({ "run": "7" })),
        ("user", json!("u")),
        ("store", json!(false)),
        ("error", Value::Null),
        ("tool_choice", json!("auto")),
        ("tools", json!([])),
        ("previous_response_id", Value::Null),
        ("incomplete_details", Value::Null),
        ("parallel_tool_calls", json!(true)),
    ] {
        assert_eq!(answer[field], value, "{field}");
    }
}

#[tokio::test]
async fn a_cut_answer_is_incomplete_and_says_why() {
    let world = World::new();
    world.script([say("too long"), say("too long")]);
    let body = request(json!("hi"), json!({ "max_output_tokens": 3 }));
    let answer = ask(&world, None, body.clone()).await;
    assert_eq!((&answer["status"], &answer["output"][0]["status"]), (&json!("incomplete"), &json!("incomplete")));
    assert_eq!(answer["incomplete_details"], json!({ "reason": "max_output_tokens" }));
    let mut body = body;
    body["stream"] = json!(true);
    let events = world.events(PATH, None, &body).await;
    assert_eq!(events.last().unwrap().0, "response.incomplete");
}

#[tokio::test]
async fn events_announce_fill_and_close_each_item_in_order_with_numbers() {
    let world = World::new();
    let agent = world.begin().await;
    world.script([say(r#"ab<|call|>calc{"x": "1"}<|call|>calc{"x":"2"}"#)]);
    let body = request(json!("q"), json!({ "stream": true, "tools": calc() }));
    let events = world.events(PATH, Some(&agent.key), &body).await;
    let mut names: Vec<_> = events.iter().map(|(name, _)| name.strip_prefix("response.").unwrap()).collect();
    assert!(names.iter().filter(|n| **n == "function_call_arguments.delta").count() > 10, "one a token");
    names.dedup();
    assert_eq!(
        names,
        [
            "created",
            "in_progress",
            "output_item.added",
            "content_part.added",
            "output_text.delta",
            "output_text.done",
            "content_part.done",
            "output_item.done",
            "output_item.added",
            "function_call_arguments.delta",
            "function_call_arguments.done",
            "output_item.done",
            "output_item.added",
            "function_call_arguments.delta",
            "function_call_arguments.done",
            "output_item.done",
            "completed",
        ]
    );
    for (i, (name, event)) in events.iter().enumerate() {
        assert_eq!((event["type"].as_str().unwrap(), &event["sequence_number"]), (name.as_str(), &json!(i)));
    }
    let output = events.last().unwrap().1["response"]["output"].clone();
    let done: Vec<_> =
        events.iter().filter(|(n, _)| n == "response.output_item.done").map(|(_, e)| e["item"].clone()).collect();
    assert_eq!(output, json!(done), "the last snapshot is what was streamed");
    assert_eq!(output[1]["arguments"], r#"{"x": "1"}"#);
    assert_eq!((&output[2]["type"], &output[2]["name"]), (&json!("function_call"), &json!("calc")));
    assert!(output[2]["call_id"].as_str().unwrap().starts_with("call_"));
    for (name, event) in &events {
        if let Some(index) = event["output_index"].as_u64() {
            let id = if event["item"].is_null() { &event["item_id"] } else { &event["item"]["id"] };
            assert_eq!(*id, output[usize::try_from(index).unwrap()]["id"], "{name}");
        }
    }
    let mut grown = vec![String::new(); 3];
    for (_, event) in events.iter().filter(|(name, _)| name.ends_with(".delta")) {
        grown[usize::try_from(event["output_index"].as_u64().unwrap()).unwrap()] += event["delta"].as_str().unwrap();
    }
    assert_eq!(grown, ["ab", r#"{"x": "1"}"#, r#"{"x":"2"}"#]);
    assert_eq!(agent.done().await.rollout.turns.len(), 1);
}

#[tokio::test]
async fn an_empty_answer_is_an_empty_message() {
    let world = World::new();
    world.script([say(""), say("")]);
    let answer = ask(&world, None, request(json!("q"), json!({}))).await;
    assert_eq!(answer["output"][0]["content"][0]["text"], "");
    let events = world.events(PATH, None, &request(json!("q"), json!({ "stream": true }))).await;
    let names: Vec<_> = events.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(
        names[2..],
        [
            "response.output_item.added",
            "response.content_part.added",
            "response.output_text.done",
            "response.content_part.done",
            "response.output_item.done",
            "response.completed",
        ]
    );
}

#[tokio::test]
async fn items_that_are_sent_back_continue_the_exact_tokens() {
    let world = World::new();
    let agent = world.begin().await;
    world.script([say(r#"So: <|call|>calc{"x": "1"}<|call|>calc{"x":"2"}"#), say("3")]);
    let mut input = vec![json!({ "role": "user", "content": [{ "type": "input_text", "text": "q" }] })];
    let first = ask(&world, Some(&agent.key), request(json!(input), json!({ "tools": calc() }))).await;
    let before = world.last_request().prompt;
    let output = first["output"].as_array().unwrap();
    input.extend(output.iter().cloned());
    for call in output.iter().filter(|i| i["type"] == "function_call") {
        input.push(json!({ "type": "function_call_output", "call_id": call["call_id"], "output": "r" }));
    }
    ask(&world, Some(&agent.key), request(json!(input), json!({ "tools": calc() }))).await;
    let mut exact = before;
    exact.extend(bytes(r#"So: <|call|>calc{"x": "1"}<|call|>calc{"x":"2"}<|end|>"#));
    exact.extend(bytes("<|tool|>r<|end|><|tool|>r<|end|><|assistant|>"));
    assert_eq!(world.last_request().prompt, exact);
    assert_eq!(agent.done().await.rollout.timelines.len(), 1);
}

/// Codex sends these fields with each request. Some of its tools are in namespaces, and one is the provider's own.
fn codex(more: Value) -> Value {
    let function = |name: &str| json!({ "type": "function", "name": name, "strict": false, "parameters": calc()[0]["parameters"] });
    let space = |name: &str, tools: &[&str]| {
        let tools: Vec<_> = tools.iter().map(|tool| function(tool)).collect();
        json!({ "type": "namespace", "name": name, "description": "d", "tools": tools })
    };
    let mut body = json!({
        "client_metadata": { "session_id": "s" }, "reasoning": { "summary": "auto" }, "include": ["reasoning.encrypted_content"],
        "store": false, "prompt_cache_key": "k", "tool_choice": "auto", "parallel_tool_calls": true,
        "tools": [
            function("exec_command"), space("agents", &["spawn", "wait"]), space("goals", &["wait"]),
            { "type": "web_search", "external_web_access": false },
        ],
    });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

#[tokio::test]
async fn codex_is_offered_its_functions_flat_and_gets_calls_by_its_own_names() {
    let world = World::new();
    let agent = world.begin().await;
    world.script([
        say(r#"<|call|>spawn{"x":"1"}<|call|>goals__wait{"x":"2"}<|call|>exec_command{"x":"3"}"#),
        say("done"),
    ]);
    let mut input =
        vec![json!({ "type": "message", "role": "user", "content": [{ "type": "input_text", "text": "q" }] })];
    let body = request(json!(input), codex(json!({ "stream": true })));
    let events = world.events(PATH, Some(&agent.key), &body).await;
    let before = world.last_request().prompt;
    assert!(
        text_of(&before).starts_with("exec_command(x) spawn(x) agents__wait(x) goals__wait(x)q"),
        "{}",
        text_of(&before)
    );
    let called = |name: &str| -> Vec<Value> {
        let items = events.iter().filter(|(n, e)| n == name && e["item"]["type"] == "function_call");
        items.map(|(_, e)| json!([e["item"]["namespace"], e["item"]["name"]])).collect()
    };
    let own = [json!(["agents", "spawn"]), json!(["goals", "wait"]), json!([null, "exec_command"])];
    assert_eq!(called("response.output_item.added"), own);
    assert_eq!(called("response.output_item.done"), own);
    let output = events.last().unwrap().1["response"]["output"].as_array().unwrap().clone();
    let results = output.iter().map(
        |call| json!({ "type": "function_call_output", "id": "fco_1", "call_id": call["call_id"], "output": "r" }),
    );
    let results: Vec<_> = results.collect();
    input.extend(output);
    input.extend(results);
    // In the next request the calls are the sampled ones.
    let bearer = format!("Bearer {}", agent.key);
    let (status, headers, text) =
        world.post(PATH, &[("authorization", &bearer)], &request(json!(input), codex(json!({})))).await;
    assert_eq!(status, 200, "{text}");
    let warnings: Vec<_> = headers.get_all("warning").iter().map(|w| w.to_str().unwrap()).collect();
    assert!(warnings.iter().any(|w| w.contains("tools[3].type") && w.contains("web_search")), "{warnings:?}");
    assert!(!warnings.iter().any(|w| w.contains("reasoning")), "{warnings:?}");
    assert!(world.last_request().prompt.starts_with(&before));
    assert_eq!(agent.done().await.rollout.timelines.len(), 1);
}

#[tokio::test]
async fn a_previous_response_is_gone_on_from_whole_or_streamed() {
    let world = World::new();
    let agent = world.begin().await;
    world.script([say(r#"<|call|>calc{"x": "1"}"#), say("three"), say("four")]);
    let key = Some(agent.key.as_str());
    let first = ask(&world, key, request(json!("q"), json!({ "tools": calc() }))).await;
    let result = json!([{ "type": "function_call_output", "call_id": first["output"][0]["call_id"], "output": "1" }]);
    let body = request(result, json!({ "tools": calc(), "previous_response_id": first["id"], "stream": true }));
    let events = world.events(PATH, key, &body).await;
    let second = &events.last().unwrap().1["response"];
    assert_eq!(second["previous_response_id"], first["id"]);
    ask(&world, key, request(json!("r"), json!({ "tools": calc(), "previous_response_id": second["id"] }))).await;
    let exact = concat!(
        r#"<|tools|>calc(x)<|end|><|user|>q<|end|><|assistant|><|call|>calc{"x": "1"}<|end|>"#,
        "<|tool|>1<|end|><|assistant|>three<|end|><|user|>r<|end|><|assistant|>",
    );
    assert_eq!(world.last_request().prompt, bytes(exact));
    assert_eq!(agent.done().await.rollout.timelines.len(), 1);
}

#[tokio::test]
async fn items_of_kept_answers_can_be_referred_to() {
    let world = World::thinking();
    let agent = world.begin().await;
    let key = Some(agent.key.as_str());
    world.script([say("<think>\nHm.\n</think>\n\nSo: <|call|>calc{}"), say("done")]);
    let first = ask(&world, key, request(json!("q"), json!({ "tools": calc() }))).await;
    let before = world.last_request().prompt;
    let output = first["output"].as_array().unwrap();
    assert_eq!(output.len(), 3);
    let mut input = vec![json!({ "role": "user", "content": "q" })];
    input.extend(output.iter().map(|item| json!({ "type": "item_reference", "id": item["id"] })));
    input[3].as_object_mut().unwrap().remove("type");
    input.push(json!({ "type": "function_call_output", "call_id": output[2]["call_id"], "output": "1" }));
    ask(&world, key, request(json!(input), json!({ "tools": calc() }))).await;
    let exact =
        [before, bytes("<think>\nHm.\n</think>\n\nSo: <|call|>calc{}<|end|><|tool|>1<|end|><|assistant|>")].concat();
    assert_eq!(world.last_request().prompt, exact);
    // A response belongs to its key, and is unknown if it was not to be stored.
    world.script([say("a")]);
    let unstored = ask(&world, key, request(json!("q"), json!({ "store": false }))).await;
    for (key, id) in [(None, &output[0]["id"]), (key, &unstored["output"][0]["id"]), (key, &json!("msg_guessed"))] {
        let body =
            request(json!([{ "type": "item_reference", "id": id }, { "role": "user", "content": "r" }]), json!({}));
        let (status, answer) = world.send("POST", PATH, key, &body.to_string()).await;
        assert_eq!((status.as_u16(), code(&answer)), (404, "item_not_found"), "{answer}");
        assert_eq!(answer["error"]["param"], "input[0].id");
        assert!(answer["error"]["message"].as_str().unwrap().contains(id.as_str().unwrap()), "{answer}");
    }
    assert_eq!(agent.done().await.rollout.timelines.len(), 2);
}

/// A coding agent looks at a picture because the model asked for it.
#[tokio::test]
async fn a_model_is_told_of_what_it_cannot_read_in_a_tools_result() {
    let world = World::new();
    let picture =
        |kind: &str, text: &str| json!([{ "type": text, "text": "a.png:" }, { "type": kind, "image_url": "data:" }]);
    let call = json!({ "type": "function_call", "call_id": "c", "name": "view_image", "arguments": "{}" });
    let result =
        json!({ "type": "function_call_output", "call_id": "c", "output": picture("input_image", "input_text") });
    let own = json!({ "id": "c", "type": "function", "function": { "name": "view_image", "arguments": "{}" } });
    let chat = json!([
        { "role": "user", "content": "q" }, { "role": "assistant", "content": null, "tool_calls": [own] },
        { "role": "tool", "tool_call_id": "c", "content": picture("image_url", "text") },
    ]);
    let using = json!({ "type": "tool_use", "id": "c", "name": "view_image", "input": {} });
    let used = json!({ "type": "tool_result", "tool_use_id": "c", "content": picture("image", "text") });
    let messages = json!([
        { "role": "user", "content": "q" }, { "role": "assistant", "content": [using] }, { "role": "user", "content": [used] },
    ]);
    for (path, body, place, kind) in [
        (
            PATH,
            request(json!([{ "role": "user", "content": "q" }, call, result]), json!({})),
            "input[2].output[1]",
            "input_image",
        ),
        ("/v1/chat/completions", json!({ "model": MODEL, "messages": chat }), "messages[2].content[1]", "image_url"),
        (
            "/v1/messages",
            json!({ "model": MODEL, "max_tokens": 9, "messages": messages }),
            "messages[2].content[0].content[1]",
            "image",
        ),
    ] {
        world.script([say("a")]);
        let (status, headers, text) = world.post(path, &[], &body).await;
        assert_eq!(status, 200, "{text}");
        let reported = format!("<|tool|>a.png:[{kind}: left out, since you can read text only]<|end|><|assistant|>");
        assert!(world.last_request().prompt.ends_with(&bytes(&reported)), "{}", text_of(&world.last_request().prompt));
        let warning = headers["warning"].to_str().unwrap();
        assert!(warning.starts_with(&format!("299 starling \"{place}: ")), "{warning}");
    }
}

#[tokio::test]
async fn wishes_that_leave_the_answer_right_are_answered_and_said_to_be_left_out() {
    let world = World::new();
    let encrypted = json!([
        { "type": "reasoning", "summary": [], "encrypted_content": "gAAA" }, { "role": "user", "content": "q" },
    ]);
    let deferred = json!([{ "type": "function", "name": "f", "defer_loading": true }]);
    for (name, more) in [
        ("reasoning.effort", json!({ "reasoning": { "effort": "low" } })),
        ("reasoning.summary", json!({ "reasoning": { "summary": "detailed" } })),
        ("truncation", json!({ "truncation": "auto" })),
        ("context_management", json!({ "context_management": [{ "type": "compaction" }] })),
        ("max_tool_calls", json!({ "max_tool_calls": 3 })),
        ("service_tier", json!({ "service_tier": "flex" })),
        ("text.verbosity", json!({ "text": { "verbosity": "low" } })),
        ("tools[0].type", json!({ "tools": [{ "type": "web_search_2025_08_26" }] })),
        ("tools[0].defer_loading", json!({ "tools": deferred })),
        ("input[0].encrypted_content", json!({ "input": encrypted })),
        ("chat_template_kwargs.colour", json!({ "chat_template_kwargs": { "colour": "red" } })),
    ] {
        for stream in [false, true] {
            world.script([say("a")]);
            let mut body = request(json!("q"), more.clone());
            body["stream"] = json!(stream);
            let (status, headers, text) = world.post(PATH, &[], &body).await;
            assert_eq!(status, 200, "{text}");
            let warning = headers.get("warning").expect(name).to_str().unwrap();
            assert!(warning.starts_with(&format!("299 starling \"{name}: ")), "{warning}");
        }
    }
}

#[tokio::test]
async fn instructions_are_not_inherited() {
    let world = World::new();
    world.script([say("a"), say("b")]);
    let first = ask(&world, None, request(json!("q"), json!({ "instructions": "one" }))).await;
    let more = json!({ "instructions": "two", "previous_response_id": first["id"] });
    ask(&world, None, request(json!("r"), more)).await;
    let exact = "<|system|>two<|end|><|user|>q<|end|><|assistant|>a<|end|><|user|>r<|end|><|assistant|>";
    assert_eq!(world.last_request().prompt, bytes(exact));
}

#[tokio::test]
async fn a_response_is_known_to_its_own_episode_or_key_only_and_only_if_stored() {
    let world = World::new();
    let (one, two) = (world.begin().await, world.begin().await);
    world.script(["a", "b", "c"].map(say));
    let of_one = ask(&world, Some(&one.key), request(json!("q"), json!({}))).await;
    let of_key = ask(&world, Some("k"), request(json!("q"), json!({}))).await;
    let unstored = ask(&world, Some(&one.key), request(json!("q"), json!({ "store": false }))).await;
    for (key, id) in [
        (Some(two.key.as_str()), &of_one["id"]),
        (None, &of_one["id"]),
        (Some("other"), &of_key["id"]),
        (None, &of_key["id"]),
        (Some(one.key.as_str()), &of_key["id"]),
        (Some(one.key.as_str()), &unstored["id"]),
        (None, &json!("resp_guessed")),
    ] {
        let body = request(json!("r"), json!({ "previous_response_id": id }));
        let (status, answer) = world.send("POST", PATH, key, &body.to_string()).await;
        assert_eq!((status.as_u16(), code(&answer)), (400, "previous_response_not_found"), "{key:?} {id}");
        assert_eq!(answer["error"]["param"], "previous_response_id");
    }
}

#[tokio::test]
async fn a_failure_on_the_way_is_the_last_event() {
    let world = World::new();
    world.script([Script::Fail(vec![97], true)]);
    let events = world.events(PATH, None, &request(json!("q"), json!({ "stream": true }))).await;
    let (name, last) = events.last().unwrap();
    assert_eq!((name.as_str(), &last["response"]["status"]), ("response.failed", &json!("failed")));
    assert_eq!(last["response"]["error"]["code"], "server_error");
    assert!(last["response"]["error"]["message"].as_str().unwrap().starts_with("engine_unavailable"), "{last}");
    let begun = &last["response"]["output"][0];
    assert_eq!((&begun["content"][0]["text"], &begun["status"]), (&json!("a"), &json!("incomplete")));
    let id = &last["response"]["id"];
    let body = request(json!("r"), json!({ "previous_response_id": id }));
    let (status, _) = world.send("POST", PATH, None, &body.to_string()).await;
    assert_eq!(status, 400, "a failed response is not kept");
}

#[tokio::test]
async fn hanging_up_cancels_and_keeps_nothing() {
    let world = World::new();
    let url = world.listen().await;
    let agent = world.begin().await;
    world.script([Script::Hang(vec![97])]);
    let post = http_client().post(format!("{url}{PATH}")).header("authorization", format!("Bearer {}", agent.key));
    let body = request(json!("q"), json!({ "stream": true })).to_string();
    let response = post.header("content-type", "application/json").body(body).send().await.unwrap();
    eventually("the generation runs", || world.node.requests.lock().len() == 1).await;
    drop(response);
    eventually("the stream is dropped", || world.node.cancelled.load(Ordering::SeqCst) == 1).await;
    assert!(agent.done().await.rollout.turns.is_empty());
}

#[tokio::test]
async fn a_silent_stream_gets_signs_of_life() {
    let config = GatewayConfig {
        heartbeat: std::time::Duration::from_millis(10),
        frame_timeout: std::time::Duration::from_secs(1),
        ..GatewayConfig::default()
    };
    let world = World::with(config, Purpose::Train, Sampling::default());
    for (path, body, sign) in [
        (PATH, request(json!("q"), json!({ "stream": true })), ": waiting"),
        (
            "/v1/chat/completions",
            super::support::request(json!([super::support::user("q")]), json!({ "stream": true })),
            ": waiting",
        ),
        (
            "/v1/messages",
            json!({ "model": MODEL, "max_tokens": 5, "messages": [super::support::user("q")], "stream": true }),
            "event: ping",
        ),
    ] {
        world.script([Script::Hang(vec![97])]);
        let (_, _, text) = world.post(path, &[], &body).await;
        // There are more signs than the one that every message begins with, and an engine that is silent for too long
        // still fails the call.
        assert!(text.matches(sign).count() >= 2, "{path}: {text}");
        assert!(text.contains("silent"), "{path}: {text}");
    }
}

#[tokio::test]
async fn what_is_not_honoured_is_refused_by_name() {
    let world = World::new();
    let tool = |more: Value| {
        let mut tool = calc()[0].clone();
        tool.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({ "tools": [tool] })
    };
    for (more, expected, param) in [
        (json!({ "include": ["message.output_text.logprobs"] }), "unsupported_parameter", "include"),
        (json!({ "reasoning": { "effort": 3 } }), "invalid_value", "reasoning.effort"),
        (json!({ "reasoning": { "mode": "pro" } }), "unsupported_parameter", "reasoning.mode"),
        (json!({ "reasoning": { "depth": 3 } }), "unknown_parameter", "reasoning.depth"),
        (json!({ "background": true }), "unsupported_parameter", "background"),
        (json!({ "background_options": {} }), "unsupported_parameter", "background_options"),
        (json!({ "conversation": "conv_1" }), "unsupported_parameter", "conversation"),
        (json!({ "image": {} }), "unsupported_parameter", "image"),
        (json!({ "moderation": {} }), "unsupported_parameter", "moderation"),
        (json!({ "prompt": { "id": "p" } }), "unsupported_parameter", "prompt"),
        (json!({ "prompt_cache_options": { "prewarm": true } }), "unsupported_parameter", "prompt_cache_options"),
        (json!({ "storage_routing": { "routing_key": "k" } }), "unsupported_parameter", "storage_routing"),
        (json!({ "top_logprobs": 2 }), "unsupported_parameter", "top_logprobs"),
        (json!({ "access_programs": {} }), "unsupported_parameter", "access_programs"),
        (json!({ "tool_choice": "required" }), "invalid_value", "tool_choice"),
        (json!({ "tool_choice": { "type": "function", "name": "calc" } }), "invalid_value", "tool_choice"),
        (json!({ "tool_choice": { "type": "file_search" } }), "unsupported_parameter", "tool_choice.type"),
        (json!({ "text": { "format": { "type": "grammar" } } }), "unsupported_parameter", "text.format.type"),
        (
            json!({ "text": { "format": { "type": "json_schema", "name": "n" } } }),
            "missing_required_parameter",
            "text.format.schema",
        ),
        (json!({ "text": { "colour": "red" } }), "unknown_parameter", "text.colour"),
        (json!({ "tools": [{ "type": "file_search" }] }), "unsupported_parameter", "tools[0].type"),
        (
            json!({ "tools": [calc()[0], { "type": "web_search" }], "tool_choice": "required" }),
            "unsupported_parameter",
            "tools[1].type",
        ),
        (json!({ "tools": [{ "type": "namespace", "name": "n" }] }), "missing_required_parameter", "tools[0].tools"),
        (
            json!({ "tools": [{ "type": "namespace", "name": "n", "tools": [{ "type": "custom", "name": "c" }] }] }),
            "unsupported_parameter",
            "tools[0].tools[0].type",
        ),
        (
            json!({ "tools": [{ "type": "namespace", "name": "n", "tools": [calc()[0], calc()[0]] }] }),
            "invalid_value",
            "tools[0].tools[1].name",
        ),
        (tool(json!({ "strict": 1 })), "invalid_value", "tools[0].strict"),
        (tool(json!({ "allowed_callers": ["programmatic"] })), "unsupported_parameter", "tools[0].allowed_callers"),
        (tool(json!({ "name": "" })), "invalid_value", "tools[0].name"),
        (tool(json!({ "parameters": 1 })), "invalid_value", "tools[0].parameters"),
        (tool(json!({ "function": {} })), "unknown_parameter", "tools[0].function"),
        (json!({ "metadata": { "a": 1 } }), "invalid_value", "metadata"),
        (json!({ "max_output_tokens": 0 }), "invalid_value", "max_output_tokens"),
        (json!({ "temperature": 2.5 }), "invalid_value", "temperature"),
        (json!({ "stream_options": {} }), "invalid_value", "stream_options"),
        (
            json!({ "stream": true, "stream_options": { "include_obfuscation": true } }),
            "unsupported_parameter",
            "stream_options.include_obfuscation",
        ),
        (json!({ "stop": "x" }), "unknown_parameter", "stop"),
        (json!({ "input": 5 }), "invalid_value", "input"),
        (json!({ "input": [] }), "invalid_value", "input"),
        (json!({ "input": ["x"] }), "invalid_value", "input[0]"),
        (json!({ "input": [{ "content": "x" }] }), "missing_required_parameter", "input[0].role"),
        (json!({ "input": [{ "role": "tool", "content": "x" }] }), "invalid_value", "input[0].role"),
        (json!({ "input": [{ "role": "user" }] }), "missing_required_parameter", "input[0].content"),
        (json!({ "input": [{ "type": "item_reference" }] }), "missing_required_parameter", "input[0].id"),
        (json!({ "input": [{ "role": "user", "content": "x", "mood": 1 }] }), "unknown_parameter", "input[0].mood"),
        (
            json!({ "input": [{ "role": "user", "content": [{ "type": "input_image", "image_url": "x" }] }] }),
            "unsupported_parameter",
            "input[0].content[0].type",
        ),
        (
            json!({ "input": [{ "type": "function_call", "name": "f", "arguments": "{}" }] }),
            "missing_required_parameter",
            "input[0].call_id",
        ),
        (
            json!({ "input": [{ "type": "function_call_output", "call_id": "c" }] }),
            "missing_required_parameter",
            "input[0].output",
        ),
        (json!({ "input": "x".repeat(1030) }), "context_length_exceeded", "input"),
    ] {
        let body = request(json!("q"), more);
        let (status, answer) = world.send("POST", PATH, None, &body.to_string()).await;
        let got = (status.as_u16(), code(&answer), answer["error"]["param"].as_str().unwrap_or("none"));
        assert_eq!(got, (400, expected, param), "{body}: {answer}");
    }
    let neutral = json!({
        "truncation": "disabled", "include": ["reasoning.encrypted_content", "file_search_call.results"],
        "reasoning": { "effort": null, "summary": "auto" }, "client_metadata": { "a": "b" }, "context_management": [], "background": false,
        "service_tier": "auto", "top_logprobs": 0, "tool_choice": "none", "text": { "verbosity": "medium" }, "top_k": 0,
        "safety_identifier": "s", "prompt_cache_key": "k", "prompt_cache_retention": "24h",
        "prompt_cache_options": { "mode": "explicit", "ttl": "30m" }, "tools": calc(), "parallel_tool_calls": false, "stream": false,
    });
    world.script([say("<|call|>calc{}")]);
    let answer = ask(&world, None, request(json!("q"), neutral)).await;
    assert_eq!(
        answer["output"][0]["content"][0]["text"], "calc{}",
        "tools that are not to be called are not looked for"
    );
}
