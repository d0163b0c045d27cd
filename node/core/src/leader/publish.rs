//! What a step publishes: whole weights with the difference to the former ones, or adapters on the job's first ones.

use crate::blobs::{BlobError, Blobs};
use starling_compute::WeightFiles;
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_storage::files::FilesWriter;
use std::sync::Arc;

/// The weights of a version, as the log names them.
#[derive(Clone, Debug)]
pub(super) struct Published {
    pub(super) weights: Manifest,
    /// The way to them from others.
    pub(super) delta: Option<DeltaManifest>,
    /// Whether the delta brings adapters, and nobody stores `weights`.
    pub(super) has_adapters: bool,
}

impl Published {
    /// Whole weights that are stored already.
    pub(super) fn stored(weights: Manifest) -> Self {
        Self { weights, delta: None, has_adapters: false }
    }

    /// Stores a step's whole weights, and the difference to the `former` ones if another node may have those.
    pub(super) async fn whole(
        blobs: &Blobs,
        written: FilesWriter,
        former: Option<&Manifest>,
    ) -> Result<Self, BlobError> {
        let weights = blobs.finish(written).await?;
        let delta = match former {
            Some(former) => blobs.put_delta(former, &weights).await?,
            None => None,
        };
        Ok(Self { weights, delta, has_adapters: false })
    }

    /// Stores `adapters`, which lie on `base`, the job's first weights.
    pub(super) async fn by_adapters(
        blobs: &Blobs,
        adapters: Arc<[u8]>,
        base: &Arc<WeightFiles>,
    ) -> Result<Self, BlobError> {
        let delta = DeltaManifest { base: base.manifest.clone(), patch: blobs.put_adapters(adapters).await? };
        Ok(Self { weights: delta.adapted(), delta: Some(delta), has_adapters: true })
    }

    /// What a second node must hold before the step may commit, and a shorter way to it for a node that has its base.
    pub(super) fn needed(&self) -> (Manifest, Option<DeltaManifest>) {
        match &self.delta {
            Some(delta) if self.has_adapters => (delta.patch.clone(), None),
            delta => (self.weights.clone(), delta.clone()),
        }
    }
}
