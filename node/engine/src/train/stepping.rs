//! The built-in trainer during a step. Its updates count only once all of them have succeeded.

use super::optim;
use candle_core::Tensor;
use starling_checkpoint::lora::AdapterLayout;
use starling_compute::train::batch::terms;
use starling_compute::train::driver::{self, BatchPart, Policy, SampleLimits, TokenScore, TrainableModel, Update};
use starling_compute::train::loss::{Loss, LossSums};
use starling_compute::train::shared::{self, GradientSum, SharedWork, SharingModel};
use starling_compute::{Sample, StepReport, TrainError};
use starling_protocol::job::WeightDtype;
use starling_protocol::shared_step::Ability;

use super::gradients::global_norm;
use super::optim::Slot;
use super::resident::Resident;
use super::{Trainer, batch, utilization};
use crate::device::flops_per_s;
use crate::memory::Pass;
use crate::tensors::to_host;

struct Stepping<'a> {
    trainer: &'a mut Trainer,
    /// The optimizer's GPU side, which then has the gradient.
    there: Option<&'a mut Resident>,
    /// The state after this step's updates so far.
    moved: Option<Vec<Slot>>,
    /// Number of the last update.
    updates: u64,
    /// Empty while it is zero.
    gradient: Vec<Tensor>,
    /// Tokens that went through the layers for gradients.
    computed: u64,
    /// Tokens that did not, as they are shared.
    shared: u64,
}

impl Trainer {
    /// Runs a step on a GPU if there is one, else on the CPU.
    pub(super) fn run(&mut self, batch: &[Sample], loss: &Loss) -> Result<StepReport, TrainError> {
        let Some(mut resident) = self.board() else { return self.attempt(batch, loss, None) };
        let outcome = self.attempt(batch, loss, Some(&mut resident));
        let Err(why) = outcome else {
            self.resident = Some(resident);
            return outcome;
        };
        if self.unboard(resident, &why) { self.attempt(batch, loss, None) } else { Err(why) }
    }

    /// The leader's side of a shared step, which computes the samples `own` beside its parts.
    ///
    /// # Errors
    /// As [`shared::lead`]; nothing has changed then.
    pub fn lead(&mut self, own: &[Sample], work: &mut SharedWork) -> Result<StepReport, TrainError> {
        self.plan_passes();
        let options = self.options.clone();
        let mut stepping = Stepping::new(self, None);
        let outcome = shared::lead(&mut stepping, &options, own, work).map(|report| stepping.commit(report));
        // The step's time includes waits for other servers.
        outcome.map(|report| StepReport { mfu: 0.0, ..report }).inspect_err(|_| self.former.clear())
    }

    /// Keeps the current adapters as a former version, and loads the next ones, if there are any.
    ///
    /// # Errors
    /// As [`Trainer::load_adapters`].
    pub fn follow(&mut self, adapters: Option<&[u8]>) -> Result<Ability, TrainError> {
        if let Some(adapters) = adapters {
            self.keep_weights()?;
            self.load_adapters(adapters)?;
        }
        Ok(shared::ability_of(&Stepping::new(self, None)))
    }

    /// A contributor's side of a shared step, with its sum rounded to `dtype`.
    ///
    /// # Errors
    /// As [`shared::contribute`].
    pub fn contribute(&mut self, work: &mut SharedWork, dtype: WeightDtype) -> Result<GradientSum, TrainError> {
        self.plan_passes();
        let options = self.options.clone();
        let mut stepping = Stepping::new(self, None);
        let values = shared::contribute(&mut stepping, &options, work)?;
        GradientSum::of(&stepping, &values, dtype)
    }

    fn attempt(
        &mut self,
        batch: &[Sample],
        loss: &Loss,
        there: Option<&mut Resident>,
    ) -> Result<StepReport, TrainError> {
        let options = self.options.clone();
        let mut stepping = Stepping::new(self, there);
        let outcome = driver::step_of(loss, &mut stepping, &options, batch).map(|report| stepping.commit(report));
        outcome.inspect_err(|_| self.former.clear())
    }
}

impl<'a> Stepping<'a> {
    fn new(trainer: &'a mut Trainer, there: Option<&'a mut Resident>) -> Self {
        Self { updates: trainer.updates, trainer, there, moved: None, gradient: Vec::new(), computed: 0, shared: 0 }
    }

    /// Gives the trainer its new state, and completes the report.
    fn commit(self, report: StepReport) -> StepReport {
        let Self { trainer, there, moved, updates, computed, shared, .. } = self;
        if report.trained_tokens == 0 {
            return report;
        }
        if let Some(slots) = moved {
            trainer.slots = slots;
        }
        trainer.updates = updates;
        if there.is_none() {
            trainer.moments_at = updates;
        }
        let flops = utilization::flops(&trainer.cfg, trainer.adapters.is_some(), computed, report.trained_tokens);
        let measure = || trainer.pool.install(|| flops_per_s(&trainer.compute, trainer.options.dtype)).ok();
        let mfu = trainer.peak.as_mut().map_or(0.0, |peak| peak.share(flops * 1e3 / report.step_ms, measure));
        StepReport { tokens_shared: shared, mfu, ..report }
    }
}

impl TrainableModel for Stepping<'_> {
    fn limits(&self) -> SampleLimits {
        let Trainer { cfg, options, .. } = &*self.trainer;
        let (vocab_size, context_len) = (cfg.vocab_size, cfg.max_position_embeddings);
        SampleLimits { vocab_size, context_len, activation_bytes: options.activation_bytes }
    }

    fn pass_bytes(&self, tokens: usize) -> u64 {
        self.trainer.activations().bytes(Pass { tokens, trained_tokens: tokens, checkpointing: true })
    }

    fn scores(&mut self, policy: Policy, samples: &[Sample]) -> Result<Vec<Vec<TokenScore>>, TrainError> {
        let (trainer, there, terms) = (&*self.trainer, self.there.as_deref(), terms(samples));
        let slots = self.moved.as_ref().unwrap_or(&trainer.slots);
        trainer.pool.install(|| match policy {
            Policy::Current => trainer.own_logprobs(&trainer.values(slots)?, there, samples, &terms),
            Policy::Reference => {
                trainer.logprobs(trainer.reference.as_ref().ok_or_else(Policy::no_reference)?, samples, &terms)
            }
            Policy::Former(age) => trainer.logprobs(&trainer.former[age - 1], samples, &terms),
        })
    }

    fn former_versions(&self) -> usize {
        self.trainer.former.len()
    }

    fn keep_weights(&mut self) -> Result<(), TrainError> {
        self.trainer.keep_weights()
    }

    fn clear_gradient(&mut self) -> Result<(), TrainError> {
        self.gradient.clear();
        self.there.as_deref_mut().map_or(Ok(()), Resident::clear_gradient)
    }

    fn add_gradient(&mut self, part: BatchPart<'_>) -> Result<LossSums, TrainError> {
        let (trainer, there, gradient) = (&*self.trainer, self.there.as_deref_mut(), &mut self.gradient);
        let slots = self.moved.as_ref().unwrap_or(&trainer.slots);
        let micro = batch::micro_batches(part.samples, part.terms, trainer.token_limits(), trainer.shares_prefixes());
        self.shared += micro.iter().map(|m| m.packed.shared as u64).sum::<u64>();
        self.computed += micro.iter().map(|m| m.packed.tokens.len() as u64).sum::<u64>();
        trainer.pool.install(|| {
            let (plan, params) = (trainer.plan_for(&micro), trainer.values(slots)?);
            if let Some(there) = there {
                return there.add_gradient(&plan, &params, &micro, (part.loss, part.trained_tokens));
            }
            trainer.free_large_buffers(&micro);
            let found = plan.compute_part(trainer.trained(&params), &micro, part.loss, part.trained_tokens);
            trainer.free_large_buffers(&micro);
            let found = found?;
            *gradient = match gradient.is_empty() {
                true => found.grads,
                false => {
                    gradient.iter().zip(found.grads).map(|(sum, more)| sum.add(&more)).collect::<Result<_, _>>()?
                }
            };
            Ok(found.sums)
        })
    }

    fn gradient_norm(&mut self) -> Result<f64, TrainError> {
        let (there, gradient) = (self.there.as_deref_mut(), &self.gradient);
        self.trainer.pool.install(|| there.map_or_else(|| Ok(global_norm(gradient)?), Resident::gradient_norm))
    }

    fn apply_gradient(&mut self, update: &Update) -> Result<(), TrainError> {
        let Self { trainer, there, moved, gradient, .. } = self;
        let (Update { optimizer, scale, .. }, number) = (*update, self.updates + 1);
        if update.may_overflow {
            let slots = moved.as_ref().unwrap_or(&trainer.slots);
            trainer.pool.install(|| match there.as_deref() {
                Some(there) => there.check(&optimizer, slots, number, scale),
                None => Ok(optim::check(&optimizer, slots, gradient, number, scale)?),
            })?;
        }
        // After its check a single update on the CPU cannot fail, so it changes the state in place. Else the former
        // state is kept until all minibatches have succeeded.
        let former = match moved.take() {
            Some(slots) => slots,
            None if there.is_some() => trainer.slots.clone(),
            None if update.is_only && trainer.device.is_cpu() => std::mem::take(&mut trainer.slots),
            None => trainer.slots.iter().map(Slot::for_update).collect::<candle_core::Result<_>>()?,
        };
        let trainer = &**trainer;
        *moved = Some(trainer.pool.install(|| match there {
            Some(there) => there.update(&trainer.plan(), &optimizer, &former, number, scale),
            None => Ok(optim::update(&optimizer, former, gradient.clone(), number, scale)?),
        })?);
        let gradient = std::mem::take(gradient);
        if trainer.compute.is_cpu() {
            *trainer.spare.gradients.lock() = gradient;
        }
        self.updates = number;
        Ok(())
    }
}

impl SharingModel for Stepping<'_> {
    fn adapter_layout(&self) -> Option<AdapterLayout> {
        Some(self.trainer.adapters.as_ref()?.layout.in_files())
    }

    fn gradient(&mut self) -> Result<Vec<Vec<f32>>, TrainError> {
        if self.gradient.is_empty() {
            return Ok(self.trainer.slots.iter().map(|slot| vec![0.0; slot.value.elem_count()]).collect());
        }
        self.gradient.iter().map(|tensor| Ok(to_host(tensor, "gradient")?)).collect()
    }

    fn set_gradient(&mut self, values: Vec<Vec<f32>>) -> Result<(), TrainError> {
        let shaped =
            |(values, slot): (Vec<f32>, &Slot)| Tensor::from_vec(values, slot.value.shape(), slot.value.device());
        self.gradient = values.into_iter().zip(&self.trainer.slots).map(shaped).collect::<Result<_, _>>()?;
        Ok(())
    }
}

#[cfg(test)]
#[path = "stepping_tests.rs"]
mod tests;
