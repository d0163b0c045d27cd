//! `starling job evaluate`.

use super::LOOK_EVERY;
use super::choice::{behind, one_job};
use super::leader::details;
use super::pause::Pause;
use super::scores::scores;
use super::submit::SUBMITTING;
use super::upload::uploading;
use crate::commands::model::ModelVersion;
use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use starling_api::BadInput;
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::routes;
use starling_api::terminal::Terminal;
use starling_api::types::jobs::Submission;
use starling_job::job_file::{JobFile, changes_of};
use starling_job::task_source::TaskSource;
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::{JobId, ModelName};
use std::path::{Path, PathBuf};

/// What `job evaluate` is to find out.
#[derive(Debug, clap::Args)]
pub struct Evaluation {
    /// The tasks: a JSON lines, CSV or Parquet file, or a Hugging Face dataset by its directory or name. Default: the
    /// held-out tasks of the job that trained the version.
    tasks: Option<PathBuf>,
    /// The model or job to evaluate, perhaps with a version such as NAME@best.
    #[arg(long, value_name = "NAME[@VERSION]")]
    model: ModelVersion,
    /// The number of sampled episodes, distributed round-robin over the tasks [default: as in the job, or 256].
    #[arg(long)]
    samples: Option<u32>,
    /// The number of greedy episodes, at temperature 0 [default: as in the job, without --samples].
    #[arg(long)]
    greedy: Option<u32>,
    /// The minimum reward that counts as a pass for pass@k.
    #[arg(long)]
    pass_reward: Option<f32>,
    /// The most turns of an episode, as `episode.max_turns` in a job file.
    #[arg(long)]
    max_turns: Option<u32>,
    /// The most sampled tokens of an episode, as `episode.max_tokens` in a job file.
    #[arg(long)]
    max_episode_tokens: Option<u32>,
    /// The reward of an episode that reaches a limit and gets none from its agent.
    #[arg(long, allow_negative_numbers = true)]
    limit_reward: Option<f32>,
    /// Change another key of the job file, such as sampling.max_tokens=400. It can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// `job evaluate`: submits a job without steps and waits for its scores.
///
/// # Errors
/// [`starling_api::BadInput`] for the tasks, or the node's refusal.
pub async fn evaluate(client: &AdminClient, asked: Evaluation, json: bool) -> anyhow::Result<()> {
    let mut keys = Value::from(changes_of(&asked.set).map_err(BadInput::wrap)?);
    keys["model"] = json!({ "name": asked.model.model, "version": asked.model.version, "from": "mesh" });
    keys["name"] = "evaluation".into();
    let options = [
        ("evaluate", "samples", json!(asked.samples)),
        ("evaluate", "greedy", json!(asked.greedy)),
        ("evaluate", "pass_reward", json!(asked.pass_reward)),
        ("episode", "max_turns", json!(asked.max_turns)),
        ("episode", "max_tokens", json!(asked.max_episode_tokens)),
        ("episode", "limit_reward", json!(asked.limit_reward)),
    ];
    for (table, key, value) in options.into_iter().filter(|(.., value)| !value.is_null()) {
        ensure!(
            keys[table].is_null() || keys[table].is_object(),
            "--set: expected a table as {table}, got {}",
            keys[table]
        );
        keys[table][key] = value;
    }
    let source = asked.tasks.map(|path| TaskSource::Path { path, subset: None, split: None });
    let file = JobFile::evaluation(keys, source).map_err(BadInput::wrap)?;
    let read = uploading(client, async |upload| file.read_tasks(Path::new("."), Some(upload)).await);
    let evaluation = run(client, &Box::pin(read).await?.submission).await?;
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
        let job = one_job(client, id, Some(model)).await?;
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
