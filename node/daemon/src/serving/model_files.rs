//! Models as files: read from a folder, brought to the mesh, and fetched from wherever the mesh has them.

use anyhow::{Context, bail};
use starling_core::NodeCore;
use starling_engine::{Device, Import, ImportLayout, LlamaConfig, Weights};
use starling_gateway::text::{ChatFormat, FormatError, ModelFiles as FormatFiles};
use starling_protocol::ModelName;
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::{Ask, LeaderReply};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The weights as f32 safetensors and the other files, by name, of a Hugging Face folder or a GGUF file. `read` counts the
/// bytes of weights that are read so far.
///
/// # Errors
/// Names the file, config key or tensor at fault; also for a tokenizer or chat template that does not work.
pub fn read_model(path: &Path, read: &AtomicU64) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
    let import = Import::inspect(path).and_then(|import| {
        let mut files = import.small_files(ImportLayout::SingleF32);
        import.write(ImportLayout::SingleF32, &mut files, read).map(|()| files)
    });
    let files = import.map_err(|e| {
        let path = path.display().to_string();
        // Some errors name the folder, or the file in it, themselves.
        if e.to_string().starts_with(&path) { anyhow::Error::new(e) } else { anyhow::Error::new(e).context(path) }
    })?;
    if !files.contains_key("tokenizer.json") {
        bail!(
            "{}: expected a tokenizer.json in it, which `save_pretrained()` of transformers' tokenizers writes, or a tokenizer \
             in a GGUF",
            path.display()
        );
    }
    // A model without a working chat format is refused now, not at its first request.
    let format = chat_format(&files).with_context(|| path.display().to_string())?;
    if !format.has_template() {
        tracing::warn!(path = %path.display(), "the model has no chat template: it completes texts and takes no conversations");
    }
    for problem in format.problems() {
        tracing::warn!(path = %path.display(), "{problem}");
    }
    Ok(files)
}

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

/// Creates `model` on the mesh from the files of a folder.
///
/// # Errors
/// The failure, in words.
pub async fn create(
    core: &Arc<NodeCore>,
    model: &ModelName,
    mut files: BTreeMap<String, Vec<u8>>,
) -> Result<(), String> {
    let weights = files.remove("model.safetensors").ok_or("model.safetensors is missing")?;
    let config = files.get("config.json").ok_or("config.json is missing")?;
    let config = LlamaConfig::from_json(config).map_err(|e| e.to_string())?;
    // The weights become f32 whatever the folder has: they are the optimizer's master weights.
    let weights = tokio::task::spawn_blocking(move || {
        Weights::from_safetensors(&config, &weights, &Device::Cpu)
            .map_err(|e| e.to_string())?
            .to_safetensors()
            .map_err(|e| e.to_string())
    })
    .await
    .map_err(|e| e.to_string())??;
    let mut writer = core.blobs().writer();
    writer
        .begin("model.safetensors", weights.len() as u64)
        .and_then(|()| writer.append(&weights))
        .map_err(|e| e.to_string())?;
    let weights = core.blobs().finish(writer, core.layout_for_new_model()).await.map_err(|e| e.to_string())?;
    core.create_model(model, weights, files).await.map_err(|e| e.to_string())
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
