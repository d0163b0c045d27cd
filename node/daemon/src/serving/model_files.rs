//! The small files of a model, fetched from wherever the mesh has them, and the chat format that they make.

use parking_lot::Mutex;
use starling_checkpoint::{LlamaConfig, processor};
use starling_core::NodeCore;
use starling_gateway::text::{ChatFormat, FormatError, ModelFiles as FormatFiles};
use starling_protocol::codec::encode;
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{Hash, ModelName};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The formats in use, by the hash of their files, since parsing a tokenizer takes up to a second. The newest is also
/// kept while nothing uses it, for the next stage of a submission.
struct ParsedFormats {
    all: BTreeMap<Hash, Weak<ChatFormat>>,
    newest: Option<Arc<ChatFormat>>,
}

static FORMATS: Mutex<ParsedFormats> = Mutex::new(ParsedFormats { all: BTreeMap::new(), newest: None });

/// The chat format from a model's files.
///
/// # Errors
/// [`FormatError`] naming the file.
pub fn chat_format(files: &BTreeMap<String, Vec<u8>>) -> Result<Arc<ChatFormat>, FormatError> {
    let files = format_files(files);
    // A key that the file leaves out has the architecture's default, which only the engine knows.
    let completed = LlamaConfig::from_json(files.config).map(|config| config.to_json());
    let config = completed.as_ref().map_or(files.config, String::as_bytes);
    let files = FormatFiles { config, ..files };
    let FormatFiles { tokenizer, tokenizer_config, chat_template, config, generation_config, image_token } = files;
    let hashes =
        [Some(tokenizer), tokenizer_config, chat_template, Some(config), generation_config].map(|it| it.map(Hash::of));
    let key = Hash::of(&encode(&(hashes, image_token)));
    if let Some(format) = FORMATS.lock().all.get(&key).and_then(Weak::upgrade) {
        return Ok(format);
    }
    let format = Arc::new(ChatFormat::apart(crate::serving::template_worker::program(), &files)?);
    let mut formats = FORMATS.lock();
    formats.newest.replace(format.clone());
    formats.all.retain(|_, format| format.strong_count() > 0);
    formats.all.insert(key, Arc::downgrade(&format));
    Ok(format)
}

fn format_files(files: &BTreeMap<String, Vec<u8>>) -> FormatFiles<'_> {
    let file = |name: &str| files.get(name).map(Vec::as_slice);
    FormatFiles {
        tokenizer: file("tokenizer.json").unwrap_or_default(),
        tokenizer_config: file("tokenizer_config.json"),
        chat_template: file("chat_template.jinja"),
        config: file("config.json").unwrap_or_default(),
        generation_config: file("generation_config.json"),
        image_token: processor::image_token(file("config.json").unwrap_or_default(), files.keys()),
    }
}

/// Gives the files of an export [the template that renders tools](ChatFormat::template_with_tools), if the model needs
/// one, and returns their chat format. Blocks.
///
/// # Errors
/// When the files make no chat format; they are unchanged then.
pub(crate) fn add_tools_to_template(files: &mut BTreeMap<String, Vec<u8>>) -> anyhow::Result<Arc<ChatFormat>> {
    let format = chat_format(files)?;
    let Some(template) = format.template_with_tools(&format_files(files))? else { return Ok(format) };
    // llama.cpp prefers the template in this file, and transformers the other one.
    if let Some(file) = files.get_mut("tokenizer_config.json") {
        let mut about: serde_json::Value = serde_json::from_slice(file)?;
        if let Some(own) = about.get_mut("chat_template") {
            *own = template.as_str().into();
            *file = format!("{about:#}\n").into_bytes();
        }
    }
    files.insert("chat_template.jinja".into(), template.into_bytes());
    Ok(format)
}

/// The model's status, from this node's group or from a node that is in it.
pub(crate) async fn status(core: &NodeCore, model: &ModelName) -> Result<ModelStatus, String> {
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
