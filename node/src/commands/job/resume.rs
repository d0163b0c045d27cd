//! `starling job resume`.

use super::choice::meant;
use clap::Args;
use starling_api::client::AdminClient;
use starling_api::types::jobs::ResumeRequest;
use starling_api::{BadInput, print, routes};
use starling_job::job_file::changes_of;
use starling_protocol::{JobId, ModelName};

/// `job resume`.
#[derive(Debug, Args)]
pub struct ResumeArgs {
    /// The job's name, id or id prefix.
    pub job: String,
    /// The number of further steps. Default: the rest of the job's steps.
    #[arg(long)]
    pub steps: Option<u64>,
    /// Change a key of the job file. It can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Train a new model with this name, and leave the job and its model as they are.
    #[arg(long, value_name = "NEW_MODEL")]
    pub fork: Option<ModelName>,
    /// Begin a new job from an earlier version: a step, a pin, `best` or `peak`.
    #[arg(long, value_name = "VERSION")]
    pub from: Option<String>,
    /// Confirms that the functions of a script change. The Python package passes it.
    #[arg(long, hide = true)]
    pub change_functions: bool,
    /// As for `job submit`.
    #[arg(long, hide = true)]
    pub abandoned: Vec<JobId>,
}

/// `job resume`.
///
/// # Errors
/// [`BadInput`] for the job or an assignment, or the node's refusal.
pub async fn resume(client: &AdminClient, args: ResumeArgs, json: bool) -> anyhow::Result<()> {
    let ResumeArgs { job, steps, set, fork, from, change_functions, abandoned } = args;
    let set = changes_of(&set).map_err(BadInput::wrap)?;
    let request = ResumeRequest { steps, fork, from, set, change_functions, abandoned };
    let job = meant(client, &job).await?;
    let reason = || "the job's optimizer state is being saved or copied".into();
    let report = client.call_long(routes::RESUME_JOB.at(&job), &request, reason).await?;
    print(json, &report, || format!("job {} trains {}{}", report.job, report.model, report.remarks()))
}
