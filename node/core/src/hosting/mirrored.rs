//! When a server takes a model's base weights from a mirror instead of its peers.

use super::Hosting;
use crate::blobs::BlobError;
use starling_compute::SmallFiles;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use starling_protocol::{ModelName, NodeId};

impl Hosting {
    /// Fetches `base` from the mirror, if the operator allows one. It is asked once for each model, since a load that
    /// fails is repeated twice a second.
    pub(super) async fn try_mirror(
        &self,
        (model, state): (&ModelName, &ModelState),
        base: &Manifest,
        peers: &[NodeId],
    ) -> Result<(), BlobError> {
        let Some(mirror) = &self.mirror else { return Ok(()) };
        if base.list().is_none() || self.mirrored.lock().contains(model) || self.blobs.is_held(base).await? {
            return Ok(());
        }
        let mut files = SmallFiles::new();
        for (name, manifest) in &state.files {
            files.insert(name.clone(), self.blobs.fetch(manifest, peers).await?);
        }
        match self.blobs.hold_mirrored(&**mirror, (base, files), peers).await {
            Ok(()) => tracing::info!(%model, "the base model came from the Hub or its cache"),
            Err(why) => tracing::warn!(%model, "the base model comes from peers and not from the Hub: {why}"),
        }
        self.mirrored.lock().insert(model.clone());
        Ok(())
    }
}
