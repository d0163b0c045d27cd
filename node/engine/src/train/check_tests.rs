//! Volunteers' tokens, from an engine's draws to the trainer's gradient, on every device.

use std::sync::mpsc;

use starling_checkpoint::examples::tiny_config;
use starling_compute::{
    CheckedTokens, EngineError, FinishReason, GenerateRequest, SampledToken, SamplingParams, TokenSink,
};
use starling_protocol::NodeId;
use starling_protocol::algorithm::Preset;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::volunteers::TokenCheck;

use super::*;
use crate::testing::{devices, varied_weights};
use crate::{InferenceEngine, InferenceOptions};

const PROMPT: [u32; 3] = [1, 5, 2];
const LEN: usize = 23;
const TEMPERATURE: f32 = 0.8;

pub(super) struct Collect(pub(super) mpsc::Sender<SampledToken>);

impl TokenSink for Collect {
    fn token(&mut self, token: SampledToken) -> bool {
        self.0.send(token).is_ok()
    }
    fn finish(self: Box<Self>, result: Result<FinishReason, EngineError>) {
        result.unwrap();
    }
}

/// Four completions of an invited server.
pub(super) fn sampled(weights: &Weights, device: &ComputeDevice, staleness: u32) -> Vec<Sample> {
    let engine =
        InferenceEngine::spawn(tiny_config(), weights.clone(), 0, InferenceOptions::default(), device).unwrap();
    let sample = |(seed, advantage)| {
        let (sink, drawn) = mpsc::channel();
        let sampling = SamplingParams { seed, temperature: TEMPERATURE, max_tokens: 20, ..SamplingParams::default() };
        engine
            .generate(GenerateRequest { prompt: PROMPT.into(), sampling, constraint: None }, Box::new(Collect(sink)))
            .unwrap();
        let (tokens, behaviour_logprobs) =
            PROMPT.map(|id| (id, 0.0)).into_iter().chain(drawn.iter().map(|t| (t.id, t.sampling_logprob))).unzip();
        Sample {
            tokens,
            behaviour_logprobs,
            loss_mask: (0..LEN).map(|t| t >= PROMPT.len()).collect(),
            temperatures: vec![TEMPERATURE; LEN],
            staleness: vec![staleness; LEN],
            advantage,
            ..Sample::default()
        }
    };
    (0..).zip([1.0, -1.0, 0.5, -0.5]).map(sample).collect()
}

/// The same from a volunteer whose log-probabilities are false, and who drew sample `liar` with another seed.
pub(super) fn claimed(batch: &[Sample], liar: Option<u64>) -> Vec<Sample> {
    let claim = |(seed, sample): (u64, &Sample)| {
        let (server, seed) = (NodeId([7; 32]), if liar == Some(seed) { 99 } else { seed });
        let checked = vec![CheckedTokens { tokens: PROMPT.len()..LEN, server, seed, position: 0, is_vouched: false }];
        Sample { checked, behaviour_logprobs: vec![-0.01; LEN], ..sample.clone() }
    };
    (0..).zip(batch).map(claim).collect()
}

pub(super) fn trainer(options: &TrainerConfig, device: &ComputeDevice) -> Trainer {
    Trainer::new(tiny_config(), &varied_weights(&tiny_config(), 3), options.clone(), device).unwrap()
}

fn refused(report: &StepReport) -> Vec<bool> {
    report.checks.iter().map(|check| check.is_refused).collect()
}

fn largest_margin<'a>(checks: impl Iterator<Item = &'a TokenCheck>) -> f32 {
    checks.flat_map(|check| &check.margins).copied().fold(0.0, f32::max)
}

#[test]
fn honest_tokens_train_as_an_invited_servers_do_in_every_algorithm() {
    for device in devices() {
        let batch = sampled(&varied_weights(&tiny_config(), 3), &device, 0);
        let presets = if device.is_cpu() { &Preset::ALL[..] } else { &[Preset::Dapo] };
        for (preset, minibatches) in presets.iter().flat_map(|preset| [(preset, 1), (preset, 2)]) {
            let options = TrainerConfig { algorithm: preset.spec(20), minibatches, ..TrainerConfig::default() };
            let [invited, checked] = [batch.clone(), claimed(&batch, None)].map(|batch| {
                let mut trainer = trainer(&options, &device);
                trainer.set_reference(&varied_weights(&tiny_config(), 4)).unwrap();
                trainer.step(&batch).unwrap()
            });
            assert!(invited.checks.is_empty() && refused(&checked) == [false; 4]);
            assert!(
                checked.checks.iter().all(|check| check.margins.len() == 20 && check.margins.iter().all(|m| *m < 1e-3))
            );
            assert!((checked.grad_norm / invited.grad_norm - 1.0).abs() < 1e-3, "{preset:?}: {checked:?} {invited:?}");
            assert_eq!((checked.trained_tokens, checked.tokens_shared), (80, invited.tokens_shared));
        }
    }
}

#[test]
fn each_completion_of_a_timeline_is_a_finding_of_its_own() {
    let cpu = Device::Cpu.into();
    let mut batch = claimed(&sampled(&varied_weights(&tiny_config(), 3), &cpu, 0)[..1], None);
    let whole = batch[0].checked.remove(0);
    let second = CheckedTokens { tokens: 10..LEN, position: 7, ..whole.clone() };
    batch[0].checked = vec![CheckedTokens { tokens: PROMPT.len()..10, ..whole }, second];
    let report = trainer(&TrainerConfig::default(), &cpu).step(&batch).unwrap();
    assert_eq!(report.checks.iter().map(|check| check.margins.len()).collect::<Vec<_>>(), [7, 13]);
    assert_eq!(refused(&report), [false; 2]);
}

#[test]
fn a_false_timeline_gives_no_gradient() {
    for device in devices() {
        let batch = sampled(&varied_weights(&tiny_config(), 3), &device, 0);
        let step = |batch: &[Sample]| trainer(&TrainerConfig::default(), &device).step(batch).unwrap();
        let (checked, others) = (step(&claimed(&batch, Some(3))), step(&batch[..3]));
        assert_eq!((refused(&checked), checked.trained_tokens), (vec![false, false, false, true], 60));
        // The refused tokens stay in the denominator.
        assert!((checked.grad_norm / others.grad_norm - 0.75).abs() < 1e-3, "{checked:?} {others:?}");
        let alone = step(&claimed(&batch, Some(0))[..1]);
        assert!(!alone.changed && alone.trained_tokens == 0 && alone.loss == 0.0 && refused(&alone) == [true]);
    }
}

#[test]
fn stale_tokens_are_checked_against_the_version_that_drew_them() {
    // Adapters start at zero, and need a large scale to move the policy in one step.
    let lora = LoraSpec { rank: 4, alpha: 256.0, targets: LoraTarget::ALL.to_vec() };
    let cases = [(None, WeightDtype::F32), (None, WeightDtype::Bf16), (Some(lora), WeightDtype::F32)];
    for (device, (lora, dtype)) in devices().iter().flat_map(|device| cases.clone().map(|case| (device, case))) {
        let options = TrainerConfig { lora, dtype, learning_rate: 0.1, former_versions: 2, ..TrainerConfig::default() };
        let [mut keeping, mut new] =
            [2, 0].map(|former_versions| trainer(&TrainerConfig { former_versions, ..options.clone() }, device));
        let stale = sampled(&keeping.weights().unwrap(), device, 2);
        for trainer in [&mut keeping, &mut new] {
            trainer.supervised_step(&stale[..1]).unwrap();
            trainer.keep_weights().unwrap();
        }
        let report = keeping.step(&claimed(&stale, Some(1))).unwrap();
        assert_eq!((refused(&report), report.trained_tokens), (vec![false, true, false, false], 60));
        assert!(report.checks.iter().all(|check| check.is_conclusive) && report.mismatch_kl > 1e-5, "{report:?}");
        assert!(largest_margin(report.checks.iter().filter(|check| !check.is_refused)) < 0.03, "{report:?}");
        // Without those weights the step shows in the margins, and is not held against anybody.
        let report = new.step(&claimed(&stale, None)).unwrap();
        let is_excused = !report.checks.iter().any(|check| check.is_conclusive);
        assert!(largest_margin(report.checks.iter()) > 0.3 && is_excused, "{options:?}: {report:?}");
    }
}

#[test]
fn a_failed_step_leaves_no_version_under_a_wrong_age() {
    let (options, cpu) = (TrainerConfig { former_versions: 1, ..TrainerConfig::default() }, Device::Cpu.into());
    let mut trainer = trainer(&options, &cpu);
    let stale = claimed(&sampled(&trainer.weights().unwrap(), &cpu, 1), None);
    trainer.step(&stale).unwrap();
    trainer.stop_when(Arc::new(true.into()));
    assert!(matches!(trainer.step(&sampled(&trainer.weights().unwrap(), &cpu, 0)), Err(TrainError::Stopped)));
    trainer.stop_when(Arc::default());
    assert!(!trainer.step(&stale).unwrap().checks.iter().any(|check| check.is_conclusive));
}

#[test]
fn samples_that_are_only_checked_show_a_liar_and_leave_the_gradient_as_it_is() {
    let cpu = Device::Cpu.into();
    let new_trainer = || trainer(&TrainerConfig::default(), &cpu);
    let invited = sampled(&new_trainer().weights().unwrap(), &cpu, 0);
    let check_only: Vec<_> =
        claimed(&invited, Some(1)).into_iter().map(|sample| Sample { is_check_only: true, ..sample }).collect();
    let expected = new_trainer().step(&invited).unwrap();
    let got = new_trainer().step(&[invited, check_only.clone()].concat()).unwrap();
    assert_eq!((got.grad_norm, got.trained_tokens), (expected.grad_norm, expected.trained_tokens));
    let without_gradient = new_trainer().step(&check_only).unwrap();
    assert!(!without_gradient.changed);
    for report in [got, without_gradient] {
        assert_eq!(refused(&report), [false, true, false, false]);
        assert!(report.checks.iter().all(|check| check.is_check_only));
    }
}
