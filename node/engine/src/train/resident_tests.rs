//! Steps on a GPU, where the optimizer is too, against those of the processor.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};

use candle_core::Device;
use safetensors::SafeTensors;
use serde_json::Value;
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::examples::{tiny_config, tiny_configs};
use starling_compute::{
    EngineError, FinishReason, GenerateRequest, Sample, SampledToken, SamplingParams, StepReport, TokenSink,
    TrainError, TrainerConfig,
};
use starling_protocol::algorithm::{AlgorithmSpec, Objective};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use super::Trainer;
use crate::cpu::model::Holding;
use crate::device::{ComputeDevice, DeviceChoice};
use crate::gpu::known;
use crate::gpu::model::GpuModel;
use crate::gpu::vulkan::VulkanMemory;
use crate::infer::{InferenceEngine, InferenceOptions};
use crate::score::logprobs_on;
use crate::testing::{devices, published, varied_weights};
use crate::weights::Weights;

const GOLDENS: &str = include_str!("../../../../tests/goldens/engine.json");

/// The rollouts that `tests/goldens.rs` trains on.
fn stored_samples() -> Vec<Sample> {
    #[expect(clippy::cast_possible_truncation, reason = "the script rounded these to f32")]
    let float = |v: &Value| v.as_f64().unwrap() as f32;
    let sample = |s: &Value| Sample {
        tokens: s["tokens"].as_array().unwrap().iter().map(|t| u32::try_from(t.as_u64().unwrap()).unwrap()).collect(),
        loss_mask: s["loss_mask"].as_array().unwrap().iter().map(|b| b.as_bool().unwrap()).collect(),
        behaviour_logprobs: s["behaviour_logprobs"].as_array().unwrap().iter().map(float).collect(),
        advantage: float(&s["advantage"]),
        ..Sample::default()
    };
    let root: Value = serde_json::from_str(GOLDENS).unwrap();
    root["samples"].as_array().unwrap().iter().map(sample).collect()
}

/// With a smaller `eps` the first update would divide each gradient by its own size, rounding errors included.
fn options() -> TrainerConfig {
    TrainerConfig {
        learning_rate: 1e-3,
        eps: 1e-2,
        weight_decay: 0.1,
        algorithm: AlgorithmSpec {
            objective: Objective::Clip { low: 0.2, high: 0.28, ratio_max: None },
            ..AlgorithmSpec::default()
        },
        micro_batch_tokens: 40,
        ..TrainerConfig::default()
    }
}

fn trainer(cfg: &LlamaConfig, options: &TrainerConfig, device: &ComputeDevice) -> Trainer {
    Trainer::new(cfg.clone(), &varied_weights(cfg, 5), options.clone(), device).unwrap()
}

/// The device that is no processor, if there is one.
fn gpu() -> Option<ComputeDevice> {
    devices().into_iter().nth(1)
}

/// Weights and moments by the names that files have for them.
fn state(trainer: &Trainer) -> BTreeMap<String, Vec<f32>> {
    let (bytes, weights) = (trainer.optimizer_state().unwrap(), trainer.weights().unwrap().to_safetensors().unwrap());
    let mut out = BTreeMap::new();
    for bytes in [weights, bytes] {
        for (name, view) in SafeTensors::deserialize(&bytes).unwrap().tensors() {
            if view.dtype() == safetensors::Dtype::F32 {
                let floats = view.data().as_chunks::<4>().0.iter().map(|b| f32::from_le_bytes(*b));
                out.insert(name, floats.collect());
            }
        }
    }
    out
}

/// gpu.md's bound for operators in f32, which holds for what a step makes of them, too. Numbers in bf16 have
/// 8 bits, and the devices do not round the same numbers; second moments, being squares, double the difference.
fn tolerance(trainer: &Trainer) -> f32 {
    if trainer.options.dtype == WeightDtype::Bf16 { 1e-1 } else { 1e-5 }
}

fn assert_close(got: &Trainer, want: &Trainer) {
    let (tolerance, is_rounded) = (tolerance(got), got.options.dtype == WeightDtype::Bf16);
    let (got, want) = (state(got), state(want));
    assert!(got.keys().eq(want.keys()));
    for ((name, got), want) in got.iter().zip(want.values()) {
        let largest = want.iter().fold(0f32, |m, v| m.max(v.abs()));
        assert!(largest > 0.0, "{name} is zero");
        if is_rounded {
            let error: f32 = got.iter().zip(want).map(|(a, b)| ((a - b) / largest).powi(2)).sum();
            let relative = (error / want.iter().map(|v| (v / largest).powi(2)).sum::<f32>()).sqrt();
            assert!(relative <= tolerance, "{name}: the devices differ by {relative} of the norm");
            continue;
        }
        for (i, (got, want)) in got.iter().zip(want).enumerate() {
            assert!(
                (got - want).abs() <= tolerance * largest,
                "{name}[{i}]: {got} on the GPU, {want} on the processor"
            );
        }
    }
}

fn assert_same_report(got: &StepReport, want: &StepReport, tolerance: f64) {
    for (got, want) in [(got.loss, want.loss), (got.grad_norm, want.grad_norm), (got.entropy, want.entropy)] {
        assert!((got - want).abs() <= tolerance * want.abs().max(0.1), "{got} on the GPU, {want} on the processor");
    }
    assert_eq!((got.trained_tokens, got.tokens_shared), (want.trained_tokens, want.tokens_shared));
}

#[test]
fn a_step_gives_the_weights_and_moments_of_the_processor_and_the_same_bits_twice() {
    let Some(gpu) = gpu() else { return };
    let samples = stored_samples();
    for cfg in tiny_configs() {
        for (minibatches, dtype) in [(1, WeightDtype::F32), (2, WeightDtype::F32), (1, WeightDtype::Bf16)] {
            let options = TrainerConfig { minibatches, dtype, ..options() };
            let mut trainers = [&Device::Cpu.into(), &gpu, &gpu].map(|device| trainer(&cfg, &options, device));
            let [want, got, again] = trainers.each_mut().map(|trainer| trainer.step(&samples).unwrap());
            assert_same_report(&got, &want, tolerance(&trainers[0]).into());
            assert_eq!((got.loss, got.grad_norm), (again.loss, again.grad_norm));
            let [want, got, again] = trainers;
            assert!(want.resident.is_none() && got.resident.is_some());
            assert_close(&got, &want);
            assert_eq!(published(&got), published(&again));
            assert_eq!(got.optimizer_state().unwrap(), again.optimizer_state().unwrap());
        }
    }
}

#[test]
fn processor_and_gpu_go_on_from_each_others_state_files() {
    let Some(gpu) = gpu() else { return };
    let (cfg, samples, cpu) = (tiny_config(), stored_samples(), Device::Cpu.into());
    for (first, second) in [(&gpu, &cpu), (&cpu, &gpu)] {
        let mut started = trainer(&cfg, &options(), first);
        started.step(&samples).unwrap();
        let mut next = Trainer::new(cfg.clone(), &started.weights().unwrap(), options(), second).unwrap();
        next.load_optimizer_state(&started.optimizer_state().unwrap()).unwrap();
        started.step(&samples).unwrap();
        next.step(&samples).unwrap();
        assert_eq!((started.updates(), next.updates()), (2, 2));
        assert_close(&next, &started);
    }
}

#[test]
fn a_step_that_fails_in_its_second_minibatch_changes_nothing() {
    let Some(gpu) = gpu() else { return };
    let (cfg, samples) = (tiny_config(), stored_samples());
    let options = TrainerConfig { minibatches: 2, ..options() };
    let mut trainer = trainer(&cfg, &options, &gpu);
    trainer.step(&samples).unwrap();
    let (weights, state) = (published(&trainer), trainer.optimizer_state().unwrap());
    let mut broken = samples.clone();
    broken.last_mut().unwrap().advantage = f32::MAX;
    assert!(matches!(trainer.step(&broken), Err(TrainError::NonFinite { .. })));
    assert_eq!(published(&trainer), weights);
    assert_eq!(trainer.optimizer_state().unwrap(), state);
    trainer.step(&samples).unwrap();
    assert_ne!(published(&trainer), weights);
}

/// Its own device, as others use the tests' one.
#[test]
fn after_the_loss_of_its_gpu_a_trainer_goes_on_from_its_last_weights() {
    if gpu().is_none() {
        return;
    }
    let gpu = DeviceChoice::Vulkan(0).open().unwrap();
    let (cfg, samples) = (tiny_config(), stored_samples());
    let mut trainer = trainer(&cfg, &options(), &gpu);
    trainer.step(&samples).unwrap();
    let weights = trainer.weights().unwrap();
    gpu.lose_gpu();
    trainer.step(&samples).unwrap();
    // The host had no moments yet.
    let mut fresh = Trainer::new(cfg, &weights, options(), Device::Cpu).unwrap();
    fresh.step(&samples).unwrap();
    assert_eq!(published(&trainer), published(&fresh));
    assert_eq!(trainer.optimizer_state().unwrap(), fresh.optimizer_state().unwrap());
}

struct Logprobs(Vec<u32>, Vec<f32>, mpsc::Sender<(Vec<u32>, Vec<f32>)>);

impl TokenSink for Logprobs {
    fn token(&mut self, t: SampledToken) -> bool {
        self.0.push(t.id);
        self.1.push(t.logprob);
        true
    }

    fn finish(self: Box<Self>, _: Result<FinishReason, EngineError>) {
        self.2.send((self.0, self.1)).unwrap();
    }
}

/// Whether an engine answers by exactly these weights.
fn serves(engine: &InferenceEngine, weights: &Weights, device: &ComputeDevice) -> bool {
    let (done, answer) = mpsc::channel();
    let sampling = SamplingParams { max_tokens: 5, ..SamplingParams::default() };
    let request = GenerateRequest { prompt: vec![3, 1, 4], sampling, constraint: None };
    engine.generate(request, Box::new(Logprobs(vec![3, 1, 4], Vec::new(), done))).unwrap();
    let (ids, sampled) = answer.recv().unwrap();
    logprobs_on(engine.config(), weights, device, &ids).unwrap()[3..] == sampled
}

/// The model that the GPU has with these weights.
fn known_model(cfg: &LlamaConfig, weights: &Weights, device: &ComputeDevice) -> Arc<GpuModel<VulkanMemory>> {
    let hash = known::hash(cfg, weights, Holding::Exact).unwrap();
    known::find(&device.gpu().unwrap().vulkan, &hash).unwrap()
}

#[test]
fn sampler_and_trainer_share_one_copy_until_an_update_and_again_once_that_is_served() {
    let Some(gpu) = gpu() else { return };
    let (cfg, samples) = (tiny_config(), stored_samples());
    let first = varied_weights(&cfg, 71);
    let engine = InferenceEngine::spawn(cfg.clone(), first.clone(), 1, InferenceOptions::default(), &gpu).unwrap();
    let mut trainer = Trainer::new(cfg.clone(), &first, options(), &gpu).unwrap();
    let resident = trainer.board().unwrap();
    assert!(Arc::ptr_eq(&resident.optimizer.model, &known_model(&cfg, &first, &gpu)));
    trainer.resident = Some(resident);
    trainer.step(&samples).unwrap();
    assert!(serves(&engine, &first, &gpu));
    let second = trainer.weights().unwrap();
    engine.swap_weights(second.clone(), 2).unwrap();
    assert!(serves(&engine, &second, &gpu));
    let model = known_model(&cfg, &second, &gpu);
    assert!(Arc::ptr_eq(&trainer.resident.as_ref().unwrap().optimizer.model, &model));
    // The trainer, the engine and this test.
    assert_eq!(Arc::strong_count(&model), 3);
    drop(model);
    trainer.step(&samples).unwrap();
    assert!(serves(&engine, &second, &gpu) && !serves(&engine, &trainer.weights().unwrap(), &gpu));
}

#[test]
fn new_weights_take_the_memory_of_the_old_ones() {
    let Some(gpu) = gpu() else { return };
    let cfg = tiny_config();
    let [first, second] = [72, 73].map(|seed| varied_weights(&cfg, seed));
    let engine = InferenceEngine::spawn(cfg.clone(), first.clone(), 1, InferenceOptions::default(), &gpu).unwrap();
    let old = Arc::as_ptr(&known_model(&cfg, &first, &gpu));
    engine.swap_weights(second.clone(), 2).unwrap();
    assert!(serves(&engine, &second, &gpu));
    assert_eq!(Arc::as_ptr(&known_model(&cfg, &second, &gpu)), old);
    // Someone who computes with them keeps them.
    let held = known_model(&cfg, &second, &gpu);
    engine.swap_weights(first.clone(), 3).unwrap();
    assert!(serves(&engine, &first, &gpu));
    assert!(Arc::ptr_eq(&known_model(&cfg, &second, &gpu), &held));
}

#[test]
fn adapters_are_trained_on_the_sampler_s_copy_of_the_weights() {
    let Some(gpu) = gpu() else { return };
    let (cfg, samples) = (tiny_config(), stored_samples());
    let base = varied_weights(&cfg, 74);
    let engine = InferenceEngine::spawn(cfg.clone(), base.clone(), 1, InferenceOptions::default(), &gpu).unwrap();
    let lora = Some(LoraSpec { rank: 2, alpha: 4.0, targets: LoraTarget::ALL.to_vec() });
    let mut trainer = Trainer::new(cfg.clone(), &base, TrainerConfig { lora, ..options() }, &gpu).unwrap();
    for version in 2..4 {
        let params = trainer.params(&trainer.values(&trainer.slots).unwrap()).unwrap();
        let model = trainer.plan().model(&gpu.gpu().unwrap().vulkan, &params, 0, 1).unwrap();
        assert!(Arc::ptr_eq(&model, &known_model(&cfg, &base, &gpu)));
        drop(model);
        trainer.step(&samples).unwrap();
        let weights = trainer.weights().unwrap();
        engine.swap_weights(weights.clone(), version).unwrap();
        assert!(serves(&engine, &weights, &gpu));
    }
}
