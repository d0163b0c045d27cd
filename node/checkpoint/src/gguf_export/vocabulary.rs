//! A `tokenizer.json` with its special tokens and chat templates, as the metadata of a GGUF file.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::family::{GgufFamily, Kind};
use super::file::{Metadata, metadata};
use crate::error::CheckpointError;
use crate::gguf::tokenizer::{CONTROL, NORMAL, UNUSED, USER_DEFINED, name_of_pre_tokenizer};

const BYTE: u64 = 6;

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn of(
    family: &GgufFamily,
    files: &BTreeMap<String, Vec<u8>>,
    stop_ids: &[u32],
) -> Result<Metadata, CheckpointError> {
    let read = |name: &str| files.get(name).and_then(|it| serde_json::from_slice(it).ok()).unwrap_or(Value::Null);
    let (tokenizer, about) = (read("tokenizer.json"), read("tokenizer_config.json"));
    let model = &tokenizer["model"];
    // Without merges it does not matter where a text is split.
    let is_bytes = items(&model["merges"]).count() == 0 && tokenizer["decoder"]["type"] == "ByteLevel";
    let (kind, pre) = match name_of_pre_tokenizer(&tokenizer["pre_tokenizer"]).or(is_bytes.then_some("gpt-2")) {
        Some(pre) if model["type"] == "BPE" => ("gpt2", Some(pre)),
        None if matches!(family.kind, Kind::Gemma4) && model["byte_fallback"] == true => ("gemma4", None),
        _ => {
            let expected = "the tokenizer of GPT-2, SmolLM, Llama 3, Qwen or Gemma 4".into();
            let got = "another; export safetensors, and convert them with llama.cpp's convert_hf_to_gguf.py".into();
            return Err(CheckpointError::Metadata { key: "tokenizer.ggml.pre".into(), expected, got });
        }
    };
    let (tokens, kinds) = tokens(&tokenizer, family.shape.vocab_size);
    let id = |key: &str| {
        let text = about[key].get("content").unwrap_or(&about[key]).as_str()?;
        tokens.iter().position(|token| token == text)
    };
    let mut ends: Vec<_> = stop_ids.iter().map(|id| *id as usize).filter(|it| Some(*it) != id("eos_token")).collect();
    ends.splice(..0, id("eos_token"));
    let merge = |it: &Value| {
        it.as_str().map_or_else(|| items(it).filter_map(Value::as_str).collect::<Vec<_>>().join(" "), Into::into)
    };
    let post = &tokenizer["post_processor"];
    let adds_bos = items(&post["processors"]).chain([post]).any(|step| step["single"][0]["SpecialToken"].is_object());
    let mut all = metadata([
        ("tokenizer.ggml.model", json!(kind)),
        ("tokenizer.ggml.pre", json!(pre)),
        ("tokenizer.ggml.tokens", json!(tokens)),
        ("tokenizer.ggml.token_type", json!(kinds)),
        ("tokenizer.ggml.merges", items(&model["merges"]).map(merge).collect()),
        // llama.cpp would take token 11 for a missing one.
        ("tokenizer.ggml.bos_token_id", json!(id("bos_token").or(id("pad_token")).or(ends.first().copied()))),
        ("tokenizer.ggml.eos_token_id", json!(ends.first())),
        ("tokenizer.ggml.eot_token_id", json!(ends.get(1))),
        ("tokenizer.ggml.eom_token_id", json!(ends.get(2))),
        ("tokenizer.ggml.unknown_token_id", json!(id("unk_token"))),
        ("tokenizer.ggml.padding_token_id", json!(id("pad_token"))),
        ("tokenizer.ggml.add_bos_token", json!(adds_bos)),
        ("tokenizer.ggml.add_space_prefix", json!(false)),
    ]);
    all.extend(templates(files, &about["chat_template"]));
    Ok(all)
}

/// The text and the kind of each row of the embeddings.
fn tokens(tokenizer: &Value, vocab_size: usize) -> (Vec<String>, Vec<u64>) {
    let mut tokens: Vec<_> = (0..vocab_size).map(|id| (format!("[PAD{id}]"), UNUSED)).collect();
    let has_bytes = tokenizer["model"]["byte_fallback"] == true;
    let plain = tokenizer["model"]["vocab"].as_object().into_iter().flatten().map(|(text, id)| {
        (id, text.as_str(), if has_bytes && text.len() == 6 && text.starts_with("<0x") { BYTE } else { NORMAL })
    });
    let added = items(&tokenizer["added_tokens"]).map(|token| {
        let text = token["content"].as_str().unwrap_or_default();
        // llama-server hides control tokens from its parser of tool calls and reasoning.
        let is_parsed =
            ["tool_call", "tool_response", "channel", "think>", "<|\"|>"].iter().any(|it| text.contains(it));
        (&token["id"], text, if token["special"] == true && !is_parsed { CONTROL } else { USER_DEFINED })
    });
    for (id, text, kind) in plain.chain(added) {
        if let Some(token) = id.as_u64().and_then(|id| tokens.get_mut(usize::try_from(id).ok()?)) {
            *token = (text.to_owned(), kind);
        }
    }
    tokens.into_iter().unzip()
}

/// As in transformers, the file goes before the `configured` template or list of named ones.
fn templates(files: &BTreeMap<String, Vec<u8>>, configured: &Value) -> Metadata {
    let named = |name: &str| items(configured).find(|it| it["name"] == name).and_then(|it| it["template"].as_str());
    let file = files.get("chat_template.jinja").map(|text| String::from_utf8_lossy(text));
    let for_tools = named("tool_use").filter(|_| file.is_none());
    metadata([
        ("tokenizer.chat_template", json!(file.as_deref().or(configured.as_str()).or(named("default")))),
        ("tokenizer.chat_template.tool_use", json!(for_tools)),
        ("tokenizer.chat_templates", json!(for_tools.map(|_| ["tool_use"]))),
    ])
}
