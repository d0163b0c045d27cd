//! `starling job submit`.

use super::download::download_models;
use super::upload::uploading;
use serde::Serialize;
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::routes;
use starling_api::types::jobs::SubmitReport;
use starling_job::error::JobFileError;
use starling_job::job_file::{ReadJob, read_job};
use starling_job::task_counts::TaskCount;
use std::path::Path;

/// The reason for a long submission.
pub(super) const SUBMITTING: &str =
    "it reads the job's model, checks and copies its tasks or transcripts, or the model's servers elect a leader";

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
/// [`starling_api::BadInput`] for the file, or the node's refusal.
pub async fn submit(
    client: &AdminClient,
    file: &Path,
    check_prompts: bool,
    show_check: bool,
    json: bool,
) -> anyhow::Result<()> {
    let mut job = read(client, file, check_prompts).await?;
    download_models(client, &mut job, show_check).await?;
    let ReadJob { submission, task_sets, .. } = job;
    let report = client.call_long(routes::SUBMIT_JOB, &submission, || SUBMITTING.into()).await?;
    if submission.resume.is_some() && report.resumes.is_none() {
        client.fetch(routes::STOP_JOB.at(&report.job)).await?;
        anyhow::bail!(
            "resume: the running node is older than 0.6.0 and cannot resume, so the job was stopped; restart the node"
        );
    }
    let submitted = Submitted { report, task_sets };
    print(json, &submitted, || {
        let sets = submitted.task_sets.iter().map(ToString::to_string);
        std::iter::once(submitted.report.text(&submission)).chain(sets).collect::<Vec<_>>().join("\n")
    })
}

/// Reads a job file, and uploads its large sets.
pub(super) async fn read(client: &AdminClient, file: &Path, check_prompts: bool) -> anyhow::Result<ReadJob> {
    let read = uploading(client, async |upload| {
        read_job(file, upload).await.map_err(|error| JobFileError { file: file.into(), error }.into())
    });
    let mut job = read.await?;
    job.submission.check_prompts = check_prompts;
    Ok(job)
}
