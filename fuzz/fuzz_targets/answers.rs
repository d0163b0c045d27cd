//! Any tokens as a model's answer: what streams in pieces is what comes whole, text and tool calls alike, in each API.
//!
//! Input: bytes are tokens of the byte-level model; 0xFF makes a special token of the one behind it.
#![no_main]

use fuzz_world::{MODEL, World, events};
use libfuzzer_sys::fuzz_target;
use serde_json::{Value, json};
use starling_gateway::text::byte_model;
use starling_gateway::text::{EmbeddedFormat, HermesFormat, JsonFormat, Piece, ToolCallParser, XmlFormat};

thread_local!(static WORLD: World = World::default());

fuzz_target!(|data: &[u8]| {
    if data.len() > 512 {
        return;
    }
    let mut tokens = Vec::with_capacity(data.len() + 1);
    let mut bytes = data.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            0xFF => tokens.extend(bytes.next().map(|b| 256 + u32::from(b % 8))),
            _ => tokens.push(u32::from(*byte)),
        }
    }
    tokens.push(byte_model::END);
    let text = String::from_utf8_lossy(data);
    split_anywhere(&text, EmbeddedFormat::default);
    split_anywhere(&text, HermesFormat::default);
    split_anywhere(&text, || JsonFormat::new(vec!["f".to_owned()]));
    split_anywhere(&text, || XmlFormat::qwen(&[]));
    split_anywhere(&text, || XmlFormat::minicpm(&[]));
    WORLD.with(|world| {
        world.answer(tokens);
        let tool = json!({ "type": "function", "function": { "name": "f", "parameters": { "type": "object" } } });
        let mut body = json!({
            "model": MODEL, "messages": [{ "role": "user", "content": "q" }], "tools": [tool], "stop": ["\n\n"],
        });
        let whole: Value = serde_json::from_slice(&ask(world, "/v1/chat/completions", &body)).expect("JSON");
        body["stream"] = true.into();
        let (mut content, mut calls) = (String::new(), Vec::<(Value, String)>::new());
        for event in events(&ask(world, "/v1/chat/completions", &body)) {
            let delta = &event["choices"][0]["delta"];
            content.push_str(delta["content"].as_str().unwrap_or_default());
            for call in delta["tool_calls"].as_array().into_iter().flatten().map(|c| &c["function"]) {
                // The name comes once, the arguments in pieces.
                if call["name"].is_string() {
                    calls.push((call["name"].clone(), String::new()));
                }
                let (_, arguments) = calls.last_mut().expect("a name comes before arguments");
                arguments.push_str(call["arguments"].as_str().unwrap_or_default());
            }
        }
        let message = &whole["choices"][0]["message"];
        assert_eq!(message["content"].as_str().unwrap_or_default(), content);
        let whole_calls = message["tool_calls"].as_array().into_iter().flatten().map(|c| &c["function"]);
        let text = |value: &Value| value.as_str().expect("text").to_owned();
        assert_eq!(whole_calls.map(|c| (c["name"].clone(), text(&c["arguments"]))).collect::<Vec<_>>(), calls);
        for (path, body) in [
            ("/v1/responses", json!({ "model": MODEL, "input": "q", "stream": true })),
            ("/v1/messages", json!({ "model": MODEL, "max_tokens": 99, "messages": [{ "role": "user", "content": "q" }], "stream": true })),
        ] {
            assert!(events(&ask(world, path, &body)).len() >= 3);
        }
    });
});

fn ask(world: &World, path: &str, body: &Value) -> Vec<u8> {
    let (status, answer) = world.send("POST", path, &[], body.to_string().into_bytes());
    assert_eq!(status, 200, "{path} {body}: {}", String::from_utf8_lossy(&answer));
    answer
}

/// Where the text is cut between two tokens changes nothing.
fn split_anywhere<P: ToolCallParser>(text: &str, parser: fn() -> P) {
    let parse = |pieces: &[&str]| {
        let (mut parser, mut out) = (parser(), Vec::new());
        pieces.iter().for_each(|piece| parser.text(piece, &mut out));
        parser.finish(&mut out);
        let mut joined: Vec<Piece> = Vec::new();
        for piece in out {
            match (joined.last_mut(), piece) {
                (Some(Piece::Content(last)), Piece::Content(more))
                | (Some(Piece::Arguments(last)), Piece::Arguments(more)) => last.push_str(&more),
                (_, piece) => joined.push(piece),
            }
        }
        joined
    };
    let whole = parse(&[text]);
    let middle = text.floor_char_boundary(text.len() / 2);
    let (a, b) = text.split_at(middle);
    assert_eq!(whole, parse(&[a, b]));
    let each: Vec<&str> = text.split_inclusive(|_| true).collect();
    assert_eq!(whole, parse(&each));
}
