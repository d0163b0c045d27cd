//! `starling checkpoint`.

use super::model::ModelVersion;
use serde_json::json;
use starling_api::checkpoint::check_empty;
use starling_api::client::AdminClient;
use starling_api::terminal::plain;
use starling_api::types::jobs::{JobsQuery, StepsQuery};
use starling_api::types::models::{CheckpointQuery, ExportPart, Exported};
use starling_api::{BadInput, adapter_base, print, routes};
use starling_core::maintenance::MaintenanceConfig;
use starling_protocol::PolicyVersion;
use starling_protocol::checkpoint::CheckpointKind;
use starling_protocol::status::KeptStep;
use starling_protocol::step::StepSummary;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// `checkpoint export`. The command writes the files itself, since the node may not see `out`.
///
/// # Errors
/// [`BadInput`] for the name, the node's refusal, or a path that cannot be written.
pub async fn export_command(
    client: &AdminClient,
    model: &str,
    out: &Path,
    mut query: CheckpointQuery,
    with_base: bool,
    json: bool,
) -> anyhow::Result<()> {
    let ModelVersion { model, version } = model.parse().map_err(BadInput::wrap)?;
    if let (Some(named), Some(option)) = (&version, &query.version) {
        return Err(BadInput::wrap(anyhow::anyhow!("expected one version, got @{named} and --version {option}")));
    }
    query.version = query.version.or(version);
    let out = std::path::absolute(out)?;
    check_empty(&out)?;
    let download = async |query, out: PathBuf| client.download(routes::CHECKPOINT.at(&model), &query, &out).await;
    let version = download(query.clone(), out.clone()).await?;
    let base = if with_base { adapter_base::add(&out, &query, version, download).await? } else { None };
    let exported =
        Exported { model: model.clone(), version: version.version, step: version.step, out: out.clone(), base };
    print(json, &exported, || {
        let what = match query.part {
            ExportPart::Model => "version",
            ExportPart::Adapter => "the adapters of version",
            ExportPart::Base => "the weights before the job that made version",
        };
        let base = exported.base.as_ref().map(|base| format!(", and their base model to {}", base.display()));
        let version = version.step.map_or_else(|| format!("v{}", version.version), |step| step.to_string());
        format!("wrote {what} {version} of {model} to {}{}", out.display(), base.unwrap_or_default())
    })
}

/// `checkpoint list`.
///
/// # Errors
/// When the node cannot be asked.
pub async fn list(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let (mut all, mut pins, mut set_aside, mut usable) =
        (Vec::new(), BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    let jobs = client.call(routes::JOBS, JobsQuery::ALL).await?;
    let mut checkpoints = BTreeMap::<_, Vec<_>>::new();
    for job in jobs.known() {
        for (kept, kind) in job.kept.iter().flat_map(|kept| kept.kinds.iter().map(move |kind| (kept, kind))) {
            let row = json!({ "job": job.job, "step": kept.step, "version": kept.version, "kind": kind });
            checkpoints.entry(job.model.clone()).or_default().push(row);
        }
    }
    for view in client.fetch(routes::STATUS).await?.models {
        let replica = view.replica.unwrap_or_default();
        let list = client.call(routes::STEPS.at(&view.model), &StepsQuery::default()).await?;
        let oldest =
            view.version.unwrap_or_default().steps().saturating_sub(MaintenanceConfig::default().versions_kept);
        let mut versions: BTreeSet<PolicyVersion> = list.steps.iter().map(|step| step.version).collect();
        versions.retain(|version| version.steps() >= oldest);
        let of_jobs = jobs.known().filter(|job| job.model == view.model).flat_map(|job| &job.kept);
        versions.extend(replica.pins.values().chain(of_jobs.map(|kept| &kept.version)).chain(&view.version));
        // A node outside the model's group does not know its pins.
        usable.extend(view.member.then(|| (view.model.clone(), versions)));
        pins.insert(view.model.clone(), replica.pins);
        set_aside.insert(view.model.clone(), replica.set_aside);
        all.push(list);
    }
    let listed =
        json!({ "models": all, "pins": pins, "set_aside": set_aside, "checkpoints": checkpoints, "usable": usable });
    print(json, &listed, || {
        let mut lines = Vec::new();
        for job in jobs.known().filter(|job| job.of > 0) {
            let steps = all.iter().filter(|list| list.model == job.model).flat_map(|list| &list.steps);
            let is_usable =
                |step: &&StepSummary| usable.get(&job.model).is_none_or(|kept| kept.contains(&step.version));
            let newest = steps.filter(|step| step.job == job.job).filter(is_usable);
            let mut reasons: BTreeMap<_, _> =
                newest.map(|step| (step.step, "among the model's newest".to_owned())).collect();
            reasons.extend(job.kept.iter().map(|kept| (kept.step, why_kept(kept))));
            lines.push(format!("job {} ({}) of {}", plain(&job.name), job.job.short(), job.model));
            lines.extend(reasons.iter().map(|(step, why)| format!("  {}@{step:<5}  {why}", job.job.short())));
        }
        for (model, versions) in &set_aside {
            lines.extend(versions.iter().map(|version| format!("{model}  set aside: {}", version.describe(model))));
        }
        if lines.is_empty() { "no job has trained a model yet".into() } else { lines.join("\n") }
    })
}

fn why_kept(kept: &KeptStep) -> String {
    let kinds = kept.kinds.iter().map(|kind| match kind {
        CheckpointKind::Base => "first",
        CheckpointKind::Periodic => "kept by `keep_every`",
        CheckpointKind::Recent => "a candidate for the peak",
        CheckpointKind::Peak => "peak",
        CheckpointKind::Best => "best",
        CheckpointKind::Last => "last",
    });
    let pins = kept.pins.iter().map(|name| format!("pinned as {name}"));
    let state = kept.has_optimizer_state.then(|| "with its optimizer state".to_owned());
    let reasons = kinds.map(str::to_owned).chain(pins).chain(state).collect::<Vec<_>>();
    if reasons.is_empty() { "formerly best or last".into() } else { reasons.join(", ") }
}
