//! The whole loop on problems that it solves within seconds: supervised copying, and a bandit by GRPO.

use std::sync::mpsc;

use starling_checkpoint::{Architecture, LlamaConfig};
use starling_compute::{
    EngineError, FinishReason, GenerateRequest, Sample, SampledToken, SamplingParams, TokenSink, TrainError,
    TrainerConfig,
};
use starling_engine::{Device, InferenceEngine, InferenceOptions, Trainer, Weights};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use crate::common::{device, published_file};

fn config(layers: usize) -> LlamaConfig {
    LlamaConfig {
        architecture: Architecture::Llama,
        vocab_size: 40,
        hidden_size: 64,
        intermediate_size: 128,
        num_hidden_layers: layers,
        num_attention_heads: 4,
        num_key_value_heads: 2,
        head_dim: 16,
        rms_norm_eps: 1e-5,
        rope_theta: 10_000.0,
        rope_scaling: None,
        max_position_embeddings: 64,
        tie_word_embeddings: true,
        bos_token_id: None,
        eos_token_ids: vec![],
    }
}

fn trainer(cfg: &LlamaConfig, learning_rate: f64, minibatches: usize) -> Trainer {
    let weights = Weights::random(cfg, &Device::Cpu, 1).unwrap();
    let tc = TrainerConfig { learning_rate, minibatches, ..TrainerConfig::default() };
    Trainer::new(cfg.clone(), &weights, tc, device()).unwrap()
}

/// Copying eight symbols behind a separator: chance is ln 32 = 3.47 nats.
fn copy_batch(seed: u32) -> Vec<Sample> {
    let mut state = seed.wrapping_mul(747_796_405).wrapping_add(1);
    let mut next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 16) % 32
    };
    (0..64)
        .map(|_| {
            let symbols: Vec<u32> = (0..8).map(|_| next()).collect();
            let tokens: Vec<u32> = symbols.iter().copied().chain([39]).chain(symbols.iter().copied()).collect();
            let loss_mask = (0..tokens.len()).map(|t| t > 8).collect();
            Sample { behaviour_logprobs: vec![0.0; tokens.len()], tokens, loss_mask, ..Sample::default() }
        })
        .collect()
}

#[test]
fn supervised_steps_learn_to_copy() {
    let mut trainer = trainer(&config(2), 3e-3, 1);
    let mut loss = f64::INFINITY;
    for step in 0..600 {
        loss = trainer.supervised_step(&copy_batch(step)).unwrap().loss;
        if loss < 0.1 {
            break;
        }
    }
    assert!(loss < 0.1, "loss stays at {loss}");
}

struct Collect {
    tokens: Vec<SampledToken>,
    done: mpsc::Sender<(usize, Vec<SampledToken>)>,
    index: usize,
}

impl TokenSink for Collect {
    fn token(&mut self, t: SampledToken) -> bool {
        self.tokens.push(t);
        true
    }

    fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>) {
        r.unwrap();
        self.done.send((self.index, self.tokens)).unwrap();
    }
}

/// Answers of two tokens to one of four prompts.
fn rollouts(engine: &InferenceEngine, round: u64) -> Vec<(Vec<u32>, Vec<SampledToken>)> {
    let (done, results) = mpsc::channel();
    let prompt = |i: usize| vec![39, u32::try_from(i % 4).unwrap()];
    for index in 0..64 {
        let sampling = SamplingParams { max_tokens: 2, seed: round * 64 + index as u64, ..SamplingParams::default() };
        let sink = Collect { tokens: Vec::new(), done: done.clone(), index };
        engine.generate(GenerateRequest { prompt: prompt(index), sampling, constraint: None }, Box::new(sink)).unwrap();
    }
    let mut out: Vec<_> = (0..64).map(|_| results.recv().unwrap()).collect();
    out.sort_by_key(|(i, _)| *i);
    out.into_iter().map(|(i, t)| (prompt(i), t)).collect()
}

/// Prompt p pays a token in [8 p, 8 p + 8): chance is 8 / 40.
fn reward(prompt: &[u32], tokens: &[SampledToken]) -> f32 {
    let paid = tokens.iter().filter(|t| t.id / 8 == prompt[1]).count();
    f32::from(u8::try_from(paid).unwrap()) / 2.0
}

#[test]
fn grpo_steps_raise_the_reward_of_a_bandit_and_start_on_policy() {
    let cfg = config(1);
    let mut trainer = trainer(&cfg, 2e-3, 1);
    let engine =
        InferenceEngine::spawn(cfg, trainer.weights().unwrap(), 0, InferenceOptions::default(), device()).unwrap();
    let mut means = Vec::new();
    for round in 0..80u64 {
        let rollouts = rollouts(&engine, round);
        let rewards: Vec<f32> = rollouts.iter().map(|(p, t)| reward(p, t)).collect();
        means.push(rewards.iter().sum::<f32>() / 64.0);
        let batch: Vec<Sample> = rollouts
            .iter()
            .zip(&rewards)
            .enumerate()
            .map(|(i, ((prompt, answer), r))| {
                let group: f32 = rewards.iter().skip(i % 4).step_by(4).sum::<f32>() / 16.0;
                let tokens = prompt.iter().copied().chain(answer.iter().map(|t| t.id)).collect();
                let logprobs = answer.iter().map(|t| t.logprob);
                Sample {
                    tokens,
                    loss_mask: vec![false, false, true, true],
                    behaviour_logprobs: [0.0, 0.0].into_iter().chain(logprobs).collect(),
                    advantage: r - group,
                    ..Sample::default()
                }
            })
            .collect();
        let report = trainer.step(&batch).unwrap();
        // Sampler and trainer run the same kernels on the same weights: every ratio is exactly 1.
        assert!(report.mismatch_kl.abs() < 1e-12, "mismatch {} in round {round}", report.mismatch_kl);
        assert!(report.clip_fraction.abs() < 1e-12);
        engine.swap_weights(trainer.weights().unwrap(), round + 1).unwrap();
    }
    let (first, last) = (means[0], means[means.len() - 1]);
    assert!(first < 0.4 && last > 0.9, "reward went from {first} to {last}: {means:?}");
}

#[test]
fn training_is_reproducible_and_resumes_bit_for_bit() {
    let cfg = config(2);
    let mut a = trainer(&cfg, 1e-3, 2);
    let mut b = trainer(&cfg, 1e-3, 2);
    for step in 0..2 {
        a.supervised_step(&copy_batch(step)).unwrap();
        b.supervised_step(&copy_batch(step)).unwrap();
    }
    let snapshot = a.weights().unwrap();
    let bytes = snapshot.to_safetensors().unwrap();
    assert_eq!(bytes, b.weights().unwrap().to_safetensors().unwrap());
    let state = a.optimizer_state().unwrap();
    assert_eq!(state, b.optimizer_state().unwrap());
    a.supervised_step(&copy_batch(9)).unwrap();
    assert_eq!(snapshot.to_safetensors().unwrap(), bytes, "a snapshot must not change");
    let tc = TrainerConfig { learning_rate: 1e-3, minibatches: 2, threads: 1, ..TrainerConfig::default() };
    let mut resumed = Trainer::new(cfg, &snapshot, tc, device()).unwrap();
    resumed.load_optimizer_state(&state).unwrap();
    resumed.supervised_step(&copy_batch(9)).unwrap();
    assert_eq!(resumed.weights().unwrap().to_safetensors().unwrap(), a.weights().unwrap().to_safetensors().unwrap());
    assert_eq!(resumed.optimizer_state().unwrap(), a.optimizer_state().unwrap());
}

/// Published weights in bf16 have half the bytes, and both sampling and training compute with them; updates too small
/// for bf16 add up.
#[test]
fn weights_in_bf16_are_sampled_from_and_trained_without_a_mismatch() {
    let cfg = config(2);
    let start = Weights::random(&cfg, &Device::Cpu, 1).unwrap();
    let tc = TrainerConfig { learning_rate: 1e-5, dtype: WeightDtype::Bf16, ..TrainerConfig::default() };
    let new = |weights: &Weights| Trainer::new(cfg.clone(), weights, tc.clone(), device()).unwrap();
    let read = |bytes: &[u8]| Weights::from_safetensors(&cfg, bytes, &Device::Cpu).unwrap();
    let mut trainer = new(&start);
    let first = published_file(&trainer);
    assert!(first.len() * 2 < start.to_safetensors().unwrap().len() + 20_000);
    for step in 0..4 {
        let weights = read(&published_file(&trainer));
        let options = InferenceOptions { dtype: WeightDtype::Bf16, ..InferenceOptions::default() };
        let engine = InferenceEngine::spawn(cfg.clone(), weights, 0, options, device()).unwrap();
        assert!(engine.suits(WeightDtype::Bf16));
        assert_eq!(engine.suits(WeightDtype::F32), !engine.numeric_class().ends_with("bf16"));
        let sample = |(i, (prompt, answer)): (usize, (Vec<u32>, Vec<SampledToken>))| Sample {
            tokens: prompt.into_iter().chain(answer.iter().map(|t| t.id)).collect(),
            loss_mask: vec![false, false, true, true],
            behaviour_logprobs: [0.0, 0.0].into_iter().chain(answer.iter().map(|t| t.logprob)).collect(),
            advantage: if i % 2 == 0 { 1.0 } else { -1.0 },
            ..Sample::default()
        };
        let batch: Vec<Sample> = rollouts(&engine, step).into_iter().enumerate().map(sample).collect();
        let report = trainer.step(&batch).unwrap();
        assert!(report.mismatch_kl.abs() < 1e-12, "step {step}: {}", report.mismatch_kl);
    }
    // Another node continues from the published weights and the state with the same trained weights, to the bit.
    let (published, state) = (published_file(&trainer), trainer.optimizer_state().unwrap());
    let mut resumed = new(&read(&published));
    resumed.load_optimizer_state(&state).unwrap();
    assert_eq!(resumed.optimizer_state().unwrap(), state);
    for t in [&mut trainer, &mut resumed] {
        t.supervised_step(&copy_batch(9)).unwrap();
    }
    assert_eq!(published_file(&resumed), published_file(&trainer));
    // If the state belongs to other weights, the weights count.
    let mut other = new(&start);
    other.load_optimizer_state(&state).unwrap();
    assert_eq!(published_file(&other), first);
}

#[test]
fn updates_too_small_for_bf16_are_not_lost() {
    let cfg = config(1);
    let start = Weights::random(&cfg, &Device::Cpu, 1).unwrap();
    let loss_after = |dtype| {
        let tc = TrainerConfig { learning_rate: 3e-5, dtype, ..TrainerConfig::default() };
        let mut trainer = Trainer::new(cfg.clone(), &start, tc, device()).unwrap();
        (0..60).map(|step| trainer.supervised_step(&copy_batch(step)).unwrap().loss).last().unwrap()
    };
    let (exact, rounded) = (loss_after(WeightDtype::F32), loss_after(WeightDtype::Bf16));
    assert!(exact < 3.65 && (exact - rounded).abs() < 0.01, "{exact} and {rounded}");
}

/// Copies of the optimizer's state follow their steps, so the next leader may have moments of as many steps ago as
/// `BEHIND_MAX` of `node/core/src/leader/optimizer_state.rs` and one. The curve then differs by less than those of
/// different seeds do.
#[test]
fn the_next_leader_learns_as_well_with_moments_of_33_steps_ago() {
    const BEHIND: u32 = 33;
    let cfg = config(1);
    let adapters = LoraSpec { rank: 8, alpha: 16.0, targets: LoraTarget::ALL.to_vec() };
    for lora in [None, Some(adapters)] {
        let new = |weights: &Weights| {
            let (adapter_dtype, lora) = (WeightDtype::Bf16, lora.clone());
            let tc = TrainerConfig { learning_rate: 3e-3, lora, adapter_dtype, ..TrainerConfig::default() };
            Trainer::new(cfg.clone(), weights, tc, device()).unwrap()
        };
        let (mut whole, mut changed) = (Vec::new(), Vec::new());
        for seed in 1..=3 {
            let base = Weights::random(&cfg, &Device::Cpu, seed.into()).unwrap();
            let (mut former, mut state) = (new(&base), Vec::new());
            for step in 0..120 {
                if step == 120 - BEHIND {
                    state = former.optimizer_state().unwrap();
                }
                former.supervised_step(&copy_batch(seed * 1000 + step)).unwrap();
            }
            let adapters = former.published_adapters().unwrap();
            // Adapters lie on the first weights.
            let mut next = new(&if adapters.is_some() { base } else { former.weights().unwrap() });
            next.load_optimizer_state(&state).unwrap();
            adapters.iter().for_each(|adapters| next.load_adapters(adapters).unwrap());
            let go_on = |mut trainer: Trainer| {
                let batches = (120..180).map(|step| copy_batch(seed * 1000 + step));
                let losses: Vec<f64> = batches.map(|batch| trainer.supervised_step(&batch).unwrap().loss).collect();
                losses[50..].iter().sum::<f64>() / 10.0
            };
            whole.push(go_on(former));
            changed.push(go_on(next));
        }
        let spread = whole.iter().copied().fold(f64::MIN, f64::max) - whole.iter().copied().fold(f64::MAX, f64::min);
        let worst = whole.iter().zip(&changed).map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
        assert!(worst < spread, "{whole:?} undisturbed, {changed:?} after a change of leader");
    }
}

/// Half the bytes of a step, and the same learning: what rounding takes away adds up in the optimizer's state.
#[test]
fn adapters_in_bf16_learn_as_well_as_exact_ones() {
    let cfg = config(1);
    let start = Weights::random(&cfg, &Device::Cpu, 1).unwrap();
    let loss_after = |adapter_dtype| {
        let lora = Some(LoraSpec { rank: 8, alpha: 16.0, targets: LoraTarget::ALL.to_vec() });
        let tc = TrainerConfig { learning_rate: 1e-3, lora, adapter_dtype, ..TrainerConfig::default() };
        let mut trainer = Trainer::new(cfg.clone(), &start, tc, device()).unwrap();
        let losses: Vec<f64> = (0..80).map(|step| trainer.supervised_step(&copy_batch(step)).unwrap().loss).collect();
        (losses[0], losses[79])
    };
    let ((first, exact), (_, rounded)) = (loss_after(WeightDtype::F32), loss_after(WeightDtype::Bf16));
    assert!(exact < first - 0.1 && (exact - rounded).abs() < 0.01, "{first}, then {exact} and {rounded}");
}

#[test]
fn broken_input_changes_nothing() {
    let cfg = config(1);
    let mut t = trainer(&cfg, 1e-3, 2);
    let before = (t.weights().unwrap().to_safetensors().unwrap(), t.optimizer_state().unwrap());
    let good = copy_batch(1);
    let with = |change: &dyn Fn(&mut Sample)| {
        let mut batch = good.clone();
        change(&mut batch[63]);
        batch
    };
    let broken: [&dyn Fn(&mut Sample); 8] = [
        &|s| s.advantage = f32::NAN,
        &|s| s.behaviour_logprobs[12] = f32::NEG_INFINITY,
        &|s| s.tokens[3] = 40,
        &|s| s.loss_mask[0] = true,
        &|s| s.tokens.clear(),
        &|s| s.loss_mask.truncate(3),
        &|s| s.behaviour_logprobs.truncate(3),
        &|s| s.tokens = vec![1; 65],
    ];
    for change in broken {
        assert!(t.step(&with(change)).is_err());
    }
    assert!(t.step(&[]).is_err());
    // A loss that overflows fails in the second minibatch, after the first was computed.
    let overflow = |s: &mut Sample| (s.advantage, s.behaviour_logprobs[12]) = (f32::MAX, -20.0);
    assert!(matches!(t.step(&with(&overflow)), Err(TrainError::NonFinite { .. })));
    assert!(t.load_optimizer_state(b"nonsense").is_err());
    // Names are in order, so the last value is one of the second moments.
    let mut negative = before.1.clone();
    let end = negative.len() - 4;
    negative[end..].copy_from_slice(&(-1f32).to_le_bytes());
    let err = t.load_optimizer_state(&negative).unwrap_err().to_string();
    assert!(err.contains("none below 0") && err.contains("-1"), "{err}");
    assert_eq!(before, (t.weights().unwrap().to_safetensors().unwrap(), t.optimizer_state().unwrap()));
}
