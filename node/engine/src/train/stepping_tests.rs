//! The gradient of a minibatch that is added in parts.

use candle_core::Device;
use starling_checkpoint::examples::tiny_config;
use starling_compute::TrainerConfig;
use starling_protocol::algorithm::Preset;

use super::*;
use crate::weights::Weights;

/// Adds each sample's gradient by itself, and has no other pass.
struct OneByOne<'a>(Stepping<'a>);

impl TrainableModel for OneByOne<'_> {
    fn limits(&self) -> SampleLimits {
        self.0.limits()
    }

    fn pass_bytes(&self, tokens: usize) -> u64 {
        self.0.pass_bytes(tokens)
    }

    fn scores(&mut self, policy: Policy, _: &[Sample]) -> Result<Vec<Vec<TokenScore>>, TrainError> {
        panic!("a pass under {policy:?}")
    }

    fn former_versions(&self) -> usize {
        self.0.former_versions()
    }

    fn keep_weights(&mut self) -> Result<(), TrainError> {
        self.0.keep_weights()
    }

    fn clear_gradient(&mut self) -> Result<(), TrainError> {
        self.0.clear_gradient()
    }

    fn add_gradient(&mut self, part: BatchPart<'_>) -> Result<LossSums, TrainError> {
        let mut sums = LossSums::default();
        for i in 0..part.samples().len() {
            sums.add(&self.0.add_gradient(part.slice(i..i + 1))?);
        }
        Ok(sums)
    }

    fn gradient_norm(&mut self) -> Result<f64, TrainError> {
        self.0.gradient_norm()
    }

    fn apply_gradient(&mut self, update: &Update) -> Result<(), TrainError> {
        self.0.apply_gradient(update)
    }
}

#[test]
fn the_gradients_of_a_minibatchs_parts_add_up_to_its_own() {
    let sample = |(len, advantage): (u32, f32)| Sample {
        tokens: (0..len).map(|t| (t * t + len) % 13).collect(),
        loss_mask: (0..len).map(|t| t > 3).collect(),
        behaviour_logprobs: vec![-4.1; len as usize],
        advantage,
        ..Sample::default()
    };
    let batch = [(9, 1.0), (3, 1.0), (20, -0.5), (14, 0.3)].map(sample);
    // Dr. GRPO divides by the number of sequences, and DAPO by that of tokens.
    for preset in [Preset::DrGrpo, Preset::Dapo] {
        let options = TrainerConfig { algorithm: preset.spec(64), ..TrainerConfig::default() };
        let weights = Weights::random(&tiny_config(), &Device::Cpu, 3).unwrap();
        let trainer = || Trainer::new(tiny_config(), &weights, options.clone(), Device::Cpu).unwrap();
        let whole = trainer().step(&batch).unwrap();
        let parts = driver::step(&mut OneByOne(Stepping::new(&mut trainer(), None)), &options, &batch).unwrap();
        assert!(whole.changed && (parts.grad_norm / whole.grad_norm - 1.0).abs() < 1e-5, "{parts:?} {whole:?}");
        assert!((parts.loss - whole.loss).abs() < 1e-6 && parts.trained_tokens == whole.trained_tokens);
    }
}

#[test]
fn tokens_of_the_current_weights_are_checked_without_a_further_pass() {
    let checked = vec![starling_compute::CheckedTokens {
        tokens: 2..9,
        server: Default::default(),
        seed: 1,
        position: 0,
        is_vouched: false,
    }];
    let (tokens, loss_mask) = ((0..9).map(|t| (t, t > 1))).unzip();
    let batch = [Sample { tokens, loss_mask, behaviour_logprobs: vec![0.0; 9], checked, ..Sample::default() }];
    let weights = Weights::random(&tiny_config(), &Device::Cpu, 3).unwrap();
    let mut trainer = Trainer::new(tiny_config(), &weights, TrainerConfig::default(), Device::Cpu).unwrap();
    let mut model = OneByOne(Stepping::new(&mut trainer, None));
    let report = driver::step(&mut model, &TrainerConfig::default(), &batch).unwrap();
    assert_eq!((report.checks[0].margins.len(), model.0.computed), (7, 8));
}
