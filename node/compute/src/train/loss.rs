//! Losses as plain arithmetic on per-token log-probabilities: value and derivatives.
//!
//! The formulas, their sources and their parameters are in [`starling_protocol::algorithm`]; this file computes them.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use starling_protocol::algorithm::{
    Aggregation, AlgorithmSpec, Correction, KlEstimator, Level, Objective, OldPolicy, Preset,
};
use starling_protocol::formula::{Input, LineSums, LossFormula, TokenInputs, TokenLoss};
use starling_protocol::planted::{self, Bug};
use starling_protocol::volunteers::is_refused;

use super::batch::BatchSize;
use super::driver::TokenScore;
use crate::TrainError;

/// The loss of a step.
#[derive(Clone, Debug, PartialEq)]
pub struct Loss {
    pub spec: AlgorithmSpec,
    /// Whether the samples have the sampler's log-probabilities. Without them ratios are unknown.
    pub has_behaviour: bool,
}

/// One trained token. Fields that a loss does not use keep their default.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TokenTerm {
    /// `ln μ`: log-probability under the sampling policy.
    pub behaviour_logprob: f32,
    /// Its episode's advantage.
    pub advantage: f32,
    /// The number of steps since it was sampled.
    pub staleness: f32,
    /// `ln π_old`, recomputed; `None` in the step's first update, whose own `ln π` it is.
    pub old_logprob: Option<f32>,
    /// `ln π_ref`.
    pub reference_logprob: f32,
    /// GSPO: mean of its sequence's `ln r`.
    pub sequence_log_ratio: f32,
    /// What the job's formula gives for it.
    pub formula: TokenLoss,
    /// Weight of its whole sequence by a correction or the outlier guard.
    pub sequence_weight: f32,
    /// Weight by the aggregation, times the minibatch's trained tokens: exactly 1 for the mean over tokens.
    pub weight: f32,
    /// The index of its sample in the batch.
    pub sample: usize,
    /// Whether its draw is checked in the pass of its gradient, whose own `ln π` then stands in for `ln μ`.
    pub is_checked: bool,
}

impl Default for TokenTerm {
    fn default() -> Self {
        Self {
            behaviour_logprob: 0.0,
            advantage: 0.0,
            staleness: 0.0,
            old_logprob: None,
            reference_logprob: 0.0,
            sequence_log_ratio: 0.0,
            formula: TokenLoss::default(),
            sequence_weight: 1.0,
            weight: 1.0,
            sample: 0,
            is_checked: false,
        }
    }
}

/// Sums over trained tokens.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LossSums {
    /// Sum of weighted per-token losses.
    pub loss: f64,
    /// Tokens whose gradient a clip cut off or down.
    pub clipped: u64,
    /// Tokens with weight 0 by a correction or the outlier guard.
    pub masked: u64,
    /// Sum of the corrections' weights.
    pub correction: f64,
    /// Tokens with a log-ratio beyond ±20.
    pub out_of_range: u64,
    /// Sum of `divergence` between the sampling policy and the trained one.
    pub mismatch_kl: f64,
    /// Sum of the job's own estimate of the divergence from the reference.
    pub reference_kl: f64,
    /// Sum of entropies in nats.
    pub entropy: f64,
    /// Trained tokens.
    pub tokens: u64,
    /// The margins of the checked tokens, by sample.
    pub margins: Vec<(usize, Vec<f32>)>,
    /// The named lines of the job's formula.
    pub lines: LineSums,
}

impl LossSums {
    /// Adds the sums of another part of the batch.
    pub fn add(&mut self, other: &Self) {
        self.loss += other.loss;
        self.clipped += other.clipped;
        self.masked += other.masked;
        self.correction += other.correction;
        self.out_of_range += other.out_of_range;
        self.mismatch_kl += other.mismatch_kl;
        self.reference_kl += other.reference_kl;
        self.entropy += other.entropy;
        self.tokens += other.tokens;
        self.margins.extend_from_slice(&other.margins);
        self.lines.add(&other.lines);
    }

    /// Whether every sum is a number.
    pub fn is_finite(&self) -> bool {
        [self.loss, self.correction, self.mismatch_kl, self.reference_kl, self.entropy].iter().all(|s| s.is_finite())
    }
}

/// Log-ratios are kept within this, as in verl: e^20 is finite in f32 and far outside any clip.
const LOG_RATIO_MAX: f32 = 20.0;

/// Log-ratios of one token; the flag says whether any was cut.
struct Ratios(bool);

impl Ratios {
    /// `to - from`, within ±20. NaN stays NaN.
    fn log(&mut self, to: f32, from: f32) -> f32 {
        let x = to - from;
        self.0 |= x.abs() > LOG_RATIO_MAX;
        x.clamp(-LOG_RATIO_MAX, LOG_RATIO_MAX)
    }
}

/// KL divergence of `π` from `μ` over two outcomes, that the token is drawn and that another one is, from `ln μ`, `ln π` and
/// `ln k = ln π − ln μ`. Its mean is at most the divergence over the whole vocabulary.
///
/// The usual estimate `k − 1 − ln k` holds for tokens drawn from `μ` alone. Where a grammar's mask is not known, tokens
/// are drawn that `μ` finds very unlikely: once training makes one a hundred times likelier, that estimate is 94
/// nats, and the policy has hardly moved.
fn divergence(behaviour: f32, trained: f32, log_k: f32) -> f64 {
    let drawn = f64::from(behaviour).exp();
    let other = -f64::from(behaviour).exp_m1();
    let others_ratio = (-f64::from(trained).exp_m1()).ln() - other.ln();
    // Of a token that is certain there is no other.
    let others = if other > 0.0 { other * others_ratio.max(-f64::from(LOG_RATIO_MAX)) } else { 0.0 };
    -drawn * f64::from(log_k) - others
}

/// [`divergence`] between two log-probabilities of a token.
pub(super) fn divergence_of(from: f32, to: f32) -> f64 {
    divergence(from, to, Ratios(false).log(to, from))
}

impl Loss {
    /// Cross-entropy on every trained token; advantages do not count.
    pub fn cross_entropy() -> Self {
        Self { spec: Preset::Supervised.spec(1), has_behaviour: false }
    }

    /// Whether `ln π_old` has to be recomputed before the first of `minibatches` updates.
    pub fn needs_old_pass(&self, minibatches: usize) -> bool {
        let s = &self.spec;
        let of_sequence = matches!(s.correction, Correction::Tis { level: Level::Sequence, .. });
        let uses_old = matches!(s.objective, Objective::Clip { .. } | Objective::Gspo { .. })
            || s.formula_reads(&Input::OldLogp)
            || matches!(
                s.correction,
                Correction::Tis { .. } | Correction::IcePop { .. } | Correction::Decoupled { .. }
            );
        s.outlier_guard.is_some()
            || of_sequence
            || (s.old_policy == OldPolicy::Recomputed && minibatches > 1 && uses_old)
    }

    /// Whether an update needs the current log-probabilities of whole sequences before any gradient. `moved`: an
    /// earlier update of the step changed the weights. The ratio to the step's first weights is 1 until then.
    pub fn needs_current_pass(&self, moved: bool) -> bool {
        match &self.spec.objective {
            Objective::Gspo { .. } => moved || self.spec.old_policy == OldPolicy::Sampler,
            Objective::Formula(formula) => formula.has_reductions(),
            _ => false,
        }
    }

    /// Weights of whole sequences, from the log-probabilities at the step's start. `sequences` are ranges of samples.
    pub fn weigh_sequences(&self, sequences: &[Range<usize>], terms: &mut [Vec<TokenTerm>]) {
        for sequence in sequences {
            let mut log_product = 0f32;
            let mut outlier = false;
            for t in terms[sequence.clone()].iter().flatten() {
                let log_rho = Ratios(false).log(t.old_logprob.unwrap_or(t.behaviour_logprob), t.behaviour_logprob);
                log_product += log_rho;
                outlier |= self.spec.outlier_guard.is_some_and(|b| !(b.low..=b.high).contains(&log_rho.exp()));
            }
            let product = log_product.clamp(-LOG_RATIO_MAX, LOG_RATIO_MAX).exp();
            let weight = match self.spec.correction {
                _ if outlier => 0.0,
                Correction::Tis { cap, level: Level::Sequence } => product.min(cap),
                _ => 1.0,
            };
            terms[sequence.clone()].iter_mut().flatten().for_each(|t| t.sequence_weight = weight);
        }
    }

    /// Gives the terms what depends on the current scores of their whole sequence: GSPO's ratio, or the results of a
    /// formula with reductions, whose named lines it returns.
    ///
    /// # Errors
    /// Those of the formula.
    #[expect(clippy::cast_precision_loss, reason = "token counts are below 2^24")]
    pub fn rate_sequences(
        &self,
        sequences: &[Range<usize>],
        terms: &mut [Vec<TokenTerm>],
        current: &[Vec<TokenScore>],
    ) -> Result<LineSums, TrainError> {
        let mut lines = LineSums::default();
        for sequence in sequences {
            let rows = current[sequence.clone()].iter().flatten();
            if let Some(formula) = self.spec.loss_formula() {
                let tokens = rows.zip(terms[sequence.clone()].iter_mut().flatten());
                lines.add(&self.apply_formula(formula, tokens.collect())?);
                continue;
            }
            let (sum, n) =
                rows.zip(terms[sequence.clone()].iter().flatten()).fold((0f64, 0usize), |(sum, n), (row, t)| {
                    (sum + f64::from(row.logprob - self.old_logprob(t, row.logprob)), n + 1)
                });
            #[expect(clippy::cast_possible_truncation, reason = "a mean of f32 values")]
            let mean = (sum / n.max(1) as f64) as f32;
            terms[sequence.clone()].iter_mut().flatten().for_each(|t| t.sequence_log_ratio = mean);
        }
        Ok(lines)
    }

    /// Sets [`TokenTerm::formula`]. The corrections go in as weights, since under a reduction one token's derivative
    /// comes from the losses of all.
    fn apply_formula(
        &self,
        formula: &LossFormula,
        tokens: Vec<(&TokenScore, &mut TokenTerm)>,
    ) -> Result<LineSums, TrainError> {
        let mut inputs = Vec::with_capacity(tokens.len());
        for (row, term) in &tokens {
            // Broken logits are the trainer's fault, and must not end the job as the formula's.
            if !(row.logprob + row.entropy).is_finite() {
                return Err(TrainError::NonFinite { what: "log-probability", got: (row.logprob + row.entropy).into() });
            }
            inputs.push(TokenInputs {
                logp: row.logprob,
                entropy: row.entropy,
                old_logp: self.old_logprob(term, row.logprob),
                sampler_logp: term.behaviour_logprob,
                ref_logp: term.reference_logprob,
                advantage: term.advantage,
                staleness: term.staleness,
                weight: self.correction(row.logprob, term, &mut Ratios(false)) * term.sequence_weight,
            });
        }
        let (losses, lines) = formula.differentiate(&inputs)?;
        tokens.into_iter().zip(losses).for_each(|((_, term), loss)| term.formula = loss);
        Ok(lines)
    }

    /// Sets the weights of terms by the aggregation, for a minibatch of the given size.
    #[expect(clippy::cast_precision_loss, reason = "token counts are below 2^24")]
    pub fn aggregate(&self, sequences: &[Range<usize>], terms: &mut [Vec<TokenTerm>], size: BatchSize) {
        let (tokens, trained) = (size.tokens as f32, size.episodes as f32);
        for sequence in sequences {
            let length: usize = terms[sequence.clone()].iter().map(Vec::len).sum();
            let weight = match self.spec.aggregation {
                Aggregation::TokenMean => 1.0,
                Aggregation::SequenceMean => tokens / (trained * length as f32),
                Aggregation::SequenceSum { divisor } => tokens / (trained * divisor),
            };
            terms[sequence.clone()].iter_mut().flatten().for_each(|t| t.weight = weight);
        }
    }

    /// `ln π_old` of a token whose log-probability is `logprob` now; a constant for the gradient.
    fn old_logprob(&self, term: &TokenTerm, logprob: f32) -> f32 {
        let behaviour = term.behaviour_logprob;
        match self.spec.old_policy {
            OldPolicy::Sampler => behaviour,
            OldPolicy::Recomputed => term.old_logprob.unwrap_or(logprob),
            OldPolicy::Shortcut => behaviour + term.staleness / (term.staleness + 1.0) * (logprob - behaviour),
        }
    }

    /// The derivatives of the mean loss over `trained` tokens by each row's log-probability and entropy, `[rows, 2]`,
    /// and the loss sums, from the scores of whole samples. Those of a sample that fails its check are zero.
    #[expect(clippy::cast_precision_loss, reason = "token counts are below 2^24")]
    ///
    /// # Errors
    /// `NonFinite` if the loss is not a number, or those of the job's formula.
    pub fn derivatives(
        &self,
        rows: &[TokenScore],
        terms: &[TokenTerm],
        trained: usize,
    ) -> Result<(Vec<f32>, LossSums), TrainError> {
        let mut sums = LossSums::default();
        let scale = 1.0 / trained as f32;
        let (mut g, mut rows) = (Vec::with_capacity(2 * rows.len()), rows);
        for terms in terms.chunk_by(|a, b| a.sample == b.sample) {
            let rows = rows.split_off(..terms.len()).unwrap_or_default();
            let tokens = rows.iter().zip(terms);
            let margins: Vec<f32> = tokens.clone().filter(|(_, t)| t.is_checked).map(|(row, _)| row.margin).collect();
            // Broken logits are the trainer's fault, and must fail the step.
            let is_sound = tokens.clone().all(|(row, _)| row.logprob.is_finite());
            if is_sound && is_refused(margins.iter().copied()) && !planted::has(Bug::TrainRefused) {
                g.resize(g.len() + 2 * terms.len(), 0.0);
            } else {
                let believed = |(row, term): (&TokenScore, &TokenTerm)| {
                    let behaviour_logprob = if term.is_checked { row.logprob } else { term.behaviour_logprob };
                    TokenTerm { behaviour_logprob, ..*term }
                };
                let mut terms: Vec<TokenTerm> = tokens.map(believed).collect();
                if let Some(formula) = self.spec.loss_formula().filter(|formula| !formula.has_reductions()) {
                    sums.lines.add(&self.apply_formula(formula, rows.iter().zip(&mut terms).collect())?);
                }
                for (row, term) in rows.iter().zip(&terms) {
                    g.extend(self.token(row.logprob, row.entropy, term, &mut sums).map(|g| g * scale));
                }
            }
            if !margins.is_empty() {
                sums.margins.push((terms[0].sample, margins));
            }
        }
        if sums.is_finite() { Ok((g, sums)) } else { Err(TrainError::NonFinite { what: "loss", got: sums.loss }) }
    }

    /// Adds one token's terms to `sums`; returns the derivatives of its weighted loss by its log-probability and by the
    /// entropy of its distribution.
    pub fn token(&self, logprob: f32, entropy: f32, term: &TokenTerm, sums: &mut LossSums) -> [f32; 2] {
        let s = &self.spec;
        let mut ratios = Ratios(false);
        sums.tokens += 1;
        sums.entropy += f64::from(entropy);
        let mut log_k = 0.0;
        if self.has_behaviour {
            log_k = ratios.log(logprob, term.behaviour_logprob);
            sums.mismatch_kl += divergence(term.behaviour_logprob, logprob, log_k);
        }
        let (mut value, mut slope) = self.objective(logprob, log_k, term, &mut ratios, sums);
        let correction = self.correction(logprob, term, &mut ratios) * term.sequence_weight;
        sums.correction += f64::from(correction);
        sums.masked += u64::from(correction == 0.0);
        // A formula's results are corrected already.
        if s.loss_formula().is_none() {
            value *= correction;
            slope *= correction;
        }
        if s.kl.coefficient > 0.0 {
            let x = ratios.log(term.reference_logprob, logprob);
            let (kl, by_logprob) = match s.kl.estimator {
                KlEstimator::K1 => (-x, 1.0),
                KlEstimator::K2 => (0.5 * x * x, -x),
                KlEstimator::K3 => (x.exp_m1() - x, -x.exp_m1()),
            };
            sums.reference_kl += f64::from(kl);
            value += s.kl.coefficient * kl;
            slope += s.kl.coefficient * by_logprob;
        }
        if s.mismatch_penalty > 0.0 {
            value += s.mismatch_penalty * log_k * log_k;
            slope += 2.0 * s.mismatch_penalty * log_k;
        }
        let mut by_entropy = term.formula.by_entropy * term.weight;
        if s.entropy_bonus > 0.0 {
            value -= s.entropy_bonus * entropy;
            by_entropy -= s.entropy_bonus * term.weight;
        }
        sums.loss += f64::from(value) * f64::from(term.weight);
        sums.out_of_range += u64::from(ratios.0);
        [slope * term.weight, by_entropy]
    }

    /// Value and derivative of the objective's term.
    fn objective(
        &self,
        logprob: f32,
        log_k: f32,
        term: &TokenTerm,
        ratios: &mut Ratios,
        sums: &mut LossSums,
    ) -> (f32, f32) {
        let advantage = term.advantage;
        let clipped = |ratio: f32, low: f32, high: f32, most: f32| {
            let bounded = ratio.clamp(1.0 - low, 1.0 + high) * advantage;
            let free = if ratio > most { most * advantage } else { ratio * advantage };
            // `min` would drop a NaN, which has to stay.
            let cut = bounded < free;
            (if cut { bounded } else { free }, cut || ratio > most)
        };
        let (gain, by_logprob, cut) = match self.spec.objective {
            Objective::Clip { low, high, ratio_max } => {
                let ratio = ratios.log(logprob, self.old_logprob(term, logprob)).exp();
                let (gain, cut) = clipped(ratio, low, high, ratio_max.unwrap_or(f32::INFINITY));
                (gain, ratio * advantage, cut)
            }
            Objective::Gspo { low, high } => {
                let ratio = ratios.log(term.sequence_log_ratio, 0.0).exp();
                let (gain, cut) = clipped(ratio, low, high, f32::INFINITY);
                (gain, ratio * advantage, cut)
            }
            Objective::Cispo { ratio_min, ratio_max } => {
                let k = log_k.exp();
                let weight = k.clamp(ratio_min, ratio_max) * advantage;
                sums.clipped += u64::from(k < ratio_min || k > ratio_max);
                (weight * logprob, weight, false)
            }
            Objective::Ratio => (log_k.exp() * advantage, log_k.exp() * advantage, false),
            Objective::Reinforce => (advantage * logprob, advantage, false),
            Objective::Supervised => (logprob, 1.0, false),
            Objective::Formula(_) => (-term.formula.value, -term.formula.by_logp, false),
        };
        sums.clipped += u64::from(cut);
        (-gain, if cut { 0.0 } else { -by_logprob })
    }

    /// The correction's weight against stale data; a constant for the gradient.
    fn correction(&self, logprob: f32, term: &TokenTerm, ratios: &mut Ratios) -> f32 {
        let mut rho = || ratios.log(self.old_logprob(term, logprob), term.behaviour_logprob).exp();
        match self.spec.correction {
            Correction::None | Correction::Tis { level: Level::Sequence, .. } => 1.0,
            Correction::Tis { cap, level: Level::Token } => rho().min(cap),
            Correction::IcePop { low, high } => within(rho(), low, high),
            Correction::Decoupled { cap } => within(rho(), 0.0, cap),
            Correction::DppoMask { threshold } => {
                let moved = logprob.exp() - term.behaviour_logprob.exp();
                let too_far =
                    (term.advantage > 0.0 && moved > threshold) || (term.advantage < 0.0 && moved < -threshold);
                if too_far { 0.0 } else { 1.0 }
            }
        }
    }
}

/// `ratio` from `low` to `high`, else 0.
fn within(ratio: f32, low: f32, high: f32) -> f32 {
    if (low..=high).contains(&ratio) { ratio } else { 0.0 }
}

#[cfg(test)]
#[path = "loss_tests.rs"]
mod tests;
