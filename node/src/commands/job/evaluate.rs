//! `starling job evaluate`.

use super::LOOK_EVERY;
use super::choice::{behind, one_job};
use super::leader::details;
use super::pause::Pause;
use super::scores::scores;
use super::submit::SUBMITTING;
use super::upload::uploading;
use crate::commands::model::ModelVersion;
use anyhow::{Context, bail};
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::routes;
use starling_api::terminal::Terminal;
use starling_api::types::jobs::Submission;
use starling_api::types::models::ModelChange;
use starling_job::job_file::JobFile;
use starling_job::task_source::TaskSource;
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::{JobId, ModelName};
use std::path::{Path, PathBuf};

/// What `job evaluate` is to find out.
#[derive(Debug, clap::Args)]
pub struct Evaluation {
    /// The tasks: a JSON lines, CSV or Parquet file, or a Hugging Face dataset by its directory or name.
    tasks: PathBuf,
    /// The model to evaluate. An earlier version, such as NAME@best, is served as a copy while it is evaluated.
    #[arg(long, value_name = "NAME[@VERSION]")]
    model: ModelVersion,
    /// The number of sampled episodes, distributed round-robin over the tasks [default: 256, without --greedy].
    #[arg(long)]
    samples: Option<u32>,
    /// The number of greedy episodes, at temperature 0 [default: none].
    #[arg(long)]
    greedy: Option<u32>,
    /// The minimum reward that counts as a pass for pass@k.
    #[arg(long, default_value_t = 1.0)]
    pass_reward: f32,
    /// The most turns of an episode, as `episode.max_turns` in a job file [default: no limit].
    #[arg(long)]
    max_turns: Option<u32>,
    /// The most sampled tokens of an episode, as `episode.max_tokens` in a job file [default: no limit].
    #[arg(long)]
    max_episode_tokens: Option<u32>,
    /// The reward of an episode that reaches a limit and gets none from its agent [default: the lowest reward, at most 0].
    #[arg(long, allow_negative_numbers = true)]
    limit_reward: Option<f32>,
}

/// `job evaluate`: submits a job without steps and waits for its scores. The version stays while it runs: jobs of a
/// model run one after another.
///
/// # Errors
/// [`starling_api::BadInput`] for the tasks, or the node's refusal.
pub async fn evaluate(client: &AdminClient, asked: Evaluation, json: bool) -> anyhow::Result<()> {
    let Evaluation { tasks, model: ModelVersion { model, version }, samples, greedy, pass_reward, .. } = asked;
    // The name of a dropped model stays taken.
    let copy = |_| format!("evaluation-{}", starling_api::wall_clock().0).parse();
    let copy: Option<ModelName> = version.as_ref().map(copy).transpose()?;
    let source = TaskSource::Path { path: tasks, subset: None, split: None };
    let mut file = JobFile::evaluation(copy.clone().unwrap_or(model.clone()), source, samples, greedy, pass_reward);
    file.episode.max_turns = asked.max_turns;
    file.episode.max_tokens = asked.max_episode_tokens;
    file.episode.limit_reward = asked.limit_reward;
    let read = uploading(client, async |upload| file.read_tasks(Path::new("."), Some(upload)).await);
    let submission = read.await?.submission;
    let evaluation = match copy {
        None => run(client, &submission).await?,
        Some(copy) => {
            let change = ModelChange::Copy { version, name: copy.clone() };
            let copied = client.call_long(routes::CHANGE_MODEL.at(&model), &change, || "it copies the version".into());
            let version = copied.await?.version.unwrap_or_default();
            let evaluation = run(client, &submission).await;
            let dropped = client.call(routes::CHANGE_MODEL.at(&copy), &ModelChange::Drop).await;
            if let Err(error) = dropped {
                tracing::warn!("the copy is left, until `starling model drop {copy}`: {error:#}");
            }
            EvaluationCompleted { version, ..evaluation? }
        }
    };
    print(json, &evaluation, || scores(&evaluation))
}

async fn run(client: &AdminClient, submission: &Submission) -> anyhow::Result<EvaluationCompleted> {
    let report = client.call_long(routes::SUBMIT_JOB, submission, || SUBMITTING.into()).await?;
    tokio::select! {
        evaluation = evaluated(client, report.job, &report.model) => evaluation,
        _ = tokio::signal::ctrl_c() => {
            // Nobody waits for the scores any more, but the model's other jobs would wait for this one.
            client.fetch(routes::STOP_JOB.at(&report.job)).await?;
            bail!("interrupted: the evaluation is stopped")
        }
    }
}

/// Waits for the evaluation of a job, and prints the reason for the wait on standard error.
async fn evaluated(client: &AdminClient, id: JobId, model: &ModelName) -> anyhow::Result<EvaluationCompleted> {
    let mut pause = Pause::new(Terminal::of_stderr());
    loop {
        let job = one_job(client, id).await?;
        let mut queued = None;
        if let Some(job) = job.known() {
            if let Some(end) = &job.end {
                let end = job.failure.clone().unwrap_or_else(|| end.to_string());
                return job.evaluations.first().cloned().with_context(|| format!("job {id}: {end}"));
            }
            queued = behind(client, job).await?;
        }
        pause.look(&details(client, model).await?, queued);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
