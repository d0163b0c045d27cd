//! What a job on a 4-bit base must keep to: it trains adapters, which hold those of the jobs before it.

use super::with_leader;
use crate::error::AdminError;
use crate::serving::model_files;
use starling_api::types::jobs::{ModelSource, Submission};
use starling_checkpoint::{ModelShape, lora};
use starling_core::NodeCore;
use starling_protocol::job::JobSpec;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::run::{Start, Weights};
use std::path::Path;

pub(super) fn is_declared(config: &[u8]) -> bool {
    ModelShape::from_json(config).is_ok_and(|shape| shape.is_int4)
}

/// Whether the model in `directory` has 4-bit weights.
pub(super) async fn is_in(directory: &Path) -> bool {
    is_declared(&tokio::fs::read(directory.join("config.json")).await.unwrap_or_default())
}

/// Refuses full fine-tuning of a model that would be imported in 4 bits, before its weights are read.
pub(super) async fn check_import(s: &Submission) -> Result<(), AdminError> {
    let ModelSource { path, quantize, .. } = &s.model;
    let has_4_bits = match path {
        Some(path) => is_in(path).await,
        None => false,
    };
    if quantize.is_none() && !has_4_bits {
        return Ok(());
    }
    let first = s.warm_start.as_ref().map(|stage| &stage.spec);
    first.map_or(Ok(()), |spec| check_after(spec, &[]))?;
    check_after(&s.spec, first.and_then(|spec| spec.trainer.lora.clone()).as_slice())
}

/// Checks a job on the mesh's 4-bit model against the adapters of its `start`, or else the model's and those of the jobs
/// that will run first.
pub(super) async fn check_job(core: &NodeCore, spec: &JobSpec, start: Option<&Start>) -> Result<(), AdminError> {
    if spec.resumes.is_some() {
        return Ok(());
    }
    if let Some(Weights { weights, adapters }) = start.and_then(super::start::weights_of) {
        let sources = core.models().sources_of(&spec.model);
        let former =
            core.blobs().adapters_of(&weights, adapters.as_ref(), &sources).await.map_err(AdminError::failed)?;
        return check_after(spec, former.and_then(|it| lora::effective_spec(&it).ok()).as_slice());
    }
    let current = || async {
        let status = model_files::status(core, &spec.model).await?;
        let (weights, sources) =
            (status.weights.ok_or("the model has no weights yet")?, core.models().sources_of(&spec.model));
        core.blobs().adapters_of(&weights, status.weights_delta.as_ref(), &sources).await.map_err(|e| e.to_string())
    };
    let mut former = Vec::from_iter(with_leader(current).await?.and_then(|it| lora::effective_spec(&it).ok()));
    if let Some(state) = core.groups().state(&spec.model).map(|state| state.get()) {
        let waiting = state.jobs.iter().filter(|job| job.end.is_none() && job.spec.steps > 0);
        former.extend(waiting.filter_map(|job| job.spec.trainer.lora.clone()));
    }
    check_after(spec, &former)
}

fn check_after(spec: &JobSpec, former: &[LoraSpec]) -> Result<(), AdminError> {
    let own = match &spec.trainer.lora {
        _ if spec.steps == 0 => return Ok(()),
        Some(own) => own,
        None => {
            return Err(AdminError::bad(
                "trainer.lora: expected adapters on a 4-bit base, got full fine-tuning; set `trainer.lora.rank = 16`, or use \
             the unquantized model",
            ));
        }
    };
    let has = |target: &LoraTarget| own.is_all_linear() || own.targets.contains(target);
    let Some(larger) = former.iter().find(|it| it.rank > own.rank || !it.targets.iter().all(has)) else {
        return Ok(());
    };
    let [expected, got] = [larger, own].map(|lora| {
        let targets: Vec<_> = lora.targets.iter().map(|target| target.name()).collect();
        format!("rank {} on {}", lora.rank, targets.join(", "))
    });
    Err(AdminError::bad(format!(
        "trainer.lora: expected at least {expected}, got {got}; a job on a 4-bit base continues the adapters that the model has"
    )))
}
