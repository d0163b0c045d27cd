//! `starling model`.

use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::routes;
use starling_api::types::models::{ModelChange, ModelEntry};
use starling_api::units::short;
use starling_protocol::ModelName;

/// A model or a job as `NAME`, or as `NAME@VERSION` with a step, `best`, `peak` or a pin.
#[derive(Clone, Debug)]
pub struct ModelVersion {
    pub model: ModelName,
    /// `None` for the newest.
    pub version: Option<String>,
}

impl std::str::FromStr for ModelVersion {
    type Err = <ModelName as std::str::FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (model, version) = text.split_once('@').map_or((text, None), |(model, at)| (model, Some(at.to_owned())));
        Ok(Self { model: model.parse()?, version })
    }
}

/// `model list`.
///
/// # Errors
/// When no node runs.
pub async fn list(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let list = client.fetch(routes::MODELS).await?;
    print(json, &list, || {
        let line = |entry: &ModelEntry| {
            let servers: Vec<String> = entry.served_by.iter().map(short).collect();
            let servers = if servers.is_empty() { "no server".into() } else { servers.join(", ") };
            let moved = if entry.moved_to.as_ref().is_some_and(|to| !to.is_empty()) { ", as it was moved" } else { "" };
            format!("{:<24} version {:<6} on {servers}{moved}", entry.model.as_str(), entry.version)
        };
        let lines: Vec<String> = list.models.iter().map(line).collect();
        if lines.is_empty() { "no model is known on this mesh yet".into() } else { lines.join("\n") }
    })
}

/// The commands that change a model, and `checkpoint pin` and `unpin`.
///
/// # Errors
/// When no node runs, or the model's leader refuses, with its reason.
pub async fn change(client: &AdminClient, model: &ModelName, change: ModelChange, json: bool) -> anyhow::Result<()> {
    let route = routes::CHANGE_MODEL.at(model);
    let changed = match change {
        ModelChange::Copy { .. }
        | ModelChange::Pin { .. }
        | ModelChange::Use { .. }
        | ModelChange::Promote { .. }
        | ModelChange::Rollback => {
            client.call_long(route, &change, || "it has two nodes hold the version's weights".into()).await?
        }
        _ => client.call(route, &change).await?,
    };
    let (model, version) = (&changed.model, changed.version.unwrap_or_default());
    let version = changed
        .step
        .as_ref()
        .map_or(format!("version v{version}"), |at| format!("step {} of job {}", at.step, at.job.short()));
    print(json, &changed, || match &change {
        ModelChange::Copy { name, .. } => format!("{name} is a copy of {model} at {version}"),
        ModelChange::Use { .. } => format!("{model} serves {version}"),
        ModelChange::Promote { .. } => format!("{model} serves {version}, and the gate promotes versions that pass"),
        ModelChange::Rollback => {
            let restored = if changed.step.is_some() { version.as_str() } else { "its first weights" };
            format!("{model} serves {restored} again, and nothing is promoted until `starling model promote {model}`")
        }
        ModelChange::Pin { name, .. } => format!("{version} is pinned as {model}@{name}"),
        ModelChange::Unpin(name) => format!("{version} is no longer pinned as {model}@{name}"),
        ModelChange::Drop => format!("{model} is dropped\n{}", super::store::when_space_returns()),
        ModelChange::Move(to) if to.is_empty() => format!("{model} goes to all servers"),
        ModelChange::Move(to) => format!("{model} goes to {}", to.join(", ")),
    })
}
