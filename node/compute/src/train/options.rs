//! The settings of a trainer.

use starling_protocol::algorithm::{AlgorithmSpec, Preset};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_protocol::lora::LoraSpec;

use crate::TrainError;

/// Options of a trainer.
#[derive(Clone, Debug, PartialEq)]
pub struct TrainerConfig {
    /// AdamW's learning rate, above 0. 1e-6 to 1e-5 for pretrained models, 1e-3 for the tiny ones of tests.
    pub learning_rate: f64,
    /// Decay of the first and second moment, each in [0, 1).
    pub betas: (f64, f64),
    /// Summand to the root of the second moment, above 0.
    pub eps: f64,
    /// Decoupled weight decay, at least 0; matrices only.
    pub weight_decay: f64,
    /// Gradients are scaled down to this Euclidean norm; 0 = never.
    pub max_grad_norm: f64,
    /// The formulas from advantages to the loss.
    pub algorithm: AlgorithmSpec,
    /// Optimizer updates per `step()`: the batch is cut into this many consecutive parts, between episodes.
    pub minibatches: usize,
    /// Most tokens that one forward and backward pass computes; a longer sample goes alone. The gradients of an
    /// update's passes are accumulated. On the CPU 512 suffice, unless samples share long prefixes.
    pub micro_batch_tokens: usize,
    /// Memory for the passes, from the engine's memory plan.
    /// Within it samples that share long prefixes may exceed `micro_batch_tokens`, checkpointing is turned on where a
    /// pass needs it, and a sample that does not fit even so is left out. `None`: only `micro_batch_tokens` bounds it.
    pub activation_bytes: Option<u64>,
    /// Threads of the trainer's own pool.
    pub threads: usize,
    /// Niceness of those threads, 0 to 19; above 0 they yield to the rest of the process.
    pub nice: i32,
    /// Adapters to train in place of the weights, which then stay unchanged.
    pub lora: Option<LoraSpec>,
    /// Number format of the adapters that the model computes with and that are published; the optimizer updates f32
    /// ones.
    pub adapter_dtype: WeightDtype,
    /// Seed of fresh adapters.
    pub seed: u64,
    /// Whether the backward pass computes activations again and only the ones between layers are kept: a third more
    /// arithmetic (no weight gradients: a half), the same bits. Without this it is turned on where
    /// `activation_bytes` call for it.
    pub gradient_checkpointing: bool,
    /// Number format of the weights that the model computes with and that are published.
    pub dtype: WeightDtype,
    /// Whether a prefix that samples of one pass have in common is computed once. Log-probabilities are the same to the
    /// bit, and gradients within rounding: worth turning off only to compare. CPU only; elsewhere every sample is
    /// computed in full.
    pub share_prefixes: bool,
    /// Whether a CPU multiplies in f32 even where `dtype` allows its BF16 instructions: worth turning on only to compare.
    pub multiplies_in_f32: bool,
    /// Number of versions before the current one whose weights are kept, to check stale tokens against.
    pub former_versions: usize,
    /// The most episodes that a step scores before and after its update, for [`crate::StepReport::update_kl`].
    pub measured_episodes: usize,
}

impl Default for TrainerConfig {
    /// AdamW as most RL recipes run it, clip-higher 0.2/0.28 (DAPO), one update per step.
    fn default() -> Self {
        Self {
            learning_rate: 1e-5,
            betas: (0.9, 0.999),
            eps: 1e-8,
            weight_decay: 0.0,
            max_grad_norm: 1.0,
            algorithm: Preset::Dapo.spec(256),
            minibatches: 1,
            micro_batch_tokens: 4096,
            activation_bytes: None,
            threads: 2,
            nice: 0,
            lora: None,
            adapter_dtype: WeightDtype::F32,
            seed: 0,
            gradient_checkpointing: false,
            dtype: WeightDtype::F32,
            share_prefixes: true,
            multiplies_in_f32: false,
            former_versions: 0,
            measured_episodes: 0,
        }
    }
}

impl TrainerConfig {
    /// Checks every option.
    ///
    /// # Errors
    /// `InvalidOption` or `Algorithm` for the first one that is out of range.
    pub fn validate(&self) -> Result<(), TrainError> {
        check_options(self)
    }

    /// Changes the learning rate. A value that is not finite and above 0 is ignored with a warning.
    pub fn set_learning_rate(&mut self, lr: f64) {
        if lr.is_finite() && lr > 0.0 {
            self.learning_rate = lr;
        } else {
            tracing::warn!(lr, "learning rate not changed: expected a finite value above 0");
        }
    }
}

fn check_options(tc: &TrainerConfig) -> Result<(), TrainError> {
    let positive = |v: f64| v.is_finite() && v > 0.0;
    let not_negative = |v: f64| v.is_finite() && v >= 0.0;
    let unit = |v: f64| (0.0..1.0).contains(&v);
    let checks: [(&'static str, bool, &'static str, String); 7] = [
        ("learning_rate", positive(tc.learning_rate), "a finite value above 0", tc.learning_rate.to_string()),
        ("betas", unit(tc.betas.0) && unit(tc.betas.1), "two values in [0, 1)", format!("{:?}", tc.betas)),
        ("eps", positive(tc.eps), "a finite value above 0", tc.eps.to_string()),
        ("weight_decay", not_negative(tc.weight_decay), "a finite value of at least 0", tc.weight_decay.to_string()),
        ("max_grad_norm", not_negative(tc.max_grad_norm), "a finite value of at least 0", tc.max_grad_norm.to_string()),
        ("minibatches", tc.minibatches >= 1, "at least 1", tc.minibatches.to_string()),
        ("threads", (1..=1024).contains(&tc.threads), "1 to 1024", tc.threads.to_string()),
    ];
    if let Some((field, _, expected, got)) = checks.into_iter().find(|(_, ok, ..)| !ok) {
        return Err(TrainError::InvalidOption { field, expected, got });
    }
    if let Some(lora) = &tc.lora {
        lora.validate()?;
    }
    Ok(tc.algorithm.validate()?)
}

/// Threads and memory of the trainer.
#[derive(Clone, Debug)]
pub struct TrainerOptions {
    /// Threads of its own pool.
    pub threads: usize,
    /// Niceness of those threads, so that heartbeats come first.
    pub nice: i32,
    /// Tokens of one forward and backward pass: bounds memory.
    pub micro_batch_tokens: usize,
}

impl TrainerOptions {
    /// The trainer's configuration for a job on this node.
    #[must_use]
    pub fn with(&self, spec: &TrainerSpec) -> TrainerConfig {
        TrainerConfig {
            learning_rate: spec.learning_rate,
            betas: spec.betas,
            eps: 1e-8,
            weight_decay: spec.weight_decay,
            max_grad_norm: spec.max_grad_norm,
            algorithm: spec.algorithm.clone(),
            minibatches: spec.minibatches as usize,
            micro_batch_tokens: self.micro_batch_tokens,
            activation_bytes: None,
            threads: self.threads,
            nice: self.nice,
            lora: spec.lora.clone(),
            // Half the bytes of each step; what rounding takes away stays in the optimizer's state.
            adapter_dtype: WeightDtype::Bf16,
            seed: 0,
            gradient_checkpointing: spec.gradient_checkpointing,
            dtype: spec.dtype,
            share_prefixes: true,
            multiplies_in_f32: false,
            former_versions: spec.former_versions as usize,
            measured_episodes: 0,
        }
    }
}
