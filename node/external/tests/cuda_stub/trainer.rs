//! The trainer's estimates against the peaks of PyTorch's allocator.

use super::*;
use starling_compute::train::driver::TrainableModel;
use starling_compute::{Sample, TrainerConfig, TrainerOptions};
use starling_external::{Devices, ModelDir, Placement, Sharing, TorchStart, TorchTrainer, usual_trainer};
use starling_protocol::algorithm::Preset;

fn sample(tokens: usize, token: u32) -> Sample {
    Sample {
        tokens: vec![token; tokens + 1],
        loss_mask: (0..=tokens).map(|t| t > 0).collect(),
        behaviour_logprobs: vec![-1.0; tokens + 1],
        ..Sample::default()
    }
}

fn start(model: &str, gb: u64, capability: u32, spec: &TrainerSpec) -> (Card, Plan, TorchTrainer) {
    let card = Card::new(model, gb, capability);
    let plan = plan(model, card.weights_len_bytes, gb, Some(spec), true).unwrap();
    let options = TrainerOptions { threads: 1, nice: 0, micro_batch_tokens: 1 };
    let base =
        ModelDir::create(&card.python, &[("config.json".into(), card.config.clone())].into(), &card.weights).unwrap();
    let start = TorchStart {
        python: card.python.clone(),
        placement: Placement { devices: Devices::Gpus(vec![0]), dtype: WeightDtype::Bf16, threads: 2 },
        remote: None,
        // The plan sets 1 GiB aside for each engine's CUDA context, which takes nothing on the stub.
        memory_bytes: plan.trainer_limit_bytes.or(model.ends_with("-int4").then(|| gpu(gb).free_bytes - (2 << 30))),
        offload_bytes: plan.offload_bytes,
        former_adapters: None,
        config: TrainerConfig {
            algorithm: Preset::Supervised.spec(16),
            activation_bytes: None,
            gradient_checkpointing: true,
            // One model is enough to show that FlexAttention compiles, which takes minutes.
            share_prefixes: model == "qwen3-4b",
            ..options.with(spec)
        },
        base,
        adapters: None,
        optimizer_state: None,
        reference: None,
        stop: Arc::default(),
    };
    let trainer = TorchTrainer::start(start).unwrap();
    (card, plan, trainer)
}

/// Trains on samples of up to the trainer's limit, and returns the launches of a pass over 4,096 tokens.
fn estimates_hold(model: &str, gb: u64, capability: u32, spec: &TrainerSpec) -> u64 {
    let (card, plan, mut trainer) = start(model, gb, capability, spec);
    // The sampler keeps a CUDA context while it sleeps.
    let asleep = if plan.sharing == Sharing::InTurns { 1 << 30 } else { 0 };
    let (budget, context_len) =
        (trainer.limits().activation_bytes.unwrap() - asleep / 10 * 9, trainer.limits().context_len);
    let limit = (1..context_len).rfind(|tokens| trainer.pass_bytes(*tokens) <= budget).unwrap();
    eprintln!("{model} on {gb} GB: the trainer takes {limit} tokens; {plan}");
    let own = trainer.longest_sample();
    if own < context_len - 1 {
        assert!(trainer.step(&[sample(64, 5), sample(own, 6)]).unwrap().left_out.is_some());
    }
    let mut launches_of_short = 0;
    for length in [4096, limit] {
        // The second pass finds the gradients allocated, which are no part of the estimate.
        assert!(trainer.step(&[sample(length, 5), sample(length, 6)]).unwrap().left_out.is_none());
        let Some(Event::Trained { tokens, is_checkpointed: true, peak_bytes, launches, attention, .. }) =
            card.events().pop()
        else {
            panic!("expected a checkpointed pass")
        };
        let ratio = trainer.pass_bytes(tokens) as f64 / peak_bytes as f64;
        eprintln!(
            "  {tokens} tokens: {} MiB at the peak, estimated {ratio:.3} times that; {launches} launches",
            peak_bytes >> 20
        );
        assert!(tokens == length && (1.0..=1.2).contains(&ratio) && attention == "FLASH_ATTENTION", "{attention}");
        launches_of_short = if length == 4096 { launches } else { launches_of_short };
    }
    assert!((0.8..=1.0).contains(&(plan.longest_sample.min(context_len - 1) as f64 / limit as f64)), "{plan}");

    for _ in 0..2 {
        trainer.step(&[sample(64, 5)]).unwrap();
        trainer.offload().unwrap();
    }
    let Some(Event::Offloaded { downloaded_bytes, used_bytes }) = card.events().pop() else {
        panic!("it has offloaded")
    };
    eprintln!("  a later turn copies {} MiB to the host, and leaves {} MiB", downloaded_bytes >> 20, used_bytes >> 20);
    assert!(used_bytes < 256 << 20 && (spec.lora.is_none() || downloaded_bytes < card.weights_len_bytes / 10));
    launches_of_short
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_0_6b_in_full() {
    estimates_hold("qwen3-0.6b", 16, 89, &TrainerSpec { dtype: WeightDtype::Bf16, ..TrainerSpec::default() });
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_1_7b_with_lora() {
    estimates_hold("qwen3-1.7b", 12, 89, &usual_trainer());
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_4b_with_lora() {
    assert!(estimates_hold("qwen3-4b", 16, 89, &usual_trainer()) < 8000);
}

/// At compute capability 9.0, PyTorch would choose cuDNN's attention.
#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_8b_with_lora() {
    estimates_hold("qwen3-8b", 24, 90, &usual_trainer());
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_5_4b_with_lora() {
    assert!(estimates_hold("qwen3.5-4b", 24, 89, &usual_trainer()) < 12_000);
}

#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn qwen3_8b_in_4_bits_trains_on_12_and_on_16_gb() {
    for (gb, wanted) in [(12, 2048), (16, 8192)] {
        let (card, plan, mut trainer) = start("qwen3-8b-int4", gb, 89, &usual_trainer());
        let limit = trainer.longest_sample() - 1;
        eprintln!("{gb} GB: the trainer takes {limit} tokens; {plan}");
        for length in [wanted, limit] {
            assert!(trainer.step(&[sample(length, 5), sample(length, 6)]).unwrap().left_out.is_none());
            let Some(Event::Trained { peak_bytes, downloaded_bytes, launches, .. }) = card.events().pop() else {
                panic!("it has trained")
            };
            let (ratio, peak, offloaded) =
                (trainer.pass_bytes(length) as f64 / peak_bytes as f64, peak_bytes >> 20, downloaded_bytes >> 20);
            eprintln!(
                "  {length} tokens: {peak} MiB at the peak, estimated {ratio:.3} times that; {offloaded} MiB offloaded, {launches} launches"
            );
            assert!(ratio >= 1.0 && (length < limit || offloaded > 1000));
        }
        assert!(plan.longest_sample <= limit);
    }
}
