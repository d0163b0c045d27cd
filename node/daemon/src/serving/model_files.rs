//! The small files of a model, fetched from wherever the mesh has them, and the chat format that they make.

use starling_core::NodeCore;
use starling_engine::LlamaConfig;
use starling_gateway::text::{ChatFormat, FormatError, ModelFiles as FormatFiles};
use starling_protocol::ModelName;
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::{Ask, LeaderReply};
use std::collections::BTreeMap;

/// The chat format from a model's files.
///
/// # Errors
/// [`FormatError`] naming the file.
pub fn chat_format(files: &BTreeMap<String, Vec<u8>>) -> Result<ChatFormat, FormatError> {
    let file = |name: &str| files.get(name).map(Vec::as_slice);
    let config = file("config.json").unwrap_or_default();
    // A key that the file leaves out has the architecture's default, which only the engine knows.
    let completed = LlamaConfig::from_json(config).map(|config| config.to_json());
    ChatFormat::apart(
        crate::serving::template_worker::program(),
        &FormatFiles {
            tokenizer: file("tokenizer.json").unwrap_or_default(),
            tokenizer_config: file("tokenizer_config.json"),
            chat_template: file("chat_template.jinja"),
            config: completed.as_ref().map_or(config, String::as_bytes),
            generation_config: file("generation_config.json"),
        },
    )
}

/// The model's status, from this node's group or from a node that is in it.
async fn status(core: &NodeCore, model: &ModelName) -> Result<ModelStatus, String> {
    let here = core.model_status(model);
    if here.member {
        return Ok(here);
    }
    match core.ask_leader(model, Ask::Status).await.map_err(|e| e.to_string())? {
        LeaderReply::Status(status) => Ok(*status),
        other => Err(format!("unexpected response {other:?}")),
    }
}

/// The files of a model, by name.
///
/// # Errors
/// The failure, in words, with the node that was asked.
pub async fn fetch(core: &NodeCore, model: &ModelName) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let files = status(core, model).await?.files;
    let sources = core.models().sources_of(model);
    let mut out = BTreeMap::new();
    for (name, m) in files {
        out.insert(name, core.blobs().fetch(&m, &sources).await.map_err(|e| e.to_string())?);
    }
    Ok(out)
}

/// One of a model's files, by its name.
///
/// # Errors
/// The failure, in words, with the node that was asked.
pub async fn fetch_one(core: &NodeCore, model: &ModelName, file: &str) -> Result<Vec<u8>, String> {
    let files = status(core, model).await?.files;
    let manifest = files.get(file).ok_or_else(|| format!("model {model} has no {file}"))?;
    core.blobs().fetch(manifest, &core.models().sources_of(model)).await.map_err(|e| e.to_string())
}
