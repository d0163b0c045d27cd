//! `starling bench quantization`: the KL divergence of a 4-bit base from its original. A server samples completions
//! from the original, and another one scores them in 4 bits, so it works with every engine and needs memory for one model.

use super::BenchArgs;
use super::report::{Better, Row};
use super::size::{MODEL, Server, in_temporary_dir};
use anyhow::{Context, ensure};
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_api::BadInput;
use starling_job::model_source::directory;
use std::path::Path;

/// Each run completes all of them.
const PROMPTS: [&str; 8] = [
    "Explain why the sky is blue.",
    "Write a Python function that merges two sorted lists.",
    "A train covers 180 km in 2.5 hours. How far does it get in 4 hours? Think step by step.",
    "Write a polite email that moves a meeting to Thursday.",
    "Describe a book as JSON, with its title, author, year and a summary.",
    "Tell a short story about a lighthouse keeper.",
    "Which shell commands find the largest files in a directory?",
    "Compare renting a flat with buying one.",
];
const MAX_TOKENS: u32 = 64;

/// A prompt with its completion.
struct Sequence {
    tokens: Vec<u32>,
    sampled: usize,
}

async fn post(server: &Server, route: &str, body: Value) -> anyhow::Result<Value> {
    let url = format!("{}/v1/{route}", server.base()?);
    Ok(serde_json::from_slice(&server.agent()?.post(&url, None, body.to_string()).await?)?)
}

async fn sample(server: &Server, seed: usize) -> anyhow::Result<Sequence> {
    let messages = [json!({ "role": "user", "content": PROMPTS[seed % PROMPTS.len()] })];
    let body = json!({
        "model": MODEL, "messages": messages, "seed": seed, "max_tokens": MAX_TOKENS, "return_token_ids": true,
        "temperature": 1, "top_p": 1, "top_k": 0, "repetition_penalty": 1,
    });
    let answer = post(server, "chat/completions", body).await?;
    let completion = Vec::<u32>::deserialize(&answer["choices"][0]["token_ids"])?;
    Ok(Sequence {
        sampled: completion.len(),
        tokens: [Vec::deserialize(&answer["prompt_token_ids"])?, completion].concat(),
    })
}

/// The log-probability of each completion.
async fn score(server: &Server, sequences: &[Sequence]) -> anyhow::Result<Vec<f64>> {
    let mut sums = Vec::new();
    for Sequence { tokens, sampled } in sequences {
        let body = json!({ "model": MODEL, "prompt": tokens, "max_tokens": 0, "echo": true, "logprobs": 1 });
        let answer = post(server, "completions", body).await?;
        let logprobs = Vec::<Option<f64>>::deserialize(&answer["choices"][0]["logprobs"]["token_logprobs"])?;
        ensure!(logprobs.len() == tokens.len(), "expected {} log-probabilities, got {}", tokens.len(), logprobs.len());
        sums.push(logprobs.iter().rev().take(*sampled).flatten().sum());
    }
    Ok(sums)
}

pub(super) async fn measure(args: &BenchArgs) -> anyhow::Result<Vec<Row>> {
    let named =
        args.model.as_deref().context("--model: expected the original model, got none").map_err(BadInput::wrap)?;
    let original = directory(named, "--model").await.map_err(BadInput::wrap)?;
    let quantized =
        directory(args.quantized.as_deref().unwrap_or(&original), "--quantized").await.map_err(BadInput::wrap)?;
    let compare = async |dir: &Path| {
        let serve = async |name: &str, model: &Path, options: &[&str]| {
            let words = ["node", "run", "--model", &format!("{MODEL}={}", model.display())];
            let mut server = Server::start(args, dir, name, &[&words, options].concat())?;
            server.serves(0).await.map(|()| server)
        };
        let (server, mut sequences) = (serve("original", &original, &[]).await?, Vec::new());
        for _ in 0..args.runs {
            let seeds = (sequences.len()..).take(PROMPTS.len());
            sequences.extend(try_join_all(seeds.map(|seed| sample(&server, seed))).await?);
        }
        let before = score(&server, &sequences).await?;
        drop(server);
        let after = score(&serve("quantized", &quantized, &["--quantize", "int4"]).await?, &sequences).await?;
        let losses = before.iter().zip(after).zip(&sequences).map(|((p, q), it)| (p - q, it.sampled as f64));
        Ok(rows(&losses.collect::<Vec<_>>()))
    };
    in_temporary_dir(compare).await
}

/// From the lost log-probability and the tokens of each completion. Those of one completion are not independent.
fn rows(losses: &[(f64, f64)]) -> Vec<Row> {
    let tokens: f64 = losses.iter().map(|(_, tokens)| tokens).sum();
    let mean = losses.iter().map(|(loss, _)| loss).sum::<f64>() / tokens;
    let error = losses.iter().map(|(loss, tokens)| (loss - mean * tokens).powi(2)).sum::<f64>().sqrt() / tokens;
    let row = |what: String, value| Row::new(what, "nats a token", Better::Less, &[value], None);
    vec![
        row(format!("KL divergence from the original, over {tokens} tokens"), mean),
        row("its standard error".into(), error),
    ]
}
