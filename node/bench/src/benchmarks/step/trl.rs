//! Steps of TRL's `GRPOTrainer`.

use super::workload::{Episode, Shape};
use crate::benchmarks::process::Process;
use crate::benchmarks::script::Script;
use anyhow::Context;
use serde::Deserialize;
use std::path::Path;

const SOURCE: &str = include_str!("../../../../../tests/peers/trl_step.py");

#[derive(Debug, Deserialize)]
pub(super) struct Step {
    pub(super) whole_s: f64,
    pub(super) generation_s: f64,
    pub(super) tokens: f64,
    pub(super) trained_tokens: f64,
}

pub(super) struct Trl {
    script: Script,
    pub(super) process: Process,
}

impl Trl {
    /// `bf16` or `f32`. A process of its own tries both, so that the trial adds to no peak of memory.
    pub(super) async fn faster_dtype(python: &Path, model: &Path) -> anyhow::Result<String> {
        Script::start(python, "TRL", SOURCE, &[model.display().to_string()]).await?.ask("dtype").await
    }

    pub(super) async fn start(python: &Path, model: &Path, dtype: &str, shape: Shape) -> anyhow::Result<Self> {
        let arguments = [model.display().to_string(), dtype.to_owned(), serde_json::to_string(&shape)?];
        let script = Script::start(python, "TRL", SOURCE, &arguments).await?;
        Ok(Self { process: Process(script.pid()?), script })
    }

    pub(super) async fn step(&mut self, episodes: &[Episode]) -> anyhow::Result<Step> {
        let line = self.script.ask(&serde_json::to_string(episodes)?).await?;
        serde_json::from_str(&line).with_context(|| format!("expected a step's times, got {line:?}"))
    }
}
