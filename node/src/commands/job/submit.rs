//! `starling job submit`.

use anyhow::Context;
use serde::Serialize;
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::jobs::SubmitReport;
use starling_api::{BadInput, print};
use starling_job::job_file::read_submission;
use starling_job::task_counts::{self, TaskCount};
use std::path::Path;

/// The reason for a long submission.
pub(super) const SUBMITTING: &str = "it reads the job's model, or the model's servers elect a leader";

/// The node's report, and what the command read.
#[derive(Serialize)]
struct Submitted {
    #[serde(flatten)]
    report: SubmitReport,
    task_sets: Vec<TaskCount>,
}

/// `job submit`.
///
/// # Errors
/// [`BadInput`] for the file, or the node's refusal.
pub async fn submit(client: &AdminClient, file: &Path, json: bool) -> anyhow::Result<()> {
    let submission = read_submission(file).await.with_context(|| file.display().to_string()).map_err(BadInput::wrap)?;
    let report = client.call_long(routes::SUBMIT_JOB, &submission, || SUBMITTING.into()).await?;
    let submitted = Submitted { report, task_sets: task_counts::of(&submission) };
    print(json, &submitted, || {
        let sets = submitted.task_sets.iter().map(ToString::to_string);
        std::iter::once(submitted.report.text(&submission)).chain(sets).collect::<Vec<_>>().join("\n")
    })
}
