//! Exports of trained models as files that other programs read.

use super::model_card::{BASE_CARD, Card};
use super::versions::Version;
use crate::error::AdminError;
use crate::serving::model_files;
use crate::serving::origin::StoredOrigin;
use crate::serving::source::StoredSource;
use anyhow::Context;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value};
use starling_api::adapter_base::{BASE_KEY, GENERATION_CONFIG};
use starling_api::checkpoint::{
    CheckpointFiles, CheckpointVersion, MEDIA_TYPE, STEP_HEADER, VERSION_HEADER, write_file,
};
use starling_api::types::models::{CheckpointQuery, ExportDtype, ExportFormat, ExportPart};
use starling_checkpoint::lora::{self, MergePrecision};
use starling_checkpoint::processor;
use starling_checkpoint::{Conversion, LlamaConfig, Precision};
use starling_compute::ModelWeights;
use starling_core::runtime::blocking;
use starling_core::{NodeCore, Recency};
use starling_gateway::text::ChatFormat;
use starling_protocol::files::FileSink;
use starling_protocol::manifest::{Layout, Manifest};
use starling_protocol::words::count;
use starling_protocol::{ModelName, PolicyVersion};
use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The most bytes in one piece of a download.
const PIECE_BYTES: usize = 1 << 20;
/// Pieces that wait for a slow caller: 4 MiB for each download.
const PIECES_WAITING: usize = 4;

/// The most jobs that a refusal names.
const NAMED_MAX: usize = 5;

pub(super) const CARD: &str = "README.md";

type SmallFiles = BTreeMap<String, Vec<u8>>;

/// Gives `files` the chat template that renders tools, and returns their chat format. Blocks.
pub(super) fn add_tools(files: &mut SmallFiles) -> Option<Arc<ChatFormat>> {
    let warn = |error: &anyhow::Error| {
        tracing::warn!("the export has the model's own chat template, which may render no tools: {error:#}");
    };
    model_files::add_tools_to_template(files).inspect_err(warn).ok()
}

/// The generation settings with all tokens at which the node stops, if the model's own lack one. A base model's chat
/// template often ends a turn with another token than its `eos_token_id`.
fn with_stop_tokens(files: &SmallFiles, format: &ChatFormat) -> Option<(String, Vec<u8>)> {
    let object = |name: &str| serde_json::from_slice::<Map<String, Value>>(files.get(name)?).ok();
    // Without the file, transformers takes these from the model's configuration.
    let is_inherited =
        |(key, _): &(String, Value)| ["bos_token_id", "eos_token_id", "pad_token_id"].contains(&key.as_str());
    let mut settings = object(GENERATION_CONFIG)
        .or_else(|| Some(object("config.json")?.into_iter().filter(is_inherited).collect()))?;
    let mut ids = match settings.get("eos_token_id") {
        Some(Value::Array(ids)) => ids.clone(),
        id => id.filter(|id| id.is_number()).cloned().into_iter().collect(),
    };
    let lacking: Vec<Value> =
        format.stop_ids().iter().map(|id| Value::from(*id)).filter(|id| !ids.contains(id)).collect();
    if lacking.is_empty() {
        return None;
    }
    ids.extend(lacking);
    settings.insert("eos_token_id".into(), ids.into());
    // With this mark transformers may rebuild the settings from the model's configuration.
    settings.shift_remove("_from_model_config");
    Some((GENERATION_CONFIG.into(), format!("{:#}\n", Value::Object(settings)).into_bytes()))
}

/// The files of a checkpoint, from wherever the mesh has its weights.
pub(super) async fn files(
    core: &Arc<NodeCore>,
    model: &ModelName,
    CheckpointQuery { part, version, dtype, format, thank_volunteers }: CheckpointQuery,
) -> Result<CheckpointFiles, AdminError> {
    let precision = match (dtype.unwrap_or_default(), part) {
        (ExportDtype::F32, _) => Precision::F32,
        (_, ExportPart::Adapter) => {
            return Err(AdminError::bad("dtype: expected f32 or none for adapters, got another"));
        }
        (ExportDtype::Bf16, _) => Precision::Bf16,
        (ExportDtype::Auto, _) => Precision::Own,
    };
    let export = Version::named(core, model, version.as_deref(), false).await?;
    let is_named = version.is_some() || export.is_of_job;
    if !is_named && part != ExportPart::Base {
        export.check_trained().await?;
    }
    let mut thanks = String::new();
    if thank_volunteers {
        if part == ExportPart::Base {
            return Err(AdminError::bad("thank_volunteers: expected the part `model` or `adapter`, got `base`"));
        }
        let mut steps = core.steps(&export.model, PolicyVersion::default()).await.map_err(AdminError::failed)?;
        steps.retain(|step| export.found.ancestors.iter().any(|(job, last)| job.job == step.job && step.step <= *last));
        thanks = super::thanks::section(steps.iter().map(|step| &step.metrics));
    }
    match part {
        _ if format == Some(ExportFormat::Gguf) => {
            super::export_gguf::files(&export, part, is_named, dtype, &thanks).await
        }
        ExportPart::Model => export.merged(precision, &thanks).await,
        ExportPart::Adapter => export.adapter(&thanks).await,
        ExportPart::Base => export.base(is_named, precision).await,
    }
}

/// The response that carries a checkpoint, which is made as fast as the caller takes it.
pub(super) fn download(checkpoint: CheckpointFiles) -> Response {
    let step = checkpoint.version.step.map(|step| [(STEP_HEADER, step.to_string())]);
    let (version, len_bytes) = (checkpoint.version.version.0.to_string(), checkpoint.archive_len_bytes().to_string());
    let (sender, mut pieces) = mpsc::channel(PIECES_WAITING);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = checkpoint.write_archive(BufWriter::with_capacity(PIECE_BYTES, Pieces(sender.clone()))) {
            // The status is sent already, so the caller only sees the response break off.
            tracing::warn!("the export of a checkpoint ended early: {error:#}");
            drop(sender.blocking_send(Err(io::Error::other(error))));
        }
    });
    let headers = [(header::CONTENT_TYPE, MEDIA_TYPE.to_owned()), (header::CONTENT_LENGTH, len_bytes)];
    let body = Body::from_stream(futures::stream::poll_fn(move |context| pieces.poll_recv(context)));
    (headers, [(VERSION_HEADER, version)], step, body).into_response()
}

/// The body of a response, for a thread that may block.
struct Pieces(mpsc::Sender<io::Result<Bytes>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(piece)));
        sent.map(|()| piece.len()).map_err(|_closed| io::Error::other("the caller has disconnected"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Version {
    pub(super) fn numbers(&self) -> CheckpointVersion {
        CheckpointVersion { version: self.version(), step: self.step() }
    }

    /// A job that has restarted the model and taken no step leaves it with weights that nobody means to export.
    async fn check_trained(&self) -> Result<(), AdminError> {
        let served =
            self.status.jobs.iter().find(|job| self.status.served.as_ref().is_some_and(|it| it.job == job.job));
        if !self.found.ancestors.is_empty() || served.is_none_or(|job| job.steps > 0) {
            return Ok(());
        }
        let jobs = self.core.jobs_of(&self.model, Recency::Any).await.map_err(AdminError::failed)?;
        let trained = jobs.iter().rev().filter(|job| job.steps > job.first_step).take(NAMED_MAX);
        let trained: Vec<_> =
            trained.map(|job| format!("{} ({}, {})", job.job.short(), job.name, count(job.steps, "step"))).collect();
        if trained.is_empty() {
            return Ok(());
        }
        Err(AdminError::conflict(format!(
            "{model} serves the weights from which its newest job started, as that has taken no step; export {model}@0, or an \
             earlier job: {}",
            trained.join(", "),
            model = self.model
        )))
    }

    async fn merged(self, precision: Precision, thanks: &str) -> Result<CheckpointFiles, AdminError> {
        let (weights, mut files) = (self.open().await?, self.small_files().await?);
        let origin = StoredOrigin::take(&mut files);
        if !self.found.ancestors.is_empty() || !self.found.named.is_in_chain || origin.is_some() {
            let card = self.card(&files, origin.as_ref(), None, "transformers", thanks);
            let base_card = files.insert(CARD.into(), card);
            files.extend(base_card.map(|card| (BASE_CARD.to_owned(), card)));
        }
        self.hugging_face(weights, files, self.weights.layout(), precision).await
    }

    pub(super) async fn small_files(&self) -> Result<SmallFiles, AdminError> {
        let mut files = model_files::fetch(&self.core, &self.model).await.map_err(AdminError::failed)?;
        StoredSource::take(&mut files);
        Ok(files)
    }

    pub(super) fn card(
        &self,
        files: &SmallFiles,
        origin: Option<&StoredOrigin>,
        adapter_on_origin: Option<bool>,
        library: &str,
        thanks: &str,
    ) -> Vec<u8> {
        let (model, version, base_card) = (&self.model, self.numbers(), files.get(CARD).map(Vec::as_slice));
        let card = Card { model, version, library, jobs: &self.found.ancestors, origin, base_card, adapter_on_origin };
        (card.text() + thanks).into_bytes()
    }

    async fn base(self, is_named: bool, precision: Precision) -> Result<CheckpointFiles, AdminError> {
        let (weights, mut files) = (self.open_base(is_named).await?, self.small_files().await?);
        StoredOrigin::take(&mut files);
        let layout = weights.base.manifest.layout();
        self.hugging_face(weights, files, layout, precision).await
    }

    /// The weights that the newest job started from, or those to which the adapters of a version that `is_named` apply.
    pub(super) async fn open_base(&self, is_named: bool) -> Result<ModelWeights, AdminError> {
        if is_named {
            let mut weights = self.open().await?;
            let none = || AdminError::bad("version: expected none, or one that has LoRA adapters, for its base");
            return weights.adapters.take().map(|_| weights).ok_or_else(none);
        }
        let base = self.status.reference.as_ref().ok_or_else(|| {
            AdminError::failed(format!(
                "model {}: the weights before a job are kept for adapters or a KL, and its last step had neither",
                self.model
            ))
        })?;
        let weights = self.core.blobs().open(base, &self.core.models().sources_of(&self.model)).await;
        // Adapters that continue those of former jobs apply to the base without those.
        Ok(ModelWeights { adapters: None, ..weights.map_err(AdminError::failed)?.into() })
    }

    /// The adapters, as PEFT loads them.
    async fn adapter(self, thanks: &str) -> Result<CheckpointFiles, AdminError> {
        let (model, asked) = (&self.model, self.numbers());
        let none = || {
            let expected = "expected adapters (a job with `trainer.lora`)";
            AdminError::failed(format!("model {model}: {expected} in {}, got none", self.describe()))
        };
        let sources = self.core.models().sources_of(model);
        let published = self.core.blobs().adapters_of(&self.weights, self.delta.as_ref(), &sources).await;
        let (version, bytes) = match (published.map_err(|e| self.unavailable(&e))?, &self.status.optimizer_state) {
            (Some(adapters), _) => (asked, adapters),
            // Steps of former releases have their adapters in the optimizer's state.
            (None, Some((version, state))) if self.is_newest() => {
                (CheckpointVersion { version: *version, step: None }, self.adapters_in(state).await?.ok_or_else(none)?)
            }
            (None, _) => return Err(none()),
        };
        let mut small = self.small_files().await?;
        let origin = StoredOrigin::take(&mut small);
        let lies_on = self.delta.as_ref().map(|delta| delta.base.hash);
        let hub =
            origin.as_ref().filter(|origin| lies_on.is_some() && origin.weights == lies_on).map(|it| it.hub.clone());
        let card = self.card(&small, origin.as_ref(), Some(hub.is_some()), "peft", thanks);
        let prepare = move || -> anyhow::Result<_> {
            let Some(adapter) = lora::peft_adapter(&bytes, "")? else { return Ok(None) };
            let mut config: Value = serde_json::from_str(&adapter.config)?;
            // The name in the mesh may be one of the Hub, where it means other weights.
            config[BASE_KEY] = hub.as_ref().map(|hub| &*hub.repository).into();
            if let Some(hub) = hub {
                config["revision"] = hub.revision.into();
            }
            let mut files = vec![(CARD.to_owned(), card)];
            files.extend(small.remove(CARD).map(|card| (BASE_CARD.to_owned(), card)));
            // With the tokenizer beside them, the adapters get the prompts that they were trained on.
            if let Some(format) = add_tools(&mut small) {
                files.extend(with_stop_tokens(&small, &format));
            }
            files.extend(small.into_iter().filter(|(name, _)| {
                name.starts_with("tokenizer")
                    || name.starts_with("chat_template")
                    || processor::FILES.contains(&name.as_str())
            }));
            files.push(("adapter_model.safetensors".into(), adapter.weights));
            files.push(("adapter_config.json".into(), format!("{config:#}\n").into_bytes()));
            Ok(Some(files))
        };
        let files = blocking(prepare).await.map_err(AdminError::failed)?.map_err(AdminError::failed)?;
        Ok(CheckpointFiles::small(version, files.ok_or_else(none)?))
    }

    /// The files of a Hugging Face directory with these weights, which a log names in `layout`.
    async fn hugging_face(
        &self,
        weights: ModelWeights,
        mut files: SmallFiles,
        layout: Layout,
        precision: Precision,
    ) -> Result<CheckpointFiles, AdminError> {
        let version = self.numbers();
        let prepare = move || -> anyhow::Result<CheckpointFiles> {
            if let Some(format) = add_tools(&mut files) {
                files.extend(with_stop_tokens(&files, &format));
                files.insert("Modelfile".into(), starling_gateway::modelfile(&format, "FROM .").into_bytes());
            }
            let config = files.remove("config.json").context("the model has no config.json")?;
            // Weights that former releases have stored are exported byte for byte as they export them.
            let (config, merge) = match layout {
                Layout::SingleFile => {
                    (LlamaConfig::from_json(&config)?.to_json().into_bytes(), MergePrecision::Described)
                }
                Layout::Files => (config, MergePrecision::Base),
            };
            let adapters = weights.adapters.as_deref().map(|adapters| (adapters, merge));
            let conversion = Conversion::new(&weights.base.files, adapters, precision)?;
            let config = conversion.config_json(&config)?;
            let small = files.values().chain([&config]).map(|content| content.len() as u64);
            let lens_bytes = small.chain(conversion.files().map(|(_, len_bytes)| len_bytes)).collect();
            let write = move |sink: &mut dyn FileSink| {
                // The collector leaves the weights alone while they are open.
                let _open = weights;
                files.iter().try_for_each(|(name, content)| write_file(sink, name, content))?;
                conversion.write(sink)?;
                write_file(sink, "config.json", &config)
            };
            Ok(CheckpointFiles { version, lens_bytes, write: Box::new(write) })
        };
        blocking(prepare).await.map_err(AdminError::failed)?.map_err(|e| AdminError::failed(format!("{e:#}")))
    }

    /// An optimizer's state, if it has adapters. One of all weights is too large to be copied.
    async fn adapters_in(&self, state: &Manifest) -> Result<Option<Vec<u8>>, AdminError> {
        let files = self.core.blobs().open(state, &self.core.models().sources_of(&self.model)).await;
        let files = files.map_err(AdminError::failed)?;
        let copy = lora::has_adapters(files.first()).then(|| files.first().to_vec());
        files.check().map(|()| copy).map_err(AdminError::failed)
    }
}
