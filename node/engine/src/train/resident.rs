//! The optimizer on a GPU, where all weights are trained there.
//!
//! The host has the weights after each step, as they are published then, and the moments now and then: if the GPU is
//! lost, the processor goes on from these.

use super::optim;
use std::sync::Arc;

use candle_core::Tensor;
use starling_compute::TrainError;
use starling_compute::train::adamw::AdamW;
use starling_compute::train::driver::TokenScore;
use starling_compute::train::loss::{Loss, LossSums};
use starling_protocol::job::WeightDtype;

use super::batch::MicroBatch;
use super::gradients::{GradientPlan, longest, tell, tensors_like};
use super::optim::Slot;
use super::{Trainer, values};
use crate::cpu::model::Holding;
use crate::device::OpenGpu;
use crate::gpu::known;
use crate::gpu::matrix::Matrix;
use crate::gpu::model::GpuModel;
use crate::gpu::optimizer::Optimizer;
use crate::gpu::plan::{self, Trained};
use crate::gpu::train::GpuPass;
use crate::gpu::vulkan::VulkanMemory;
use crate::weights::Weights;

/// Updates after which the host gets the moments, twice the weights' bytes.
const MOMENTS_EVERY: u64 = 16;

/// The trained weights on a GPU, with all that their optimizer needs.
pub(super) struct Resident {
    gpu: Arc<OpenGpu>,
    pub(super) optimizer: Optimizer<VulkanMemory>,
    /// Number of the last update.
    updates: u64,
}

impl Resident {
    /// The state of `slots` with the moments that the GPU has.
    fn slots(&self, slots: &[Slot]) -> Result<Vec<Slot>, TrainError> {
        let [m, v] = self.optimizer.moments(&*self.gpu.vulkan)?;
        let values = values(slots);
        let (m, v) = (tensors_like(m, &values)?, tensors_like(v, &values)?);
        Ok(values.into_iter().zip(m.into_iter().zip(v)).map(|(value, (m, v))| Slot { value, m, v }).collect())
    }

    /// The model that computes with the trained weights `params`: themselves, or what they are rounded to.
    fn model(
        &self,
        plan: &GradientPlan<'_>,
        params: &[Tensor],
        micro: &[MicroBatch],
    ) -> Result<Arc<GpuModel<VulkanMemory>>, TrainError> {
        let gpu = &self.gpu.vulkan;
        let shared = match plan.dtype {
            WeightDtype::F32 => Some(Arc::clone(&self.optimizer.model)),
            WeightDtype::Bf16 if known::has_any(gpu) => {
                let rounded = Weights::of_masters(plan.cfg, params, plan.dtype)?;
                known::find(gpu, &known::hash(plan.cfg, &rounded, Holding::Exact)?)
            }
            WeightDtype::Bf16 => None,
        };
        let own = if shared.is_some() { 0 } else { plan::weights(plan.cfg) / 2 };
        plan::check(gpu, plan.cfg, own, longest(micro))?;
        match shared {
            Some(model) => Ok(model),
            None => Ok(self.optimizer.model.map(|param| param.rounded(&**gpu))?.into()),
        }
    }

    /// The score of every row under the trained weights `params`.
    pub(super) fn logprobs(
        &self,
        plan: &GradientPlan<'_>,
        params: &[Tensor],
        micro: &[MicroBatch],
    ) -> Result<Vec<TokenScore>, TrainError> {
        let pass = GpuPass::new(&*self.gpu.vulkan, self.model(plan, params, micro)?, plan.dtype)?;
        plan.logprobs_gpu(pass, micro)
    }

    pub(super) fn clear_gradient(&mut self) -> Result<(), TrainError> {
        Ok(self.optimizer.clear(&*self.gpu.vulkan)?)
    }

    /// Adds to the gradient of the mean loss over so many trained tokens, which stays on the GPU.
    pub(super) fn add_gradient(
        &mut self,
        plan: &GradientPlan<'_>,
        params: &[Tensor],
        micro: &[MicroBatch],
        mean: (&Loss, usize),
    ) -> Result<LossSums, TrainError> {
        let pass = GpuPass::new(&*self.gpu.vulkan, self.model(plan, params, micro)?, plan.dtype)?;
        plan.accumulate(pass, micro, mean, &mut self.optimizer.sink)
    }

    pub(super) fn gradient_norm(&mut self) -> Result<f64, TrainError> {
        Ok(self.optimizer.norm(&*self.gpu.vulkan)?)
    }

    /// Refuses an update that would overflow.
    pub(super) fn check(&self, optimizer: &AdamW, slots: &[Slot], update: u64, scale: f64) -> Result<(), TrainError> {
        let grads = tensors_like(self.optimizer.sink.read(&*self.gpu.vulkan)?, &values(slots))?;
        Ok(optim::check(optimizer, &self.slots(slots)?, &grads, update, scale)?)
    }

    /// Updates weights and moments. Returns the new weights, with the moments that the host had.
    pub(super) fn update(
        &mut self,
        plan: &GradientPlan<'_>,
        optimizer: &AdamW,
        slots: &[Slot],
        update: u64,
        scale: f64,
    ) -> Result<Vec<Slot>, TrainError> {
        let gpu = &*self.gpu.vulkan;
        known::claim(&self.optimizer.model);
        self.optimizer.part(gpu)?;
        self.updates = update;
        self.optimizer.update(gpu, [true, false].map(|decay| optimizer.scalars(update, scale, decay)))?;
        let new = tensors_like(self.optimizer.values(gpu)?, &values(slots))?;
        // Samplers get rounded weights otherwise.
        if plan.dtype == WeightDtype::F32 {
            let hash = known::hash(plan.cfg, &Weights::of_masters(plan.cfg, &new, plan.dtype)?, Holding::F32)?;
            known::offer(&self.gpu.vulkan, hash, &self.optimizer.model);
        }
        Ok(new.into_iter().zip(slots).map(|(value, old)| Slot { value, ..old.clone() }).collect())
    }
}

impl Trainer {
    /// Takes the optimizer's GPU side out for a step, or makes it; `None` where the processor updates the weights. The
    /// host gets the moments first if it may need them.
    pub(super) fn board(&mut self) -> Option<Resident> {
        self.plan_passes();
        let gpu = self.compute.gpu().filter(|_| self.adapters.is_none()).cloned();
        if gpu.is_none() || self.options.minibatches > 1 || self.updates >= self.moments_at + MOMENTS_EVERY {
            self.fetch_moments();
        }
        let Some(gpu) = gpu else {
            self.resident = None;
            return None;
        };
        if self.resident.is_none() {
            match self.pool.install(|| self.copy_to(&gpu)) {
                Ok(resident) => self.resident = Some(resident),
                Err(why) => tracing::info!(%why, "AdamW runs on the CPU"),
            }
        }
        self.resident.take()
    }

    /// Chooses the length of passes by the GPU's memory. Once, as the bits of gradients depend on it.
    pub(super) fn plan_passes(&mut self) {
        if let (Some(gpu), None) = (self.compute.gpu(), self.gpu_tokens) {
            let wanted = self.token_limits().shared;
            self.gpu_tokens = Some(plan::tokens(&gpu.vulkan, &self.cfg, self.gpu_words(wanted), wanted));
        }
    }

    /// Words that the trainer takes on a GPU beside a pass of `tokens` tokens.
    fn gpu_words(&self, tokens: usize) -> usize {
        plan::trainer(&self.cfg, Trained::of(&self.cfg, self.options.lora.as_ref()), tokens)
    }

    fn copy_to(&self, gpu: &Arc<OpenGpu>) -> Result<Resident, TrainError> {
        let tokens = self.token_limits().usual;
        plan::check(&gpu.vulkan, &self.cfg, self.gpu_words(tokens), tokens)?;
        let of = |pick: fn(&Slot) -> &Tensor| self.slots.iter().map(|s| pick(s).clone()).collect::<Vec<_>>();
        let (values, moments) = (of(|s| &s.value), [&*of(|s| &s.m), &*of(|s| &s.v)]);
        let weights = Weights::of_masters(&self.cfg, &values, WeightDtype::F32)?;
        let hash = known::hash(&self.cfg, &weights, Holding::F32)?;
        let model = match known::find(&gpu.vulkan, &hash).filter(|model| model.params.iter().all(Matrix::is_f32)) {
            Some(model) => model,
            None => GpuModel::new(&*gpu.vulkan, &self.cfg, &weights.params(&self.cfg)?, Holding::F32)?.into(),
        };
        let optimizer = Optimizer::new(&*gpu.vulkan, model, &values, moments)?;
        Ok(Resident { gpu: Arc::clone(gpu), optimizer, updates: self.updates })
    }

    /// The trained tensors with their newest moments, and the number of the update that these are from.
    pub(super) fn state(&self) -> (Vec<Slot>, u64) {
        if self.moments_at == self.updates {
            return (self.slots.clone(), self.updates);
        }
        if let Some(Ok(slots)) = self.resident.as_ref().map(|resident| resident.slots(&self.slots)) {
            return (slots, self.updates);
        }
        tracing::warn!(update = self.moments_at, "a GPU's moments are lost: AdamW goes on with those of this update");
        (self.slots.clone(), self.moments_at)
    }

    /// Copies the moments to the host.
    fn fetch_moments(&mut self) {
        let (slots, updates) = self.state();
        if updates != self.updates {
            self.resident = None;
        }
        (self.slots, self.updates, self.moments_at) = (slots, updates, updates);
    }

    /// Ends a step that failed. The host has the state of its beginning, and a GPU that went further is left. Returns
    /// whether the processor may try the step.
    pub(super) fn unboard(&mut self, resident: Resident, why: &TrainError) -> bool {
        let is_there = resident.updates == self.updates;
        self.resident = is_there.then_some(resident);
        if let TrainError::Gpu(why) = why {
            tell(why);
        } else if is_there {
            return false;
        }
        self.fetch_moments();
        self.resident = None;
        matches!(why, TrainError::Gpu(_))
    }
}
