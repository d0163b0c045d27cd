//! A committed version by its name, and what keeps one: pins and copies.

use super::jobs;
use crate::error::AdminError;
use crate::serving::source;
use crate::submission::with_leader;
use starling_compute::ModelWeights;
use starling_core::NodeCore;
use starling_core::blobs::BlobError;
use starling_core::maintenance::MaintenanceConfig;
use starling_core::node::CreateModelError;
use starling_protocol::control::ControlEntry;
use starling_protocol::manifest::{Content, DeltaManifest, Manifest};
use starling_protocol::pin::{self, PinnedVersion};
use starling_protocol::resume::{ModelSeed, ResumePoint};
use starling_protocol::run::{VersionError, Weights};
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::history::FoundVersion;
use starling_protocol::{JobId, ModelName, PolicyVersion};
use std::sync::Arc;

/// A committed version of a model, and the way to its weights.
pub(crate) struct Version {
    pub(crate) core: Arc<NodeCore>,
    pub(crate) model: ModelName,
    pub(crate) status: ModelStatus,
    pub(crate) found: FoundVersion,
    pub(crate) weights: Manifest,
    pub(super) delta: Option<DeltaManifest>,
    /// Whether a job was named, and not its model.
    pub(super) is_of_job: bool,
}

impl Version {
    /// The version `name` of a model or a job; a model's name wins a tie. See [`Version::of`].
    pub(super) async fn named(
        core: &Arc<NodeCore>,
        of: &ModelName,
        name: Option<&str>,
        resumes: bool,
    ) -> Result<Self, AdminError> {
        let (model, job) = match core.models().get(of).is_some() || core.model_status(of).weights.is_some() {
            true => (of.clone(), None),
            false => jobs::run_named(core, of.as_str())
                .await
                .map_err(|error| AdminError::missing(format!("model {of} is not known on this mesh, and {error}")))?,
        };
        Self::of(core, model, job, name, resumes).await
    }

    /// The version `name` of `job`, or else of the job that `model` serves. Without a name it is the job's newest, or what the
    /// model serves. With `resumes`, it has what is kept of its training.
    pub(crate) async fn of(
        core: &Arc<NodeCore>,
        model: ModelName,
        job: Option<JobId>,
        name: Option<&str>,
        resumes: bool,
    ) -> Result<Self, AdminError> {
        let found =
            with_leader(|| async { core.version(&model, job, name, resumes).await.map_err(|it| it.to_string()) });
        let found = found.await?.map_err(|why| match why {
            VersionError::NoRun(_) => AdminError::missing(why),
            _ => AdminError::bad(why),
        })?;
        let mut status = core.model_status(&model);
        if !status.member {
            status = with_leader(|| async { core.status_at_group(&model).await.map_err(|it| it.to_string()) }).await?;
        }
        let Some(Weights { weights, mut adapters }) = found.named.weights.clone() else {
            return Err(gone(&model, &found));
        };
        // The difference to the version before is a shorter way, and has the adapters in the layout of release 0.2.0.
        if status.weights.as_ref() == Some(&weights) {
            adapters.clone_from(&status.weights_delta);
        }
        Ok(Self { core: core.clone(), model, status, found, weights, delta: adapters, is_of_job: job.is_some() })
    }

    pub(crate) fn version(&self) -> PolicyVersion {
        self.found.named.version
    }

    /// Its number in its job.
    pub(crate) fn step(&self) -> Option<u64> {
        self.found.named.step.as_ref().map(|at| at.step)
    }

    pub(crate) fn describe(&self) -> String {
        describe(&self.model, &self.found)
    }

    /// Its weights, for a pin or a job to keep. Those that nothing keeps yet are looked for first.
    pub(crate) async fn to_keep(&self) -> Result<Weights, AdminError> {
        if let Some(kept) = self.found.named.weights.clone().filter(|_| self.found.is_kept) {
            return Ok(kept);
        }
        let has_adapters = self.open().await?.adapters.is_some();
        Ok(Weights { weights: self.weights.clone(), adapters: self.delta.clone().filter(|_| has_adapters) })
    }

    /// Its weights, fetched from wherever the mesh has them.
    pub(super) async fn open(&self) -> Result<ModelWeights, AdminError> {
        let sources = self.core.models().sources_of(&self.model);
        let weights = self.core.blobs().open_version(&self.weights, self.delta.as_ref(), &sources).await;
        weights.map_err(|e| self.unavailable(&e))
    }

    /// The entry that pins it as `name`, once two nodes hold its weights.
    pub(super) async fn pin(&self, name: String) -> Result<ControlEntry, AdminError> {
        if pin::is_automatic(&name) {
            return Err(AdminError::bad(format!("name: {name} is reserved for the best versions of jobs")));
        }
        if !self.found.named.is_in_chain {
            return Err(AdminError::bad(format!(
                "version: expected one of the history of {}, got one of a branch that has ended, which is kept without a pin",
                self.model
            )));
        }
        self.status.pins.check(&name, self.version()).map_err(AdminError::bad)?;
        self.open().await?;
        let Weights { weights, adapters } = self.to_keep().await?;
        let pin = PinnedVersion { version: self.version(), weights, adapters, pinned_by: Some(self.core.node()) };
        let placed = self.core.place_on_second(&self.model, pin.weights.hash, pin.manifests().cloned().collect()).await;
        placed.map_err(AdminError::failed)?;
        Ok(ControlEntry::VersionPinned { name, pin: Some(Box::new(pin)) })
    }

    /// The entry that removes the pin or the set-aside version `name`, by which this version was found.
    pub(super) fn unpin(&self, name: String) -> Result<ControlEntry, AdminError> {
        if self.status.set_aside.iter().any(|version| version.name() == name) {
            return Ok(ControlEntry::SetAsideDeleted { name });
        }
        match self.status.pins.get(&name) {
            Some(_) => Ok(ControlEntry::VersionPinned { name, pin: None }),
            None => Err(AdminError::bad(format!(
                "name: expected a pin, got {name:?}, which its job keeps until `starling job delete`"
            ))),
        }
    }

    /// Creates the model `name` with these weights. Both models name the same files, and the copy can resume their training.
    /// Adapters are merged only if they cannot be resumed.
    /// It must have been found with `resumes`.
    pub(crate) async fn copy(&self, name: &ModelName) -> Result<(), AdminError> {
        let core = &self.core;
        core.check_new_model(name).await.map_err(AdminError::conflict)?;
        let mut fork = self.found.point.clone().filter(|point| self.can_fork(point)).map(Box::new);
        let mut merged = None;
        if let Some(point) = &mut fork {
            point.adapters = self.delta.clone().filter(|_| self.weights.content == Content::Adapted);
        } else if self.delta.is_some() {
            let sources = core.models().sources_of(&self.model);
            let opened = core.blobs().open_merged(&self.weights, self.delta.as_ref(), None, &sources).await;
            merged = Some(opened.map_err(|e| self.unavailable(&e))?);
        }
        let weights = merged.as_ref().map_or(&self.weights, |files| &files.manifest).clone();
        let mut files = self.status.files.clone();
        // A job that names the source would otherwise take the copy's first weights for it.
        if fork.is_none() && self.status.source.as_ref() != Some(&weights) {
            files.remove(source::FILE);
        }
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
        self.status.version == Some(self.version())
    }

    pub(super) fn unavailable(&self, error: &BlobError) -> AdminError {
        if self.is_newest() || !matches!(error, BlobError::Unavailable { .. }) {
            return AdminError::failed(error);
        }
        gone(&self.model, &self.found)
    }
}

fn describe(model: &ModelName, found: &FoundVersion) -> String {
    match &found.named.step {
        Some(at) => format!("step {} of job {}", at.step, at.job.short()),
        None => format!("version v{} of {model}", found.named.version),
    }
}

fn gone(model: &ModelName, found: &FoundVersion) -> AdminError {
    let nearest = match &found.nearest_kept[..] {
        [] => "it keeps no other".into(),
        [step] => format!("its nearest kept step is {step}"),
        [first, .., last] => format!("its nearest kept steps are {first} and {last}"),
    };
    AdminError::missing(format!(
        "the weights of {} are gone, and {nearest}. A job keeps its first, best, last and pinned versions, and a model \
         also keeps its {} newest",
        describe(model, found),
        MaintenanceConfig::default().versions_kept + 1
    ))
}
