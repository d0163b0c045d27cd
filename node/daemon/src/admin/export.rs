//! Exports of trained models as files that other programs read.

use super::AdminError;
use crate::serving::model_files;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use starling_api::checkpoint::{CheckpointFiles, MEDIA_TYPE, VERSION_HEADER};
use starling_api::types::models::{CheckpointQuery, ExportPart};
use starling_core::NodeCore;
use starling_core::blobs::BlobError;
use starling_core::maintenance::MaintenanceConfig;
use starling_core::runtime::blocking;
use starling_engine::{Device, LlamaConfig, Weights, lora};
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::status::ModelStatus;
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::steps;
use std::convert::Infallible;

type Files = Vec<(String, Bytes)>;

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
    CheckpointQuery { part, version }: CheckpointQuery,
) -> Result<CheckpointFiles, AdminError> {
    let mut export = Export::newest(core, model).await?;
    if let Some(version) = version {
        if part == ExportPart::Base {
            return Err(AdminError::bad("version: expected none, as only the newest job's base weights are kept"));
        }
        export = export.at(&version)?;
    }
    match part {
        ExportPart::Model => export.merged().await,
        ExportPart::Adapter => export.adapter().await,
        ExportPart::Base => export.base().await,
    }
}

/// The response that carries a checkpoint.
pub(super) fn download(checkpoint: CheckpointFiles) -> Result<Response, AdminError> {
    let version = checkpoint.version.0.to_string();
    let pieces = checkpoint.into_archive().map_err(|e| AdminError::failed(format!("{e:#}")))?;
    let len_bytes = pieces.iter().map(Bytes::len).sum::<usize>().to_string();
    let headers = [(header::CONTENT_TYPE, MEDIA_TYPE.to_owned()), (header::CONTENT_LENGTH, len_bytes)];
    let body = Body::from_stream(futures::stream::iter(pieces.into_iter().map(Ok::<_, Infallible>)));
    Ok((headers, [(VERSION_HEADER, version)], body).into_response())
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

    async fn merged(self) -> Result<CheckpointFiles, AdminError> {
        let sources = self.core.models().sources_of(self.model);
        let weights = self.core.blobs().open_merged(&self.weights, self.delta.as_ref(), &sources).await;
        let files = self.hugging_face(weights.map_err(|e| self.unavailable(&e))?.first().to_vec()).await?;
        Ok(CheckpointFiles { version: self.version, files })
    }

    /// The weights that the newest job started from, to which its adapters apply.
    async fn base(self) -> Result<CheckpointFiles, AdminError> {
        let base = self.status.reference.as_ref().ok_or_else(|| {
            AdminError::failed(format!(
                "model {}: the weights before a job are kept for adapters or a KL, and its last step had neither",
                self.model
            ))
        })?;
        Ok(CheckpointFiles { version: self.version, files: self.hugging_face(self.fetch(base).await?).await? })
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
            (None, Some((version, state))) if self.is_newest() => (*version, self.fetch(state).await?),
            (None, _) => return Err(none()),
        };
        let base = model.to_string();
        let adapter = blocking(move || lora::peft_adapter(&bytes, &base)).await.map_err(AdminError::failed)?;
        let adapter = adapter.map_err(AdminError::failed)?.ok_or_else(none)?;
        let files = vec![
            ("adapter_model.safetensors".into(), adapter.weights.into()),
            ("adapter_config.json".into(), adapter.config.into()),
        ];
        Ok(CheckpointFiles { version, files })
    }

    /// The files of a Hugging Face directory with these weights, in f32.
    async fn hugging_face(&self, stored: Vec<u8>) -> Result<Files, AdminError> {
        let mut files = model_files::fetch(self.core, self.model).await.map_err(AdminError::failed)?;
        let config = files.remove("config.json").ok_or_else(|| AdminError::failed("the model has no config.json"))?;
        let config = LlamaConfig::from_json(&config).map_err(AdminError::failed)?;
        let convert = move || {
            let weights = Weights::from_safetensors(&config, &stored, &Device::Cpu).map_err(AdminError::failed)?;
            drop(stored);
            let weights = weights.to_safetensors().map_err(AdminError::failed)?;
            let last = [("model.safetensors".into(), weights), ("config.json".into(), config.to_json().into_bytes())];
            Ok(files.into_iter().chain(last).map(|(name, content)| (name, content.into())).collect())
        };
        blocking(convert).await.map_err(AdminError::failed)?
    }

    async fn fetch(&self, manifest: &Manifest) -> Result<Vec<u8>, AdminError> {
        let files = self.core.blobs().open(manifest, &self.core.models().sources_of(self.model)).await;
        Ok(files.map_err(AdminError::failed)?.first().to_vec())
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
