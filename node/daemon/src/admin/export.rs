//! Exports of trained models as files that other programs read.

use super::AdminError;
use crate::serving::model_files;
use anyhow::Context;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use starling_api::checkpoint::{CheckpointFiles, MEDIA_TYPE, VERSION_HEADER, write_file};
use starling_api::types::models::{CheckpointQuery, ExportDtype, ExportPart};
use starling_core::NodeCore;
use starling_core::blobs::{BlobError, ModelWeights};
use starling_core::maintenance::MaintenanceConfig;
use starling_core::runtime::blocking;
use starling_engine::lora::{self, MergePrecision};
use starling_engine::{Conversion, LlamaConfig, Precision};
use starling_protocol::files::FileSink;
use starling_protocol::manifest::{DeltaManifest, Layout, Manifest};
use starling_protocol::status::ModelStatus;
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::steps;
use std::io::{self, BufWriter, Write};
use tokio::sync::mpsc;

/// The most bytes in one piece of a download.
const PIECE_BYTES: usize = 1 << 20;
/// Pieces that wait for a slow caller: 4 MiB for each download.
const PIECES_WAITING: usize = 4;

/// A committed version of a model, and the way to its weights.
struct Export<'a> {
    core: &'a NodeCore,
    model: &'a ModelName,
    status: ModelStatus,
    version: PolicyVersion,
    weights: Manifest,
    delta: Option<DeltaManifest>,
}

/// The files of a checkpoint, from wherever the mesh has its weights.
pub(super) async fn files(
    core: &NodeCore,
    model: &ModelName,
    CheckpointQuery { part, version, dtype }: CheckpointQuery,
) -> Result<CheckpointFiles, AdminError> {
    let precision = match (dtype.unwrap_or_default(), part) {
        (ExportDtype::F32, _) => Precision::F32,
        (_, ExportPart::Adapter) => {
            return Err(AdminError::bad("dtype: expected f32 or none for adapters, got another"));
        }
        (ExportDtype::Bf16, _) => Precision::Bf16,
        (ExportDtype::Auto, _) => Precision::Own,
    };
    let mut export = Export::newest(core, model).await?;
    if let Some(version) = version {
        if part == ExportPart::Base {
            return Err(AdminError::bad("version: expected none, as only the newest job's base weights are kept"));
        }
        export = export.at(&version)?;
    }
    match part {
        ExportPart::Model => export.merged(precision).await,
        ExportPart::Adapter => export.adapter().await,
        ExportPart::Base => export.base(precision).await,
    }
}

/// The response that carries a checkpoint, which is made as fast as the caller takes it.
pub(super) fn download(checkpoint: CheckpointFiles) -> Response {
    let (version, len_bytes) = (checkpoint.version.0.to_string(), checkpoint.archive_len_bytes().to_string());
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
    (headers, [(VERSION_HEADER, version)], body).into_response()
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

impl<'a> Export<'a> {
    /// The version and its weights come from one status, so a step that commits meanwhile cannot mislabel them.
    async fn newest(core: &'a NodeCore, model: &'a ModelName) -> Result<Self, AdminError> {
        let mut status = core.model_status(model);
        if !status.member {
            let unknown = || AdminError::missing(format!("model {model} is not known on this mesh"));
            core.models().get(model).ok_or_else(unknown)?;
            status = core.status_at_group(model).await.map_err(AdminError::failed)?;
        }
        let (version, weights) = (status.version.zip(status.weights.clone()))
            .ok_or_else(|| AdminError::failed(format!("model {model} has no weights yet")))?;
        Ok(Self { core, model, version, weights, delta: status.weights_delta.clone(), status })
    }

    /// Goes back to the version that `name` means: `42`, or `g1.42` in a later generation.
    fn at(self, name: &str) -> Result<Self, AdminError> {
        let (model, newest) = (self.model, self.version);
        let number = name.rsplit('.').next().and_then(|number| number.parse().ok()).map(PolicyVersion);
        let back = number.and_then(|number| newest.steps().checked_sub(number.steps()));
        let is_named =
            |v: &PolicyVersion| [v.to_string(), v.0.to_string(), v.steps().to_string()].contains(&name.into());
        let version = back.map(|back| self.status.lineage.back(newest, back)).filter(is_named).ok_or_else(|| {
            AdminError::bad(format!("version: expected a version of {model} up to {newest}, got {name:?}"))
        })?;
        if version == newest {
            return Ok(self);
        }
        if version.steps() == 0 {
            return Err(AdminError::missing(format!(
                "version 0 of {model} is the model that you imported, and cannot be exported after a step; `--base` \
                 exports the weights that the newest job started from"
            )));
        }
        let step = steps::step(&**self.core.store(), model, version).map_err(AdminError::failed)?;
        let step = step.ok_or_else(|| {
            AdminError::missing(format!(
                "this node does not store the step that made version {version} of {model}: export it on a server that \
                 took part in that step"
            ))
        })?;
        Ok(Self { version, weights: step.weights, delta: step.weights_delta, ..self })
    }

    async fn merged(self, precision: Precision) -> Result<CheckpointFiles, AdminError> {
        let sources = self.core.models().sources_of(self.model);
        let weights = self.core.blobs().open_version(&self.weights, self.delta.as_ref(), &sources).await;
        self.hugging_face(weights.map_err(|e| self.unavailable(&e))?, self.weights.layout(), precision).await
    }

    /// The weights that the newest job started from, to which its adapters apply.
    async fn base(self, precision: Precision) -> Result<CheckpointFiles, AdminError> {
        let base = self.status.reference.as_ref().ok_or_else(|| {
            AdminError::failed(format!(
                "model {}: the weights before a job are kept for adapters or a KL, and its last step had neither",
                self.model
            ))
        })?;
        let files = self.core.blobs().open(base, &self.core.models().sources_of(self.model)).await;
        self.hugging_face(files.map_err(AdminError::failed)?.into(), base.layout(), precision).await
    }

    /// The adapters, as PEFT loads them.
    async fn adapter(self) -> Result<CheckpointFiles, AdminError> {
        let (model, asked) = (self.model, self.version);
        let none = || {
            let expected = "expected adapters (a job with `trainer.lora`)";
            AdminError::failed(format!("model {model}: {expected} in version {asked}, got none"))
        };
        let published = match &self.delta {
            Some(delta) => self.core.blobs().fetch_adapters(&delta.patch, &self.core.models().sources_of(model)).await,
            None => Ok(None),
        };
        let (version, bytes) = match (published.map_err(|e| self.unavailable(&e))?, &self.status.optimizer_state) {
            (Some(adapters), _) => (asked, adapters),
            // Steps of former releases have their adapters in the optimizer's state.
            (None, Some((version, state))) if self.is_newest() => {
                (*version, self.adapters_in(state).await?.ok_or_else(none)?)
            }
            (None, _) => return Err(none()),
        };
        let base = model.to_string();
        let adapter = blocking(move || lora::peft_adapter(&bytes, &base)).await.map_err(AdminError::failed)?;
        let adapter = adapter.map_err(AdminError::failed)?.ok_or_else(none)?;
        let files = vec![
            ("adapter_model.safetensors".into(), adapter.weights),
            ("adapter_config.json".into(), adapter.config.into()),
        ];
        Ok(CheckpointFiles::small(version, files))
    }

    /// The files of a Hugging Face directory with these weights, which a log names in `layout`.
    async fn hugging_face(
        &self,
        weights: ModelWeights,
        layout: Layout,
        precision: Precision,
    ) -> Result<CheckpointFiles, AdminError> {
        let mut files = model_files::fetch(self.core, self.model).await.map_err(AdminError::failed)?;
        let version = self.version;
        let prepare = move || -> anyhow::Result<CheckpointFiles> {
            if let Err(error) = model_files::add_tools_to_template(&mut files) {
                tracing::warn!("the export has the model's own chat template, which may render no tools: {error:#}");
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
        let files = self.core.blobs().open(state, &self.core.models().sources_of(self.model)).await;
        let files = files.map_err(AdminError::failed)?;
        let copy = lora::has_adapters(files.first()).then(|| files.first().to_vec());
        files.check().map(|()| copy).map_err(AdminError::failed)
    }

    fn is_newest(&self) -> bool {
        self.status.version == Some(self.version)
    }

    fn unavailable(&self, error: &BlobError) -> AdminError {
        if self.is_newest() || !matches!(error, BlobError::Unavailable { .. }) {
            return AdminError::failed(error);
        }
        let (version, model, newest) = (self.version, self.model, self.status.version.unwrap_or_default());
        let kept = MaintenanceConfig::default().versions_kept;
        AdminError::missing(format!(
            "the weights of version {version} of {model} are gone: no node that responds stores them. Nodes keep the \
             newest version, which is {newest}, and the {kept} versions before it"
        ))
    }
}
