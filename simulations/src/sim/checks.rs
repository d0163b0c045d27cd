//! The modelled devices in a job that checks strangers. The order of the step and its loss are the engine's own, so their
//! decisions are what is simulated; only the logits are modelled.

use super::compute::Draws;
use starling_compute::train::driver::{self, BatchPart, Policy, SampleLimits, TokenScore, TrainableModel, Update};
use starling_compute::train::loss::LossSums;
use starling_compute::{Sample, StepReport, TrainError, TrainerConfig};
use starling_protocol::job::TrainerSpec;
use starling_protocol::{Hash, PolicyVersion};
use std::collections::VecDeque;

/// The token that a liar picks. No weights draw it.
pub(super) const PICKED: u32 = 256;
/// The log-probability that strangers claim for every token, and no invited server does.
pub(super) const CLAIMED_LOGPROB: f32 = -9.0;
/// The margin of a token that the weights do not draw.
const MARGIN: f32 = 8.0;

/// The part of a trainer that checks.
pub(super) struct Checker {
    pub(super) config: TrainerConfig,
    pub(super) current: Hash,
    former: VecDeque<Hash>,
    /// Whether a picked token, or one with a stranger's own log-probability, has had a gradient.
    pub(super) is_poisoned: bool,
}

impl Checker {
    pub(super) fn new(spec: &TrainerSpec) -> Self {
        let (algorithm, former_versions) = (spec.algorithm.clone(), spec.former_versions as usize);
        let config = TrainerConfig { algorithm, former_versions, ..TrainerConfig::default() };
        Self { config, current: Hash::default(), former: VecDeque::new(), is_poisoned: false }
    }

    /// A step from the weights with the hash `current`.
    pub(super) fn step(&mut self, current: Hash, samples: &[Sample]) -> Result<StepReport, TrainError> {
        self.current = current;
        if samples.is_empty() {
            return self.keep_weights().map(|()| StepReport::default());
        }
        let config = self.config.clone();
        driver::step(self, &config, samples)
    }
}

fn scores(weights: Hash, sample: &Sample) -> Vec<TokenScore> {
    let mut margins = vec![0.0; sample.tokens.len()];
    for claim in sample.checked.iter().filter(|claim| claim.tokens.start < sample.tokens.len()) {
        let mut draws = Draws::new(weights, claim.seed, &sample.tokens[..claim.tokens.start], claim.position);
        for (margin, token) in margins.iter_mut().zip(&sample.tokens).take(claim.tokens.end).skip(claim.tokens.start) {
            *margin = if draws.next(PolicyVersion::default()).id == *token { 0.0 } else { MARGIN };
        }
    }
    let score = |t: usize| TokenScore { logprob: sample.behaviour_logprobs[t], entropy: 1.0, margin: margins[t] };
    sample.trained().map(score).collect()
}

impl TrainableModel for Checker {
    fn limits(&self) -> SampleLimits {
        SampleLimits { vocab_size: usize::MAX, context_len: usize::MAX, activation_bytes: None }
    }

    fn pass_bytes(&self, _tokens: usize) -> u64 {
        0
    }

    fn scores(&mut self, policy: Policy, samples: &[Sample]) -> Result<Vec<Vec<TokenScore>>, TrainError> {
        let weights = if let Policy::Former(age) = policy { self.former[age - 1] } else { self.current };
        Ok(samples.iter().map(|sample| scores(weights, sample)).collect())
    }

    fn former_versions(&self) -> usize {
        self.former.len()
    }

    fn keep_weights(&mut self) -> Result<(), TrainError> {
        self.former.push_front(self.current);
        self.former.truncate(self.config.former_versions);
        Ok(())
    }

    fn clear_gradient(&mut self) -> Result<(), TrainError> {
        Ok(())
    }

    fn add_gradient(&mut self, part: BatchPart<'_>) -> Result<LossSums, TrainError> {
        let mut sums = LossSums::default();
        for (i, sample) in part.samples().iter().enumerate() {
            let derivatives = part.derivatives(i, &scores(self.current, sample), &mut sums)?;
            let is_false = |t: usize| sample.tokens[t] == PICKED || sample.behaviour_logprobs[t] <= CLAIMED_LOGPROB;
            self.is_poisoned |=
                sample.trained().zip(derivatives.iter().step_by(2)).any(|(t, g)| *g != 0.0 && is_false(t));
        }
        Ok(sums)
    }

    fn gradient_norm(&mut self) -> Result<f64, TrainError> {
        Ok(1.0)
    }

    fn apply_gradient(&mut self, _update: &Update) -> Result<(), TrainError> {
        Ok(())
    }
}
