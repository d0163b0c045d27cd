//! Generation with a real model, beside llama.cpp on the same weights: `starling bench generate`.

use super::BenchArgs;
use super::llama::{Ask, Llama};
use super::machine::cores;
use super::process::Process;
use super::report::{Better, Row};
use anyhow::{Context, anyhow};
use starling_api::BadInput;
use starling_compute::{EngineError, FinishReason, GenerateRequest, SampledToken, SamplingParams, TokenSink};
use starling_engine::{InferenceEngine, InferenceOptions};
use std::sync::mpsc;
use std::time::Instant;

/// Length of the prompt for which prefill is measured, and which sixteen sequences share.
const PROMPT: usize = 512;
/// Length of a prompt in which attention takes as long as the matrices.
const LONG_PROMPT: usize = 4096;
/// Tokens of a short question with its chat template.
const QUESTION: usize = 40;
const NEW: u32 = 64;
const BATCH: usize = 16;
const PEER: &str = "llama.cpp";

/// Passes on the sequence and the time of each token.
struct Clock {
    tx: mpsc::Sender<Result<Instant, EngineError>>,
}

impl TokenSink for Clock {
    fn token(&mut self, _t: SampledToken) -> bool {
        self.tx.send(Ok(Instant::now())).is_ok()
    }

    fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
        if let Err(e) = r {
            // The receiver outlives all senders.
            let _ = self.tx.send(Err(e));
        }
    }
}

/// Seconds of one measurement.
struct Times {
    all: f64,
    first: f64,
    tokens: u64,
    /// Processor time of all threads.
    cpu: f64,
}

/// A prompt that no other run has, so that no cache holds a part of it.
fn prompt(vocab: usize, len: usize, run: usize) -> Vec<u32> {
    (0..len).map(|i| u32::try_from((1000 + i * 31 + run * 7919 + i * i * (run + 1)) % vocab).unwrap_or(0)).collect()
}

/// Prompts without a common prefix.
fn different_prompts(vocab: usize, run: usize) -> Vec<Vec<u32>> {
    (0..BATCH).map(|i| prompt(vocab, PROMPT / 4, 2000 + run * BATCH + i)).collect()
}

fn has_long_context(engine: &InferenceEngine) -> bool {
    engine.config().max_position_embeddings > LONG_PROMPT
}

/// Completes all prompts at once, with `new` greedy tokens for each.
fn complete(engine: &InferenceEngine, prompts: &[Vec<u32>], new: u32) -> anyhow::Result<Times> {
    let (tx, rx) = mpsc::channel();
    let (start, cpu) = (Instant::now(), Process::own().cpu_s()?);
    for prompt in prompts {
        let sampling = SamplingParams { temperature: 0.0, max_tokens: new, ..SamplingParams::default() };
        engine.generate(
            GenerateRequest { prompt: prompt.clone(), sampling, constraint: None },
            Box::new(Clock { tx: tx.clone() }),
        )?;
    }
    drop(tx);
    let at = rx.iter().collect::<Result<Vec<Instant>, _>>()?;
    let (first, last) = (at.first().context("no token came")?, at.last().context("no token came")?);
    let tokens = at.len() as u64;
    let cpu = Process::own().cpu_s()? - cpu;
    Ok(Times { all: (*last - start).as_secs_f64(), first: (*first - start).as_secs_f64(), tokens, cpu })
}

/// The values of each run, of the engine or of the peer.
#[derive(Default)]
struct Values {
    decode_one: Vec<f64>,
    decode_many: Vec<f64>,
    decode_different: Vec<f64>,
    prefill: Vec<f64>,
    prefill_long: Vec<f64>,
    first_ms: Vec<f64>,
    cpu_one: Vec<f64>,
    cpu_many: Vec<f64>,
    cpu_prefill: Vec<f64>,
    peak_mib: Vec<f64>,
}

#[expect(clippy::cast_precision_loss, reason = "counts are below 2^53")]
fn float(count: u64) -> f64 {
    count as f64
}

/// One run of the engine.
fn ours(engine: &InferenceEngine, vocab: usize, run: usize, values: &mut Values) -> anyhow::Result<()> {
    let long = [prompt(vocab, PROMPT, 2 * run)];
    let prefill = complete(engine, &long, 1)?;
    values.prefill.push(float(PROMPT as u64) / prefill.first);
    values.cpu_prefill.push(prefill.cpu * 1e3);
    let short = [prompt(vocab, QUESTION, 3000 + run)];
    let one = complete(engine, &short, NEW)?;
    values.first_ms.push(one.first * 1e3);
    values.decode_one.push(float(one.tokens - 1) / (one.all - one.first));
    values.cpu_one.push(one.cpu * 1e3);
    let many = vec![prompt(vocab, PROMPT, 2 * run + 1); BATCH];
    let many = complete(engine, &many, NEW)?;
    values.decode_many.push(float(many.tokens) / many.all);
    values.cpu_many.push(many.cpu * 1e3);
    let different = complete(engine, &different_prompts(vocab, run), NEW)?;
    values.decode_different.push(float(different.tokens) / different.all);
    if has_long_context(engine) {
        let long = complete(engine, &[prompt(vocab, LONG_PROMPT, 1000 + run)], 1)?;
        values.prefill_long.push(float(LONG_PROMPT as u64) / long.first);
    }
    values.peak_mib.push(1024.0 * Process::own().peak_gib()?);
    Ok(())
}

/// One run of llama.cpp with the same prompts.
fn theirs(llama: &mut Llama, vocab: usize, run: usize, with_long: bool, values: &mut Values) -> anyhow::Result<()> {
    let long = [prompt(vocab, PROMPT, 2 * run)];
    let answer = llama.complete(&Ask { prompts: &long, new: 1, cache: false })?;
    values.prefill.push(float(PROMPT as u64) / answer.prompt_seconds);
    values.cpu_prefill.push(answer.cpu_seconds * 1e3);
    let short = [prompt(vocab, QUESTION, 3000 + run)];
    let answer = llama.complete(&Ask { prompts: &short, new: NEW, cache: false })?;
    values.first_ms.push(answer.prompt_seconds * 1e3);
    values.decode_one.push(float(u64::from(NEW) - 1) / answer.decode_seconds);
    values.cpu_one.push(answer.cpu_seconds * 1e3);
    let many = vec![prompt(vocab, PROMPT, 2 * run + 1); BATCH];
    let answer = llama.complete(&Ask { prompts: &many, new: NEW, cache: true })?;
    values.decode_many.push(float(answer.tokens) / answer.seconds);
    values.cpu_many.push(answer.cpu_seconds * 1e3);
    let mut answer = llama.complete(&Ask { prompts: &different_prompts(vocab, run), new: NEW, cache: false })?;
    values.decode_different.push(float(answer.tokens) / answer.seconds);
    if with_long {
        answer = llama.complete(&Ask { prompts: &[prompt(vocab, LONG_PROMPT, 1000 + run)], new: 1, cache: false })?;
        values.prefill_long.push(float(LONG_PROMPT as u64) / answer.prompt_seconds);
    }
    values.peak_mib.push(float(answer.peak_bytes >> 20));
    Ok(())
}

/// The rows of `generate`.
///
/// # Errors
/// A model that cannot be read, and any error of the engine or the peer.
pub(super) fn measure(args: &BenchArgs) -> anyhow::Result<Vec<Row>> {
    let path = args.model.as_ref().ok_or_else(|| BadInput::wrap(anyhow!("bench generate: --model PATH is missing")))?;
    let checkpoint = super::model::load(path, PROMPT + NEW as usize)?;
    let (cfg, weights) = (checkpoint.config, checkpoint.weights);
    let threads = args.threads.unwrap_or_else(cores).clamp(1, 256);
    let weight_format = args.weight_format.parse().context("--weight-format").map_err(BadInput::wrap)?;
    let options = InferenceOptions { threads, weight_format, ..InferenceOptions::default() };
    let device = args.device()?;
    let engine = InferenceEngine::spawn(cfg.clone(), weights, 0, options, &device)?;
    let mut llama = match &args.llama_cpp {
        Some(command) => Some(Llama::start(command)?),
        None => {
            eprintln!(
                "starling bench: no llama.cpp to compare with; --llama-cpp names it, see docs/reference/benchmarks.md"
            );
            None
        }
    };
    let (mut mine, mut peers) = (Values::default(), Values::default());
    // The first run of each does not count.
    for run in 0..=args.runs {
        let (mut a, mut b) = (Values::default(), Values::default());
        if run % 2 == 0 {
            ours(&engine, cfg.vocab_size, run, &mut a)?;
        }
        if let Some(llama) = &mut llama {
            theirs(llama, cfg.vocab_size, run, has_long_context(&engine), &mut b)?;
        }
        if run % 2 == 1 {
            ours(&engine, cfg.vocab_size, run, &mut a)?;
        }
        if run > 0 {
            mine.append(a);
            peers.append(b);
        }
    }
    let row = |what: String, unit, better, ours: &[f64], theirs: &[f64]| {
        Row::new(what, unit, better, ours, (!theirs.is_empty()).then_some((PEER, theirs)))
    };
    let cpu = |what: &str| format!("processor time, {what}");
    let mut rows = vec![
        row("decode batch 1".into(), "tokens/s", Better::More, &mine.decode_one, &peers.decode_one),
        row(
            format!("decode batch {BATCH}, one prompt of {PROMPT}, {NEW} new, prefill included"),
            "tokens/s",
            Better::More,
            &mine.decode_many,
            &peers.decode_many,
        ),
        row(
            format!("decode batch {BATCH}, different prompts of {}, {NEW} new, prefill included", PROMPT / 4),
            "tokens/s",
            Better::More,
            &mine.decode_different,
            &peers.decode_different,
        ),
        row(format!("prefill, {PROMPT} tokens"), "tokens/s", Better::More, &mine.prefill, &peers.prefill),
        row(format!("time to first token, {QUESTION} tokens"), "ms", Better::Less, &mine.first_ms, &peers.first_ms),
        row(cpu(&format!("{QUESTION} + {NEW} tokens")), "ms", Better::Less, &mine.cpu_one, &peers.cpu_one),
        row(cpu(&format!("batch {BATCH}")), "ms", Better::Less, &mine.cpu_many, &peers.cpu_many),
        row(cpu(&format!("prefill, {PROMPT} tokens")), "ms", Better::Less, &mine.cpu_prefill, &peers.cpu_prefill),
        row("peak memory of the process".into(), "MiB", Better::Less, &mine.peak_mib, &peers.peak_mib),
    ];
    if has_long_context(&engine) {
        let what = format!("prefill, {LONG_PROMPT} tokens");
        rows.push(row(what, "tokens/s", Better::More, &mine.prefill_long, &peers.prefill_long));
    }
    Ok(rows)
}

impl Values {
    fn append(&mut self, run: Self) {
        self.decode_one.extend(run.decode_one);
        self.decode_many.extend(run.decode_many);
        self.decode_different.extend(run.decode_different);
        self.prefill.extend(run.prefill);
        self.prefill_long.extend(run.prefill_long);
        self.first_ms.extend(run.first_ms);
        self.cpu_one.extend(run.cpu_one);
        self.cpu_many.extend(run.cpu_many);
        self.cpu_prefill.extend(run.cpu_prefill);
        self.peak_mib.extend(run.peak_mib);
    }
}
