//! What a step computes with the model: the log-probabilities that its loss needs beforehand, and gradients.

use candle_core::Tensor;

use super::Trainer;
use super::batch::{self, MicroBatch, Sample, TokenLimits};
use super::gradients::{GradientPlan, global_norm};
use super::loss::{Loss, LossSums, TokenTerm};
use super::optim::Slot;
use super::resident::Resident;
use crate::error::TrainError;
use crate::gpu::Gpu as _;
use crate::memory::Pass;
use crate::memory::activations::Activations;
use crate::weights::Weights;

/// Parameters up to which each thread works on micro-batches of its own; above, all threads share one.
///
/// The partial sums of 8 lanes of 16 Mi parameters take 512 MiB.
const PARALLEL_BATCH_PARAMETERS: u64 = 16 << 20;
/// Partial sums of a batch: enough to keep a few threads evenly busy.
const LANES: usize = 8;
/// Fewer tokens than this in a micro-batch on the CPU: one layer's activations then stay in the second-level cache, and
/// the products have rows enough.
const CPU_MICRO_BATCH_TOKENS: usize = 512;
/// Most memory of attention for its backward pass by autograd; a longer sample, which goes alone, takes more.
const DEVICE_ATTENTION_BYTES: u64 = 4 << 30;

/// The gradients of one optimizer update.
pub(super) struct Gradients {
    /// None if they are on a GPU.
    pub(super) grads: Vec<Tensor>,
    pub(super) sums: LossSums,
    /// Euclidean norm before clipping.
    pub(super) norm: f64,
    /// Factor by which clipping scales the gradients.
    pub(super) scale: f64,
    /// Number of tokens that were not computed, as they are shared.
    pub(super) shared: u64,
    /// Number of tokens that went through the layers.
    pub(super) computed: u64,
}

impl Trainer {
    /// Computes the log-probabilities that a loss needs before the first update: under the reference weights, and under
    /// those of the step's start.
    pub(super) fn look_back(
        &self,
        batch: &[Sample],
        loss: &Loss,
        minibatches: usize,
        there: Option<&Resident>,
        terms: &mut [Vec<TokenTerm>],
    ) -> Result<(), TrainError> {
        if loss.spec.needs_reference() {
            let Some(reference) = &self.reference else {
                let (field, expected) = ("algorithm.kl", "reference weights set beforehand");
                return Err(TrainError::InvalidOption { field, expected, got: "none".into() });
            };
            let logprobs = self.logprobs(reference, batch, terms)?;
            for (t, l) in terms.iter_mut().flatten().zip(logprobs.into_iter().flatten()) {
                t.reference_logprob = l;
            }
        }
        if loss.needs_old_pass(minibatches) {
            let logprobs = self.own_logprobs(&self.values(&self.slots)?, there, batch, terms)?;
            for (t, l) in terms.iter_mut().flatten().zip(logprobs.into_iter().flatten()) {
                t.old_logprob = Some(l);
            }
            loss.weigh_sequences(&batch::episodes(batch), terms);
        }
        Ok(())
    }

    /// Log-probability of each sample's trained tokens under `params`.
    fn logprobs(
        &self,
        params: &Weights,
        batch: &[Sample],
        terms: &[Vec<TokenTerm>],
    ) -> Result<Vec<Vec<f32>>, TrainError> {
        self.by_sample(batch, terms, |plan, micro| plan.logprobs(params, micro))
    }

    /// [`Trainer::logprobs`] when `values` are trained.
    pub(super) fn own_logprobs(
        &self,
        values: &[Tensor],
        there: Option<&Resident>,
        batch: &[Sample],
        terms: &[Vec<TokenTerm>],
    ) -> Result<Vec<Vec<f32>>, TrainError> {
        match there {
            Some(there) => self.by_sample(batch, terms, |plan, micro| there.logprobs(plan, values, micro)),
            None => self.logprobs(&self.params(values)?, batch, terms),
        }
    }

    /// Cuts a batch into micro-batches for `logprobs`, and what that finds into samples.
    fn by_sample(
        &self,
        batch: &[Sample],
        terms: &[Vec<TokenTerm>],
        logprobs: impl FnOnce(&GradientPlan<'_>, &[MicroBatch]) -> Result<Vec<f32>, TrainError>,
    ) -> Result<Vec<Vec<f32>>, TrainError> {
        let micro = batch::micro_batches(batch, terms, self.token_limits(), self.shares_prefixes());
        let mut flat = logprobs(&self.plan_for(&micro), &micro)?.into_iter();
        Ok(terms.iter().map(|t| flat.by_ref().take(t.len()).collect()).collect())
    }

    /// Whether common prefixes are computed once; other devices compute every sample in full.
    fn shares_prefixes(&self) -> bool {
        self.options.share_prefixes && self.device.is_cpu()
    }

    pub(super) fn activations(&self) -> Activations<'_> {
        Activations::new(&self.cfg, &self.options, &self.device)
    }

    pub(super) fn token_limits(&self) -> TokenLimits {
        let (wanted, budget) = (self.options.micro_batch_tokens, self.options.activation_bytes);
        let activations = self.activations();
        if !self.device.is_cpu() {
            let attention = budget.map_or(DEVICE_ATTENTION_BYTES, |bytes| DEVICE_ATTENTION_BYTES.min(bytes / 2));
            let fitting = budget.map(|bytes| (bytes - attention) / activations.autograd_token_bytes());
            let usual = fitting.and_then(|tokens| usize::try_from(tokens).ok()).map_or(wanted, |t| t.min(wanted));
            let squares = usize::try_from(attention / activations.autograd_pair_bytes()).ok();
            return TokenLimits { usual, shared: usual, squares };
        }
        // The budget holds for a GPU's passes too: the processor computes them if the GPU fails.
        let shared = budget.map_or(wanted, |bytes| activations.most_tokens(bytes));
        let Some(gpu) = self.compute.gpu() else {
            return TokenLimits { usual: wanted.min(shared).min(CPU_MICRO_BATCH_TOKENS), shared, squares: None };
        };
        // The widest activations have to fit into one buffer.
        let shared = shared.min(gpu.vulkan.longest() / (2 * self.cfg.intermediate_size)).max(1);
        let shared = self.gpu_tokens.map_or(shared, |tokens| tokens.min(shared));
        TokenLimits { usual: wanted.min(shared), shared, squares: None }
    }

    /// The checked gradients of update number `update`; `None` if no token of `part` trains.
    pub(super) fn gradients(
        &self,
        slots: &[Slot],
        mut there: Option<&mut Resident>,
        part: &[Sample],
        terms: &mut [Vec<TokenTerm>],
        loss: &Loss,
        update: u64,
    ) -> Result<Option<Gradients>, TrainError> {
        let params = self.values(slots)?;
        let episodes = batch::episodes(part);
        let has_moved = update > self.updates + 1;
        if loss.needs_current_pass(has_moved) {
            let current = self.own_logprobs(&params, there.as_deref(), part, terms)?;
            loss.rate_sequences(&episodes, terms, &current);
        }
        loss.aggregate(&episodes, terms);
        let micro = batch::micro_batches(part, terms, self.token_limits(), self.shares_prefixes());
        let shared = micro.iter().map(|m| m.packed.shared as u64).sum();
        let computed = micro.iter().map(|m| m.packed.tokens.len() as u64).sum();
        if micro.is_empty() {
            return Ok(None);
        }
        let (plan, mut grads) = (self.plan_for(&micro), Vec::new());
        let (sums, norm) = match &mut there {
            Some(there) => there.gradients(&plan, &params, &micro, loss)?,
            None => {
                let result = plan.compute(self.trained(&params), &micro, loss)?;
                grads = result.grads;
                (result.sums, global_norm(&grads)?)
            }
        };
        if !norm.is_finite() {
            return Err(TrainError::NonFinite { what: "gradient norm", got: norm });
        }
        let limit = self.options.max_grad_norm;
        let scale = if limit > 0.0 && norm > limit { limit / norm } else { 1.0 };
        let optimizer = self.optimizer();
        if !optimizer.stays_finite(norm * scale) {
            match there {
                Some(there) => there.check(&optimizer, slots, update, scale)?,
                None => optimizer.check(slots, &grads, update, scale)?,
            }
        }
        Ok(Some(Gradients { grads, sums, norm, scale, shared, computed }))
    }

    /// [`Trainer::plan`] within the memory for passes: first without lanes, then with checkpointing.
    pub(super) fn plan_for(&self, micro: &[MicroBatch]) -> GradientPlan<'_> {
        let plan = self.plan();
        let Some(budget) = self.options.activation_bytes else { return plan };
        // Buffers are kept from pass to pass, so each is as long as its longest use.
        let most = |len: fn(&MicroBatch) -> usize| micro.iter().map(len).max().unwrap_or(0);
        let (tokens, trained_tokens) = (most(|m| m.packed.tokens.len()), most(|m| m.terms.len()));
        let pass = self.activations().bytes(Pass { tokens, trained_tokens, checkpointing: plan.checkpointing });
        let lanes = plan.lanes.min(micro.len()).max(1);
        let gradients = 4 * self.slots.iter().map(|slot| slot.m.elem_count() as u64).sum::<u64>();
        if pass * lanes.min(self.options.threads) as u64 + gradients * (lanes as u64 - 1) <= budget {
            return plan;
        }
        GradientPlan { lanes: 1, checkpointing: plan.checkpointing || pass > budget, ..plan }
    }

    pub(super) fn plan(&self) -> GradientPlan<'_> {
        let small = self.cfg.parameter_count() <= PARALLEL_BATCH_PARAMETERS;
        let checkpointing = self.options.gradient_checkpointing;
        let lanes = if small { LANES } else { 1 };
        GradientPlan {
            cfg: &self.cfg,
            rope: &self.rope,
            lanes,
            checkpointing,
            dtype: self.options.dtype,
            device: &self.device,
            gpu: self.compute.gpu().map(|gpu| &gpu.vulkan),
            stop: &self.stop,
        }
    }
}
