//! Weights in files and unmerged adapters: samplers, scorers and trainers share one base and compute the same bits.

use starling_compute::train::batch::terms;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use candle_core::{DType, Device, Tensor};
use safetensors::SafeTensors;
use serde_json::{Value, json};
use starling_checkpoint::examples::{tiny_config, tiny_configs};
use starling_checkpoint::tensor_files::{INDEX_FILE, SINGLE_FILE, named_files};
use starling_checkpoint::{CheckpointError, LlamaConfig};
use starling_compute::{
    EngineError, FinishReason, GenerateRequest, Sample, SampledToken, SamplingParams, TokenSink, TrainError,
    TrainerConfig, WeightFormat,
};
use starling_protocol::files::{FileBytes, NamedFiles};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use super::Trainer;
use crate::cpu::CpuModel;
use crate::cpu::model::{Holding, Matrix};
use crate::device::ComputeDevice;
use crate::infer::{InferenceEngine, InferenceOptions};
use crate::params::rope_table;
use crate::score::logprobs_with;
use crate::testing::{devices, varied_weights};
use crate::weights::Weights;

const PROMPT_TOKENS: usize = 35;

/// A file that counts its reads, and can be said to have changed.
#[derive(Debug, Default)]
struct Watched {
    bytes: Vec<u8>,
    reads: AtomicUsize,
    has_changed: AtomicBool,
}

impl FileBytes for Watched {
    fn bytes(&self) -> &[u8] {
        self.reads.fetch_add(1, Ordering::Relaxed);
        &self.bytes
    }

    fn check(&self) -> io::Result<()> {
        if self.has_changed.load(Ordering::Relaxed) { Err(io::Error::other("it has shrunk")) } else { Ok(()) }
    }
}

fn in_file(cfg: &LlamaConfig, seed: u64, dtype: DType) -> (Weights, Arc<Watched>) {
    let file = Arc::new(Watched { bytes: varied_weights(cfg, seed).serialize(dtype).unwrap(), ..Watched::default() });
    let files = NamedFiles::from([(SINGLE_FILE.to_owned(), Arc::clone(&file) as Arc<dyn FileBytes>)]);
    (Weights::from_files(cfg, &files).unwrap(), file)
}

fn lora() -> TrainerConfig {
    let lora = Some(LoraSpec { rank: 5, alpha: 7.0, targets: LoraTarget::ALL.to_vec() });
    TrainerConfig { learning_rate: 1e-2, lora, adapter_dtype: WeightDtype::Bf16, ..TrainerConfig::default() }
}

struct SampleSink(Sample, mpsc::Sender<Sample>);

impl TokenSink for SampleSink {
    fn token(&mut self, t: SampledToken) -> bool {
        self.0.tokens.push(t.id);
        self.0.loss_mask.push(true);
        self.0.behaviour_logprobs.push(t.logprob);
        true
    }

    fn finish(self: Box<Self>, result: Result<FinishReason, EngineError>) {
        result.unwrap();
        self.1.send(self.0).unwrap();
    }
}

/// Answers to `count` prompts that begin alike and run together, so that later calls meet the prefix cache.
fn sampled(engine: &InferenceEngine, count: u32) -> Vec<Sample> {
    let start = |i: u32| {
        let prompt: Vec<u32> = (0..).take(PROMPT_TOKENS - 1).map(|t| t * 7 % 64).chain([i]).collect();
        let sample = Sample {
            tokens: prompt.clone(),
            loss_mask: vec![false; PROMPT_TOKENS],
            behaviour_logprobs: vec![0.0; PROMPT_TOKENS],
            advantage: if i.is_multiple_of(2) { 1.0 } else { -1.0 },
            ..Sample::default()
        };
        let sampling = SamplingParams { max_tokens: 3 + i % 4, seed: i.into(), ..SamplingParams::default() };
        let (done, answer) = mpsc::channel();
        engine
            .generate(GenerateRequest { prompt, sampling, constraint: None }, Box::new(SampleSink(sample, done)))
            .unwrap();
        answer
    };
    let answers: Vec<_> = (0..count).map(start).collect();
    answers.into_iter().map(|answer| answer.recv().unwrap()).collect()
}

fn spawn(cfg: &LlamaConfig, weights: &Weights, options: InferenceOptions, device: &ComputeDevice) -> InferenceEngine {
    InferenceEngine::spawn(cfg.clone(), weights.clone(), 0, options, device).unwrap()
}

fn with_its_adapters(trainer: &Trainer, base: &Weights) -> Weights {
    base.with_adapters(&trainer.cfg, &trainer.published_adapters().unwrap().unwrap()).unwrap()
}

#[test]
fn sampler_scorer_and_trainer_compute_the_same_bits_with_adapters_on_a_base_that_is_read_once() {
    for (device, cfg) in devices().iter().flat_map(|d| tiny_configs().into_iter().map(move |cfg| (d, cfg))) {
        for (dtype, job_dtype, threads) in
            [(DType::BF16, WeightDtype::Bf16, (3, 1)), (DType::F32, WeightDtype::F32, (1, 3))]
        {
            let name = (cfg.architecture, dtype, device.is_cpu());
            let (base, file) = in_file(&cfg, 81, dtype);
            let options = InferenceOptions { threads: threads.0, dtype: job_dtype, ..InferenceOptions::default() };
            let engine = spawn(&cfg, &base, options, device);
            let reads = file.reads.load(Ordering::Relaxed);
            let class = engine.numeric_class().to_owned();
            assert!(device.is_cpu() || class.contains("-kv-bf16-") == (job_dtype == WeightDtype::Bf16), "{class}");
            let options = TrainerConfig { threads: threads.1, dtype: job_dtype, ..lora() };
            let mut trainer = Trainer::new(cfg.clone(), &base, options, device).unwrap();
            let mut last = Vec::new();
            for (version, count) in [(1, 2), (2, 19), (3, 1)] {
                last = sampled(&engine, count);
                let values = trainer.values(&trainer.slots).unwrap();
                let own = trainer.pool.install(|| trainer.own_logprobs(&values, None, &last, &terms(&last)));
                for (own, sample) in own.unwrap().iter().zip(&last) {
                    let own: Vec<f32> = own.iter().map(|score| score.logprob).collect();
                    assert_eq!(own, sample.behaviour_logprobs[PROMPT_TOKENS..], "{name:?}, version {version}");
                }
                if version < 3 {
                    assert!(trainer.step(&last).unwrap().changed);
                    engine.swap_weights(with_its_adapters(&trainer, &base), version).unwrap();
                }
            }
            assert_eq!(file.reads.load(Ordering::Relaxed), reads, "{name:?}");
            assert_eq!(engine.numeric_class(), format!("lora-{class}"));
            let scored = |weights| {
                logprobs_with(&cfg, weights, device, job_dtype, &last[0].tokens).unwrap().split_off(PROMPT_TOKENS)
            };
            let adapted = with_its_adapters(&trainer, &base);
            assert_eq!(scored(&adapted), last[0].behaviour_logprobs[PROMPT_TOKENS..], "{name:?}");
            assert_ne!(scored(&adapted), scored(&base), "{name:?}");
        }
    }
}

/// A reference that is set replaces the base.
#[test]
fn the_reference_of_adapters_is_their_base() {
    let (cfg, cpu) = (tiny_config(), Device::Cpu.into());
    let base = varied_weights(&cfg, 87);
    let samples = sampled(&spawn(&cfg, &base, InferenceOptions::default(), &cpu), 4);
    let mut options = lora();
    options.algorithm.kl.coefficient = 0.1;
    let divergences = |reference: Option<Weights>| {
        let mut trainer = Trainer::new(cfg.clone(), &base, options.clone(), &cpu).unwrap();
        reference.inspect(|reference| trainer.set_reference(reference).unwrap());
        [(); 2].map(|()| trainer.step(&samples).unwrap().reference_kl.to_bits())
    };
    let [first, second] = divergences(None);
    assert!(first == 0 && second != 0);
    assert_eq!(divergences(Some(varied_weights(&cfg, 87))), [first, second]);
    assert_ne!(divergences(Some(varied_weights(&cfg, 88)))[0], first);
}

#[test]
fn a_trainer_alone_packs_its_base_once_and_frees_it_when_it_ends() {
    let cfg = tiny_config();
    let other = varied_weights(&cfg, 1);
    let samples = sampled(&spawn(&cfg, &other, InferenceOptions::default(), &Device::Cpu.into()), 4);
    let (base, file) = in_file(&cfg, 82, DType::BF16);
    let mut trainer = Trainer::new(cfg.clone(), &base, lora(), Device::Cpu).unwrap();
    trainer.step(&samples).unwrap();
    let reads = file.reads.load(Ordering::Relaxed);
    trainer.step(&samples).unwrap();
    let packed = CpuModel::of(&cfg, &base, (Holding::Exact, Default::default()), || rope_table(&cfg)).unwrap();
    assert_eq!(file.reads.load(Ordering::Relaxed), reads);
    assert!(matches!(packed.layers[0].qkv, Matrix::Bf16(_, _)));
    let _snapshot = trainer.weights().unwrap();
    drop(trainer);
    assert_eq!(Arc::strong_count(&packed), 1);
}

#[test]
fn a_server_that_rounds_its_weights_applies_adapters_on_the_rounded_base() {
    let cfg = tiny_config();
    for device in devices() {
        let exact = varied_weights(&cfg, 83);
        let round = |(name, t): (String, Tensor)| {
            let dtype = if t.rank() == 2 { DType::BF16 } else { DType::F32 };
            (name, t.to_dtype(dtype).unwrap().to_dtype(DType::F32).unwrap())
        };
        let rounded = Weights::from_ordered(exact.tensors().unwrap().into_iter().map(round).collect());
        let options = InferenceOptions { weight_format: WeightFormat::Bf16, ..InferenceOptions::default() };
        let engine = spawn(&cfg, &exact, options, &device);
        let mut trainer = Trainer::new(cfg.clone(), &exact, lora(), &device).unwrap();
        trainer.step(&sampled(&engine, 4)).unwrap();
        engine.swap_weights(with_its_adapters(&trainer, &exact), 1).unwrap();
        let sample = sampled(&engine, 1).remove(0);
        let scored =
            logprobs_with(&cfg, &with_its_adapters(&trainer, &rounded), &device, WeightDtype::Bf16, &sample.tokens)
                .unwrap();
        assert_eq!(scored[PROMPT_TOKENS..], sample.behaviour_logprobs[PROMPT_TOKENS..]);
    }
}

#[test]
fn a_file_that_has_changed_is_refused_by_sampler_and_trainer() {
    let cfg = tiny_config();
    for device in devices() {
        let engine = spawn(&cfg, &varied_weights(&cfg, 1), InferenceOptions::default(), &device);
        let (base, file) = in_file(&cfg, 84, DType::BF16);
        file.has_changed.store(true, Ordering::Relaxed);
        let swapped = engine.swap_weights(base.clone(), 1);
        assert!(matches!(swapped, Err(EngineError::Weights(CheckpointError::Changed(_)))), "{swapped:?}");
        let samples = sampled(&engine, 2);
        for options in [TrainerConfig::default(), lora()] {
            let stepped = Trainer::new(cfg.clone(), &base, options, &device).and_then(|mut t| t.step(&samples));
            assert!(matches!(stepped, Err(TrainError::Checkpoint(CheckpointError::Changed(_)))), "{stepped:?}");
        }
    }
}

#[test]
fn a_step_without_a_gradient_changes_nothing() {
    let cfg = tiny_config();
    let base = varied_weights(&cfg, 85);
    for (device, options) in devices().iter().flat_map(|d| [(d, TrainerConfig::default()), (d, lora())]) {
        let samples = sampled(&spawn(&cfg, &base, InferenceOptions::default(), device), 4);
        let options = TrainerConfig { weight_decay: 0.1, ..options };
        let mut trainer = Trainer::new(cfg.clone(), &base, options, device).unwrap();
        assert!(trainer.step(&samples).unwrap().changed);
        let state = |t: &Trainer| (t.weights().unwrap().to_safetensors().unwrap(), t.optimizer_state().unwrap());
        let before = state(&trainer);
        let equal: Vec<Sample> = samples.iter().map(|s| Sample { advantage: 0.0, ..s.clone() }).collect();
        let report = trainer.step(&equal).unwrap();
        assert!(!report.changed && report.trained_tokens > 0, "{report:?}");
        assert!(state(&trainer) == before);
    }
}

#[test]
fn full_training_writes_the_shards_that_it_started_from_and_shares_their_matrices_with_the_sampler() {
    let cfg = tiny_config();
    let whole = varied_weights(&cfg, 86).to_safetensors().unwrap();
    let whole = SafeTensors::deserialize(&whole).unwrap();
    let shard_of = |name: &str| if name.contains("k_proj") { "b.safetensors" } else { "a.safetensors" };
    let shard = |file: &str| {
        let own = whole.tensors().into_iter().filter(|(name, _)| shard_of(name) == file);
        (file.to_owned(), safetensors::serialize(own, None).unwrap())
    };
    let weight_map: BTreeMap<&str, &str> = whole.names().into_iter().map(|name| (name, shard_of(name))).collect();
    let index = (INDEX_FILE.to_owned(), json!({ "weight_map": weight_map }).to_string().into_bytes());
    let base =
        Weights::from_files(&cfg, &named_files([shard("a.safetensors"), shard("b.safetensors"), index])).unwrap();
    let options = TrainerConfig { learning_rate: 1e-2, dtype: WeightDtype::Bf16, ..TrainerConfig::default() };
    let mut trainer = Trainer::new(cfg.clone(), &base, options, Device::Cpu).unwrap();
    trainer.step(&sampled(&spawn(&cfg, &base, InferenceOptions::default(), &Device::Cpu.into()), 4)).unwrap();

    let mut files = BTreeMap::new();
    trainer.write_weights(&mut files).unwrap();
    assert!(files.keys().eq(["a.safetensors", "b.safetensors", INDEX_FILE]));
    let index: Value = serde_json::from_slice(&files[INDEX_FILE]).unwrap();
    assert_eq!(index, json!({ "metadata": { "total_size": 2 * cfg.parameter_count() }, "weight_map": weight_map }));
    assert_eq!(SafeTensors::deserialize(&files["b.safetensors"]).unwrap().len(), cfg.num_hidden_layers);
    let served = Weights::from_files(&cfg, &named_files(files)).unwrap();
    assert!(served.to_safetensors().unwrap() == trainer.weights().unwrap().to_safetensors().unwrap());

    let trained = trainer.params(&trainer.values(&trainer.slots).unwrap()).unwrap();
    let [served, trained] = [served, trained].map(|weights| {
        CpuModel::of(&cfg, &weights, (Holding::Exact, Default::default()), || rope_table(&cfg)).unwrap()
    });
    for pair in [(&served.head, &trained.head), (&served.layers[1].qkv, &trained.layers[1].qkv)] {
        assert!(matches!(pair, (Matrix::Bf16(a, _), Matrix::Bf16(b, _)) if Arc::ptr_eq(a, b)));
    }
}

#[test]
fn the_optimizer_state_has_the_bytes_that_the_safetensors_crate_writes() {
    let cfg = tiny_config();
    for options in [TrainerConfig::default(), lora()] {
        let mut files = BTreeMap::new();
        let trainer = Trainer::new(cfg.clone(), &varied_weights(&cfg, 1), options, Device::Cpu).unwrap();
        trainer.write_optimizer_state(&mut files).unwrap();
        let bytes = &files["optimizer.safetensors"];
        let metadata = SafeTensors::read_metadata(bytes).unwrap().1.metadata().clone();
        assert!(
            safetensors::serialize(SafeTensors::deserialize(bytes).unwrap().tensors(), metadata).unwrap() == *bytes
        );
    }
}

#[test]
fn adapters_of_another_model_are_refused_and_so_are_adapters_under_a_trainer() {
    let cfg = tiny_config();
    let base = varied_weights(&cfg, 1);
    let trainer = Trainer::new(cfg.clone(), &base, lora(), Device::Cpu).unwrap();
    let adapters = trainer.published_adapters().unwrap().unwrap();
    for (other, wanted) in [
        (LlamaConfig { num_hidden_layers: 1, ..cfg.clone() }, "layers.1"),
        (LlamaConfig { intermediate_size: 40, ..cfg.clone() }, "expected a matrix [40, 5], got [48, 5]"),
    ] {
        let error = varied_weights(&other, 1).with_adapters(&other, &adapters).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
    }
    let error = Trainer::new(cfg, &with_its_adapters(&trainer, &base), lora(), Device::Cpu).unwrap_err().to_string();
    assert!(error.contains("expected a base without adapters"), "{error}");
}
