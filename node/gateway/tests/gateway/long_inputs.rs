//! Inputs far beyond the context are refused before they are rendered or tokenized as a whole.

use super::support::*;
use serde_json::{Value, json};
use starling_gateway::null::byte_format;
use starling_gateway::supervised::{Note, RequestDefaults, tokenize, tokenize_prompt};

const CHAT: &str = "/v1/chat/completions";

/// A world whose template refuses a long text, so that a refusal for its length shows that it was not rendered.
fn world() -> World {
    let template = concat!(
        "{% for m in messages %}{% if m.content | length > 1048576 %}{{ raise_exception('rendered') }}{% endif %}",
        "<|{{ m.role }}|>{{ m.content }}<|end|>{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}",
    );
    World::templated(template, &json!({ "eos_token": "<|end|>" }))
}

async fn refusal(world: &World, path: &str, mut body: Value) -> Value {
    body["model"] = MODEL.into();
    let (status, mut answer) = world.send("POST", path, None, &body.to_string()).await;
    assert_eq!(status, 400, "{path}: {answer}");
    answer["error"].take()
}

#[tokio::test]
async fn eight_prompts_of_30_mib_are_refused_unrendered_in_the_words_of_each_api() {
    let (world, text) = (world(), "x".repeat(30 << 20));
    let chat = || refusal(&world, CHAT, json!({ "messages": [user(&text)] }));
    for error in futures::future::join_all([(); 8].map(|()| chat())).await {
        assert_eq!((&error["code"], &error["param"]), (&json!("context_length_exceeded"), &json!("messages")));
        let words = "length is 1024 tokens. However, your messages resulted in about 31457280 tokens";
        assert!(error["message"].as_str().unwrap().contains(words), "{error}");
    }
    let error = refusal(&world, "/v1/responses", json!({ "input": text })).await;
    assert_eq!((&error["code"], &error["param"]), (&json!("context_length_exceeded"), &json!("input")));
    let error = refusal(&world, "/v1/messages", json!({ "max_tokens": 1, "messages": [user(&text)] })).await;
    assert_eq!(error["message"], "prompt is too long: 31457280 tokens > 1023 maximum (estimated)");
    let error = refusal(&world, "/v1/messages/count_tokens", json!({ "messages": [user(&text)] })).await;
    assert!(error["message"].as_str().unwrap().contains("at most 131072 tokens, got about 31457280"), "{error}");
}

#[tokio::test]
async fn texts_and_ids_without_a_template_have_limits_too() {
    let (world, text, ids) = (world(), "x".repeat(7 << 20), vec![1; 131_073]);
    for (path, body, param, words) in [
        ("/v1/completions", json!({ "prompt": text }), "prompt", "about 7340032 tokens"),
        ("/v1/completions", json!({ "prompt": ids }), "prompt", "in 131073 tokens"),
        ("/tokenize", json!({ "prompt": text }), "prompt", "at most 131072 tokens, got about 7340032"),
        ("/detokenize", json!({ "tokens": ids }), "tokens", "at most 131072 tokens, got 131073"),
    ] {
        let error = refusal(&world, path, body).await;
        assert_eq!((&error["code"], &error["param"]), (&json!("context_length_exceeded"), &json!(param)), "{path}");
        assert!(error["message"].as_str().unwrap().contains(words), "{error}");
    }
    let (_, counted) = world.send("POST", "/tokenize", None, &json!({ "prompt": text[..100_000] }).to_string()).await;
    assert_eq!(counted["count"], 100_000, "a document may be longer than the context");
}

#[tokio::test]
async fn long_reasoning_that_the_template_drops_does_not_count() {
    let world = World::thinking();
    world.script([say("b")]);
    let answer = json!({ "role": "assistant", "content": "a", "reasoning_content": "x".repeat(2 << 20) });
    let body = request(json!([user("q"), answer, user("r")]), json!({}));
    let (status, answer) = world.send("POST", CHAT, None, &body.to_string()).await;
    assert_eq!((status.as_u16(), &answer["usage"]["prompt_tokens"]), (200, &json!(10)), "{answer}");
}

#[test]
fn a_row_far_beyond_the_context_is_skipped() {
    let (format, text) = (byte_format(1024).unwrap(), "x".repeat(2 << 20));
    let answer = json!({ "role": "assistant", "content": "a" });
    let prompt = |row: Value| tokenize_prompt(&format, &row.to_string(), &[], &RequestDefaults::default(), |_| true);
    for row in [
        tokenize(&format, &json!({ "messages": [user(&text), answer] }).to_string()),
        tokenize(&format, &json!({ "prompt": text, "completion": "a" }).to_string()),
        prompt(json!({ "prompt": [user(&text)] })),
    ] {
        let row = row.unwrap();
        let skipped = Note::Skipped("expected at most 131072 tokens, got more; shorten or split it".into());
        assert!(row.sequences.is_empty() && row.notes.contains(&skipped), "{:?}", row.notes);
    }
}
