//! Whole training steps of a real node, from the first episode until the new weights are served, beside TRL's.

mod args;
mod node;
mod trl;
mod workload;

use super::BenchArgs;
use super::report::{Better, Row};
use super::size::{in_temporary_dir, number};
use anyhow::Context;
pub(super) use args::StepArgs;
pub(super) use node::{Node, Step};
use starling_api::BadInput;
use starling_external::EngineChoice;
use std::path::Path;
use trl::Trl;
use workload::Workload;
pub(super) use workload::{Episode, Shape};

/// The rows of `step`.
///
/// # Errors
/// When an input is missing, the node or TRL fails, or a step leaves an episode out.
pub(super) async fn measure(args: &BenchArgs) -> anyhow::Result<Vec<Row>> {
    let model = args.model.as_deref().context("--model: expected a Hugging Face directory, got none");
    let model = model.map_err(BadInput::wrap)?;
    let problems = if args.step.workload.contains(&Workload::Gsm8k) {
        let path = args.step.gsm8k.as_deref().context("expected train.jsonl for the workload gsm8k, got none");
        path.and_then(workload::problems).context("--gsm8k").map_err(BadInput::wrap)?
    } else {
        Vec::new()
    };
    let trl = match (args.size.trl.as_deref(), args.step.trl_dtype.clone()) {
        (Some(python), Some(dtype)) => Some((python, dtype)),
        (Some(python), None) => Some((python, Trl::faster_dtype(python, model).await.context("--trl")?)),
        (None, _) => None,
    };
    let bench = Bench { args, model, problems, trl };
    let mut rows = Vec::new();
    for workload in &args.step.workload {
        rows.extend(in_temporary_dir(async |dir: &Path| bench.run(*workload, dir).await).await?);
    }
    Ok(rows)
}

struct Bench<'a> {
    args: &'a BenchArgs,
    model: &'a Path,
    problems: Vec<String>,
    /// Its Python and its precision.
    trl: Option<(&'a Path, String)>,
}

impl Bench<'_> {
    async fn run(&self, workload: Workload, dir: &Path) -> anyhow::Result<Vec<Row>> {
        let shape = workload.shape();
        let mut node = Node::start(self.args, self.model, dir, shape).await?;
        let mut trl = match &self.trl {
            Some((python, dtype)) => Some(Trl::start(python, self.model, dtype, shape).await.context("--trl")?),
            None => None,
        };
        let (mut ours, mut theirs, mut our_cpu, mut their_cpu) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for step in 0..=self.args.runs {
            let episodes = workload.episodes(step, &self.problems);
            ours.push(node.step(&episodes).await?);
            our_cpu.push(node.process.cpu_s_when_idle().await?);
            if let Some(trl) = &mut trl {
                theirs.push(trl.step(&episodes).await?);
                their_cpu.push(trl.process.cpu_s_when_idle().await?);
            }
            let (ours_s, trl_s) = (ours[step].served_s, theirs.last().map(|step| step.whole_s));
            tracing::info!(ours_s, trl_s, "{}: step {step} of {}", shape.name, self.args.runs);
        }
        let peer =
            if self.trl.as_ref().is_some_and(|(_, dtype)| dtype == "f32") { "TRL in f32" } else { "TRL in bf16" };
        let row = |what: &str, unit, ours: &[f64], theirs: &[f64]| {
            let peer = (!theirs.is_empty()).then_some((peer, theirs));
            Row::new(format!("{}: {what}", shape.name), unit, Better::Less, ours, peer)
        };
        // The first step warms up.
        let of_steps = |what: &str, unit, our: fn(&Step) -> f64, their: Option<fn(&trl::Step) -> f64>| {
            let theirs: Vec<_> = their.into_iter().flat_map(|their| theirs.iter().skip(1).map(their)).collect();
            row(what, unit, &ours.iter().skip(1).map(our).collect::<Vec<_>>(), &theirs)
        };
        let increases = |totals: &[f64]| totals.windows(2).map(|pair| pair[1] - pair[0]).collect::<Vec<_>>();
        let their_peak = trl.as_ref().map(|trl| trl.process.peak_gib()).transpose()?;
        let rest = |s: &Step| s.committed_s - s.generated_s - seconds(s.metrics.train_ms + s.metrics.replicate_ms);
        let mut rows = vec![
            of_steps("whole step", "s", |s| s.served_s, Some(|s| s.whole_s)),
            of_steps("generation", "s", |s| s.generated_s, Some(|s| s.generation_s)),
            of_steps("training", "s", |s| seconds(s.metrics.train_ms), Some(|s| s.whole_s - s.generation_s)),
            of_steps("publishing the weights", "s", |s| seconds(s.metrics.replicate_ms), None),
            of_steps("storing episodes and committing", "s", rest, None),
            of_steps("loading the new weights", "s", |s| s.served_s - s.committed_s, None),
            of_steps("tokens", "tokens", |s| number(s.metrics.tokens), Some(|s| s.tokens)),
            of_steps("trained tokens", "tokens", |s| number(s.metrics.trained_tokens), Some(|s| s.trained_tokens)),
        ];
        // Other engines compute in processes that are not measured.
        if matches!(self.args.size.engine, EngineChoice::Auto | EngineChoice::Builtin)
            && self.args.size.engine_python.is_none()
        {
            rows.extend([
                row("CPU time, with background work", "s", &increases(&our_cpu), &increases(&their_cpu)),
                row("peak resident memory", "GiB", &[node.process.peak_gib()?], their_peak.as_slice()),
            ]);
        }
        Ok(rows)
    }
}

fn seconds(milliseconds: u64) -> f64 {
    number(milliseconds) / 1e3
}
