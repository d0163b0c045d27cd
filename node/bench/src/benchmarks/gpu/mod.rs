//! `starling bench gpu`: tests a GPU with a real model beside plain vLLM and TRL, and writes a report that can be published.

mod card;
mod peers;
mod privacy;
mod steps;

use super::machine::Machine;
use super::report::{Report, Row};
use super::size::in_temporary_dir;
use super::{BenchArgs, operators};
use anyhow::{Context, anyhow, bail};
use card::Card;
use privacy::anonymous;
use serde::Serialize;
use starling_api::data_dir::DataDir;
use starling_api::{BadInput, print};
use starling_external::{EngineChoice, caches};
use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, Instant};

/// It fits every card beside TRL's own vLLM.
const MODEL: &str = "HuggingFaceTB/SmolLM2-360M-Instruct";
/// Of an operator's largest value. Rounding to bf16 explains less.
const DIFFERENCE_MAX: f64 = 0.02;
/// A node restarts an engine that fails for ever, and the report of such a card is the one most wanted.
const STAGE_LIMIT: Duration = Duration::from_mins(45);

#[derive(Debug, Serialize)]
struct GpuReport {
    #[serde(flatten)]
    measured: Report,
    card: Card,
    model: String,
    stages: Vec<Stage>,
    /// Those of the node, such as about a kernel that it could not use.
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Stage {
    name: &'static str,
    seconds: u64,
    outcome: Outcome,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    /// What the file says of a stage that took the machine down.
    Unfinished,
    Passed,
    Skipped(&'static str),
    Failed(String),
}

impl GpuReport {
    fn save(&self, file: &Path) -> anyhow::Result<()> {
        // A crash or a full disk leaves the report of the stages before.
        let (text, partial) = (serde_json::to_string_pretty(self)? + "\n", file.with_extension("partial"));
        let written = std::fs::write(&partial, text).and_then(|()| std::fs::rename(&partial, file));
        written.with_context(|| format!("--report: cannot write {}", file.display())).map_err(BadInput::wrap)
    }

    /// A stage that fails costs no other its result.
    async fn stage<T>(
        &mut self,
        file: &Path,
        name: &'static str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<Option<T>> {
        tracing::info!("{name}");
        self.stages.push(Stage { name, seconds: 0, outcome: Outcome::Unfinished });
        self.save(file)?;
        let begin = Instant::now();
        let result = tokio::time::timeout(STAGE_LIMIT, Box::pin(work)).await;
        let result = result.unwrap_or_else(|_elapsed| Err(anyhow!("expected its end within {STAGE_LIMIT:?}")));
        let outcome =
            result.as_ref().map_or_else(|why| Outcome::Failed(anonymous(&format!("{why:#}"))), |_| Outcome::Passed);
        self.stages.pop();
        self.stages.push(Stage { name, seconds: begin.elapsed().as_secs(), outcome });
        Ok(result.ok())
    }

    fn text(&self) -> String {
        let mut text = format!("{}{}\nmodel: {}\n", self.measured.table(), self.card, self.model);
        for Stage { name, seconds, outcome } in &self.stages {
            // Writing to a text cannot fail.
            let _ = match outcome {
                Outcome::Passed | Outcome::Unfinished => writeln!(text, "{name}: passed in {seconds} s"),
                Outcome::Skipped(why) => writeln!(text, "{name}: skipped, as {why}"),
                Outcome::Failed(why) => writeln!(text, "{name}: failed after {seconds} s: {why}"),
            };
        }
        self.warnings.iter().fold(text, |text, warning| format!("{text}warning: {warning}\n"))
    }

    async fn run(&mut self, args: &BenchArgs, model: &Path, dir: &Path) -> anyhow::Result<()> {
        let (file, shape) = (&args.report, steps::shape(self.card.has_gpu()));
        let (mut plain, mut trl) = (None, None);
        // Each of the three has the GPU to itself.
        if let Some(python) = args.size.engine_python.as_ref().filter(|_| args.size.engine == EngineChoice::Vllm) {
            plain = self.stage(file, "plain vLLM", peers::vllm(python, model, args, shape)).await?;
            match peers::with_trl(args.size.trl.as_deref(), python).await {
                Some(python) => trl = self.stage(file, "TRL", peers::trl(python, model, args, shape)).await?,
                None => {
                    let outcome = Outcome::Skipped("the engines' Python has no TRL, and --trl names no other");
                    self.stages.push(Stage { name: "TRL", seconds: 0, outcome });
                }
            }
        } else if args.size.engine == EngineChoice::Torch {
            let outcome = Outcome::Skipped("`starling bench step` compares this engine with it");
            self.stages.extend(args.size.trl.as_ref().map(|_| Stage { name: "TRL", seconds: 0, outcome }));
        } else if args.size.engine == EngineChoice::Builtin {
            let outcome = Outcome::Skipped("only vLLM and PyTorch are compared with it");
            self.stages.extend(args.size.trl.as_ref().map(|_| Stage { name: "TRL", seconds: 0, outcome }));
            let mut rows = Vec::new();
            let compared = async {
                rows = tokio::task::block_in_place(|| operators::measure(1))?;
                let is_wrong = |row: &&Row| row.difference.is_some_and(|it| it.is_nan() || it > DIFFERENCE_MAX);
                rows.iter()
                    .find(is_wrong)
                    .map_or(Ok(()), |row| bail!("expected the CPU's results, got others from {}", row.what))
            };
            self.stage(file, "operators", compared).await?;
            self.measured.rows.append(&mut rows);
        }
        let ours = self.stage(file, "training steps", steps::run(args, model, dir, shape)).await?;
        self.measured.rows.extend(ours.iter().flat_map(|ours| ours.rows(plain.as_deref(), trl.as_deref())));
        self.warnings = steps::warnings(dir).iter().map(|line| anonymous(line)).collect();
        self.save(file)
    }
}

/// The user's node and doctor then find what the benchmark's node has compiled and measured.
fn share_caches(user: &DataDir, benchmark: &DataDir) -> std::io::Result<()> {
    let shared = std::path::absolute(caches(&user.engine()))?;
    [&shared, &benchmark.engine()].into_iter().try_for_each(std::fs::create_dir_all)?;
    starling_machine::files::symlink(shared, caches(&benchmark.engine()))
}

/// # Errors
/// When there is no GPU or no model, or after the report if a stage has failed.
pub(super) async fn run(args: &BenchArgs, data: &DataDir, json: bool) -> anyhow::Result<()> {
    for file in [&args.report, &args.report.with_extension("partial")] {
        starling_api::replacing::check("--report", file, "\"bench\": \"gpu\"")?;
    }
    let (card, python) = tokio::task::block_in_place(|| Card::find(args, data)).map_err(BadInput::wrap)?;
    let mut args = args.clone();
    if card.torch_python.is_some() {
        args.size.engine = EngineChoice::Torch;
    } else if args.size.engine != EngineChoice::LlamaCpp {
        args.size.engine = if python.is_some() { EngineChoice::Vllm } else { EngineChoice::Builtin };
    }
    (args.size.engine_python, args.device) = (python.or(card.torch_python.clone()), card.device.clone());
    let named = args.model.as_deref().unwrap_or(Path::new(MODEL));
    let model = starling_job::model_source::directory(named, "--model").await.map_err(BadInput::wrap)?;
    let shape =
        starling_checkpoint::ModelShape::from_json(&std::fs::read(model.join("config.json")).context("--model")?)?;
    let mut report = GpuReport {
        measured: Report { bench: "gpu", machine: Machine::probe(), rows: Vec::new() },
        card,
        // The name of a private model may tell whose it is.
        model: format!("{} with {} million parameters", shape.model_type, shape.parameters / 1_000_000),
        stages: Vec::new(),
        warnings: Vec::new(),
    };
    let stages = async |dir: &Path| {
        share_caches(data, &DataDir::open(Some(&dir.join("node")))?)?;
        report.run(&args, &model, dir).await.map(|()| Vec::new())
    };
    in_temporary_dir(stages).await?;
    print(json, &report, || report.text())?;
    eprintln!("The report is in {}. Please attach it to an issue, also if a stage has failed.", args.report.display());
    if let Some(stage) = report.stages.iter().find(|stage| matches!(stage.outcome, Outcome::Failed(_))) {
        bail!("the stage `{}` has failed", stage.name);
    }
    Ok(())
}
