//! A model that a node would import, as far as its configuration and headers tell.

use starling_engine::{Import, ImportLayout, LlamaConfig};
use starling_protocol::ModelName;
use std::path::Path;

/// A model that has not been imported yet.
#[derive(Debug)]
pub struct Model {
    pub(crate) name: ModelName,
    /// `None` for an architecture that the built-in engine does not know.
    pub(crate) config: Option<LlamaConfig>,
    /// Bytes of its weights in the store.
    pub(crate) len_bytes: u64,
}

/// Reads no weights but those that tell whether the embeddings are tied.
pub(crate) fn inspect(name: ModelName, path: &Path) -> Option<Model> {
    if let Ok(import) = Import::inspect(path) {
        let len_bytes = import.len_bytes(ImportLayout::Original).ok()?;
        return Some(Model { name, config: import.config().ok().cloned(), len_bytes });
    }
    // `config.json` alone tells whether the weights are worth downloading.
    let json = std::fs::read(path.join("config.json")).ok()?;
    let (config, keys) =
        (LlamaConfig::from_json(&json).ok()?, serde_json::from_slice::<serde_json::Value>(&json).ok()?);
    let stored_bytes = if keys["dtype"] == "bfloat16" || keys["torch_dtype"] == "bfloat16" { 2 } else { 4 };
    Some(Model { name, len_bytes: stored_bytes * config.parameter_count(), config: Some(config) })
}
