//! Steps within [`TrainerConfig::activation_bytes`].

use candle_core::Device;
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::examples::tiny_config;
use starling_compute::train::batch::terms;
use starling_compute::{Sample, StepReport, TrainerConfig};
use starling_protocol::algorithm::Preset;

use super::{Trainer, batch};
use crate::memory::Pass;
use crate::testing::published;
use crate::weights::Weights;

fn trainer(options: TrainerConfig) -> Trainer {
    let cfg = LlamaConfig { max_position_embeddings: 4096, ..tiny_config() };
    let weights = Weights::random(&cfg, &Device::Cpu, 3).unwrap();
    // GRPO's weights depend on the number of sequences.
    let options = TrainerConfig { algorithm: Preset::Grpo.spec(64), learning_rate: 1e-3, ..options };
    Trainer::new(cfg, &weights, options, Device::Cpu).unwrap()
}

/// A trainer whose memory holds passes of `tokens` tokens with checkpointing, and no more.
fn holding(tokens: usize) -> Trainer {
    let mut trainer = trainer(TrainerConfig::default());
    let pass = Pass { tokens, trained_tokens: tokens, checkpointing: true };
    trainer.options.activation_bytes = Some(trainer.activations().bytes(pass));
    trainer
}

/// The history up to `len` tokens, followed by ten trained ones that depend on it.
fn sample(len: u32) -> Sample {
    let tokens: Vec<u32> = (0..len).map(|t| t * t % 13).chain((0..10).map(|t| 13 + (t + len) % 7)).collect();
    let loss_mask = tokens.iter().map(|t| *t >= 13).collect();
    Sample { behaviour_logprobs: vec![-3.5; tokens.len()], tokens, loss_mask, advantage: 1.0, ..Sample::default() }
}

fn timeless(report: StepReport) -> StepReport {
    StepReport { step_ms: 0.0, ..report }
}

#[test]
fn checkpointing_is_turned_on_where_a_pass_needs_it_and_leaves_every_bit() {
    let (mut tight, mut free) = (holding(209), trainer(TrainerConfig::default()));
    let checkpoints = |trainer: &Trainer, len| {
        let batch = [sample(len)];
        let micro = batch::micro_batches(&batch, &terms(&batch), trainer.token_limits(), true);
        trainer.plan_for(&micro).checkpointing
    };
    assert_eq!([checkpoints(&tight, 200), checkpoints(&tight, 20), checkpoints(&free, 200)], [true, false, false]);
    assert_eq!(timeless(tight.step(&[sample(200)]).unwrap()), timeless(free.step(&[sample(200)]).unwrap()));
    assert!(published(&tight) == published(&free));
}

#[test]
fn a_step_is_that_of_the_samples_that_fit() {
    let (mut all, mut fitting) = (holding(109), holding(109));
    let report = all.step(&[sample(300), sample(100), sample(101), sample(40)]).unwrap();
    let left_out = report.left_out.unwrap();
    assert_eq!((left_out.samples, left_out.longest_tokens, left_out.fitting_tokens), (2, 310, 110));
    assert_eq!(Some(left_out.available_bytes), all.options.activation_bytes);
    assert_eq!(Some(left_out.needed_bytes), holding(309).options.activation_bytes);
    let expected = fitting.step(&[sample(100), sample(40)]).unwrap();
    assert_eq!(timeless(StepReport { left_out: None, ..report }), timeless(expected));
    assert!(report.changed && published(&all) == published(&fitting));
}

#[test]
fn a_batch_of_which_nothing_fits_changes_nothing_and_says_why() {
    for mut trainer in [holding(20), trainer(TrainerConfig { activation_bytes: Some(0), ..TrainerConfig::default() })] {
        let before = published(&trainer);
        let untrained = Sample { loss_mask: vec![false; 15], ..sample(5) };
        let report = trainer.step(&[sample(100), untrained, sample(50)]).unwrap();
        assert_eq!((report.changed, report.trained_tokens, report.left_out.unwrap().samples), (false, 0, 2));
        assert!(trainer.updates() == 0 && published(&trainer) == before);
    }
}

/// The tree has 880 tokens, and `micro_batch_tokens` is less than a third of that.
#[test]
fn a_long_episode_is_computed_once_and_has_the_gradients_of_its_timelines() {
    let turns: Vec<Sample> = (1..=8).map(|n| Sample { episode: Some(0), ..sample(n * 100) }).collect();
    let step = |mut trainer: Trainer| {
        trainer.options.micro_batch_tokens = 256;
        let report = trainer.step(&turns).unwrap();
        // After one update the first moment is the gradient, scaled.
        let moments = trainer.slots.iter().flat_map(|slot| slot.m.flatten_all().unwrap().to_vec1::<f32>().unwrap());
        (report.tokens - report.tokens_shared, moments.collect::<Vec<_>>())
    };
    let (all, apart) = step(trainer(TrainerConfig { share_prefixes: false, ..TrainerConfig::default() }));
    assert_eq!(all, 36 * 100 + 80);
    let largest = apart.iter().fold(0f32, |most, g| most.max(g.abs()));
    // The first two turns are a pass of their own, as the third shares less than twice what it adds.
    for (room, expected) in [(1000, 220 + 860), (830, 220 + 750 + 810)] {
        let (computed, gradients) = step(holding(room));
        assert_eq!(computed, expected);
        assert!(largest > 0.0 && gradients.iter().zip(&apart).all(|(a, b)| (a - b).abs() <= 1e-4 * largest));
    }
}
