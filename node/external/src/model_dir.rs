//! A model as a directory that an engine loads. Its files come from peers, so only data may get in.

use crate::Python;
use serde_json::Value;
use starling_engine::{CheckpointError, ModelShape};
use starling_protocol::files::NamedFiles;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The small files of a model by name, such as `config.json` and `tokenizer.json`.
pub type ModelFiles = BTreeMap<String, Vec<u8>>;

/// A model must not reach an engine, or its directory cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ModelDirError {
    /// The same files will be refused again.
    #[error("{file}: expected {expected}, got {got}")]
    Refused { file: String, expected: String, got: String },
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error("cannot write the model's directory for the engine: {0}")]
    Io(#[from] io::Error),
}

/// The directory is deleted when this value is dropped.
#[derive(Debug)]
pub struct ModelDir {
    directory: tempfile::TempDir,
    shape: ModelShape,
    weights: NamedFiles,
}

/// Refuses a `config.json` that selects code.
///
/// # Errors
/// With the key.
pub fn check_config(json: &[u8]) -> Result<ModelShape, ModelDirError> {
    let config: Value = serde_json::from_slice(json).unwrap_or_default();
    if config.get("auto_map").is_some() {
        let (expected, got) = ("no key that selects code".into(), "auto_map".into());
        return Err(ModelDirError::Refused { file: "config.json".into(), expected, got });
    }
    Ok(ModelShape::from_json(json)?)
}

impl ModelDir {
    /// Checks the files, and puts them into a new directory. Weights are linked where they lie on the same disk.
    ///
    /// # Errors
    /// [`ModelDirError`].
    pub fn create(python: &Python, files: &ModelFiles, weights: &NamedFiles) -> Result<Arc<Self>, ModelDirError> {
        let shape = check_config(files.get("config.json").map_or(&[], Vec::as_slice))?;
        let directory = tempfile::Builder::new().prefix("model-").tempdir_in(python.scratch())?;
        for name in ["config.json", "tokenizer.json", "tokenizer_config.json"] {
            files.get(name).map_or(Ok(()), |content| std::fs::write(directory.path().join(name), content))?;
        }
        for (name, file) in weights {
            let place = directory.path().join(name);
            if file.path().is_none_or(|path| std::fs::hard_link(path, &place).is_err()) {
                std::fs::write(place, file.bytes())?;
            }
            file.check()?;
        }
        Ok(Arc::new(Self { directory, shape, weights: weights.clone() }))
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    #[must_use]
    pub fn shape(&self) -> &ModelShape {
        &self.shape
    }

    /// The safetensors files and their index, as they are in the directory.
    #[must_use]
    pub fn weights(&self) -> &NamedFiles {
        &self.weights
    }
}
