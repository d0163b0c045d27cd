//! The episodes of a step, which Starling and TRL both get.

use anyhow::{Context, ensure};
use clap::ValueEnum;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::Path;

/// Common tokenizers have one token for each. Only the length of a text affects the time.
const WORDS: [&str; 16] = [
    "the", "file", "has", "line", "error", "test", "and", "value", "in", "card", "is", "not", "found", "bank", "my",
    "to",
];

/// What `step` trains on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// 4 x 8 answers of 6 tokens to a shared few-shot prompt, with full weights.
    Short,
    /// 2 x 8 answers of 128 tokens to problems of GSM8K, with LoRA.
    Gsm8k,
    /// 1 x 4 episodes of eight turns with scripted tool results, of about 4,000 tokens each, with LoRA.
    Agent,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(in crate::benchmarks) struct Shape {
    pub(in crate::benchmarks) name: &'static str,
    pub(in crate::benchmarks) groups: usize,
    pub(in crate::benchmarks) group_size: usize,
    /// The tokens of each turn.
    pub(in crate::benchmarks) new_tokens: u32,
    /// Whether a turn may end before it has them all.
    pub(in crate::benchmarks) may_end: bool,
    pub(in crate::benchmarks) lora_rank: Option<u32>,
    pub(in crate::benchmarks) learning_rate: f64,
    /// The episodes in one of TRL's backward passes.
    pub(in crate::benchmarks) micro_batch: usize,
}

#[derive(Clone, Debug, Serialize)]
pub(in crate::benchmarks) struct Episode {
    pub(in crate::benchmarks) messages: Vec<Value>,
    /// The message that follows each turn but the last.
    pub(in crate::benchmarks) results: Vec<Value>,
    pub(in crate::benchmarks) reward: f64,
}

impl Workload {
    pub(super) fn shape(self) -> Shape {
        let (name, groups, group_size, new_tokens, lora_rank, micro_batch) = match self {
            Self::Short => ("short answers", 4, 8, 6, None, 8),
            Self::Gsm8k => ("GSM8K", 2, 8, 128, Some(16), 8),
            Self::Agent => ("agent", 1, 4, 32, Some(16), 1),
        };
        Shape { name, groups, group_size, new_tokens, may_end: false, lora_rank, learning_rate: 1e-5, micro_batch }
    }

    /// The episodes of a step, group by group. Their rewards alternate, so that every group is informative.
    pub(super) fn episodes(self, step: usize, problems: &[String]) -> Vec<Episode> {
        let Shape { groups, group_size, .. } = self.shape();
        let message = |role: &str, text: &str| json!({ "role": role, "content": text });
        let group = |task: usize| {
            let mut random = ChaCha8Rng::seed_from_u64(task as u64 + 1);
            let mut user = |words| message("user", &text(&mut random, words));
            let (messages, results) = match self {
                Self::Short => {
                    let mut shared = ChaCha8Rng::seed_from_u64(0);
                    let turns = [("user", 6), ("assistant", 1)].repeat(8);
                    let examples = [("system", 7)].into_iter().chain(turns);
                    let examples = examples.map(|(role, words)| message(role, &text(&mut shared, words)));
                    (examples.chain([user(14)]).collect(), Vec::new())
                }
                Self::Gsm8k => (vec![message("user", &problems[task % problems.len()])], Vec::new()),
                // Not every chat template has a role for tools.
                Self::Agent => (vec![user(450)], (0..7).map(|_| user(450)).collect()),
            };
            let rewards = [0.0, 1.0].into_iter().cycle().take(group_size);
            rewards.map(move |reward| Episode { messages: messages.clone(), results: results.clone(), reward })
        };
        (step * groups..(step + 1) * groups).flat_map(group).collect()
    }
}

fn text(random: &mut ChaCha8Rng, words: usize) -> String {
    (0..words).map(|_| WORDS[random.random_range(0..WORDS.len())]).collect::<Vec<_>>().join(" ")
}

/// The questions in a file of GSM8K; there is at least one.
pub(super) fn problems(path: &Path) -> anyhow::Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Problem {
        question: String,
    }
    let text = std::fs::read_to_string(path)?;
    let problems = serde_json::Deserializer::from_str(&text).into_iter().map(|row| row.map(|p: Problem| p.question));
    let problems: Vec<_> = problems.collect::<Result<_, _>>().context("expected JSON lines with a `question`")?;
    ensure!(!problems.is_empty(), "expected JSON lines with a `question`, got an empty file");
    Ok(problems)
}
