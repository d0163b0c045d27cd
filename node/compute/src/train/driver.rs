//! The order of a training step, for every trainer. A trainer knows no algorithm: it computes log-probabilities and
//! entropies, and takes the loss's derivatives by them.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Instant;

use starling_protocol::formula::LineSums;
use starling_protocol::step::LeftOutSamples;
use starling_protocol::volunteers::TokenCheck;

use super::adamw::AdamW;
use super::batch::{self, BatchSize, check_samples, used};
use super::checks;
use super::loss::{Loss, LossSums, TokenTerm};
use super::update_size::BeforeUpdate;
use crate::{Sample, StepReport, TrainError, TrainerConfig};

/// What a step needs of a trainer.
pub trait TrainableModel {
    /// The bounds of a sample.
    fn limits(&self) -> SampleLimits;

    /// The least memory of a pass over one sample of which `tokens` tokens are computed. It grows with `tokens`.
    fn pass_bytes(&self, tokens: usize) -> u64;

    /// The scores of each sample's trained tokens.
    ///
    /// # Errors
    /// [`Policy::no_reference`], or the trainer's own.
    fn scores(&mut self, policy: Policy, samples: &[Sample]) -> Result<Vec<Vec<TokenScore>>, TrainError>;

    /// The log-probabilities among [`TrainableModel::scores`].
    ///
    /// # Errors
    /// The same.
    fn logprobs(&mut self, policy: Policy, samples: &[Sample]) -> Result<Vec<Vec<f32>>, TrainError> {
        let scores = self.scores(policy, samples)?;
        Ok(scores.iter().map(|of_sample| of_sample.iter().map(|score| score.logprob).collect()).collect())
    }

    /// The highest number that [`Policy::Former`] may have.
    fn former_versions(&self) -> usize;

    /// Makes the current weights [`Policy::Former`] 1, and the others one older, as far as
    /// [`TrainerConfig::former_versions`] keeps any. A trainer forgets them all when a step fails.
    ///
    /// # Errors
    /// The trainer's own.
    fn keep_weights(&mut self) -> Result<(), TrainError>;

    /// Sets the gradient to zero.
    ///
    /// # Errors
    /// The trainer's own.
    fn clear_gradient(&mut self) -> Result<(), TrainError>;

    /// Adds the gradient of these samples. Their denominators are those of the whole minibatch, so the gradients of
    /// its parts add up to its own.
    ///
    /// # Errors
    /// Those of [`BatchPart::derivatives`], or the trainer's own. The gradient must be cleared then.
    fn add_gradient(&mut self, part: BatchPart<'_>) -> Result<LossSums, TrainError>;

    /// The Euclidean norm of the gradient.
    ///
    /// # Errors
    /// The trainer's own.
    fn gradient_norm(&mut self) -> Result<f64, TrainError>;

    /// Makes one update of AdamW with the gradient, which must be cleared before it is used again.
    ///
    /// # Errors
    /// For an update that would overflow, which changes nothing; or the trainer's own.
    fn apply_gradient(&mut self, update: &Update) -> Result<(), TrainError>;
}

/// What a pass finds for a token, in nats, at the token's temperature and under its mask.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TokenScore {
    pub logprob: f32,
    /// That of the token's distribution.
    pub entropy: f32,
    /// `Noise::margin` of a token that is checked, else 0.
    pub margin: f32,
}

impl TokenScore {
    /// The scores in `[rows, 3]` numbers from a device.
    #[must_use]
    pub fn of_rows(numbers: &[f32]) -> Vec<Self> {
        numbers.as_chunks().0.iter().map(|&[logprob, entropy, margin]| Self { logprob, entropy, margin }).collect()
    }
}

/// What a model and its memory allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleLimits {
    pub vocab_size: usize,
    /// Tokens of the longest sample. A longer one is an error.
    pub context_len: usize,
    /// Memory for passes, if it is known. A sample that needs more is left out.
    pub activation_bytes: Option<u64>,
}

/// The weights that compute log-probabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Those that are trained, after all updates so far.
    Current,
    /// Those that a KL penalty compares with.
    Reference,
    /// Those of so many steps ago, from 1.
    Former(usize),
}

impl Policy {
    /// The error of a trainer that has no reference weights.
    #[must_use]
    pub fn no_reference() -> TrainError {
        let (field, expected) = ("algorithm.kl", "reference weights set beforehand");
        TrainError::InvalidOption { field, expected, got: "none".into() }
    }
}

/// Samples of a minibatch, with all that their loss needs to know of the others.
#[derive(Clone, Copy, Debug)]
pub struct BatchPart<'a> {
    pub samples: &'a [Sample],
    pub terms: &'a [Vec<TokenTerm>],
    pub loss: &'a Loss,
    /// Trained tokens of the whole minibatch.
    pub trained_tokens: usize,
}

impl<'a> BatchPart<'a> {
    #[must_use]
    pub fn samples(&self) -> &'a [Sample] {
        self.samples
    }

    /// Some of the samples, with the same denominators.
    #[must_use]
    pub fn slice(&self, samples: Range<usize>) -> Self {
        Self { samples: &self.samples[samples.clone()], terms: &self.terms[samples], ..*self }
    }

    /// The derivatives of the minibatch's loss by the log-probability and the entropy of each trained token of one
    /// sample, whose scores are `rows`. Adds the tokens to `sums`.
    ///
    /// # Errors
    /// `NonFinite` if the loss is not a number.
    pub fn derivatives(&self, sample: usize, rows: &[TokenScore], sums: &mut LossSums) -> Result<Vec<f32>, TrainError> {
        let (derivatives, own) = self.loss.derivatives(rows, &self.terms[sample], self.trained_tokens)?;
        sums.add(&own);
        Ok(derivatives)
    }
}

/// One update of AdamW.
#[derive(Clone, Copy, Debug)]
pub struct Update {
    pub optimizer: AdamW,
    /// Factor by which clipping scales the gradient.
    pub scale: f64,
    /// Whether the step has no other minibatch, which could fail after this update.
    pub is_only: bool,
    /// Whether the trainer must make sure beforehand that weights and moments stay finite.
    pub may_overflow: bool,
}

impl Update {
    /// `[scale, keep, b1, b2, step, correction, eps]` of update `number`, from 1, for a tensor of `dimensions`:
    ///
    /// ```text
    /// g = scale · g
    /// m = b1 · m + (1 − b1) · g
    /// v = b2 · v + (1 − b2) · g²
    /// w = keep · w − step · m / (correction · √v + eps)
    /// ```
    #[must_use]
    pub fn scalars(&self, number: u64, dimensions: usize) -> [f32; 7] {
        self.optimizer.scalars(number, self.scale, dimensions > 1).to_array()
    }
}

/// One step of `config.algorithm`: `config.minibatches` updates, one after another. The report has no
/// [`StepReport::mfu`] and no [`StepReport::tokens_shared`], which only the trainer knows.
///
/// # Errors
/// `Sample` or `NothingToTrain` for the batch, `NonFinite` for a broken loss or gradient, and those of `model`. It is
/// the trainer's task to undo the updates before an error.
pub fn step(
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    batch: &[Sample],
) -> Result<StepReport, TrainError> {
    step_of(&Loss { spec: config.algorithm.clone(), has_behaviour: true }, model, config, batch)
}

/// Runs a step as if the batch had only the samples that fit. If none of them trains or passes its check, nothing changes: an error would
/// have the next leader try the same batch.
///
/// # Errors
/// As [`step`].
pub fn step_of(
    loss: &Loss,
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    batch: &[Sample],
) -> Result<StepReport, TrainError> {
    let start = Instant::now();
    check_samples(model.limits(), batch, loss.has_behaviour)?;
    let (fitting, left_out) = leave_out(model, batch);
    // What reads behaviour log-probabilities before the gradient's pass, or changes the weights, needs the check first.
    let all = config.minibatches > 1 || loss.needs_old_pass(1) || loss.needs_current_pass(false);
    let (passed, mut checks) = checks::ahead(model, &fitting, all)?;
    model.keep_weights()?;
    if passed.len() < batch.len() && passed.iter().all(|sample| used(&sample.loss_mask) == 0) {
        return Ok(StepReport { left_out, checks, ..StepReport::default() });
    }
    let mut before = BeforeUpdate::new(config.measured_episodes);
    before.add(model, &passed)?;
    let report = minibatches(loss, model, config, &passed)?;
    let mut report = before.compare(model, report);
    checks.append(&mut report.checks);
    let step_ms = start.elapsed().saturating_sub(report.measuring).as_secs_f64() * 1e3;
    Ok(StepReport { left_out, checks, step_ms, ..report })
}

/// The most tokens that a pass computes within so much memory.
pub fn fitting_tokens(model: &dyn TrainableModel, available_bytes: u64) -> usize {
    let fits = |tokens| model.pass_bytes(tokens) <= available_bytes;
    (0..28).rev().map(|bit| 1 << bit).fold(0, |most, more| if fits(most + more) { most + more } else { most })
}

pub(super) fn leave_out<'a>(
    model: &dyn TrainableModel,
    batch: &'a [Sample],
) -> (Cow<'a, [Sample]>, Option<LeftOutSamples>) {
    let Some(available_bytes) = model.limits().activation_bytes else { return (batch.into(), None) };
    let most = fitting_tokens(model, available_bytes);
    let too_long = batch.iter().map(|sample| used(&sample.loss_mask)).filter(|tokens| *tokens > most);
    let Some(tokens) = too_long.clone().max() else { return (batch.into(), None) };
    // A sample's last trained token is predicted, and not computed.
    let left_out = LeftOutSamples {
        samples: too_long.count() as u64,
        longest_tokens: tokens as u64 + 1,
        fitting_tokens: most as u64 + 1,
        needed_bytes: model.pass_bytes(tokens),
        available_bytes,
    };
    (batch.iter().filter(|sample| used(&sample.loss_mask) <= most).cloned().collect(), Some(left_out))
}

fn minibatches(
    loss: &Loss,
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    batch: &[Sample],
) -> Result<StepReport, TrainError> {
    let parts = batch::minibatches(batch, config.minibatches);
    let mut terms = look_back(loss, model, batch, parts.len())?;
    let (mut total, mut norms, mut changed) = (LossSums::default(), Vec::new(), false);
    for part in &parts {
        let (samples, terms) = (&batch[part.clone()], &mut terms[part.clone()]);
        let size = BatchSize::of(samples);
        if size.tokens == 0 {
            continue;
        }
        total.lines.add(&prepare_terms(loss, model, samples, terms, size, changed)?);
        model.clear_gradient()?;
        total.add(&model.add_gradient(BatchPart { samples, terms, loss, trained_tokens: size.tokens })?);
        let norm = apply_gradient(model, config, 1.0, parts.len() == 1)?;
        norms.push(norm);
        changed |= norm > 0.0;
    }
    if norms.is_empty() {
        return Err(TrainError::NothingToTrain { samples: batch.len() });
    }
    let checks = take_findings(batch, &mut total);
    let report = report_of(config, &total, norms.iter().sum::<f64>() / norms.len() as f64);
    Ok(StepReport { changed, tokens: batch::token_count(batch), checks, ..report })
}

/// Gives the terms of whole episodes all that depends on their episode, and on the `size` of their minibatch. `moved` says
/// whether an earlier update of the step has changed the weights. Returns the lines of a formula with reductions.
pub(super) fn prepare_terms(
    loss: &Loss,
    model: &mut dyn TrainableModel,
    samples: &[Sample],
    terms: &mut [Vec<TokenTerm>],
    size: BatchSize,
    moved: bool,
) -> Result<LineSums, TrainError> {
    let episodes = batch::episodes(samples);
    loss.aggregate(&episodes, terms, size);
    if !loss.needs_current_pass(moved) {
        return Ok(LineSums::default());
    }
    loss.rate_sequences(&episodes, terms, &finite_scores(model, Policy::Current, samples)?)
}

/// Clips the gradient times `factor` and applies it, unless it is zero. Returns its norm before clipping.
pub(super) fn apply_gradient(
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    factor: f64,
    is_only: bool,
) -> Result<f64, TrainError> {
    let norm = factor * model.gradient_norm()?;
    if !norm.is_finite() {
        return Err(TrainError::NonFinite { what: "gradient norm", got: norm });
    }
    if norm > 0.0 {
        let TrainerConfig { learning_rate, betas, eps, weight_decay, max_grad_norm: limit, .. } = *config;
        let optimizer = AdamW { learning_rate, betas, eps, weight_decay };
        let clip = if limit > 0.0 && norm > limit { limit / norm } else { 1.0 };
        let may_overflow = !optimizer.stays_finite(norm * clip);
        model.apply_gradient(&Update { optimizer, scale: factor * clip, is_only, may_overflow })?;
    }
    Ok(norm)
}

/// The findings in the tokens that were checked in their gradient's pass.
pub(super) fn take_findings(batch: &[Sample], sums: &mut LossSums) -> Vec<TokenCheck> {
    sums.margins.sort_by_key(|(sample, _)| *sample);
    sums.margins.drain(..).flat_map(|(sample, margins)| checks::findings(&batch[sample], &margins, 0)).collect()
}

pub(super) fn report_of(config: &TrainerConfig, total: &LossSums, grad_norm: f64) -> StepReport {
    let trained = total.tokens.max(1) as f64;
    StepReport {
        loss: total.loss / trained,
        grad_norm,
        trained_tokens: total.tokens,
        clip_fraction: total.clipped as f64 / trained,
        masked_fraction: total.masked as f64 / trained,
        correction_weight: total.correction / trained,
        ratios_out_of_range: total.out_of_range,
        mismatch_kl: total.mismatch_kl / trained,
        reference_kl: total.reference_kl / trained,
        entropy: total.entropy / trained,
        learning_rate: config.learning_rate,
        loss_formula: total.lines.means(),
        ..StepReport::default()
    }
}

/// The terms of a batch, with the log-probabilities that the loss needs before the first update: under the reference
/// weights, and under those of the step's start.
pub(super) fn look_back(
    loss: &Loss,
    model: &mut dyn TrainableModel,
    batch: &[Sample],
    minibatches: usize,
) -> Result<Vec<Vec<TokenTerm>>, TrainError> {
    let mut terms = batch::terms(batch);
    if loss.spec.needs_reference() {
        let scores = finite_scores(model, Policy::Reference, batch)?;
        terms.iter_mut().flatten().zip(scores.iter().flatten()).for_each(|(t, row)| t.reference_logprob = row.logprob);
    }
    if loss.needs_old_pass(minibatches) {
        let scores = finite_scores(model, Policy::Current, batch)?;
        terms.iter_mut().flatten().zip(scores.iter().flatten()).for_each(|(t, row)| t.old_logprob = Some(row.logprob));
        loss.weigh_sequences(&batch::episodes(batch), &mut terms);
    }
    Ok(terms)
}

pub(super) fn finite_scores(
    model: &mut dyn TrainableModel,
    policy: Policy,
    samples: &[Sample],
) -> Result<Vec<Vec<TokenScore>>, TrainError> {
    let scores = model.scores(policy, samples)?;
    match scores.iter().flatten().find(|score| !score.logprob.is_finite()) {
        Some(broken) => Err(TrainError::NonFinite { what: "log-probability", got: f64::from(broken.logprob) }),
        None => Ok(scores),
    }
}
