//! Required forms of answers in all three APIs: JSON, calls, thoughts.

use super::support::{MODEL, Script, World, bytes, calc, code, say, text_of, user};
use serde_json::{Value, json};
use starling_protocol::penalties::Penalties;

const CHAT: &str = "/v1/chat/completions";
const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";

fn schema() -> Value {
    json!({ "type": "object", "properties": { "colour": { "enum": ["red", "blue"] } }, "required": ["colour"] })
}

/// The same question in each API, with the fields `more`.
fn asked(path: &str, more: Value) -> Value {
    let mut body = match path {
        CHAT => json!({ "messages": [user("q")] }),
        RESPONSES => json!({ "input": "q" }),
        _ => json!({ "messages": [user("q")], "max_tokens": 100 }),
    };
    body["model"] = json!(MODEL);
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

/// The path of each API, its field for the answer's format, and that format with [`schema`].
fn formats() -> [(&'static str, &'static str, Value); 3] {
    let beside = json!({ "type": "json_schema", "name": "c", "schema": schema(), "strict": true });
    let inner = json!({ "type": "json_schema", "json_schema": { "name": "c", "schema": schema(), "strict": true } });
    let of_messages = json!({ "type": "json_schema", "schema": schema() });
    [
        (CHAT, "response_format", json!({ "response_format": inner })),
        (RESPONSES, "text.format", json!({ "text": { "format": beside } })),
        (MESSAGES, "output_config.format", json!({ "output_config": { "format": of_messages } })),
    ]
}

#[tokio::test]
async fn a_schema_goes_along_with_the_request_as_a_grammar() {
    let world = World::new();
    for (path, _, format) in formats() {
        world.script([say(r#"{"colour": "red"}"#), say("a")]);
        let (status, _, text) = world.post(path, &[], &asked(path, format)).await;
        assert!(status == 200 && text.contains("colour"), "{text}");
        let grammar = world.last_request().grammar.unwrap();
        assert!(grammar.contains(r#""enum":["red","blue"]"#), "{grammar}");
        world.post(path, &[], &asked(path, json!({}))).await;
        assert_eq!(world.last_request().grammar, None);
    }
}

#[tokio::test]
async fn a_schema_that_no_server_can_follow_is_refused_with_its_reason_whole_or_streamed() {
    let world = World::new();
    for (path, field, format) in formats() {
        for stream in [false, true] {
            world.script([Script::RefuseGrammar("no such format: postcode")]);
            let mut body = asked(path, format.clone());
            body["stream"] = json!(stream);
            let (status, _, text) = world.post(path, &[], &body).await;
            assert_eq!(status, 400, "{text}");
            assert!(text.contains("invalid_schema") && text.contains(field) && text.contains("postcode"), "{text}");
        }
        // A grammar that is too long for a server is not sent to one.
        let mut long = format.to_string();
        long = long.replace("blue", &"b".repeat(300_000));
        let (status, _, text) = world.post(path, &[], &asked(path, serde_json::from_str(&long).unwrap())).await;
        assert!(status == 400 && text.contains("invalid_schema") && text.contains("262144 bytes"), "{text}");
    }
    let required = json!({ "tools": calc(), "tool_choice": "required" });
    world.script([Script::RefuseGrammar("why")]);
    let (_, _, text) = world.post(CHAT, &[], &asked(CHAT, required)).await;
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["error"]["param"], "tools");
}

#[tokio::test]
async fn a_choice_of_tools_is_kept_by_a_grammar_and_must_be_among_those_offered() {
    let world = World::new();
    let chat = calc();
    let beside = json!([{ "type": "function", "name": "calc", "parameters": { "type": "object" } }]);
    let own = json!([{ "name": "calc", "input_schema": { "type": "object" } }]);
    let named = |name: &str| json!({ "type": "function", "function": { "name": name } });
    let allowed = json!({ "type": "allowed_tools", "allowed_tools": { "mode": "required", "tools": [named("calc")] } });
    let strict =
        json!([{ "type": "function", "function": { "name": "calc", "strict": true, "parameters": schema() } }]);
    for (path, tools, choice, bound) in [
        (CHAT, &chat, json!("auto"), false),
        (CHAT, &chat, json!("none"), false),
        (CHAT, &chat, json!("required"), true),
        (CHAT, &chat, named("calc"), true),
        (CHAT, &chat, allowed, true),
        (CHAT, &strict, json!("auto"), true),
        (RESPONSES, &beside, json!("required"), true),
        (RESPONSES, &beside, json!({ "type": "function", "name": "calc" }), true),
        (MESSAGES, &own, json!({ "type": "any" }), true),
        (MESSAGES, &own, json!({ "type": "tool", "name": "calc" }), true),
        (MESSAGES, &own, json!({ "type": "auto" }), false),
    ] {
        world.script([say("<|call|>calc{}")]);
        let body = asked(path, json!({ "tools": tools, "tool_choice": choice }));
        let (status, _, text) = world.post(path, &[], &body).await;
        assert_eq!(status, 200, "{body}: {text}");
        let sent = world.last_request();
        assert_eq!(sent.grammar.is_some(), bound, "{body}");
        // Templates are not told what is strict.
        assert!(!text_of(&sent.prompt).contains("strict"));
    }
    for choice in [named("other"), json!("always"), json!({ "type": "function" })] {
        let (status, answer) = world
            .send("POST", CHAT, None, &asked(CHAT, json!({ "tools": chat, "tool_choice": choice })).to_string())
            .await;
        assert_eq!(status, 400, "{choice}");
        assert!(answer["error"]["param"].as_str().unwrap().starts_with("tool_choice"), "{answer}");
    }
    let (status, answer) =
        world.send("POST", CHAT, None, &asked(CHAT, json!({ "tool_choice": "required" })).to_string()).await;
    assert_eq!((status.as_u16(), code(&answer)), (400, "invalid_value"));
}

#[tokio::test]
async fn tokens_that_a_grammar_forced_are_recorded_and_do_not_train() {
    let world = World::new();
    let agent = world.begin().await;
    let text = r#"{"colour": "red"}"#;
    world.script([say(text)]);
    let more = json!({ "response_format": { "type": "json_object" } });
    agent.ask(json!([user("q")]), more).await;
    let rollout = agent.done().await.rollout;
    let (turn, timeline) = (&rollout.turns[0], &rollout.timelines[0]);
    let trains: Vec<bool> = text.bytes().map(|b| b.is_ascii_alphanumeric()).chain([true]).collect();
    assert_eq!(timeline.loss_mask[turn.prompt_len as usize..], trains);
    assert!(timeline.behaviour_logprobs[turn.prompt_len as usize..].iter().all(|l| *l < 0.0));
}

#[tokio::test]
async fn what_shapes_the_draw_reaches_the_engine() {
    let world = World::new();
    let more = json!({
        "min_p": 0.1, "presence_penalty": 0.5, "frequency_penalty": -1, "repetition_penalty": 1.2,
        "logit_bias": { "50": -100, "7": 2.5 },
    });
    for (path, body) in [
        (CHAT, asked(CHAT, more.clone())),
        ("/v1/completions", {
            let mut body = more.clone();
            (body["model"], body["prompt"]) = (json!(MODEL), json!("p"));
            body
        }),
    ] {
        world.script([say("a")]);
        let (status, _, text) = world.post(path, &[], &body).await;
        assert_eq!(status, 200, "{text}");
        let sent = world.last_request();
        assert_eq!((sent.min_p, sent.penalties), (0.1, Penalties { presence: 0.5, frequency: -1.0, repetition: 1.2 }));
        let mut bias = sent.logit_bias;
        bias.sort_by_key(|(id, _)| *id);
        assert_eq!(bias, [(7, 2.5), (50, -100.0)]);
    }
}

const THOUGHTFUL: &str = "<think>\nTwo and two.\n</think>\n\nFour";

#[tokio::test]
async fn thoughts_are_apart_from_the_answer_in_every_api() {
    let world = World::thinking();
    world.script([say(THOUGHTFUL), say(THOUGHTFUL), say(THOUGHTFUL)]);
    let (_, _, text) = world.post(CHAT, &[], &asked(CHAT, json!({}))).await;
    let answer: Value = serde_json::from_str(&text).unwrap();
    let message = &answer["choices"][0]["message"];
    assert_eq!((&message["reasoning_content"], &message["content"]), (&json!("Two and two."), &json!("Four")));
    let (_, _, text) = world.post(RESPONSES, &[], &asked(RESPONSES, json!({}))).await;
    let output = serde_json::from_str::<Value>(&text).unwrap()["output"].clone();
    assert_eq!(output[0]["content"], json!([{ "type": "reasoning_text", "text": "Two and two." }]));
    assert_eq!((&output[0]["type"], &output[1]["content"][0]["text"]), (&json!("reasoning"), &json!("Four")));
    let adaptive = json!({ "thinking": { "type": "adaptive" } });
    let (_, _, text) = world.post(MESSAGES, &[], &asked(MESSAGES, adaptive)).await;
    let content = serde_json::from_str::<Value>(&text).unwrap()["content"].clone();
    assert_eq!((&content[0]["type"], &content[0]["thinking"]), (&json!("thinking"), &json!("Two and two.")));
    assert_eq!(content[1], json!({ "type": "text", "text": "Four" }));
}

#[tokio::test]
async fn thoughts_stream_in_each_providers_own_events() {
    let world = World::thinking();
    world.script([say(THOUGHTFUL), say(THOUGHTFUL), say(THOUGHTFUL)]);
    let stream = json!({ "stream": true });
    let chunks = world.events(CHAT, None, &asked(CHAT, stream.clone())).await;
    let of = |field: &str| -> String {
        chunks.iter().filter_map(|(_, c)| c["choices"][0]["delta"][field].as_str()).collect()
    };
    assert_eq!((of("reasoning_content").as_str(), of("content").as_str()), ("Two and two.", "Four"));
    let events = world.events(RESPONSES, None, &asked(RESPONSES, stream)).await;
    let mut names: Vec<_> = events.iter().map(|(name, _)| name.strip_prefix("response.").unwrap()).collect();
    names.dedup();
    let own = ["output_item.added", "content_part.added", "reasoning_text.delta", "reasoning_text.done"];
    assert_eq!(names[2..6], own);
    assert_eq!(names[6..9], ["content_part.done", "output_item.done", "output_item.added"]);
    let adaptive = json!({ "stream": true, "thinking": { "type": "adaptive" } });
    let events = world.events(MESSAGES, None, &asked(MESSAGES, adaptive)).await;
    let mut kinds: Vec<_> = events.iter().filter_map(|(_, e)| e["delta"]["type"].as_str()).collect();
    kinds.dedup();
    assert_eq!(kinds, ["thinking_delta", "signature_delta", "text_delta"]);
    assert_eq!(events[2].1["content_block"], json!({ "type": "thinking", "thinking": "", "signature": "" }));
}

#[tokio::test]
async fn a_thinking_model_with_tools_stays_on_its_timeline_whether_its_thoughts_come_back_or_not() {
    for kept in [true, false] {
        let world = World::thinking();
        let agent = world.begin().await;
        let sampled = "<think>\nLet me see.\n</think>\n\n<|call|>calc{\"x\": \"1\"}";
        world.script([say(sampled), say("<think>\nSo.\n</think>\n\n1"), say("bye")]);
        let mut messages = vec![user("q")];
        let answer = agent.ask(json!(messages), json!({ "tools": calc() })).await;
        let mut message = answer["choices"][0]["message"].clone();
        if !kept {
            message.as_object_mut().unwrap().remove("reasoning_content");
        }
        messages.extend([
            message.clone(),
            json!({ "role": "tool", "tool_call_id": message["tool_calls"][0]["id"], "content": "1" }),
        ]);
        let before = world.last_request().prompt;
        agent.ask(json!(messages), json!({ "tools": calc() })).await;
        let exact = [before, bytes(sampled), bytes("<|end|><|tool|>1<|end|><|assistant|>")].concat();
        assert_eq!(world.last_request().prompt, exact, "kept: {kept}");
        // After another question the template drops all thoughts, and the record says so.
        messages.extend([json!({ "role": "assistant", "content": "1" }), user("r")]);
        agent.ask(json!(messages), json!({ "tools": calc() })).await;
        let turns = agent.done().await.rollout.turns;
        let causes: Vec<_> = turns.iter().map(|t| t.fork_cause.as_deref()).collect();
        assert_eq!(causes, [None, None, Some("template rewrites history")]);
    }
}

#[tokio::test]
async fn thoughts_are_counted_by_every_api_whole_or_streamed() {
    let world = World::thinking();
    // Each byte is a token, and the closing tag is no thought.
    let thought = "<think>\nTwo and two.\n".len();
    for (path, place) in [
        (CHAT, "/usage/completion_tokens_details/reasoning_tokens"),
        (RESPONSES, "/usage/output_tokens_details/reasoning_tokens"),
        (MESSAGES, "/usage/output_tokens_details/thinking_tokens"),
    ] {
        for (reply, expected) in [(THOUGHTFUL, thought), ("<think>\n\n</think>\n\nFour", 0), ("Four", 0)] {
            world.script([say(reply), say(reply)]);
            let (_, _, text) = world.post(path, &[], &asked(path, json!({}))).await;
            let answer: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(answer.pointer(place), Some(&json!(expected)), "{path}: {text}");
            let mut body = asked(path, json!({ "stream": true }));
            if path == CHAT {
                body["stream_options"] = json!({ "include_usage": true });
            }
            let events = world.events(path, None, &body).await;
            let last = |event: &Value| event.pointer(place).or(event["response"].pointer(place)).cloned();
            let counted = events.iter().rev().find_map(|(_, event)| last(event));
            assert_eq!(counted, Some(json!(expected)), "{path}, streamed");
        }
    }
}

#[tokio::test]
async fn thinking_can_be_switched_off() {
    let world = World::thinking();
    for (path, more) in [
        (CHAT, json!({ "reasoning_effort": "none" })),
        (CHAT, json!({ "chat_template_kwargs": { "enable_thinking": false } })),
        (RESPONSES, json!({ "reasoning": { "effort": "none" } })),
        (MESSAGES, json!({ "thinking": { "type": "disabled" } })),
    ] {
        world.script([say("Four")]);
        let (status, _, text) = world.post(path, &[], &asked(path, more)).await;
        assert!(status == 200 && text.contains("Four"), "{text}");
        assert_eq!(world.last_request().prompt, bytes("<|user|>q<|end|><|assistant|><think>\n\n</think>\n\n"));
    }
}

#[tokio::test]
async fn a_call_that_was_cut_has_what_is_complete_of_its_input() {
    let world = World::new();
    world.script([say(r#"<|call|>calc{"x": "1", "y": "23"}"#)]);
    let tools = json!([{ "name": "calc", "input_schema": { "type": "object" } }]);
    let body = asked(MESSAGES, json!({ "tools": tools, "max_tokens": 22 }));
    let (_, _, text) = world.post(MESSAGES, &[], &body).await;
    let answer: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&answer["stop_reason"], &answer["content"][0]["input"]), (&json!("max_tokens"), &json!({ "x": "1" })));
}

#[tokio::test]
async fn tools_reach_a_model_whose_template_knows_none() {
    let template = "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|end|>{% endfor %}\
                    {% if add_generation_prompt %}<|assistant|>{% endif %}";
    let world = World::templated(template, &json!({ "eos_token": "<|end|>" }));
    let agent = world.begin().await;
    world.script([say(r#"{"name": "calc", "arguments": {"x": "1"}}"#), say(r#"{"name": "Ada", "arguments": {}}"#)]);
    let system = json!({ "role": "system", "content": "Be brief." });
    let first = agent.ask(json!([system, user("q")]), json!({ "tools": calc() })).await;
    let message = &first["choices"][0]["message"];
    assert_eq!(message["tool_calls"][0]["function"], json!({ "name": "calc", "arguments": r#"{"x": "1"}"# }));
    let prompt = text_of(&world.last_request().prompt);
    assert!(prompt.contains("Be brief.") && prompt.contains(r#""description":"Calculates.""#), "{prompt}");
    // The answer continues the same timeline.
    let messages = json!([system, user("q"), message, { "role": "tool", "tool_call_id": "c", "content": "1" }]);
    let second = agent.ask(messages, json!({ "tools": calc() })).await;
    assert_eq!(second["choices"][0]["message"]["content"], r#"{"name": "Ada", "arguments": {}}"#);
    assert_eq!(agent.done().await.rollout.timelines.len(), 1);
}
