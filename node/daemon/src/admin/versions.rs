//! A committed version by its number or by the name of its pin, and what keeps one: pins and copies.

use crate::error::AdminError;
use starling_compute::ModelWeights;
use starling_core::NodeCore;
use starling_core::blobs::BlobError;
use starling_core::maintenance::MaintenanceConfig;
use starling_core::node::CreateModelError;
use starling_protocol::checkpoint::{CheckpointKind, PEAK};
use starling_protocol::control::ControlEntry;
use starling_protocol::manifest::{Content, DeltaManifest, Manifest};
use starling_protocol::pin::{self, PinnedVersion};
use starling_protocol::resume::{ModelSeed, ResumePoint};
use starling_protocol::set_aside::SetAside;
use starling_protocol::status::ModelStatus;
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::steps;
use std::sync::Arc;

/// A committed version of a model, and the way to its weights.
pub(crate) struct Version<'a> {
    pub(super) core: &'a NodeCore,
    pub(crate) model: &'a ModelName,
    pub(crate) status: ModelStatus,
    pub(crate) version: PolicyVersion,
    pub(crate) weights: Manifest,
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
        let newest = Self::newest(core, model).await?;
        let Some(name) = name else { return Ok(newest) };
        newest.choose(name)
    }

    /// Goes from the newest version to the one that `name` means.
    pub(crate) fn choose(mut self, name: &str) -> Result<Self, AdminError> {
        if let Some((_, pin)) = self.status.pins.get(name) {
            let pin = pin.clone();
            return Ok(self.pinned(pin));
        }
        if let Some(pin) = self.set_aside(name).map(SetAside::as_pin) {
            // A model card must not give it the steps and scores of the branch that went on.
            self.status.jobs.clear();
            return Ok(self.pinned(pin));
        }
        let kept = |wanted| self.status.checkpoints.iter().find(|(kind, _)| *kind == wanted).map(|(_, it)| it.clone());
        // In a job's first ten steps, its first weights are the only candidate.
        let peak = kept(CheckpointKind::Peak).or_else(|| kept(CheckpointKind::Recent));
        if let Some(peak) = peak.filter(|_| name == PEAK) {
            return Ok(self.pinned(peak));
        }
        let is_number = name.rsplit('.').next().is_some_and(|number| number.parse::<u64>().is_ok());
        if is_number { self.at(name) } else { Err(self.no_pin(name)) }
    }

    /// The version and its weights come from one status, so a step that commits meanwhile cannot mislabel them.
    async fn newest(core: &'a NodeCore, model: &'a ModelName) -> Result<Self, AdminError> {
        let mut status = core.model_status(model);
        if !status.member {
            let unknown = || AdminError::missing(format!("model {model} is not known on this mesh"));
            core.models().get(model).ok_or_else(unknown)?;
            status = core.status_at_group(model).await.map_err(AdminError::failed)?;
        }
        Self::newest_in(core, model, status)
    }

    pub(crate) fn newest_in(core: &'a NodeCore, model: &'a ModelName, status: ModelStatus) -> Result<Self, AdminError> {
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
        let hint = match name {
            pin::BEST => "; a job pins its best version if it has `evaluate`",
            PEAK => "; a job with rewards keeps its peak, unless it has `keep_every = 0`",
            _ => "",
        };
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
        let pin = self.kept().find(|pin| pin.version == version).cloned();
        if let Some(pin) = pin {
            return Ok(self.pinned(pin));
        }
        if version.steps() == 0 {
            return Err(AdminError::missing(format!(
                "version 0 of {model} is the model that you imported, and is no longer kept; the nearest kept version is {}",
                self.nearest_kept(version)
            )));
        }
        let step = steps::step(&**self.core.store(), model, version).map_err(AdminError::failed)?;
        let step = step.ok_or_else(|| {
            AdminError::missing(format!(
                "this node does not store the step that made version {version} of {model}: ask a server that \
                 took part in that step; the nearest kept version is {}",
                self.nearest_kept(version)
            ))
        })?;
        Ok(Self { version, weights: step.weights, delta: step.weights_delta, ..self })
    }

    fn kept(&self) -> impl Iterator<Item = &PinnedVersion> {
        self.status.pins.iter().map(|(_, pin)| pin).chain(self.status.checkpoints.iter().map(|(_, kept)| kept))
    }

    fn nearest_kept(&self, to: PolicyVersion) -> PolicyVersion {
        let newest = self.status.version.unwrap_or_default();
        let last = (0..=MaintenanceConfig::default().versions_kept).filter(|back| *back < newest.steps());
        let last = last.map(|back| self.status.lineage.back(newest, back));
        nearest(self.kept().map(|pin| pin.version).chain(last), to).unwrap_or(newest)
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
        let pin = PinnedVersion {
            version: self.version,
            weights: self.weights.clone(),
            adapters,
            pinned_by: Some(self.core.node()),
        };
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

    /// Creates the model `name` with these weights. Both models name the same files, and the copy can resume their training.
    /// Adapters are merged only if they cannot be resumed.
    pub(crate) async fn copy(&self, core: &Arc<NodeCore>, name: &ModelName) -> Result<(), AdminError> {
        core.check_new_model(name).await.map_err(AdminError::conflict)?;
        let mut fork = None;
        if self.status.lineage.contains(self.version) {
            fork = core.resume_point(self.model, self.version).await.map_err(AdminError::failed)?;
            fork.take_if(|point| !self.can_fork(point));
        }
        let mut merged = None;
        if let Some(point) = &mut fork {
            point.adapters = self.delta.clone().filter(|_| self.weights.content == Content::Adapted);
        } else if self.delta.is_some() {
            let sources = core.models().sources_of(self.model);
            let opened = core.blobs().open_merged(&self.weights, self.delta.as_ref(), &sources).await;
            merged = Some(opened.map_err(|e| self.unavailable(&e))?);
        }
        let weights = merged.as_ref().map_or(&self.weights, |files| &files.manifest).clone();
        let files = self.status.files.clone();
        let seed = ModelSeed { model: name.clone(), weights, files, copy_of: Some(self.model.clone()), fork };
        core.create_from(seed).await.map_err(|error| match error {
            CreateModelError::Blob(error) => self.unavailable(&error),
            other => AdminError::failed(other),
        })
    }

    /// Whether a copy can resume from `point`. The layout of release 0.2.0 names only merged weights.
    pub(crate) fn can_fork(&self, point: &ResumePoint) -> bool {
        self.weights.content == Content::Adapted || point.source.spec.trainer.lora.is_none()
    }

    pub(crate) fn is_newest(&self) -> bool {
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
             newest version, which is {newest}, the {kept} versions before it, and those that are pinned. The nearest kept \
             version is {}",
            self.nearest_kept(version)
        ))
    }
}

/// The nearest other version that is kept with an optimizer state.
pub(crate) fn nearest_with_state(status: &ModelStatus, to: PolicyVersion) -> Option<PolicyVersion> {
    let periodic = status.checkpoints.iter().filter(|(kind, _)| *kind == CheckpointKind::Periodic);
    let newest = status.version.filter(|_| status.optimizer_state.is_some());
    nearest(periodic.map(|(_, kept)| kept.version).chain(newest), to)
}

fn nearest(versions: impl Iterator<Item = PolicyVersion>, to: PolicyVersion) -> Option<PolicyVersion> {
    versions.filter(|version| *version != to).min_by_key(|version| version.steps().abs_diff(to.steps()))
}
