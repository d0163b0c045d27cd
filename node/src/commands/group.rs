//! `starling group reopen`.

use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::{BadInput, print};
use starling_protocol::ModelName;

/// `group reopen`.
///
/// # Errors
/// When no node runs, the model's name is none, or the node refuses, with its reason.
pub async fn reopen(client: &AdminClient, model: &str, json: bool) -> anyhow::Result<()> {
    let model: ModelName = model.parse().map_err(BadInput::wrap)?;
    let reopened = client.fetch(routes::REOPEN.at(&model)).await?;
    let line = reopened.line;
    print(json, &reopened, || format!("{model} continues from step {} in generation {}", line.steps, line.generation))
}
