//! `starling checkpoint`.

use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::jobs::StepsQuery;
use starling_api::types::models::{ExportPart, ExportRequest};
use starling_api::units::{short, show_bytes};
use starling_api::{BadInput, print};
use starling_protocol::ModelName;
use std::path::Path;

/// `checkpoint export`.
///
/// # Errors
/// [`BadInput`] for the name, or the node's refusal.
pub async fn export_command(
    client: &AdminClient,
    model: &str,
    out: &Path,
    part: ExportPart,
    json: bool,
) -> anyhow::Result<()> {
    let model: ModelName = model.parse().map_err(BadInput::wrap)?;
    let out = std::path::absolute(out)?;
    let request = ExportRequest { out: out.clone(), part };
    let writing = || match written(&out) {
        0 => "it reads the weights".into(),
        bytes => format!("it writes the weights, {} so far", show_bytes(bytes)),
    };
    let exported = client.call_long(routes::EXPORT.at(&model), &request, writing).await?;
    print(json, &exported, || {
        let version = exported.version;
        let what = match part {
            ExportPart::Model => "version",
            ExportPart::Adapter => "the adapters of version",
            ExportPart::Base => "the weights before the job that made version",
        };
        format!("wrote {what} {version} of {model} to {}", out.display())
    })
}

/// Bytes of the files in a folder, which the node writes on this machine.
fn written(folder: &Path) -> u64 {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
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
