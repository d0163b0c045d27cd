//! The slow steps of a load, which run as tasks of their own: fetching weights and files, and handing them to an engine.

use super::Hosting;
use crate::blobs::{BlobError, is_traded_apart};
use crate::constraints::Constraints;
use starling_compute::{Compute, ComputeError, Engine, ModelNeed, ModelSize, ModelWeights, SmallFiles, WeightFiles};
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::Fitness;
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use std::sync::Arc;
use std::time::Duration;

/// The pause before weights or files that could not be fetched are asked for again.
pub(super) const FETCH_AGAIN: Duration = Duration::from_millis(500);

/// A served model: its engine, and what its receipts need.
#[derive(Clone)]
pub(super) struct Hosted {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) config: Arc<Vec<u8>>,
    /// Kept open, so that the next version and the trainer find the same base.
    pub(super) base: Arc<WeightFiles>,
    pub(super) version: PolicyVersion,
    pub(super) fitness: Fitness,
    /// Why the fitness is [`Fitness::TooSmall`].
    pub(super) shortage: Option<String>,
    pub(super) constraints: Arc<Constraints>,
}

/// A version whose weights are on this node.
pub(super) struct Fetched {
    state: Arc<ModelState>,
    pub(super) weights: ModelWeights,
    /// They are fetched only for a new engine.
    pub(super) files: Option<SmallFiles>,
}

impl Fetched {
    pub(super) fn has_other_base_than(&self, old: &Hosted) -> bool {
        old.base.files_hash != self.weights.base.files_hash
    }

    /// Whether `old` must be unloaded first, since a swap holds both bases for a moment.
    pub(super) fn displaces(&self, old: &Hosted, compute: &dyn Compute, own: &ModelNeed, all: &[ModelNeed]) -> bool {
        let others_bytes = own.others_bytes(compute, all).saturating_add(old.engine.weights_bytes());
        !compute.capabilities().reloads_in_place
            && self.has_other_base_than(old)
            && compute.check_fit(ModelSize { others_bytes, ..own.size() }, None).is_err()
    }

    /// Swaps the weights into `old`, or starts an engine. It computes for a while.
    pub(super) fn load(
        self,
        old: Option<Hosted>,
        compute: &dyn Compute,
        need: ModelNeed,
    ) -> Result<Hosted, ComputeError> {
        let (Self { state, weights, files }, ModelNeed { config, outlook, .. }) = (self, need);
        let version = state.version;
        if let Some(old) = old {
            old.engine.swap_weights(&weights, version)?;
            return Ok(Hosted { version, base: weights.base, ..old });
        }
        let mut files = files.unwrap_or_default();
        files.entry("config.json".to_owned()).or_insert_with(|| config.to_vec());
        let engine = compute.start_engine(&files, &weights, version, outlook)?;
        let constraints = Arc::new(Constraints::new(state.files.get("tokenizer.json").cloned()));
        Ok(Hosted {
            engine,
            config,
            base: weights.base,
            version,
            fitness: Fitness::Unknown,
            shortage: None,
            constraints,
        })
    }
}

impl Hosting {
    /// Fetches `weights`, which are those of `state`.
    pub(super) async fn fetch_weights(
        self: Arc<Self>,
        model: ModelName,
        state: Arc<ModelState>,
        weights: Manifest,
        has_engine: bool,
    ) -> Result<Fetched, BlobError> {
        let (models, blobs) = (&self.services.models, &self.services.blobs);
        let (peers, delta) = (models.sources_of(&model), state.weights_delta.as_ref());
        if !has_engine {
            let base = state.made_by_adapters().map_or(&weights, |made| &made.base);
            Box::pin(self.try_mirror(&model, &state, base, &peers)).await?;
        }
        let lacks_only_adapters = has_engine && is_traded_apart(&state);
        let swarm = if lacks_only_adapters { models.adapter_swarm_of(&model) } else { models.swarm_of(&model) };
        let opened = blobs.among(swarm).open_version(&weights, delta, &peers).await?;
        // Slower servers fetch them from here.
        blobs.prefer([&weights].into_iter().chain(delta.map(|delta| &delta.patch)));
        Ok(Fetched { weights: ModelWeights { dtype: state.dtype(), ..opened }, state, files: None })
    }

    /// Adds the small files. Those that the engine does not read are fetched too: a server must be able to give them to
    /// a gateway when the nodes that made them are gone.
    pub(super) async fn fetch_files(self: Arc<Self>, model: ModelName, fetched: Fetched) -> Result<Fetched, BlobError> {
        let (blobs, peers) = (&self.services.blobs, self.services.models.sources_of(&model));
        let mut files = SmallFiles::new();
        for (file, manifest) in &fetched.state.files {
            if self.capabilities().needs_all_files {
                files.insert(file.clone(), blobs.fetch(manifest, &peers).await?);
            } else if let Err(e) = blobs.hold(manifest, &peers).await {
                tracing::warn!(%model, file, error = %e, "this server does not hold a file of the model");
            }
        }
        Ok(Fetched { files: Some(files), ..fetched })
    }

    /// Merges the last job's adapters. The next job's steps will lead on from the result: whoever serves the model makes
    /// it, so that nobody has to send it.
    pub(super) async fn merge(self: Arc<Self>, model: ModelName, state: Arc<ModelState>) -> Option<Arc<WeightFiles>> {
        let (weights, peers) = (state.weights.as_ref()?, self.services.models.sources_of(&model));
        let continued = state.running_job().and_then(|job| job.spec.continued_adapters());
        let made = self.services.blobs.open_merged(weights, state.weights_delta.as_ref(), continued, &peers).await;
        made.inspect_err(|e| tracing::warn!(%model, error = %e, "the last job's adapters are not merged")).ok()
    }

    /// Fetches `base` from the mirror, if the operator allows one. It is asked once for each model, since a load that
    /// fails is repeated twice a second.
    async fn try_mirror(
        &self,
        model: &ModelName,
        state: &ModelState,
        base: &Manifest,
        peers: &[NodeId],
    ) -> Result<(), BlobError> {
        let (Some(mirror), blobs) = (&self.mirror, &self.services.blobs) else { return Ok(()) };
        if base.list().is_none() || self.mirrored.lock().contains(model) || blobs.is_held(base).await? {
            return Ok(());
        }
        let mut files = SmallFiles::new();
        for (name, manifest) in &state.files {
            files.insert(name.clone(), blobs.fetch(manifest, peers).await?);
        }
        match blobs.hold_mirrored(&**mirror, (base, files), peers).await {
            Ok(()) => tracing::info!(%model, "the base model came from the Hub or its cache"),
            Err(why) => tracing::warn!(%model, "the base model comes from peers and not from the Hub: {why}"),
        }
        self.mirrored.lock().insert(model.clone());
        Ok(())
    }
}
