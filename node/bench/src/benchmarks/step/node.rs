//! Steps of a real node, whose episodes the benchmark runs over HTTP.

use super::workload::{Episode, Shape};
use crate::benchmarks::BenchArgs;
use crate::benchmarks::http::Agent;
use crate::benchmarks::process::Process;
use crate::benchmarks::size::{MODEL, Server, begin};
use anyhow::{Context, ensure};
use futures::future::try_join_all;
use serde_json::{Map, Value, json};
use starling_api::client::AdminClient;
use starling_api::routes;
use starling_api::types::jobs::StepsQuery;
use starling_protocol::step::StepMetrics;
use std::path::Path;
use std::time::Instant;

/// Seconds from the start of a step until each of its events.
#[derive(Debug)]
pub(in crate::benchmarks) struct Step {
    pub(in crate::benchmarks) generated_s: f64,
    pub(in crate::benchmarks) committed_s: f64,
    pub(in crate::benchmarks) served_s: f64,
    pub(in crate::benchmarks) metrics: StepMetrics,
}

pub(in crate::benchmarks) struct Node {
    server: Server,
    pub(super) process: Process,
    shape: Shape,
    /// The `logit_bias` that gives every turn its full length.
    no_end: Map<String, Value>,
    steps: u64,
}

impl Node {
    pub(in crate::benchmarks) async fn start(
        args: &BenchArgs,
        model: &Path,
        dir: &Path,
        shape: Shape,
    ) -> anyhow::Result<Self> {
        let ends = if shape.may_end { Vec::new() } else { end_tokens(model)? };
        let no_end = ends.iter().map(|id| (id.to_string(), json!(-100))).collect();
        let source = format!("{MODEL}={}", model.display());
        let mut words = vec!["node", "run", "--model", &source];
        words.extend(args.quantize.iter().flat_map(|format| ["--quantize", format]));
        let mut server = Server::start(args, dir, "node", &words)?;
        server.serves(0).await?;
        let Shape { groups, group_size, new_tokens, learning_rate, .. } = shape;
        let lora =
            shape.lora_rank.map(|rank| format!("lora = {{ rank = {rank}, alpha = {rank} }}")).unwrap_or_default();
        // One step warms up, and another stays open, so that no measured step ends the job.
        let (steps, dtype) = (args.runs + 2, &args.step.dtype);
        let job = format!(
            "name = \"step\"\nsteps = {steps}\ngroups_per_step = {groups}\ngroup_size = {group_size}\n\
             staleness_max = 0\ntasks = \"callers\"\nlease_ttl_s = 3600\n[sampling]\nmax_tokens = {new_tokens}\n\
             [model]\nname = \"{MODEL}\"\nfrom = \"mesh\"\n\
             [trainer]\nlearning_rate = {learning_rate:e}\nschedule.shape = \"constant\"\ndtype = \"{dtype}\"\n{lora}\n"
        );
        let file = dir.join("job.toml");
        std::fs::write(&file, job)?;
        server.command(&["job", "submit", &file.to_string_lossy()]).await?;
        Ok(Self { process: Process(server.pid()), server, shape, no_end, steps: 0 })
    }

    pub(in crate::benchmarks) async fn step(&mut self, episodes: &[Episode]) -> anyhow::Result<Step> {
        let (agent, base) = (self.server.agent()?, self.server.base()?);
        let (query, model) = (StepsQuery { from: self.steps + 1, ..StepsQuery::default() }, MODEL.parse()?);
        let start = Instant::now();
        let mut leases = Vec::new();
        for _ in episodes {
            leases.push(
                self.server
                    .until("an episode", async |_: &Server, _: &AdminClient| begin(&agent.0, &base).await)
                    .await?,
            );
        }
        let (this, agent, base) = (&*self, &agent, &base);
        let running = episodes.iter().zip(&leases).enumerate().map(|(number, (episode, lease))| async move {
            this.converse(agent, base, &lease.api_key, episode).await?;
            let generated_s = start.elapsed().as_secs_f64();
            let task = format!("task-{}-{}", this.steps, number / this.shape.group_size);
            let end = json!({ "reward": episode.reward, "task_id": task }).to_string();
            agent.post(&format!("{base}/v1/episodes/{}/end", lease.episode), Some(&lease.api_key), end).await?;
            anyhow::Ok(generated_s)
        });
        let generated_s = try_join_all(running).await?.into_iter().fold(0.0, f64::max);
        let listed = async |_: &Server, client: &AdminClient| {
            Ok(client.call(routes::STEPS.at(&model), &query).await?.steps.pop())
        };
        let metrics = self.server.until("the step", listed).await?.metrics;
        let committed_s = start.elapsed().as_secs_f64();
        self.steps += 1;
        self.server.serves(self.steps).await?;
        let served_s = start.elapsed().as_secs_f64();
        let is_whole = metrics.grad_norm > 0.0 && metrics.groups_uninformative == 0 && metrics.left_out.is_none();
        ensure!(is_whole, "step {}: expected a gradient from every episode, got {metrics:?}", self.steps);
        Ok(Step { generated_s, committed_s, served_s, metrics })
    }

    async fn converse(&self, agent: &Agent, base: &str, key: &str, episode: &Episode) -> anyhow::Result<()> {
        let (mut messages, mut results) = (episode.messages.clone(), episode.results.iter());
        loop {
            let call = json!({ "model": MODEL, "messages": messages, "logit_bias": self.no_end }).to_string();
            let answer = agent.post(&format!("{base}/v1/chat/completions"), Some(key), call).await?;
            let Some(result) = results.next() else { return Ok(()) };
            let answer: Value = serde_json::from_slice(&answer)?;
            messages.extend([answer["choices"][0]["message"].clone(), result.clone()]);
        }
    }
}

fn end_tokens(model: &Path) -> anyhow::Result<Vec<u64>> {
    let path = model.join("generation_config.json");
    let config = std::fs::read(&path).with_context(|| format!("--model: cannot read {}", path.display()))?;
    let config: Value = serde_json::from_slice(&config)?;
    let ids = &config["eos_token_id"];
    let parsed = ids.as_u64().map(|id| vec![id]).or_else(|| serde_json::from_value(ids.clone()).ok());
    parsed.with_context(|| format!("{}: eos_token_id: expected a number or a list, got {ids}", path.display()))
}
