//! `starling checkpoint`.

use starling_api::checkpoint::check_empty;
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::jobs::StepsQuery;
use starling_api::types::models::{CheckpointQuery, ExportPart, Exported};
use starling_api::units::short;
use starling_api::{BadInput, print};
use starling_protocol::ModelName;
use std::path::Path;

/// `checkpoint export`. The command writes the files itself, since the node may not see `out`.
///
/// # Errors
/// [`BadInput`] for the name, the node's refusal, or a path that cannot be written.
pub async fn export_command(
    client: &AdminClient,
    model: &str,
    out: &Path,
    query: &CheckpointQuery,
    json: bool,
) -> anyhow::Result<()> {
    let model: ModelName = model.parse().map_err(BadInput::wrap)?;
    let out = std::path::absolute(out)?;
    check_empty(&out)?;
    let version = client.download(routes::CHECKPOINT.at(&model), query, &out).await?;
    let exported = Exported { model: model.clone(), version, out: out.clone() };
    print(json, &exported, || {
        let what = match query.part {
            ExportPart::Model => "version",
            ExportPart::Adapter => "the adapters of version",
            ExportPart::Base => "the weights before the job that made version",
        };
        format!("wrote {what} {version} of {model} to {}", out.display())
    })
}

/// `checkpoint list`.
///
/// # Errors
/// When the node cannot be asked.
pub async fn list(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let mut all = Vec::new();
    for view in client.fetch(routes::STATUS).await?.models {
        all.push(client.call(routes::STEPS.at(&view.model), &StepsQuery::default()).await?);
    }
    print(json, &serde_json::json!({ "models": all }), || {
        let mut lines = Vec::new();
        for list in &all {
            for step in &list.steps {
                let (model, weights) = (&list.model, short(&step.weights));
                lines.push(format!("{model}  version {:>5}  term {:>3}  weights {weights}", step.version, step.term));
            }
        }
        if lines.is_empty() { "no committed steps in this node's store".into() } else { lines.join("\n") }
    })
}
