//! The passes of the built-in trainer: how long they are, and the log-probabilities that they find.

use candle_core::Tensor;
use starling_compute::train::driver::TokenScore;
use starling_compute::train::loss::TokenTerm;
use starling_compute::{Sample, TrainError};

use super::Trainer;
use super::batch::{self, MicroBatch, TokenLimits};
use super::gradients::GradientPlan;
use super::resident::Resident;
use crate::gpu::Gpu as _;
use crate::kernels::Arithmetic;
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
/// Most memory of activations that stays allocated between steps.
const KEPT_BYTES_MAX: u64 = 4 << 30;
/// Most memory of attention for its backward pass by autograd; a longer sample, which goes alone, takes more.
const DEVICE_ATTENTION_BYTES: u64 = 4 << 30;

impl Trainer {
    /// The scores of each sample's trained tokens under `params`.
    pub(super) fn logprobs(
        &self,
        params: &Weights,
        batch: &[Sample],
        terms: &[Vec<TokenTerm>],
    ) -> Result<Vec<Vec<TokenScore>>, TrainError> {
        self.by_sample(batch, terms, |plan, micro| plan.logprobs(params, micro))
    }

    /// [`Trainer::logprobs`] when `values` are trained.
    pub(super) fn own_logprobs(
        &self,
        values: &[Tensor],
        there: Option<&Resident>,
        batch: &[Sample],
        terms: &[Vec<TokenTerm>],
    ) -> Result<Vec<Vec<TokenScore>>, TrainError> {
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
        logprobs: impl FnOnce(&GradientPlan<'_>, &[MicroBatch]) -> Result<Vec<TokenScore>, TrainError>,
    ) -> Result<Vec<Vec<TokenScore>>, TrainError> {
        let micro = batch::micro_batches(batch, terms, self.token_limits(), self.shares_prefixes());
        // These passes have buffers of their own, beside those that the last step left.
        self.free_large_buffers(&micro);
        let mut flat = logprobs(&self.plan_for(&micro), &micro)?.into_iter();
        Ok(terms.iter().map(|t| flat.by_ref().take(t.len()).collect()).collect())
    }

    /// Whether common prefixes are computed once; other devices compute every sample in full.
    pub(super) fn shares_prefixes(&self) -> bool {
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

    /// The memory of one thread's passes. Buffers are kept from pass to pass, so each is as long as its longest use.
    fn pass_bytes(&self, micro: &[MicroBatch]) -> u64 {
        let most = |len: fn(&MicroBatch) -> usize| micro.iter().map(len).max().unwrap_or(0);
        let (tokens, trained_tokens) = (most(|m| m.packed.tokens.len()), most(|m| m.terms.len()));
        self.activations().bytes(Pass { tokens, trained_tokens, checkpointing: self.options.gradient_checkpointing })
    }

    /// Frees the buffers of former passes, unless those of `micro` are so small that both fit the memory for passes.
    pub(super) fn free_large_buffers(&self, micro: &[MicroBatch]) {
        let most = self.options.activation_bytes.map_or(KEPT_BYTES_MAX, |budget| KEPT_BYTES_MAX.min(budget / 4));
        if self.pass_bytes(micro) * self.plan().lanes.min(self.options.threads) as u64 > most {
            self.spare.buffers.lock().clear();
        }
    }

    /// [`Trainer::plan`] within the memory for passes: first without lanes, then with checkpointing.
    pub(super) fn plan_for(&self, micro: &[MicroBatch]) -> GradientPlan<'_> {
        let plan = self.plan();
        let Some(budget) = self.options.activation_bytes else { return plan };
        let pass = self.pass_bytes(micro);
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
            arithmetic: if self.options.multiplies_in_f32 {
                Arithmetic::F32
            } else {
                Arithmetic::of(self.options.dtype)
            },
            device: &self.device,
            gpu: self.compute.gpu().map(|gpu| &gpu.vulkan),
            stop: &self.stop,
            spare: &self.spare,
        }
    }
}
