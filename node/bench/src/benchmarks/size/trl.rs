//! TRL's GRPO steps with LoRA, on the same weights and with samples of the same lengths.

use super::SizeArgs;
use crate::benchmarks::script::Script;
use anyhow::Context;
use serde::Deserialize;
use std::path::Path;

pub(in crate::benchmarks) const SOURCE: &str = include_str!("../../../../../tests/peers/trl_grpo.py");

#[derive(Debug, Deserialize)]
pub(in crate::benchmarks) struct Step {
    pub(in crate::benchmarks) tokens: f64,
    /// TRL samples the two completions together.
    pub(in crate::benchmarks) completions_s: f64,
    /// All else: the passes, the update, and the new weights' way into vLLM.
    pub(in crate::benchmarks) rest_s: f64,
}

pub(super) async fn run(python: &Path, model: &Path, size: &SizeArgs) -> anyhow::Result<Vec<Step>> {
    let numbers = [size.prompt_tokens().into(), size.sampled_tokens.into(), size.steps].map(|n: u64| n.to_string());
    let arguments = [&[model.display().to_string(), size.peer_dtype()][..], &numbers].concat();
    let mut script = Script::start(python, "TRL", SOURCE, &arguments).await?;
    let mut steps = Vec::new();
    for _ in 0..size.steps {
        let line = script.ask("step").await?;
        steps.push(serde_json::from_str(&line).with_context(|| format!("expected a step's times, got {line:?}"))?);
    }
    // Its output closes when it has ended, and the GPU is free again.
    drop(script.ask("end").await);
    Ok(steps)
}
