//! Any text as a completion in each format of tool calls: where it is cut into pieces changes nothing, and the arguments
//! of a complete call are JSON.
//!
//! Input: the first byte chooses the format, and the rest is the completion.
#![no_main]

use libfuzzer_sys::fuzz_target;
use serde_json::json;
use starling_gateway::text::{ChatFormat, Function, ModelFiles, Piece, byte_model};
use std::sync::LazyLock;

const NAMES: [&str; 16] = [
    "hermes", "llama3", "json", "mistral", "qwen3-xml", "minicpm5", "gemma4", "glm45", "glm47", "lfm2", "olmo3",
    "mistral-args", "harmony", "muse", "response-template", "starling-byte",
];
const SPECIALS: [&str; 8] =
    ["<|call|>", "<|start|>", "<|end|>", "<|channel|>", "<|message|>", "<|python_tag|>", "[TOOL_CALLS]", "[ARGS]"];

static FORMATS: LazyLock<[ChatFormat; 16]> = LazyLock::new(|| NAMES.map(format));

fn format(name: &str) -> ChatFormat {
    let calls = json!({ "open": "<calls>", "close": "</calls>", "content": "python-call-list", "transform_each": true,
        "transform": { "function": { "name": "{name}", "arguments": "{arguments}" } } });
    let response = json!({ "start_anchor": "<|assistant|>", "fields": { "content": {}, "tool_calls": calls } });
    ChatFormat::new(&ModelFiles {
        tokenizer: byte_model::tokenizer_json().as_bytes(),
        tokenizer_config: Some(json!({ "tool_format": name, "response_template": response }).to_string().as_bytes()),
        chat_template: Some(byte_model::chat_template().as_bytes()),
        config: br#"{"max_position_embeddings": 2048, "eos_token_id": 257}"#,
        ..ModelFiles::default()
    })
    .expect("a format")
}

/// The pieces of `text`, which the parser gets `step` characters at a time. Neighbours of one kind are joined.
fn parse(format: &ChatFormat, mut text: &str, step: usize) -> Vec<Piece> {
    let schema = json!({ "properties": {
        "a": { "type": "string" }, "b": { "type": "array" }, "c": { "type": "string", "nullable": true } } });
    let mut parser = format.parser(Some(&[Function { name: "f", parameters: Some(&schema), strict: false }]), &[]);
    let mut out = Vec::new();
    while !text.is_empty() {
        let next = SPECIALS.iter().filter_map(|special| Some((text.find(special)?, *special))).min();
        let (end, special) = next.unwrap_or((text.len(), ""));
        let characters: Vec<char> = text[..end].chars().collect();
        characters.chunks(step).for_each(|chunk| parser.text(&String::from_iter(chunk), &mut out));
        if !special.is_empty() {
            parser.special(special, &mut out);
        }
        text = &text[end + special.len()..];
    }
    parser.stop("<|end|>");
    parser.finish(&mut out);
    out.dedup_by(|next, last| match (last, next) {
        (Piece::Content(last), Piece::Content(more))
        | (Piece::Reasoning(last), Piece::Reasoning(more))
        | (Piece::Arguments(last), Piece::Arguments(more)) => {
            last.push_str(more);
            true
        }
        _ => false,
    });
    out
}

fuzz_target!(|data: &[u8]| {
    let Some((choice, text)) = data.split_first() else { return };
    let (format, text) = (&FORMATS[usize::from(*choice) % NAMES.len()], String::from_utf8_lossy(text));
    let whole = parse(format, &text, usize::MAX);
    assert_eq!(whole, parse(format, &text, 1));
    for pair in whole.windows(2) {
        if let [Piece::Arguments(arguments), Piece::CallEnd] = pair {
            serde_json::from_str::<serde::de::IgnoredAny>(arguments).expect(arguments);
        }
    }
});
