//! The keys of configuration files by which transformers, PEFT and vLLM select code, files or repositories of a hub.
//!
//! The libraries turn every key into an attribute, and every nested object may become a configuration of its own. Each
//! architecture has keys of its own, so they cannot be listed; those that name a place are known by their endings.

use super::{ModelDirError, is_plain, quoted, refused};
use serde_json::{Map, Value};
use starling_checkpoint::{CheckpointError, int4};

/// Keys that record where a checkpoint came from, or what tokenizes for it. Most checkpoints have some, and vLLM looks
/// for files under `_name_or_path`, so engines do not get them. Without `auto_map`, they use the code of transformers.
const DROPPED: [&str; 8] = [
    "auto_map",
    "_name_or_path",
    "name_or_path",
    "base_model_name_or_path",
    "special_tokens_map_file",
    "tokenizer_class",
    "processor_class",
    "_commit_hash",
];
/// The implementations of attention and of experts that are part of the installed packages.
const INSTALLED: [&str; 7] =
    ["eager", "sdpa", "flex_attention", "flash_attention_2", "flash_attention_3", "grouped_mm", "batched_mm"];
const PLACE_ENDINGS: [&str; 10] =
    ["_path", "_paths", "_file", "_files", "_filename", "_dir", "_url", "_repo", "repo_id", "model_id"];

/// What a key selects.
#[derive(Clone, Copy, Debug)]
enum Selection {
    RemoteCode,
    Code,
    Quantization,
    Kernel,
    Place,
    Class,
}

impl Selection {
    /// What `key` selects with this value, if that is anything but a part of the installed libraries.
    fn of(key: &str, value: &Value) -> Option<Self> {
        let is_set = !matches!(value, Value::Null | Value::Bool(false))
            && value.as_object().is_none_or(|map| !map.is_empty())
            && value.as_array().is_none_or(|list| !list.is_empty());
        let names_something = || has_text(value, &|text| !text.is_empty());
        let (selection, selects) = match key {
            "auto_mapping" | "_auto_class" | "trust_remote_code" => (Self::RemoteCode, is_set),
            "custom_pipelines" | "custom_generate" | "io_processor_plugin" | "fusion_config" | "kernel_config"
            | "use_kernels" | "allow_all_kernels" | "sentence_transformers" | "sbert_ce_default_activation_function"
            // It gives any key a second name.
            | "attribute_map" => (Self::Code, is_set),
            "quantization_config" | "compression_config" => (Self::Quantization, is_set),
            "transformers_weights" | "speculators_config" | "init_inputs" => (Self::Place, is_set),
            "backbone" | "vocab" | "merges" => (Self::Place, value.is_string()),
            // timm takes `hf-hub:owner/name` as an `architecture`.
            "architecture" | "architectures" | "model_type" | "image_processor_type" | "video_processor_type" | "feature_extractor_type" => {
                (Self::Class, has_text(value, &|name| !name.is_empty() && !is_plain(name)))
            }
            // transformers writes infinity as `{"__float__": "Infinity"}`; Python's own attributes begin likewise.
            _ if key.starts_with("__") => (Self::Code, key != "__float__"),
            _ if key.contains("attn_implementation") || key.contains("experts_implementation") => {
                (Self::Kernel, has_text(value, &|name| !INSTALLED.contains(&name)))
            }
            _ => (Self::Place, PLACE_ENDINGS.iter().any(|ending| key.ends_with(ending)) && names_something()),
        };
        selects.then_some(selection)
    }

    /// What was expected, and what helps.
    fn explained(self) -> (String, &'static str) {
        let (expected, help) = match self {
            Self::RemoteCode => (
                "no key that selects remote code",
                "the architecture would need remote code, which engines never run; if transformers knows the \
                 architecture, remove the key",
            ),
            Self::Code => ("no key that selects code", "remove the key"),
            Self::Quantization => (
                "a model that is not quantized",
                "quantization loads kernels of its own and cannot be trained, so use the model's unquantized checkpoint",
            ),
            Self::Kernel => {
                let help = "other names load kernels from a hub, so remove the key";
                return (format!("one of {}", INSTALLED.join(", ")), help);
            }
            Self::Place => (
                "no key that names a file or a repository",
                "engines load only the model's own weights and tokenizer, so remove the key",
            ),
            Self::Class => ("the plain name of an architecture", "name one that transformers knows"),
        };
        (expected.into(), help)
    }
}

/// Whether any string in `value` is `wanted`.
fn has_text(value: &Value, wanted: &dyn Fn(&str) -> bool) -> bool {
    match value {
        Value::String(text) => wanted(text),
        Value::Array(items) => items.iter().any(|item| has_text(item, wanted)),
        Value::Object(map) => map.values().any(|item| has_text(item, wanted)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// The content of the configuration `file` as an engine may get it.
pub(super) fn checked(file: &str, json: &[u8]) -> Result<Value, ModelDirError> {
    let mut object: Map<String, Value> =
        serde_json::from_slice(json).map_err(|error| refused(file, "a JSON object", quoted(&error.to_string())))?;
    // The node writes its own for a 4-bit base.
    match object.get(int4::KEY).map(int4::is_declared) {
        Some(Ok(true)) => drop(object.shift_remove(int4::KEY)),
        Some(Err(CheckpointError::Field { field, expected, got })) => {
            return Err(refused(file, format!("as `{field}` {expected}"), got));
        }
        _ => {}
    }
    let mut config = Value::Object(object);
    check(file, "", &mut config)?;
    Ok(config)
}

/// The parser has bounded the depth of `value`, which is at `path` in its file.
fn check(file: &str, path: &str, value: &mut Value) -> Result<(), ModelDirError> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(|item| check(file, path, item)),
        Value::Object(map) => {
            map.retain(|key, _| !DROPPED.contains(&key.as_str()));
            map.iter_mut().try_for_each(|(key, value)| {
                let path = quoted(&if path.is_empty() { key.clone() } else { format!("{path}.{key}") });
                let Some(selection) = Selection::of(key, value) else { return check(file, &path, value) };
                let (expected, help) = selection.explained();
                Err(refused(file, expected, format!("`{path}`: {}; {help}", quoted(&value.to_string()))))
            })
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

/// Refuses a `config.json` that names remote code for an architecture which is not among the installed `architectures`.
///
/// # Errors
/// `Refused`.
pub fn check_architecture(json: &[u8], architectures: &[String]) -> Result<(), ModelDirError> {
    let config: Value = serde_json::from_slice(json).unwrap_or_default();
    let module = config["model_type"].as_str().unwrap_or_default().replace('-', "_");
    if !has_text(&config["auto_map"], &|_| true) || architectures.contains(&module) {
        return Ok(());
    }
    let got = format!(
        "`auto_map`: {}; the model would need remote code, which engines never run",
        quoted(&config["auto_map"].to_string())
    );
    Err(refused("config.json", "an architecture that transformers knows", got))
}
