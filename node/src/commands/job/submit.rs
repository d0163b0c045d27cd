//! `starling job submit`.

use anyhow::Context;
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::{BadInput, print};
use starling_job::job_file::read_submission;
use std::path::Path;

/// The reason for a long submission.
pub(super) const SUBMITTING: &str = "it reads the job's model, or the model's servers elect a leader";

/// `job submit`.
///
/// # Errors
/// [`BadInput`] for the file, or the node's refusal.
pub async fn submit(client: &AdminClient, file: &Path, json: bool) -> anyhow::Result<()> {
    let submission = read_submission(file).await.with_context(|| file.display().to_string()).map_err(BadInput::wrap)?;
    let report = client.call_long(routes::SUBMIT_JOB, &submission, || SUBMITTING.into()).await?;
    print(json, &report, || report.text(&submission))
}
