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
use starling_protocol::JobId;
use std::path::{Path, PathBuf};

/// The reason for a long submission.
pub(super) const SUBMITTING: &str =
    "it reads the job's model, checks and copies its tasks or transcripts, or the model's servers elect a leader";

/// `job submit`.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are the command's flags")]
pub struct SubmitArgs {
    /// The job file.
    file: PathBuf,
    /// Check that the model can take the `prompt` of the tasks, for agents that send it as it is.
    #[arg(long)]
    check_prompts: bool,
    /// Before any weights are downloaded, write the node's check of the job to standard error, as one line of JSON.
    #[arg(long)]
    show_check: bool,
    /// If the model is busy, train a copy of it now instead of waiting.
    #[arg(long)]
    beside: bool,
    /// A job whose script has ended, and which is stopped if it is in the way. The Python package passes it.
    #[arg(long, hide = true)]
    abandoned: Vec<JobId>,
    /// Confirms that the functions of a resumed script change. The Python package passes it.
    #[arg(long, hide = true)]
    change_functions: bool,
    /// An evaluation inherits no settings. A study passes it, since its baseline must be scored as its trials are.
    #[arg(long, hide = true)]
    own_settings: bool,
}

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
pub async fn submit(client: &AdminClient, args: SubmitArgs, json: bool) -> anyhow::Result<()> {
    let mut job = read(client, &args.file, args.check_prompts).await?;
    (job.submission.beside, job.submission.abandoned) = (args.beside, args.abandoned);
    job.submission.resume.iter_mut().for_each(|resume| resume.change_functions = args.change_functions);
    job.submission.evaluation.take_if(|_| args.own_settings);
    download_models(client, &mut job, args.show_check).await?;
    let ReadJob { submission, task_sets, .. } = job;
    let report = client.call_long(routes::SUBMIT_JOB, &submission, || SUBMITTING.into()).await?;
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
