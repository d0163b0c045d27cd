//! The loss at sampling temperatures, on every device: against TRL's `GRPOTrainer` and numpy in float64
//! (`tests/goldens/make_temperature_goldens.py`), and against the sampler. Tolerances as in `algorithms.rs`.

use std::sync::mpsc;

use serde_json::Value;
use starling_checkpoint::LlamaConfig;
use starling_compute::{
    EngineError, FinishReason, GenerateRequest, Sample, SampledToken, SamplingParams, StepReport, TokenSink,
    TrainError, TrainerConfig,
};
use starling_engine::{ComputeDevice, DeviceChoice, DeviceError, InferenceEngine, InferenceOptions, Trainer};
use starling_protocol::lora::LoraSpec;

use crate::lora::{close, entries, golden_state, samples, weights};

const GOLDENS: &str = include_str!("../../../tests/goldens/temperature.json");

fn goldens() -> (Value, LlamaConfig) {
    let root: Value = serde_json::from_str(GOLDENS).unwrap();
    let cfg = LlamaConfig::from_json(root["config"].to_string().as_bytes()).unwrap();
    (root, cfg)
}

/// The CPU or a CUDA device, and the first Vulkan device, which is a software one in CI.
fn devices() -> Vec<(&'static str, ComputeDevice)> {
    let mut all = vec![("the default device", crate::common::device().into())];
    match DeviceChoice::Vulkan(0).open() {
        Err(DeviceError::Absent { .. }) => starling_fixtures::skip("no Vulkan device: scripts/vulkan.sh brings one"),
        opened => all.push(("Vulkan", opened.unwrap())),
    }
    all
}

/// The report and the optimizer's state after one step on the samples of `case`.
fn step(root: &Value, cfg: &LlamaConfig, case: &Value, device: &ComputeDevice) -> (StepReport, Vec<u8>) {
    let lora: Option<LoraSpec> = serde_json::from_value(case["lora"].clone()).unwrap();
    let algorithm = serde_json::from_value(root["spec"].clone()).unwrap();
    let tc = TrainerConfig { algorithm, lora: lora.clone(), max_grad_norm: 0.0, ..TrainerConfig::default() };
    let mut trainer = Trainer::new(cfg.clone(), &weights(cfg, 0.0), tc, device).unwrap();
    trainer.set_reference(&weights(cfg, 0.05)).unwrap();
    if let Some(spec) = &lora {
        let names: Vec<&String> = case["references"]["numpy"]["tensors"].as_object().unwrap().keys().collect();
        trainer.load_optimizer_state(&golden_state(&trainer.optimizer_state().unwrap(), &names, spec)).unwrap();
    }
    (trainer.step(&samples(case)).unwrap(), trainer.optimizer_state().unwrap())
}

fn compare(what: &str, report: &StepReport, state: &[u8], reference: &Value) {
    for (name, want) in reference["figures"].as_object().unwrap() {
        let got = match name.as_str() {
            "loss" => report.loss,
            "entropy" => report.entropy,
            "reference_kl" => report.reference_kl,
            "mismatch_kl" => report.mismatch_kl,
            "clip_fraction" => report.clip_fraction,
            "grad_norm" => report.grad_norm,
            other => panic!("{what}: no figure is called {other}"),
        };
        let want = want.as_f64().unwrap();
        close(&format!("{what}: {name}"), got, want, 2e-5 * want.abs().max(0.1));
    }
    let state = entries(state);
    for (tensor, want) in reference["tensors"].as_object().unwrap() {
        // After one step the first moment is (1 - beta1) · gradient.
        let gradient = || state[&format!("m.{tensor}")].1.iter().map(|m| f64::from(*m) / 0.1);
        let norm = gradient().map(|g| g * g).sum::<f64>().sqrt();
        for (i, wave) in [f64::sin, f64::cos].into_iter().enumerate() {
            let got = (1u32..).zip(gradient()).map(|(at, g)| g * wave(f64::from(at))).sum();
            let tolerance = 2e-4 * norm.max(0.02 * report.grad_norm);
            close(&format!("{what}: {tensor}, direction {i}"), got, want[i].as_f64().unwrap(), tolerance);
        }
    }
}

#[test]
fn loss_gradient_entropy_and_kl_at_each_temperature_are_those_of_trl_and_numpy() {
    let ((root, cfg), devices) = (goldens(), devices());
    for (name, case) in root["cases"].as_object().unwrap() {
        let mut states = Vec::new();
        for (device_name, device) in &devices {
            let (report, state) = step(&root, &cfg, case, device);
            assert_eq!(report.tokens_shared > 0, device.tensors().is_cpu(), "the prompt is computed once");
            for (source, reference) in case["references"].as_object().unwrap() {
                compare(&format!("{name} on {device_name} against {source}"), &report, &state, reference);
            }
            assert!(!states.contains(&state), "{name}: {device_name} has the bits of the CPU, so it fell back to that");
            states.push(state);
        }
    }
}

struct Collect(mpsc::Sender<SampledToken>);

impl TokenSink for Collect {
    fn token(&mut self, t: SampledToken) -> bool {
        self.0.send(t).is_ok()
    }

    fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
        r.unwrap();
    }
}

#[test]
fn sampler_and_trainer_agree_at_each_temperature_and_the_logprobs_of_the_api_stay_at_1() {
    let (_, cfg) = goldens();
    let start = weights(&cfg, 0.0);
    for (device_name, device) in devices() {
        let engine =
            InferenceEngine::spawn(cfg.clone(), start.clone(), 0, InferenceOptions::default(), &device).unwrap();
        // A GPU draws by itself where nothing is truncated.
        for (temperature, top_p) in [(0.6, 1.0), (1.3, 1.0), (0.6, 0.8)] {
            let sampling = SamplingParams { temperature, top_p, max_tokens: 12, ..SamplingParams::default() };
            let (sink, drawn) = mpsc::channel();
            engine
                .generate(GenerateRequest { prompt: vec![3], sampling, constraint: None }, Box::new(Collect(sink)))
                .unwrap();
            let drawn: Vec<SampledToken> = drawn.iter().collect();
            let mismatch = |logprob: fn(&SampledToken) -> f32, temperature| {
                let sample = Sample {
                    tokens: std::iter::once(3).chain(drawn.iter().map(|t| t.id)).collect(),
                    loss_mask: (0..=12).map(|t| t > 0).collect(),
                    behaviour_logprobs: std::iter::once(0.0).chain(drawn.iter().map(logprob)).collect(),
                    temperatures: vec![temperature; 13],
                    ..Sample::default()
                };
                let mut trainer = Trainer::new(cfg.clone(), &start, TrainerConfig::default(), &device).unwrap();
                trainer.step(&[sample]).unwrap().mismatch_kl
            };
            let what = format!("temperature {temperature} and top_p {top_p} on {device_name}");
            close(&what, mismatch(|t| t.sampling_logprob, temperature), 0.0, 1e-12);
            close(&what, mismatch(|t| t.logprob, 1.0), 0.0, 1e-12);
            assert!(mismatch(|t| t.logprob, temperature) > 1e-4, "{what}");
        }
    }
}

#[test]
fn temperatures_that_no_logits_can_be_divided_by_are_refused() {
    let (root, cfg) = goldens();
    let mut trainer =
        Trainer::new(cfg.clone(), &weights(&cfg, 0.0), TrainerConfig::default(), crate::common::device()).unwrap();
    let sample = samples(&root["cases"]["temperature 0.6"]).remove(0);
    let len = sample.tokens.len();
    for temperatures in [vec![0.0; len], vec![-1.0; len], vec![f32::NAN; len], vec![1.0]] {
        let refused = trainer.step(&[Sample { temperatures, ..sample.clone() }]);
        assert!(matches!(refused, Err(TrainError::Sample { field: "temperatures", .. })), "{refused:?}");
    }
}
