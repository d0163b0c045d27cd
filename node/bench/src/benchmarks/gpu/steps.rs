//! LoRA steps of a real node, and their rows beside the peers'.

use super::peers::Generation;
use crate::benchmarks::BenchArgs;
use crate::benchmarks::report::{Better, Row};
use crate::benchmarks::size::{TrlStep, number};
pub(super) use crate::benchmarks::step::Shape;
use crate::benchmarks::step::{Episode, Node, Step};
use anyhow::ensure;
use serde_json::json;
use std::path::Path;
use std::time::Instant;

const SUBJECTS: [&str; 8] =
    ["a lighthouse", "a chess game", "a flood", "a baker", "a comet", "an old map", "a fox", "a train"];
const WARNINGS_MAX: usize = 20;

pub(super) struct Steps {
    start_s: f64,
    first: Step,
    later: Vec<Step>,
}

/// Completions end where the model ends them, as a bias against that would take our sampler off its usual path.
pub(super) fn shape(has_gpu: bool) -> Shape {
    let (groups, group_size, new_tokens) = if has_gpu { (8, 8, 256) } else { (1, 4, 8) };
    let (lora_rank, learning_rate) = (Some(16), 1e-5);
    Shape { name: "stories", groups, group_size, new_tokens, may_end: true, lora_rank, learning_rate, micro_batch: 4 }
}

pub(super) fn episodes(shape: Shape, step: usize) -> Vec<Episode> {
    let episode = |number: usize| {
        let subject = SUBJECTS[number / shape.group_size % SUBJECTS.len()];
        let text = format!("Write chapter {} of a long story about {subject}, with many details.", step + 1);
        let (messages, reward) =
            (vec![json!({ "role": "user", "content": text })], f64::from(u8::from(number % 2 == 1)));
        Episode { messages, results: Vec::new(), reward }
    };
    (0..shape.groups * shape.group_size).map(episode).collect()
}

pub(super) async fn run(args: &BenchArgs, model: &Path, dir: &Path, shape: Shape) -> anyhow::Result<Steps> {
    let begin = Instant::now();
    let mut node = Node::start(args, model, dir, shape).await?;
    let start_s = begin.elapsed().as_secs_f64();
    let mut later = Vec::new();
    for number in 0..=args.runs {
        let step = node.step(&episodes(shape, number)).await?;
        let kl = step.metrics.mismatch_kl;
        ensure!(
            step.metrics.mismatch_alarm.is_none(),
            "expected sampler and trainer to agree, got a KL of {kl} between them"
        );
        tracing::info!(seconds = step.served_s, "step {} of {}", number + 1, args.runs + 1);
        later.push(step);
    }
    Ok(Steps { start_s, first: later.remove(0), later })
}

/// Those in the log of the node that has run in `dir`.
pub(super) fn warnings(dir: &Path) -> Vec<String> {
    let log = std::fs::read_to_string(dir.join("node.log")).unwrap_or_default();
    let mut all = log.lines().filter_map(|line| Some(line.split_once(" WARN ")?.1.trim().to_owned()));
    let mut kept: Vec<_> = all.by_ref().take(WARNINGS_MAX).collect();
    kept.extend(Some(all.count()).filter(|more| *more > 0).map(|more| format!("and {more} more")));
    kept
}

impl Steps {
    pub(super) fn rows(&self, plain: Option<&[Generation]>, trl: Option<&[TrlStep]>) -> Vec<Row> {
        let row = |what: &str, unit, better, of: fn(&Step) -> f64, peer: Option<(&'static str, Vec<f64>)>| {
            let ours: Vec<_> = self.later.iter().map(of).collect();
            Row::new(what, unit, better, &ours, peer.as_ref().map(|(name, values)| (*name, &values[..])))
        };
        let of_trl = |of: fn(&TrlStep) -> f64| trl.map(|steps| ("TRL", steps.iter().map(of).collect()));
        let plain =
            plain.map(|steps| ("plain vLLM", steps.iter().map(|it| it.sampled_tokens / it.completions_s).collect()));
        let once = |what: &str, seconds| Row::new(what, "s", Better::Less, &[seconds], None);
        vec![
            once("start, until the model is served", self.start_s),
            once("first step, with the trainer's start", self.first.served_s),
            row("generation", "tokens/s", Better::More, |s| number(s.metrics.trained_tokens) / s.generated_s, plain),
            row(
                "training, until the new weights are served",
                "tokens/s",
                Better::More,
                |s| number(s.metrics.tokens) / (s.served_s - s.generated_s),
                of_trl(|s| s.tokens / s.rest_s),
            ),
            row("whole step", "s", Better::Less, |s| s.served_s, of_trl(|s| s.completions_s + s.rest_s)),
            row(
                "KL between sampler and trainer",
                "nats",
                Better::Less,
                |s| (s.metrics.mismatch_kl * 1e7).round() / 1e7,
                None,
            ),
        ]
    }
}
