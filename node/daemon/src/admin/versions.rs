//! A committed version by its number or by the name of its pin, and what keeps one: pins and copies.

use crate::error::AdminError;
use crate::serving::model_files;
use starling_compute::ModelWeights;
use starling_core::NodeCore;
use starling_core::blobs::BlobError;
use starling_core::maintenance::MaintenanceConfig;
use starling_protocol::control::ControlEntry;
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::pin::{self, PinnedVersion};
use starling_protocol::set_aside::SetAside;
use starling_protocol::status::ModelStatus;
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::steps;
use std::sync::Arc;

/// A committed version of a model, and the way to its weights.
pub(super) struct Version<'a> {
    pub(super) core: &'a NodeCore,
    pub(super) model: &'a ModelName,
    pub(super) status: ModelStatus,
    pub(super) version: PolicyVersion,
    pub(super) weights: Manifest,
    pub(super) delta: Option<DeltaManifest>,
}

impl<'a> Version<'a> {
    /// The version that `name` means: `42`, `g1.42` in a later generation, a pin, or a version that was set aside.
    /// Without a name, the newest.
    pub(super) async fn named(
        core: &'a NodeCore,
        model: &'a ModelName,
        name: Option<&str>,
    ) -> Result<Self, AdminError> {
        let mut newest = Self::newest(core, model).await?;
        let Some(name) = name else { return Ok(newest) };
        if let Some((_, pin)) = newest.status.pins.get(name) {
            let pin = pin.clone();
            return Ok(newest.pinned(pin));
        }
        if let Some(pin) = newest.set_aside(name).map(SetAside::as_pin) {
            // A model card must not give it the steps and scores of the branch that went on.
            newest.status.jobs.clear();
            return Ok(newest.pinned(pin));
        }
        let is_number = name.rsplit('.').next().is_some_and(|number| number.parse::<u64>().is_ok());
        if is_number { newest.at(name) } else { Err(newest.no_pin(name)) }
    }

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

    fn set_aside(&self, name: &str) -> Option<&SetAside> {
        self.status.set_aside.iter().find(|version| version.name() == name)
    }

    fn pinned(self, pin: PinnedVersion) -> Self {
        Self { version: pin.version, weights: pin.weights, delta: pin.adapters, ..self }
    }

    fn no_pin(&self, name: &str) -> AdminError {
        let (model, newest) = (self.model, self.version);
        let pins = self.status.pins.iter().map(|(name, _)| name.clone());
        let pins: Vec<_> = pins.chain(self.status.set_aside.iter().map(SetAside::name)).collect();
        let hint = if name == pin::BEST { "; a job pins its best version if it has `evaluate`" } else { "" };
        AdminError::bad(format!(
            "version: expected a version of {model} up to {newest}, or one of its pins {pins:?}, got {name:?}{hint}"
        ))
    }

    /// Goes back to the version with this number.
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
        let pin = self.status.pins.iter().find(|(_, pin)| pin.version == version).map(|(_, pin)| pin.clone());
        if let Some(pin) = pin {
            return Ok(self.pinned(pin));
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

    /// Its weights, fetched from wherever the mesh has them.
    pub(super) async fn open(&self) -> Result<ModelWeights, AdminError> {
        let sources = self.core.models().sources_of(self.model);
        let weights = self.core.blobs().open_version(&self.weights, self.delta.as_ref(), &sources).await;
        weights.map_err(|e| self.unavailable(&e))
    }

    /// The entry that pins it as `name`, once two nodes hold its weights.
    pub(super) async fn pin(&self, name: String) -> Result<ControlEntry, AdminError> {
        if pin::is_automatic(&name) {
            return Err(AdminError::bad(format!("name: {name} is reserved for the best versions of jobs")));
        }
        if !self.status.lineage.contains(self.version) {
            return Err(AdminError::bad(format!(
                "version: expected one of the history of {}, got {}, which was set aside and is kept without a pin",
                self.model, self.version
            )));
        }
        self.status.pins.check(&name, self.version).map_err(AdminError::bad)?;
        let open = self.open().await?;
        let adapters = self.delta.clone().filter(|_| open.adapters.is_some());
        let pin = PinnedVersion { version: self.version, weights: self.weights.clone(), adapters };
        let placed = self.core.place_on_second(self.model, pin.weights.hash, pin.manifests().cloned().collect()).await;
        placed.map_err(AdminError::failed)?;
        Ok(ControlEntry::VersionPinned { name, pin: Some(Box::new(pin)) })
    }

    /// The entry that removes the pin or the set-aside version `name`.
    pub(super) fn unpin(&self, name: &str) -> Result<(ControlEntry, PolicyVersion), AdminError> {
        if let Some(set_aside) = self.set_aside(name) {
            return Ok((ControlEntry::SetAsideDeleted { name: name.to_owned() }, set_aside.version));
        }
        let (name, pin) = self.status.pins.get(name).ok_or_else(|| self.no_pin(name))?;
        Ok((ControlEntry::VersionPinned { name: name.clone(), pin: None }, pin.version))
    }

    /// Creates the model `name` with these weights. Both models name the same files, unless adapters have to be merged.
    pub(super) async fn copy(&self, core: &Arc<NodeCore>, name: &ModelName) -> Result<(), AdminError> {
        core.check_new_model(name).await.map_err(AdminError::conflict)?;
        let sources = core.models().sources_of(self.model);
        let weights = core.blobs().open_merged(&self.weights, self.delta.as_ref(), &sources).await;
        let weights = weights.map_err(|e| self.unavailable(&e))?;
        let files = model_files::fetch(core, self.model).await.map_err(AdminError::failed)?;
        core.create_model(name, weights.manifest.clone(), files).await.map_err(AdminError::failed)
    }

    pub(super) fn is_newest(&self) -> bool {
        self.status.version == Some(self.version)
    }

    pub(super) fn unavailable(&self, error: &BlobError) -> AdminError {
        if self.is_newest() || !matches!(error, BlobError::Unavailable { .. }) {
            return AdminError::failed(error);
        }
        let (version, model, newest) = (self.version, self.model, self.status.version.unwrap_or_default());
        let kept = MaintenanceConfig::default().versions_kept;
        AdminError::missing(format!(
            "the weights of version {version} of {model} are gone: no node that responds stores them. Nodes keep the \
             newest version, which is {newest}, the {kept} versions before it, and those that are pinned"
        ))
    }
}
