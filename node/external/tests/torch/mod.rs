//! The PyTorch trainer with the real PyTorch. A worker takes seconds to start, so each test asks much of one.

mod checks;
mod failures;
mod families;
mod grammar;
mod int4;
mod packing;
mod parity;
mod ranks;
mod shared_step;

use starling_checkpoint::LlamaConfig;
use starling_checkpoint::tensor_files::{TensorFiles, named_files};
use starling_compute::train::driver::{Policy, TrainableModel};
use starling_compute::{Sample, TrainError, TrainerConfig};
use starling_engine::{Device, Trainer, Weights};
use starling_external::{Devices, ModelDir, Placement, Python, TorchStart, TorchTrainer};
use starling_fixtures::repository;
use starling_protocol::algorithm::Preset;
use starling_protocol::files::NamedFiles;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

type Files = BTreeMap<String, Vec<u8>>;

const CPU: Placement = Placement { devices: Devices::Cpu(1), dtype: WeightDtype::F32, threads: 1 };

/// The `config.json` and the weights in a directory.
fn read_model(directory: &Path) -> (Vec<u8>, NamedFiles) {
    let names = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let read = |name: &str| std::fs::read(directory.join(name)).unwrap();
    let weights = names.filter(|name| name.contains(".safetensors")).map(|name| (name.clone(), read(&name)));
    (read("config.json"), named_files(weights))
}

/// The embedded Llama, with a padding token that [`batch`] has: transformers does not train its embedding.
fn llama() -> (Vec<u8>, NamedFiles) {
    let (config, weights) = read_model(&repository().join("node/embedded"));
    let mut config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    config["pad_token_id"] = 40.into();
    (config.to_string().into_bytes(), weights)
}

/// A built-in trainer of [`llama`] with other weights, and without a bound on its memory.
fn builtin(files: &NamedFiles, config: &TrainerConfig) -> Trainer {
    let (config_json, reference) = llama();
    let model = LlamaConfig::from_json(&config_json).unwrap();
    let [weights, reference] = [files, &reference].map(|files| Weights::from_files(&model, files).unwrap());
    let config = TrainerConfig { activation_bytes: None, ..config.clone() };
    let mut trainer = Trainer::new(model, &weights, config, Device::Cpu).unwrap();
    trainer.set_reference(&reference).unwrap();
    trainer
}

fn model_dir(python: &Python, config_json: &[u8], weights: &NamedFiles) -> Arc<ModelDir> {
    ModelDir::create(python, &[("config.json".to_owned(), config_json.to_vec())].into(), weights).unwrap()
}

fn start(python: &Python, base: &Arc<ModelDir>, config: &TrainerConfig) -> TorchStart {
    TorchStart {
        python: python.clone(),
        placement: CPU,
        remote: None,
        memory_bytes: None,
        offload_bytes: 0,
        former_adapters: None,
        config: config.clone(),
        base: base.clone(),
        adapters: None,
        optimizer_state: None,
        reference: None,
        stop: Arc::default(),
    }
}

/// A Python that adds `patch` to one of the worker's files, for all local ranks.
fn patched_python(directory: &Path, module: &str, patch: &str) -> Option<Python> {
    let (program, file, real) =
        (directory.join("python"), directory.join("patch.py"), starling_fixtures::engine_python()?);
    std::fs::write(&file, format!("import os\n{patch}\n")).unwrap();
    let (file, real) = (file.display(), real.display());
    let script = format!("#!/bin/sh\ncat '{file}' >>\"$(dirname \"$1\")/{module}\"\nexec '{real}' \"$@\"\n");
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o700)).unwrap();
    Some(Python::new(program, directory).unwrap())
}

fn why_lost<T: std::fmt::Debug>(outcome: Result<T, TrainError>) -> String {
    match outcome {
        Err(TrainError::Lost { why }) => why,
        other => panic!("{other:?}"),
    }
}

fn on_ranks(ranks: usize, start: TorchStart) -> TorchStart {
    TorchStart { placement: Placement { devices: Devices::Cpu(ranks), ..start.placement.clone() }, ..start }
}

fn all_linear() -> LoraSpec {
    LoraSpec { rank: 4, alpha: 8.0, targets: vec![LoraTarget::AllLinear] }
}

/// Two turns of trained tokens after a prompt.
fn sample(len: u32, seed: u32) -> Sample {
    Sample {
        tokens: (0..len).map(|t| 40 + (t * t + seed * (t + 1)) % 83 * u32::from(t != 1)).collect(),
        loss_mask: (0..len).map(|t| t > 3 && t != len / 2).collect(),
        behaviour_logprobs: vec![-6.0; len as usize],
        advantage: [1.0, -0.6, 0.3][seed as usize % 3],
        ..Sample::default()
    }
}

/// Completions of these lengths behind one prompt, all of which begin with the same token.
fn group(seed: u32, prompt: u32, lengths: impl IntoIterator<Item = u32>) -> Vec<Sample> {
    let member = |(own, len)| {
        let mut member = sample(prompt + len, seed + own);
        member.tokens[..=prompt as usize].copy_from_slice(&sample(prompt + 1, seed).tokens);
        member.loss_mask[..prompt as usize].fill(false);
        member
    };
    (1..).zip(lengths).map(member).collect()
}

/// Samples of several lengths, temperatures and ages, of which two are one episode and one trains nothing.
fn batch(seed: u32) -> Vec<Sample> {
    let mut batch: Vec<_> =
        [21, 9, 14, 3, 17, 11].into_iter().zip(seed..).map(|(len, seed)| sample(len, seed)).collect();
    (batch[1].episode, batch[2].episode) = (Some(1), Some(1));
    batch[0].temperatures = (0..21).map(|t| if t < 12 { 0.7 } else { 1.3 }).collect();
    batch[4].staleness = vec![2; 17];
    batch
}

fn options(lora: Option<LoraSpec>, dtype: WeightDtype) -> TrainerConfig {
    TrainerConfig {
        // It has a KL penalty, so that the reference is loaded.
        algorithm: Preset::ReinforcePlusPlus.spec(16),
        learning_rate: if lora.is_some() { 1e-3 } else { 1e-4 },
        weight_decay: 0.5,
        micro_batch_tokens: 48,
        threads: 1,
        lora,
        dtype,
        adapter_dtype: dtype,
        multiplies_in_f32: true,
        ..TrainerConfig::default()
    }
}

/// Samples that a policy near the current one has drawn, so that some ratios are clipped and others are not.
fn sampled(trainer: &mut TorchTrainer, mut batch: Vec<Sample>) -> Vec<Sample> {
    let logprobs = trainer.logprobs(Policy::Current, &batch).unwrap();
    for (sample, logprobs) in batch.iter_mut().zip(logprobs) {
        let trained = sample.behaviour_logprobs.iter_mut().zip(&sample.loss_mask).filter(|(_, trains)| **trains);
        let offsets = [0.03, -0.4, 0.0, 0.35, -0.1, -0.05, 0.1].into_iter().cycle();
        trained.zip(logprobs).zip(offsets).for_each(|(((own, _), l), offset)| *own = (l + offset).min(-1e-3));
    }
    batch
}

fn weights_of(trainer: &mut TorchTrainer) -> Files {
    let mut files = Files::new();
    trainer.write_weights(&mut files).unwrap();
    files
}

fn state_of(trainer: &mut TorchTrainer) -> Vec<u8> {
    let mut files = Files::new();
    trainer.write_optimizer_state(&mut files).unwrap();
    files.remove("optimizer.safetensors").unwrap()
}

/// The values of the tensors whose names begin with `prefix`, in the order of these.
fn values(file: &[u8], prefix: &str) -> Vec<f32> {
    let file = TensorFiles::from_bytes(file.to_vec()).unwrap();
    file.iter().filter(|tensor| tensor.name.starts_with(prefix)).flat_map(|tensor| tensor.to_f32().unwrap()).collect()
}

/// The distance between `a` and `b` as a share of that between `origin` and `b`. An empty `origin` is zero.
fn relative_error(a: &[f32], b: &[f32], origin: &[f32]) -> f64 {
    assert!(a.len() == b.len() && !a.is_empty());
    let distance = |a: &[f32]| {
        let square = |(i, b): (usize, &f32)| f64::from(a.get(i).unwrap_or(&0.0) - b).powi(2);
        b.iter().enumerate().map(square).sum::<f64>().sqrt()
    };
    distance(a) / distance(origin)
}

fn largest_difference(a: &[f32], b: &[f32]) -> f32 {
    assert!(a.len() == b.len() && !a.is_empty() && a.iter().chain(b).all(|v| v.is_finite()));
    a.iter().zip(b).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max)
}
