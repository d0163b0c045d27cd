//! An owner's changes to a served model, and the creation of one for a job.

use super::versions::Version;
use crate::error::AdminError;
use crate::serving::source;
use crate::submission::{DEFINING_FILES, is_known, weights_of};
use starling_api::types::models::ModelChanged;
use starling_core::NodeCore;
use starling_protocol::ModelName;
use starling_protocol::control::ControlEntry;
use starling_protocol::job::JobSpec;
use starling_protocol::promotion::{Promotion, PromotionKind, ServedVersion};
use starling_protocol::resume::ModelSeed;
use starling_protocol::run::{Start, Weights};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time in which a new model's servers elect their first leader.
const LED_WITHIN: Duration = Duration::from_secs(30);

async fn current(core: &Arc<NodeCore>, model: &ModelName) -> Result<Version, AdminError> {
    if !is_known(core, model) {
        return Err(AdminError::missing(format!("model {model} is not known on this mesh")));
    }
    let mut version = Version::of(core, model.clone(), None, None, false).await?;
    // This node's replica may not have applied the last promotion yet.
    if let Ok(status) = core.status_at_leader(model).await {
        version.status = status;
    }
    Ok(version)
}

fn not_served(model: &ModelName) -> AdminError {
    AdminError::bad(format!("model: expected one that a job has named in `serve`, got {model}"))
}

/// Refuses weights that the served model's engines could not load, or whose tokens would mean something else.
fn check_same_files(served: &Version, other: &Version, field: &str) -> Result<(), AdminError> {
    let differing =
        DEFINING_FILES.iter().find(|file| served.status.files.get(**file) != other.status.files.get(**file));
    differing.map_or(Ok(()), |file| {
        let (served, other) = (&served.model, &other.model);
        Err(AdminError::conflict(format!(
            "{field}: expected a model with the {file} of {other}, but {served} has another"
        )))
    })
}

/// What a served model is to know about `version`.
fn described(version: &Version, kind: PromotionKind) -> ServedVersion {
    let listed = version.status.promotions.versions.iter().find(|it| it.version == version.version());
    let own = || ServedVersion {
        version: version.version(),
        at: Default::default(),
        kind,
        source: version.found.named.step.clone(),
        score: version.found.score,
        dtype: version.found.spec.as_ref().map(|spec| spec.trainer.dtype).unwrap_or_default(),
    };
    ServedVersion { kind, ..listed.cloned().unwrap_or_else(own) }
}

/// Has the `served` model adopt `weights`, which the servers of `from` have.
async fn adopt(
    served: &Version,
    version: ServedVersion,
    weights: Weights,
    from: &ModelName,
) -> Result<ModelChanged, AdminError> {
    let (core, model) = (&served.core, served.model.clone());
    let mut promotion = Promotion::new(&served.status, ServedVersion { at: (core.clock())(), ..version }, weights);
    if promotion.makes_version() {
        let manifests: Vec<_> = promotion.weights.manifests().cloned().collect();
        for manifest in &manifests {
            core.blobs().hold(manifest, &core.models().sources_of(from)).await.map_err(AdminError::failed)?;
        }
        let placed = core.place_on_second(&model, promotion.weights.weights.hash, manifests).await;
        promotion.holders = placed.map_err(AdminError::failed)?;
    }
    let (version, step) = (Some(promotion.served.version), promotion.served.source.clone());
    super::models::commit(core, &model, ControlEntry::VersionPromoted(Box::new(promotion))).await?;
    Ok(ModelChanged { model, version, step, space_freed_within_s: None })
}

/// `model promote`: has the model `to`, or else the one that the version's job serves, adopt `version`.
pub(super) async fn promote(version: &Version, to: Option<ModelName>) -> Result<ModelChanged, AdminError> {
    let own = version.status.promotions.current().map(|_| version.model.clone());
    let of_job = version.found.spec.as_ref().and_then(|spec| spec.feedback.as_ref()).map(|it| it.served.clone());
    let to = to.or(own).or(of_job).ok_or_else(|| {
        AdminError::bad(format!(
            "to: expected a served model, got none, and no job with `serve` made {}",
            version.describe()
        ))
    })?;
    let served = current(&version.core, &to).await?;
    served.status.promotions.current().ok_or_else(|| not_served(&to))?;
    check_same_files(&served, version, "to")?;
    adopt(&served, described(version, PromotionKind::Owner), version.to_keep().await?, &version.model).await
}

/// `model rollback`.
pub(super) async fn roll_back(core: &Arc<NodeCore>, model: &ModelName) -> Result<ModelChanged, AdminError> {
    let served = current(core, model).await?;
    served.status.promotions.current().ok_or_else(|| not_served(model))?;
    let (previous, weights) = served.status.promotions.previous().ok_or_else(|| {
        AdminError::conflict(format!(
            "{model} keeps no earlier version; `starling model promote JOB@VERSION` serves any"
        ))
    })?;
    adopt(&served, ServedVersion { kind: PromotionKind::Rollback, ..previous.clone() }, weights, model).await
}

/// Refuses a job for the model `trained` while a job of another model learns for the same served model.
pub(crate) fn check_only_job(core: &NodeCore, spec: &JobSpec, trained: &ModelName) -> Result<(), AdminError> {
    let Some(served) = spec.feedback.as_ref().map(|feedback| &feedback.served) else { return Ok(()) };
    let mut running = core.models().running().into_iter().filter(|it| it.model != *trained);
    let rival = running.find(|it| it.feedback.as_ref().is_some_and(|feedback| feedback.served == *served));
    rival.and_then(|it| it.running_run).map_or(Ok(()), |job| {
        let job = job.short();
        Err(AdminError::conflict(format!("serve.as: job {job} learns for {served} already; stop it first")))
    })
}

/// Makes the model that a job names in `serve` a served one, and returns what its user should know. A new one gets the job's
/// first weights, and one that exists keeps its own.
pub(crate) async fn prepare(core: &Arc<NodeCore>, spec: &JobSpec) -> Result<Option<String>, AdminError> {
    let Some(name) = spec.feedback.as_ref().map(|feedback| &feedback.served) else { return Ok(None) };
    check_only_job(core, spec, &spec.model)?;
    let trained = current(core, &spec.model).await?;
    let until = match spec.tasks.is_empty() {
        true => "`starling model promote`, as the job has no held-out tasks",
        false => "a version passes the gate",
    };
    if is_known(core, name) {
        let served = current(core, name).await?;
        check_same_files(&served, &trained, "serve.as")?;
        if served.status.promotions.current().is_none() {
            adopt(&served, described(&served, PromotionKind::First), served.to_keep().await?, name).await?;
        }
        return Ok(Some(format!("{name} keeps its weights until {until}")));
    }
    let (weights, source) = match spec.start.as_deref() {
        Some(Start::Step(progress)) => (progress.point.weights.clone(), spec.origin.clone()),
        start => match start.and_then(weights_of) {
            Some(weights) => (weights, spec.origin.clone()),
            None => (trained.to_keep().await?, trained.found.named.step.clone()),
        },
    };
    let mut files = trained.status.files.clone();
    // A job that names the source would otherwise take this model's first weights for it.
    files.remove(source::FILE);
    let base = weights.adapters.as_ref().map_or(&weights.weights, |adapters| &adapters.base).clone();
    let seed = ModelSeed { model: name.clone(), weights: base, files, copy_of: Some(spec.model.clone()), fork: None };
    core.create_from(seed).await.map_err(|error| AdminError::failed(format!("serve.as: {error}")))?;
    let is_led = async {
        while core.models().get(name).is_none() || core.status_at_leader(name).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    let unled =
        |_late| AdminError::failed(format!("serve.as: the new model {name} has no leader yet; submit the job again"));
    timeout(LED_WITHIN, is_led).await.map_err(unled)?;
    let served = current(core, name).await?;
    let first = ServedVersion { source, dtype: spec.trainer.dtype, ..described(&served, PromotionKind::First) };
    adopt(&served, first, weights, &spec.model).await?;
    Ok(Some(format!(
        "applications call the new model {name} under /learn/v1; it has the job's first weights until {until}"
    )))
}
