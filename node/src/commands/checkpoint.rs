//! `starling checkpoint`.

use super::model::ModelVersion;
use starling_api::checkpoint::check_empty;
use starling_api::client::AdminClient;
use starling_api::types::jobs::StepsQuery;
use starling_api::types::models::{CheckpointQuery, ExportPart, Exported};
use starling_api::units::short;
use starling_api::{BadInput, adapter_base, print, routes};
use starling_core::maintenance::MaintenanceConfig;
use starling_protocol::checkpoint::CheckpointKind;
use starling_protocol::{PolicyVersion, pin};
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
    let exported = Exported { model: model.clone(), version, out: out.clone(), base };
    print(json, &exported, || {
        let what = match query.part {
            ExportPart::Model => "version",
            ExportPart::Adapter => "the adapters of version",
            ExportPart::Base => "the weights before the job that made version",
        };
        let base = exported.base.as_ref().map(|base| format!(", and their base model to {}", base.display()));
        format!("wrote {what} {version} of {model} to {}{}", out.display(), base.unwrap_or_default())
    })
}

/// `checkpoint list`.
///
/// # Errors
/// When the node cannot be asked.
pub async fn list(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let (mut all, mut pins) = (Vec::new(), BTreeMap::new());
    let mut set_aside = BTreeMap::new();
    let mut checkpoints = BTreeMap::new();
    let mut usable = BTreeMap::new();
    for view in client.fetch(routes::STATUS).await?.models {
        let replica = view.replica.unwrap_or_default();
        let list = client.call(routes::STEPS.at(&view.model), &StepsQuery::default()).await?;
        let oldest =
            view.version.unwrap_or_default().steps().saturating_sub(MaintenanceConfig::default().versions_kept);
        let mut versions: BTreeSet<PolicyVersion> = list.steps.iter().map(|step| step.version).collect();
        versions.retain(|version| version.steps() >= oldest);
        versions.extend(
            replica.pins.values().chain(replica.checkpoints.iter().map(|kept| &kept.version)).chain(&view.version),
        );
        // A node outside the model's group does not know its pins.
        usable.extend(view.member.then(|| (view.model.clone(), versions)));
        checkpoints.insert(view.model.clone(), replica.checkpoints);
        pins.insert(view.model.clone(), replica.pins);
        set_aside.insert(view.model.clone(), replica.set_aside);
        all.push(list);
    }
    let listed = serde_json::json!({
        "models": all, "pins": pins, "set_aside": set_aside, "checkpoints": checkpoints, "usable": usable,
    });
    print(json, &listed, || {
        let mut lines = Vec::new();
        for list in &all {
            for step in &list.steps {
                let (model, weights) = (&list.model, short(&step.weights));
                let is_deleted = usable.get(model).is_some_and(|kept| !kept.contains(&step.version));
                let mark = if is_deleted { "  deleted" } else { "" };
                lines.push(format!(
                    "{model}  version {:>5}  term {:>3}  weights {weights}{mark}",
                    step.version, step.term
                ));
            }
        }
        for (model, pins) in &pins {
            let best = pins.iter().filter(|(name, _)| pin::is_automatic(name)).max_by_key(|(_, version)| **version);
            for (name, version) in pins {
                let also = if best.is_some_and(|(best, _)| best == name) {
                    format!(" and {model}@best")
                } else {
                    String::new()
                };
                lines.push(format!("{model}  version {version:>5}  pinned as {model}@{name}{also}"));
            }
        }
        for (model, kept) in checkpoints.iter().flat_map(|(model, all)| all.iter().map(move |kept| (model, kept))) {
            let why = match kept.kind {
                CheckpointKind::Periodic => "by `keep_every`".into(),
                CheckpointKind::Recent => "for ten steps, as a candidate for the peak".into(),
                CheckpointKind::Peak => format!("as {model}@peak"),
                CheckpointKind::Base => "as the base model".into(),
            };
            lines.push(format!("{model}  version {:>5}  kept {why}", kept.version));
        }
        for (model, versions) in &set_aside {
            lines.extend(versions.iter().map(|version| format!("{model}  set aside: {}", version.describe(model))));
        }
        if lines.is_empty() { "no committed steps in this node's store".into() } else { lines.join("\n") }
    })
}
