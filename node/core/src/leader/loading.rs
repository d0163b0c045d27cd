//! The start of a job's trainer, from the weights and the optimizer's state that the log names.

use super::Leader;
use super::errors::TermError;
use starling_checkpoint::{ModelShape, processor};
use starling_compute::{
    ComputeError, DevicePermit, ModelSize, ModelWeights, SmallFiles, StepTrainer, TrainerStart, WeightFiles,
};
use starling_protocol::NodeId;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::DeltaManifest;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a trainer waits for an optimizer state whose holders are gone.
const HOLDERS_AWAITED_S: u32 = 3;

/// A job's trainer.
pub(super) struct LoadedTrainer {
    pub(super) trainer: Box<dyn StepTrainer>,
    /// The weights that it started on, without adapters; for a job without those, only until its first commit.
    pub(super) base: Option<Arc<WeightFiles>>,
    _place: DevicePermit,
}

/// Whether the job begins on weights that another job's adapters made.
pub(super) fn base_is_new(state: &ModelState, job: &JobState) -> bool {
    let made = |d: &DeltaManifest| state.reference.as_ref().is_some_and(|r| r.weights == d.base);
    job.begins_afresh() && (state.made_by_adapters().is_some() || state.weights_delta.as_ref().is_some_and(made))
}

/// The reason why this node's device cannot train the job, if it cannot. The node leads all the same where no other
/// device can.
pub(super) async fn obstacle(leader: &Leader, state: &ModelState, job: &JobSpec) -> Result<Option<String>, TermError> {
    leader.context.hosting.note_change(&leader.model).await;
    if let Some(why) = leader.context.hosting.training_obstacle(&leader.model) {
        return Ok(Some(why));
    }
    let (config, compute) = (load_config(leader, state).await?, &leader.context.compute);
    // The submitting node refuses this, unless the configuration has not reached it in time.
    if job.steps > 0 && job.trainer.lora.is_none() && ModelShape::from_json(&config).is_ok_and(|shape| shape.is_int4) {
        return Err(TermError::FullTrainingOfInt4);
    }
    let base = state.made_by_adapters().map(|made| &made.base).or(state.weights.as_ref());
    let size = ModelSize { config: &config, weights_len_bytes: base.map_or(0, |base| base.len_bytes), others_bytes: 0 };
    // Errors of the configuration are reported by the trainer.
    let Some(memory) = compute.training_memory(size, &job.trainer_spec()).ok().filter(|memory| !memory.fits()) else {
        return Ok(None);
    };
    let (needed, free) = (memory.needed_bytes >> 20, memory.free_bytes.unwrap_or_default() >> 20);
    let shortage = match compute.check_fit(size, Some(&job.trainer_spec())) {
        Err(ComputeError::Memory(shortage)) => shortage.to_string(),
        Err(why) => return Ok(Some(format!("waiting for a server that can train job {}: {why}", job.name))),
        Ok(()) => format!("takes {needed} MiB, and {free} MiB are free"),
    };
    Ok(Some(format!("waiting for a server with more memory: training job {} {shortage}", job.name)))
}

pub(super) async fn load_trainer(
    leader: &Leader,
    state: &ModelState,
    job: &JobState,
) -> Result<LoadedTrainer, TermError> {
    let (context, blobs) = (&leader.context, &leader.context.services.blobs);
    let loading = format!("loading job {}", job.spec.name);
    leader.doing(&loading);
    let sources = context.services.models.sources_of(&leader.model);
    let manifest = state.weights.as_ref().ok_or(TermError::NoWeights)?;
    // A holder need not serve the model, so the log knows more than the mesh says.
    let with_holders = |holders: &[NodeId]| -> Vec<NodeId> {
        let live = holders.iter().filter(|n| context.services.membership.is_live(**n));
        live.chain(&sources).copied().collect::<BTreeSet<_>>().into_iter().collect()
    };
    let (holders, delta) = (with_holders(&state.weights_holders), state.weights_delta.as_ref());
    // The weights before the run's first step, once it has made one.
    let first = state.reference.as_ref().filter(|r| r.job == job.job || job.spec.steps_before() > 0);
    let open_first = async || match first {
        Some(r) => {
            blobs.open(&r.weights, &with_holders(&r.holders)).await.map(Some).map_err(TermError::ReferenceWeights)
        }
        None => Ok(None),
    };
    let has_adapters = job.spec.trainer.lora.is_some();
    let adapters = match delta {
        Some(delta) if has_adapters && !job.begins_afresh() => match blobs.fetch_adapters(&delta.patch, &holders).await
        {
            Ok(found) => found,
            // Steps of former releases have whole weights, and a delta that may be lost.
            Err(_) if state.made_by_adapters().is_none() => None,
            Err(cause) => return Err(TermError::Adapters { version: state.version, cause }),
        },
        _ => None,
    };
    let base = async {
        match if has_adapters { open_first().await? } else { None } {
            Some(first) => Ok(first),
            None => Ok(blobs.open_merged(manifest, delta, job.spec.continued_adapters(), &holders).await?),
        }
    };
    let optimizer_state = async {
        let found = state.optimizer_state.as_ref().filter(|(version, _)| job.reaches_back_to(*version, state.version));
        let Some((version, m)) = found else { return Ok(None) };
        // Moments some versions old are better than none; they must not keep a model from training.
        let sources = with_holders(&state.optimizer_holders);
        let is_optional = !has_adapters || adapters.is_some();
        let opened = tokio::select! {
            biased;
            opened = blobs.open(m, &sources) => opened,
            () = all_gone(leader, &state.optimizer_holders), if is_optional => {
                tracing::warn!(model = %leader.model, %version, "optimizer starts without its moments, whose holders are gone");
                return Ok(None);
            }
        };
        Ok(match opened {
            Ok(files) => {
                let behind = state.version.steps().saturating_sub(version.steps());
                tracing::info!(model = %leader.model, %version, behind, "the optimizer continues from its stored state");
                Some(files)
            }
            // Steps of former releases have their adapters there alone.
            Err(cause) if !is_optional => {
                return Err(TermError::Adapters { version: *version, cause });
            }
            Err(e) => {
                tracing::warn!(model = %leader.model, %version, error = %e, "optimizer starts without its moments");
                None
            }
        })
    };
    let (base, config, optimizer_state) = futures::try_join!(base, load_config(leader, state), optimizer_state)?;
    let reference = match job.spec.trainer.algorithm.needs_reference() {
        true => Some(open_first().await?.unwrap_or_else(|| base.clone())),
        false => None,
    };
    let weights = ModelWeights { adapters: adapters.map(Arc::from), ..base.into() };
    let loaded = start_trainer(leader, (state, job), &config, (weights, optimizer_state, reference)).await?;
    leader.doing(loading);
    Ok(loaded)
}

/// Returns once none of `holders` has been live for some seconds. A fetch would wait a minute for each of them.
async fn all_gone(leader: &Leader, holders: &[NodeId]) {
    let mut gone_s = 0;
    while gone_s < HOLDERS_AWAITED_S {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let is_live = |holder: &NodeId| leader.context.services.membership.is_live(*holder);
        gone_s = if holders.is_empty() || holders.iter().any(is_live) { 0 } else { gone_s + 1 };
    }
}

/// A trainer that only computes parts, and so needs no optimizer state. The base of its adapters is the reference policy.
pub(super) async fn load_contributor(
    leader: &Leader,
    state: &ModelState,
    job: &JobState,
    weights: ModelWeights,
) -> Result<LoadedTrainer, TermError> {
    let reference = job.spec.trainer.algorithm.needs_reference().then(|| weights.base.clone());
    let (config, following) = (load_config(leader, state).await?, leader.activity().doing);
    let loaded = start_trainer(leader, (state, job), &config, (weights, None, reference)).await;
    leader.doing(following);
    loaded
}

async fn start_trainer(
    leader: &Leader,
    (state, job): (&ModelState, &JobState),
    config: &[u8],
    (weights, optimizer_state, reference): (ModelWeights, Option<Arc<WeightFiles>>, Option<Arc<WeightFiles>>),
) -> Result<LoadedTrainer, TermError> {
    let (context, blobs) = (&leader.context, &leader.context.services.blobs);
    let (sources, base) = (context.services.models.sources_of(&leader.model), weights.base.clone());
    let mut processor_files = SmallFiles::new();
    if processor::image_token(config, state.files.keys()).is_some() {
        for (name, manifest) in &state.files {
            processor_files.insert(name.clone(), blobs.fetch(manifest, &sources).await?);
        }
    }
    let place = leader.place_for_trainer(config).await?;
    let (seed, others_bytes) = (job.spec.seed, context.hosting.others_bytes(&leader.model));
    let start = TrainerStart {
        model: Some(leader.model.clone()),
        weights,
        optimizer_state,
        reference,
        processor_files,
        seed,
        others_bytes,
        place: Some(place.clone()),
    };
    let trainer =
        context.compute.start_trainer(config, start, &job.spec.trainer_spec()).map_err(TermError::TrainerStart)?;
    Ok(LoadedTrainer { trainer, base: Some(base), _place: place })
}

pub(super) async fn load_config(leader: &Leader, state: &ModelState) -> Result<Vec<u8>, TermError> {
    let sources = leader.context.services.models.sources_of(&leader.model);
    let m = state.files.get("config.json").ok_or(TermError::NoConfig)?;
    Ok(leader.context.services.blobs.fetch(m, &sources).await?)
}
