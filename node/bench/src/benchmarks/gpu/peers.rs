//! The same steps with plain vLLM and with TRL.

use super::steps::{Shape, episodes};
use crate::benchmarks::BenchArgs;
use crate::benchmarks::script::Script;
use crate::benchmarks::size::{TRL_SOURCE, TrlStep};
use anyhow::Context;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::path::Path;

const VLLM_SOURCE: &str = include_str!("../../../../../tests/peers/vllm_chat.py");

#[derive(Debug, Deserialize)]
pub(super) struct Generation {
    pub(super) sampled_tokens: f64,
    pub(super) completions_s: f64,
}

fn conversations(shape: Shape, step: usize) -> Vec<Vec<Value>> {
    episodes(shape, step).into_iter().map(|episode| episode.messages).collect()
}

/// The answers to all steps but the first, which warms up.
async fn steps<T: DeserializeOwned>(mut script: Script, shape: Shape, runs: usize) -> anyhow::Result<Vec<T>> {
    let mut answers = Vec::new();
    for step in 0..=runs {
        let line = script.ask(&json!(conversations(shape, step)).to_string()).await?;
        answers.push(serde_json::from_str(&line).with_context(|| format!("expected a step's times, got {line:?}"))?);
    }
    // Its output closes when it has ended, and the GPU is free again.
    drop(script.ask("end").await);
    Ok(answers.split_off(1))
}

pub(super) async fn vllm(
    python: &Path,
    model: &Path,
    args: &BenchArgs,
    shape: Shape,
) -> anyhow::Result<Vec<Generation>> {
    let arguments = [model.display().to_string(), args.size.peer_dtype(), shape.new_tokens.to_string()];
    steps(Script::start(python, "vLLM", VLLM_SOURCE, &arguments).await?, shape, args.runs).await
}

/// The Python of `--trl`, or else that of the engines if it has TRL.
pub(super) async fn with_trl<'a>(given: Option<&'a Path>, of_engines: &'a Path) -> Option<&'a Path> {
    let mut command = tokio::process::Command::new(of_engines);
    command.args(["-c", "import importlib.util, sys; sys.exit(not importlib.util.find_spec('trl'))"]);
    given.or(command.status().await.is_ok_and(|status| status.success()).then_some(of_engines))
}

pub(super) async fn trl(python: &Path, model: &Path, args: &BenchArgs, shape: Shape) -> anyhow::Result<Vec<TrlStep>> {
    let prompts: Vec<_> =
        (0..=args.runs).flat_map(|step| conversations(shape, step)).step_by(shape.group_size).collect();
    let groups = json!({ "size": shape.group_size, "micro_batch": shape.micro_batch, "prompts": prompts });
    // The prompts have fewer than 512 tokens.
    let numbers = [512, shape.new_tokens as usize, args.runs + 1].map(|number| number.to_string());
    let arguments = [&[model.display().to_string(), args.size.peer_dtype()][..], &numbers, &[groups.to_string()]];
    steps(Script::start(python, "TRL", TRL_SOURCE, &arguments.concat()).await?, shape, args.runs).await
}
