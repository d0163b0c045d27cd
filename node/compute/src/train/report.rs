//! The result of a step.

use starling_protocol::step::{LeftOutSamples, StepGrammar, StepImages};
use starling_protocol::volunteers::TokenCheck;
use std::collections::BTreeMap;
use std::time::Duration;

/// Figures of one step.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepReport {
    /// Whether the optimizer made an update. It makes none for a gradient that is exactly zero: weights and moments
    /// stay as they were.
    pub changed: bool,
    /// Mean loss per trained token, each minibatch under the weights it met.
    pub loss: f64,
    /// Euclidean norm of the gradient before clipping, averaged over the minibatches.
    pub grad_norm: f64,
    /// Tokens of all samples.
    pub tokens: u64,
    /// Part of `tokens` that was not computed, as an earlier sample has the same prefix.
    pub tokens_shared: u64,
    /// Tokens that trained.
    pub trained_tokens: u64,
    /// Share of trained tokens whose gradient a clip cut off or down.
    pub clip_fraction: f64,
    /// Share of trained tokens that a correction or the outlier guard dropped.
    pub masked_fraction: f64,
    /// Mean weight of the correction over trained tokens; 1 without one.
    pub correction_weight: f64,
    /// Trained tokens with a log-ratio beyond ±20, which was cut there.
    pub ratios_out_of_range: u64,
    /// Mean divergence of the trained policy from the sampling one over two outcomes, the token and any other, in nats.
    pub mismatch_kl: f64,
    /// Mean of the algorithm's own estimate of the divergence from the reference weights, in nats; 0 without one.
    pub reference_kl: f64,
    /// Mean entropy of the policy at the trained tokens' positions and temperatures, in nats.
    pub entropy: f64,
    /// The mean of each named line of the job's loss formula.
    pub loss_formula: BTreeMap<String, f64>,
    /// Learning rate of the updates.
    pub learning_rate: f64,
    /// Model FLOPs utilization: the operations of the forward and backward passes over wall-clock time, as a share of
    /// the speed of the same threads in a large product; 0 where it was not measured.
    pub mfu: f64,
    /// Wall-clock time in milliseconds, without `measuring`.
    pub step_ms: f64,
    /// Samples that did not fit into [`crate::TrainerConfig::activation_bytes`]. No other figure counts them.
    pub left_out: Option<LeftOutSamples>,
    pub images: Option<StepImages>,
    /// What the check found of the tokens in [`crate::Sample::checked`].
    pub checks: Vec<TokenCheck>,
    /// [`crate::ReplayReport::figures`], which the leader adds.
    pub grammar: StepGrammar,
    /// As `mismatch_kl`, between the policies before and after the step, if it has [measured](crate::TrainerConfig::measured_episodes) that.
    pub update_kl: Option<f64>,
    /// The time that this measurement took.
    pub measuring: Duration,
}
