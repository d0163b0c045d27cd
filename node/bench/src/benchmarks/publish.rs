//! What a step on SmolLM2-135M sends before it may commit.

use super::commits;
use super::machine::cores;
use super::report::{Better, Row};
use anyhow::{Context, ensure};
use starling_checkpoint::LlamaConfig;
use starling_compute::TrainerConfig;
use starling_engine::bench::grpo_group;
use starling_engine::{Checkpoint, Device, Trainer, Weights};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_storage::delta;
use std::path::{Path, PathBuf};

const MODEL: &str = "SmolLM2-135M-Instruct";
const STEPS: usize = 10;
const RANK: u32 = 16;
/// Samples of a step, their tokens, and how many of these are a common prompt.
const BATCH: (usize, usize, usize) = (8, 64, 32);

/// The rows of `publish`.
///
/// # Errors
/// When the model's folder is missing, the trainer fails, or the mesh does.
pub(super) async fn measure() -> anyhow::Result<Vec<Row>> {
    let path = model_folder()?;
    let mut rows = tokio::task::block_in_place(|| sizes(&path))?;
    rows.extend(of_steps("commit at 20 Mbit/s: from trained to committed", "s", &commits::measure().await?));
    Ok(rows)
}

/// The median and the worst of all steps.
fn of_steps(what: &str, unit: &'static str, steps: &[f64]) -> [Row; 2] {
    [Row::new(what, unit, Better::Less, steps, None), Row::worst(format!("{what}, worst step"), unit, steps, None)]
}

/// The folder to which `scripts/fetch_models.sh` brings the model: beside that of this program.
pub(super) fn model_folder() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe()?;
    let dir = exe.ancestors().nth(2).context("the program lies in a folder")?.join("models");
    let path = dir.join(MODEL);
    ensure!(
        path.is_dir(),
        "{}: expected a model; `scripts/fetch_models.sh {} {MODEL}` fetches it",
        path.display(),
        dir.display()
    );
    Ok(path)
}

#[expect(clippy::cast_precision_loss, reason = "lengths are far below 2^53")]
fn length(bytes: &[u8]) -> f64 {
    bytes.len() as f64
}

fn sizes(path: &Path) -> anyhow::Result<Vec<Row>> {
    let model = Checkpoint::load(path, &Device::Cpu).with_context(|| path.display().to_string())?;
    let config = model.config;
    let common = TrainerConfig { micro_batch_tokens: 8192, threads: cores(), ..TrainerConfig::default() };
    let lora = LoraSpec { rank: RANK, alpha: 2.0 * f64::from(RANK), targets: LoraTarget::ALL.to_vec() };
    let adapters =
        TrainerConfig { learning_rate: 1e-4, lora: Some(lora), adapter_dtype: WeightDtype::Bf16, ..common.clone() };
    let mut trainer = Trainer::new(config.clone(), &model.weights, adapters, Device::Cpu)?;
    let mut megabytes = Vec::new();
    for step in 0..STEPS {
        train(&mut trainer, &config, step)?;
        let file = trainer.published_adapters()?.context("it trains adapters")?;
        megabytes.push(length(&delta::encode_adapters(&file)?) / 1e6);
        tracing::info!(step, megabytes = megabytes[step], "adapters");
    }
    let whole = TrainerConfig { learning_rate: 1e-6, dtype: WeightDtype::Bf16, ..common };
    let weights = unrounded(&config, &model.weights)?;
    drop(model.weights);
    let mut trainer = Trainer::new(config.clone(), &weights, whole, Device::Cpu)?;
    drop(weights);
    let mut former = super::delta::published(&trainer)?;
    let mut percents = Vec::new();
    for step in 0..STEPS {
        train(&mut trainer, &config, step)?;
        let new = super::delta::published(&trainer)?;
        percents.push(100.0 * length(&delta::encode(&former, &new)?) / length(&new));
        tracing::info!(step, percent = percents[step], "whole weights");
        former = new;
    }
    let adapters = of_steps("adapters, rank 16: sent before a commit", "MB", &megabytes);
    let whole = of_steps("whole bf16, learning rate 1e-6: sent before a commit", "% of bf16", &percents);
    Ok([adapters, whole].concat())
}

/// A step on a batch of its own.
fn train(trainer: &mut Trainer, config: &LlamaConfig, step: usize) -> anyhow::Result<()> {
    let (samples, tokens, prompt) = BATCH;
    let mut batch = grpo_group(config.vocab_size, samples, tokens, prompt);
    let vocabulary = u32::try_from(config.vocab_size)?;
    let shift = u32::try_from(step)? * 1009;
    batch.iter_mut().flat_map(|s| &mut s.tokens).for_each(|t| *t = (*t + shift) % vocabulary);
    trainer.step(&batch)?;
    Ok(())
}

/// The weights as they are after many steps, somewhere between two bf16 numbers. Right on one, as in the file, the first
/// steps would change hardly any.
fn unrounded(config: &LlamaConfig, weights: &Weights) -> anyhow::Result<Weights> {
    let mut file = weights.to_safetensors()?;
    let (header, data) = file.split_first_chunk_mut::<8>().context("a safetensors file has a length first")?;
    let data = data.get_mut(usize::try_from(u64::from_le_bytes(*header))?..).context("and a header")?;
    for (i, value) in (0u64..).zip(data.as_chunks_mut::<4>().0) {
        let drawn = i.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        [value[0], value[1]] = [drawn[0], drawn[1]];
    }
    Ok(Weights::from_safetensors(config, &file, &Device::Cpu)?)
}
