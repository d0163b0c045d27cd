//! A job on a server, whose episodes the benchmark runs itself.

use super::server::Server;
use super::{MODEL, SizeArgs};
use crate::benchmarks::http::Begun;
use anyhow::{Context, ensure};
use reqwest::StatusCode;
use serde_json::json;
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::jobs::StepsQuery;
use starling_compute::TrainerConfig;
use starling_protocol::job::WeightDtype;
use starling_protocol::step::StepMetrics;
use std::time::{Duration, Instant};

/// The rewards of the episodes of a step. They differ, so the step has a gradient.
pub(super) const REWARDS: [f64; 2] = [0.0, 1.0];

/// A step that is committed and served.
#[derive(Debug)]
pub(super) struct Step {
    /// Of its slower episode.
    pub(super) completion: Duration,
    /// From the end of its last episode until the server answers with its weights.
    pub(super) until_served: Duration,
    pub(super) metrics: StepMetrics,
}

/// `len` token ids that every tokenizer has. Prompts of different `number`s share no prefix.
pub(super) fn prompt(number: u64, len: u32) -> Vec<u64> {
    (0..u64::from(len)).map(|i| 32 + (number + i * 7) % 95).collect()
}

/// Trains a model that has taken no step.
pub(super) async fn run(server: &mut Server, trainer: &TrainerConfig, size: &SizeArgs) -> anyhow::Result<Vec<Step>> {
    let SizeArgs { steps, sampled_tokens, .. } = *size;
    let dtype = if trainer.dtype == WeightDtype::Bf16 { "bf16" } else { "f32" };
    let lora = trainer.lora.as_ref().map(|lora| format!("lora = {{ rank = {} }}", lora.rank)).unwrap_or_default();
    // At the default learning rate the first steps would change no bf16 weight, and publish the same files again.
    let job = format!(
        "name = \"size\"\nsteps = {steps}\ngroups_per_step = 1\ngroup_size = 2\nstaleness_max = 0\ntasks = \"callers\"\n\
         lease_ttl_s = 3600\n[sampling]\nmax_tokens = {sampled_tokens}\n[model]\nname = \"{MODEL}\"\nfrom = \"mesh\"\n\
         [trainer]\nlearning_rate = 1e-4\ndtype = \"{dtype}\"\n{lora}\n"
    );
    let file = server.data.path().with_extension("toml");
    std::fs::write(&file, job)?;
    server.command(&["job", "submit", &file.to_string_lossy()]).await?;
    let (agent, base) = (server.agent()?, server.base()?);
    let mut durations = Vec::new();
    for step in 0..steps {
        let (mut ending, mut completion) = (Instant::now(), Duration::ZERO);
        for (number, reward) in (2 * step..).zip(REWARDS) {
            let episode =
                server.until("an episode", async |_: &Server, _: &AdminClient| begin(&agent.0, &base).await).await?;
            let (key, ids) = (Some(episode.api_key.as_str()), prompt(number + 1, size.prompt_tokens()));
            let call = json!({ "model": MODEL, "prompt": ids, "max_tokens": sampled_tokens }).to_string();
            let (url, end) = (format!("{base}/v1/completions"), format!("{base}/v1/episodes/{}/end", episode.episode));
            let complete = async |_: &Server, _: &AdminClient| agent.post(&url, key, call.clone()).await.map(Some);
            let asked = Instant::now();
            server.until("a completion", complete).await?;
            completion = completion.max(asked.elapsed());
            ending = Instant::now();
            agent.post(&end, key, json!({ "reward": reward, "task_id": format!("task-{step}") }).to_string()).await?;
        }
        server.serves(step + 1).await?;
        durations.push((completion, ending.elapsed()));
    }
    let listed = server.client()?.call(routes::STEPS.at(&MODEL.parse()?), &StepsQuery::default()).await?.steps;
    ensure!(listed.len() == durations.len(), "expected {steps} committed steps, got {}", listed.len());
    let step = |((completion, until_served), listed): (_, starling_protocol::step::StepSummary)| {
        let (version, metrics) = (listed.version, listed.metrics);
        ensure!(metrics.grad_norm > 0.0, "step {version}: expected a gradient, got {metrics:?}");
        Ok(Step { completion, until_served, metrics })
    };
    durations.into_iter().zip(listed).map(step).collect()
}

/// Begins an episode, unless the job has no work yet.
pub(in crate::benchmarks) async fn begin(http: &reqwest::Client, base: &str) -> anyhow::Result<Option<Begun>> {
    let body = json!({ "model": MODEL, "brings_task": true }).to_string();
    let request = http.post(format!("{base}/v1/episodes")).header("content-type", "application/json");
    let response = request.body(body).send().await?;
    let (status, answer) = (response.status(), response.text().await?);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        return Ok(None);
    }
    serde_json::from_str(&answer).map(Some).with_context(|| format!("expected an episode, got {status}: {answer}"))
}
