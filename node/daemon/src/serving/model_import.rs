//! The import of a model: from a folder or a GGUF file into this node's store, and from there onto the mesh.

use super::embedded;
use super::model_files::chat_format;
use super::model_loading::Arrivals;
use super::origin::StoredOrigin;
use super::source::StoredSource;
use anyhow::{Context, ensure};
use futures::future::join;
use starling_api::checkpoint::write_file;
use starling_api::types::jobs::{HubOrigin, Quantization};
use starling_checkpoint::lora::{self, MergePrecision};
use starling_checkpoint::tensor_files::SINGLE_FILE;
use starling_checkpoint::{CheckpointError, Conversion, Import, Precision, QuantizationError, companions};
use starling_compute::WeightFiles;
use starling_core::NodeCore;
use starling_core::runtime::blocking;
use starling_protocol::ModelName;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::Role;
use starling_storage::files::FilesWriter;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Why a model was not imported. Nothing of it is stored.
#[derive(Debug)]
pub(crate) enum ImportError {
    /// Its files are at fault, or it is too large for this node. The message begins with its path.
    Refused(anyhow::Error),
    /// The node failed.
    Failed(anyhow::Error),
}

impl ImportError {
    fn failed(cause: impl Into<anyhow::Error>) -> Self {
        Self::Failed(cause.into())
    }

    fn refused(path: &Path, cause: impl Into<anyhow::Error>) -> Self {
        let (path, cause) = (path.display().to_string(), cause.into());
        // Some errors name the folder, or the file in it, themselves.
        Self::Refused(if cause.to_string().starts_with(&path) { cause } else { cause.context(path) })
    }
}

/// A model whose weights are checked and written. Dropping it deletes them.
#[derive(Debug)]
pub(crate) struct NewModel {
    weights: FilesWriter,
    pub(crate) small_files: BTreeMap<String, Vec<u8>>,
    origin: Option<HubOrigin>,
    has_adapter: bool,
    /// Whether the weights were converted from a GGUF file, and so are not those of `origin`.
    is_gguf: bool,
    /// Set for a 4-bit base.
    pub(crate) quantization: Option<QuantizationError>,
    /// The files of a 4-bit base that has been stored with its adapter, in place of `weights`. They are open, so the
    /// collector leaves them alone.
    stored: Option<Arc<WeightFiles>>,
}

impl NewModel {
    /// Streams a Hugging Face folder or a GGUF file into the store, and tells `arrivals` how far it is. A model that
    /// does not fit on the disk or in the memory is refused before its weights are read. `source` runs beside the
    /// writing, so that files which both read come from the disk once.
    pub(crate) async fn read(
        core: &NodeCore,
        arrivals: &Arrivals,
        model: &ModelName,
        path: &Path,
        quantize: Option<Quantization>,
        source: impl Future<Output = Option<StoredSource>>,
    ) -> Result<Self, ImportError> {
        // A client leaves it to the servers to say what their engines take.
        let has_other_engine = !core.has(Role::Server) || core.hosting().capabilities().takes_other_architectures;
        let from = path.to_owned();
        let import = blocking(move || inspect(&from, has_other_engine, quantize)).await.map_err(ImportError::failed)?;
        let import = Arc::new(import.map_err(|e| ImportError::refused(path, e))?);
        core.creating_server(None).map_err(ImportError::failed)?;
        let len_bytes = import.len_bytes().map_err(|e| ImportError::refused(path, e))?;
        let small_files = import.small_files();
        let is_served = crate::submission::capacity::must_serve(core, model, import.config().is_ok());
        if let Some(config) = small_files.get("config.json").filter(|_| is_served) {
            let fits = core.hosting().check_fit(model, config, len_bytes).context("this server cannot serve the model");
            fits.map_err(|e| ImportError::refused(path, e))?;
        }
        core.blobs().check_room(len_bytes).await.map_err(|e| ImportError::refused(path, e))?;
        let mut weights = core.blobs().writer();
        let (import, written) = (import.clone(), arrivals.count(model, len_bytes));
        let write = move || import.write(&mut weights, &written).map(|error| (weights, error));
        let (outcome, source) = join(blocking(write), source).await;
        match outcome.map_err(ImportError::failed)? {
            Ok((weights, quantization)) => {
                quantization.iter().for_each(|error| tracing::info!(%model, "{error}"));
                Ok(Self { quantization, ..Self::new(weights, small_files) }.with_source(source))
            }
            Err(e @ CheckpointError::Write { .. }) => Err(ImportError::failed(e)),
            Err(e) => Err(ImportError::refused(path, e)),
        }
    }

    /// A copy of the model that the binary carries.
    pub(crate) async fn embedded(core: &NodeCore) -> Result<Self, ImportError> {
        let mut weights = core.blobs().writer();
        let write = move || write_file(&mut weights, SINGLE_FILE, embedded::WEIGHTS).map(|()| weights);
        let weights = blocking(write).await.map_err(ImportError::failed)?.map_err(ImportError::Failed)?;
        Ok(Self::new(weights, embedded::small_files()))
    }

    fn new(weights: FilesWriter, small_files: BTreeMap<String, Vec<u8>>) -> Self {
        Self {
            weights,
            small_files,
            origin: None,
            is_gguf: false,
            has_adapter: false,
            quantization: None,
            stored: None,
        }
    }

    pub(crate) fn with_origin(self, origin: Option<HubOrigin>, is_gguf: bool) -> Self {
        Self { origin, is_gguf, ..self }
    }

    pub(crate) fn with_source(mut self, source: Option<StoredSource>) -> Self {
        source.iter().for_each(|source| source.add_to(&mut self.small_files));
        self
    }

    /// The model with the tokenizer and the chat template of the adapter in `dir`.
    pub(crate) async fn with_files_of(mut self, dir: &Path) -> Result<Self, ImportError> {
        let from = dir.to_owned();
        let apply = move || {
            companions::apply_adapter(&mut self.small_files, &from)?;
            check_chat_format(&from, &self.small_files).map(|()| self)
        };
        blocking(apply).await.map_err(ImportError::failed)?.map_err(|e| ImportError::refused(dir, e))
    }

    /// The model with `adapters` merged into its weights, or beside a 4-bit base. The collector deletes those from before.
    pub(crate) async fn merged(self, core: &NodeCore, adapters: Vec<u8>) -> Result<Self, ImportError> {
        let base = core.blobs().finish(self.weights).await.map_err(ImportError::failed)?;
        let base = core.blobs().open(&base, &[]).await.map_err(ImportError::failed)?;
        let mut weights = core.blobs().writer();
        if base.is_int4() {
            let fits = Conversion::new(&base.files, Some((&adapters, MergePrecision::Base)), Precision::Own);
            fits.map_err(|e| ImportError::Refused(e.into()))?;
            let stored = core.blobs().put_beside(&base.manifest, adapters.into()).await.map_err(ImportError::failed)?;
            let stored = core.blobs().open(&stored, &[]).await.map_err(ImportError::failed)?;
            return Ok(Self { weights, stored: Some(stored), has_adapter: true, ..self });
        }
        let merge = move || {
            lora::merge_files(&base.files, &adapters, MergePrecision::Described, &mut weights).map(|()| weights)
        };
        match blocking(merge).await.map_err(ImportError::failed)? {
            Ok(weights) => Ok(Self { weights, has_adapter: true, ..self }),
            Err(e @ CheckpointError::Adapters { .. }) => Err(ImportError::Refused(e.into())),
            Err(e) => Err(ImportError::failed(e)),
        }
    }

    /// Makes the weights durable, and creates `model` on the mesh. Returns the weights.
    pub(crate) async fn create(self, core: &Arc<NodeCore>, model: &ModelName) -> Result<Manifest, String> {
        let (weights, files) = self.store(core).await?;
        core.create_model(model, weights.clone(), files).await.map(|()| weights).map_err(|e| e.to_string())
    }

    /// Makes the weights durable, and returns them with the model's other files.
    pub(crate) async fn store(mut self, core: &NodeCore) -> Result<(Manifest, BTreeMap<String, Vec<u8>>), String> {
        let weights = match &self.stored {
            Some(stored) => stored.manifest.clone(),
            None => core.blobs().finish(self.weights).await.map_err(|e| e.to_string())?,
        };
        let is_unchanged = !self.has_adapter && !self.is_gguf && self.quantization.is_none();
        if let Some(hub) = self.origin {
            StoredOrigin { hub, weights: is_unchanged.then_some(weights.hash) }.add_to(&mut self.small_files);
        }
        Ok((weights, self.small_files))
    }
}

/// Reads all but the weights. A model without a working chat format is refused now, not at its first request.
fn inspect(path: &Path, has_other_engine: bool, quantize: Option<Quantization>) -> anyhow::Result<Import> {
    let import = Import::inspect_for(path, has_other_engine)?;
    let import = if quantize.is_some() { import.into_int4()? } else { import };
    let checked = check_chat_format(path, &import.small_files());
    match import.config() {
        Ok(_) => checked?,
        Err(_) if has_other_engine => checked?,
        Err(unknown) => {
            checked.with_context(|| format!("model_type {:?}", unknown.model_type))?;
            tracing::warn!(path = %path.display(), "the model is stored, and only servers with PyTorch serve and train it: {unknown}");
        }
    }
    Ok(import)
}

fn check_chat_format(path: &Path, files: &BTreeMap<String, Vec<u8>>) -> anyhow::Result<()> {
    ensure!(
        files.contains_key("tokenizer.json"),
        "expected a tokenizer.json in it, which `save_pretrained()` of transformers' tokenizers writes, or a tokenizer \
         in a GGUF"
    );
    let format = chat_format(files)?;
    if !format.has_template() {
        tracing::warn!(path = %path.display(), "the model has no chat template: it completes texts and takes no conversations");
    }
    for problem in format.problems() {
        tracing::warn!(path = %path.display(), "{problem}");
    }
    Ok(())
}
