//! `starling group reopen`.

use futures::StreamExt;
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::models::Reopened;
use starling_api::{BadInput, print};
use starling_protocol::ModelName;

/// Models that are reopened at the same time. A quiet one first waits some seconds for a leader.
const AT_ONCE: usize = 24;

/// `group reopen MODEL`.
///
/// # Errors
/// When no node runs, the model's name is none, or the node refuses, with its reason.
pub async fn reopen(client: &AdminClient, model: &str, json: bool) -> anyhow::Result<()> {
    let model: ModelName = model.parse().map_err(BadInput::wrap)?;
    let reopened = client.fetch(routes::REOPEN.at(&model)).await?;
    print(json, &reopened, || describe(&reopened))
}

/// `group reopen --all`.
///
/// # Errors
/// When no node runs, or the node refuses some models. The others are reopened and printed all the same.
pub async fn reopen_all(client: &AdminClient, json: bool) -> anyhow::Result<()> {
    let lost = client.fetch(routes::MODELS).await?.models.into_iter().filter(|entry| entry.lost_quorum);
    let attempts = lost.map(|entry| async move { client.fetch(routes::REOPEN.at(&entry.model)).await });
    let (mut reopened, mut refusals) = (Vec::new(), Vec::new());
    for outcome in futures::stream::iter(attempts).buffered(AT_ONCE).collect::<Vec<_>>().await {
        match outcome {
            Ok(model) => reopened.push(model),
            Err(error) => refusals.push(format!("{error:#}")),
        }
    }
    print(json, &reopened, || match (reopened.as_slice(), refusals.as_slice()) {
        ([], []) => "no model has lost the majority of its voters".to_owned(),
        ([], _) => "no model was reopened".to_owned(),
        _ => reopened.iter().map(describe).collect::<Vec<_>>().join("\n"),
    })?;
    anyhow::ensure!(refusals.is_empty(), "{}", refusals.join("\n"));
    Ok(())
}

fn describe(Reopened { model, line }: &Reopened) -> String {
    format!("{model} continues from step {} in generation {}", line.steps, line.generation)
}
