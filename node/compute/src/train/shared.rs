//! A step whose parts several trainers compute: see [`starling_protocol::shared_step`].
//!
//! Every part divides by the size that the whole batch was planned to have. Samples that fail their check or do not fit
//! leave that size, which is known only at the end, so the end scales the gradient by the planned size over the real one.

use super::batch::{self, BatchSize, check_samples};
use super::checks;
use super::driver::{self, TrainableModel};
use super::loss::{Loss, LossSums};
use super::update_size::BeforeUpdate;
use crate::{Sample, StepReport, TrainError, TrainerConfig};
use serde::{Deserialize, Serialize};
use starling_checkpoint::lora::AdapterLayout;
use starling_protocol::algorithm::Aggregation;
use starling_protocol::job::WeightDtype;
use starling_protocol::manifest::CHUNK_LEN_BYTES;
use starling_protocol::shared_step::Ability;
use starling_protocol::step::LeftOutSamples;
use starling_protocol::volunteers::TokenCheck;
use std::time::Instant;
use tokio::sync::{mpsc, oneshot};

/// What a trainer of adapters needs for shared steps, beyond an ordinary step. Lists of values are in the order of
/// [`AdapterLayout::tensors`].
pub trait SharingModel: TrainableModel {
    /// `None` if all weights are trained.
    fn adapter_layout(&self) -> Option<AdapterLayout>;

    /// The gradient so far.
    ///
    /// # Errors
    /// The trainer's own.
    fn gradient(&mut self) -> Result<Vec<Vec<f32>>, TrainError>;

    /// Replaces the gradient.
    ///
    /// # Errors
    /// The trainer's own.
    fn set_gradient(&mut self, values: Vec<Vec<f32>>) -> Result<(), TrainError>;
}

/// What parts have found, apart from their gradient.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PartReport {
    /// The samples that fit and that passed their check before the gradient's pass.
    pub passed: BatchSize,
    /// All tokens of those samples.
    pub tokens: u64,
    pub sums: LossSums,
    pub checks: Vec<TokenCheck>,
    pub left_out: Option<LeftOutSamples>,
}

impl PartReport {
    pub fn add(&mut self, other: &Self) {
        self.passed.tokens += other.passed.tokens;
        self.passed.episodes += other.passed.episodes;
        self.tokens += other.tokens;
        self.sums.add(&other.sums);
        self.checks.extend_from_slice(&other.checks);
        let all = || self.left_out.into_iter().chain(other.left_out);
        let samples = all().map(|left_out| left_out.samples).sum();
        self.left_out = all().max_by_key(|it| it.longest_tokens).map(|longest| LeftOutSamples { samples, ..longest });
    }
}

/// The sum of a contributor's gradients in bf16, as a file like published adapters, in the pieces in which it travels.
#[derive(Clone, Debug, Default)]
pub struct GradientSum(pub Vec<Vec<u8>>);

/// The next thing that a trainer is to do in a shared step.
#[derive(Debug)]
pub enum Work {
    /// Adds the gradient of whole episodes. If it fails, `done` is dropped and the whole call ends with the cause.
    Part { samples: Vec<Sample>, done: oneshot::Sender<PartReport> },
    /// For the leader: adds a contributor's sum, or says what is wrong with it.
    Sum { sum: GradientSum, added: oneshot::Sender<Result<(), TrainError>> },
    /// There is no more. For the leader it has the reports of all parts, whoever computed them.
    End(Box<PartReport>),
}

/// One trainer's side of a shared step. If the queue closes before [`Work::End`], the call ends with `Stopped`.
#[derive(Debug)]
pub struct SharedWork {
    /// The size of the whole batch.
    pub planned: BatchSize,
    pub queue: mpsc::Receiver<Work>,
}

/// What `model` can take as a contributor.
pub fn ability_of(model: &dyn TrainableModel) -> Ability {
    let fitting = model.limits().activation_bytes.map(|bytes| driver::fitting_tokens(model, bytes) as u64);
    let former_versions = u32::try_from(model.former_versions()).unwrap_or(u32::MAX);
    Ability { longest_tokens: fitting.unwrap_or(u64::MAX), former_versions }
}

/// Adds the gradient of whole episodes of a batch of the `planned` size. As in a lone step, samples that do not fit are
/// left out, and stale tokens are checked against the nearest version.
///
/// # Errors
/// As [`driver::step`].
pub fn add_part(
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    planned: BatchSize,
    samples: &[Sample],
) -> Result<PartReport, TrainError> {
    add_measured_part(model, config, planned, samples, &mut BeforeUpdate::new(0))
}

fn add_measured_part(
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    planned: BatchSize,
    samples: &[Sample],
    before: &mut BeforeUpdate,
) -> Result<PartReport, TrainError> {
    let loss = Loss { spec: config.algorithm.clone(), has_behaviour: true };
    check_samples(model.limits(), samples, true)?;
    let (fitting, left_out) = driver::leave_out(model, samples);
    let (passed, mut checks) =
        checks::ahead(model, &fitting, loss.needs_old_pass(1) || loss.needs_current_pass(false))?;
    let size = BatchSize::of(&passed);
    let mut sums = LossSums::default();
    if size.tokens > 0 {
        before.add(model, &passed)?;
        let mut terms = driver::look_back(&loss, model, &passed, 1)?;
        sums.lines = driver::prepare_terms(&loss, model, &passed, &mut terms, planned, false)?;
        let trained_tokens = planned.tokens;
        sums.add(&model.add_gradient(driver::BatchPart {
            samples: &passed,
            terms: &terms,
            loss: &loss,
            trained_tokens,
        })?);
        checks.extend(driver::take_findings(&passed, &mut sums));
    }
    Ok(PartReport { passed: size, tokens: batch::token_count(&passed), sums, checks, left_out })
}

/// [`add_part`] for a contributor, which must not decide otherwise than the leader would.
///
/// # Errors
/// Also `Sample`, if a sample is beyond the model's [`Ability`].
pub fn add_contributed_part(
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    planned: BatchSize,
    samples: &[Sample],
) -> Result<PartReport, TrainError> {
    let Ability { longest_tokens, former_versions } = ability_of(model);
    for (index, sample) in samples.iter().enumerate() {
        let limits = [
            ("tokens", batch::used(&sample.loss_mask) as u64, longest_tokens),
            ("staleness", checks::oldest_checked(sample).into(), former_versions.into()),
        ];
        if let Some((field, got, most)) = limits.into_iter().find(|(_, got, most)| got > most) {
            return Err(TrainError::Sample {
                sample: index,
                field,
                expected: format!("at most {most}"),
                got: got.to_string(),
            });
        }
    }
    add_part(model, config, planned, samples)
}

/// Updates the weights with the gradient of all parts, whose reports add up to `total`.
///
/// # Errors
/// As [`driver::step`].
pub fn finish(
    model: &mut dyn TrainableModel,
    config: &TrainerConfig,
    planned: BatchSize,
    total: PartReport,
) -> Result<StepReport, TrainError> {
    let PartReport { passed, tokens, mut sums, checks, left_out } = total;
    model.keep_weights()?;
    if passed.tokens == 0 {
        return Ok(StepReport { left_out, checks, ..StepReport::default() });
    }
    let of_tokens = planned.tokens as f64 / passed.tokens as f64;
    let factor = match config.algorithm.aggregation {
        Aggregation::TokenMean => of_tokens,
        Aggregation::SequenceMean | Aggregation::SequenceSum { .. } => planned.episodes as f64 / passed.episodes as f64,
    };
    // The tokens' weights in `sums.loss` have the planned number of tokens as a factor.
    sums.loss *= factor / of_tokens;
    let norm = driver::apply_gradient(model, config, factor, true)?;
    Ok(StepReport { changed: norm > 0.0, tokens, checks, left_out, ..driver::report_of(config, &sums, norm) })
}

/// The leader's side: computes `own` and its parts, adds the contributors' sums, and updates the weights.
///
/// # Errors
/// As [`driver::step`], or `Stopped`.
pub fn lead(
    model: &mut dyn SharingModel,
    config: &TrainerConfig,
    own: &[Sample],
    work: &mut SharedWork,
) -> Result<StepReport, TrainError> {
    let (start, layout) = (Instant::now(), layout_of(model)?);
    model.clear_gradient()?;
    let mut before = BeforeUpdate::new(config.measured_episodes);
    let mut total = add_measured_part(model, config, work.planned, own, &mut before)?;
    // Kept apart until the end, since PyTorch's gradient is on a GPU and each copy of it takes time.
    let mut others: Option<Vec<Vec<f32>>> = None;
    loop {
        match work.queue.blocking_recv().ok_or(TrainError::Stopped)? {
            Work::Part { samples, done } => {
                drop(done.send(add_measured_part(model, config, work.planned, &samples, &mut before)?))
            }
            Work::Sum { sum, added } => {
                let read = read_sum(&layout, &sum).map(|values| others = Some(plus(values, others.take())));
                added.send(read).map_err(|_abandoned| TrainError::Stopped)?;
            }
            Work::End(of_parts) => break total.add(&of_parts),
        }
    }
    if others.is_some() {
        let gradient = plus(model.gradient()?, others);
        model.set_gradient(gradient)?;
    }
    let report = finish(model, config, work.planned, total)?;
    let report = before.compare(model, report);
    Ok(StepReport { step_ms: start.elapsed().saturating_sub(report.measuring).as_secs_f64() * 1e3, ..report })
}

/// A contributor's side: computes its parts, and returns the sum of their gradients in f32. The weights do not change.
///
/// # Errors
/// As [`add_contributed_part`], `NonFinite` for the sum, or `Stopped`.
pub fn contribute(
    model: &mut dyn SharingModel,
    config: &TrainerConfig,
    work: &mut SharedWork,
) -> Result<Vec<Vec<f32>>, TrainError> {
    model.clear_gradient()?;
    while let Work::Part { samples, done } = work.queue.blocking_recv().ok_or(TrainError::Stopped)? {
        if done.is_closed() {
            return Err(TrainError::Stopped);
        }
        drop(done.send(add_contributed_part(model, config, work.planned, &samples)?));
    }
    let values = finite(model.gradient()?)?;
    model.clear_gradient()?;
    Ok(values)
}

impl GradientSum {
    /// The values of `model`'s gradient, rounded to `dtype`.
    ///
    /// # Errors
    /// If they are not those of its adapters.
    pub fn of(model: &dyn SharingModel, values: &[Vec<f32>], dtype: WeightDtype) -> Result<Self, TrainError> {
        let bytes = layout_of(model)?.publish(dtype, WeightDtype::F32, values, &[])?;
        Ok(Self(bytes.chunks(CHUNK_LEN_BYTES).map(<[u8]>::to_vec).collect()))
    }
}

fn layout_of(model: &dyn SharingModel) -> Result<AdapterLayout, TrainError> {
    let (field, expected) = ("lora", "adapters, for a shared step");
    model.adapter_layout().ok_or(TrainError::InvalidOption { field, expected, got: "none".into() })
}

fn read_sum(layout: &AdapterLayout, sum: &GradientSum) -> Result<Vec<Vec<f32>>, TrainError> {
    finite(layout.read(&sum.0.concat())?)
}

fn finite(values: Vec<Vec<f32>>) -> Result<Vec<Vec<f32>>, TrainError> {
    match values.iter().flatten().find(|value| !value.is_finite()) {
        Some(value) => Err(TrainError::NonFinite { what: "sum of gradients", got: f64::from(*value) }),
        None => Ok(values),
    }
}

fn plus(mut values: Vec<Vec<f32>>, more: Option<Vec<Vec<f32>>>) -> Vec<Vec<f32>> {
    values.iter_mut().flatten().zip(more.iter().flatten().flatten()).for_each(|(value, more)| *value += more);
    values
}
