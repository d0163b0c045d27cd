//! Gradients of one batch: micro-batches in parallel or one by one, summed in one fixed order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use candle_core::{Device, Tensor, Var};
use parking_lot::Mutex;
use starling_checkpoint::LlamaConfig;
use starling_compute::train::driver::TokenScore;
use starling_compute::train::loss::{Loss, LossSums};
use starling_compute::{GpuError, TrainError};
use starling_protocol::job::WeightDtype;

use super::batch::MicroBatch;
use super::dtype::published_composed;
use super::lora::{Adapters, LoraLayout};
use crate::cpu::CpuModel;
use crate::cpu::adapters::{AdapterFactors, GradientSink};
use crate::cpu::backward::BackwardScratch;
use crate::cpu::forward::Tape;
use crate::cpu::model::Holding;
use crate::device_model::{DeviceModel, DeviceWeights};
use crate::gpu::adapters::GpuAdapters;
use crate::gpu::model::GpuModel;
use crate::gpu::sink::Sink;
use crate::gpu::train::GpuPass;
use crate::gpu::vulkan::{Vulkan, VulkanMemory};
use crate::gpu::{known, plan};
use crate::kernels::Arithmetic;
use crate::kernels::elementwise::{add_assign, sum_squares};
use crate::kernels::rope::RopeTable;
use crate::par;
use crate::tensors::{into_f32, to_host, with_f32, with_f32_mut};
use crate::weights::Weights;

/// The result of a set of micro-batches.
#[derive(Debug)]
pub(crate) struct BatchGradients {
    /// Gradient of the mean loss for each trained tensor.
    pub(crate) grads: Vec<Tensor>,
    /// The loss and the report's other sums.
    pub(crate) sums: LossSums,
}

/// Device and memory settings of a gradient's computation.
#[derive(Clone, Debug)]
pub(crate) struct GradientPlan<'a> {
    pub(crate) cfg: &'a LlamaConfig,
    pub(crate) rope: &'a Arc<RopeTable>,
    /// Number of partial sums: each adds up consecutive micro-batches, and they are added in order at the end.
    ///
    /// With several, each runs on one thread, and the bits depend on their number, not on that of the threads. With
    /// one, every operation runs on all threads. CPU only.
    pub(crate) lanes: usize,
    /// Whether the backward pass computes activations again. CPU only.
    pub(crate) checkpointing: bool,
    /// Number format of keys and values on a GPU, and of the weights that the model computes with if all are trained.
    pub(crate) dtype: WeightDtype,
    /// That of the CPU's products.
    pub(crate) arithmetic: Arithmetic,
    /// The device of candle's tensors.
    pub(crate) device: &'a Device,
    /// Computes in place of the processor, as long as it can.
    pub(crate) gpu: Option<&'a Arc<Vulkan>>,
    /// Once this is set, no further micro-batch begins.
    pub(crate) stop: &'a AtomicBool,
    pub(crate) spare: &'a Spare,
}

/// The trained tensors.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Trained<'a> {
    /// The model's fused parameters.
    Full(&'a [Tensor]),
    /// Adapters on a frozen base.
    Adapters {
        /// Places of the adapters in the parameters.
        layout: &'a LoraLayout,
        base: &'a Weights,
        /// The factors of the adapters, which are trained.
        values: &'a [Tensor],
    },
}

impl<'a> Trained<'a> {
    /// The tensors that have gradients.
    pub(crate) fn values(self) -> &'a [Tensor] {
        match self {
            Self::Full(values) | Self::Adapters { values, .. } => values,
        }
    }

    /// The weights that the model computes with. They share the memory of the trained tensors.
    pub(crate) fn weights(self, cfg: &LlamaConfig, dtype: WeightDtype) -> candle_core::Result<Weights> {
        match self {
            Self::Full(params) => Weights::of_masters(cfg, params, dtype),
            Self::Adapters { layout, base, values } => {
                Ok(base.adapted(Some(Adapters { layout: layout.clone(), values: values.to_vec() })))
            }
        }
    }
}

/// Activations and gradient buffers of the threads, kept from lane to lane.
type Buffers = Mutex<Vec<(Tape, BackwardScratch)>>;

/// Memory that one step on the CPU leaves to the next: fresh pages would take a third of a short step.
#[derive(Debug, Default)]
pub(crate) struct Spare {
    /// For the gradient of each trained tensor; none or all.
    pub(super) gradients: Mutex<Vec<Tensor>>,
    pub(super) buffers: Buffers,
}

impl GradientPlan<'_> {
    /// Ends the computation if `stop` is set; called before each micro-batch.
    fn go_on(&self) -> Result<(), TrainError> {
        if self.stop.load(Ordering::Relaxed) { Err(TrainError::Stopped) } else { Ok(()) }
    }

    /// [`GradientPlan::compute_part`] of a whole minibatch.
    #[cfg(test)]
    pub(crate) fn compute(
        &self,
        subject: Trained<'_>,
        micro: &[MicroBatch],
        loss: &Loss,
    ) -> Result<BatchGradients, TrainError> {
        self.compute_part(subject, micro, loss, micro.iter().map(|m| m.terms.len()).sum())
    }

    /// What `micro` adds to the gradients of the mean over `trained` tokens.
    ///
    /// Runs in the caller's pool.
    ///
    /// # Errors
    /// `NonFinite` as soon as a log-probability is not a number; `Stopped`; `Tensor` if the device fails.
    pub(crate) fn compute_part(
        &self,
        subject: Trained<'_>,
        micro: &[MicroBatch],
        loss: &Loss,
        trained: usize,
    ) -> Result<BatchGradients, TrainError> {
        if let Some(gpu) = self.gpu {
            match self.compute_gpu(gpu, subject, micro, loss, trained) {
                Err(TrainError::Gpu(why)) => tell(&why),
                other => return other,
            }
        }
        if self.device.is_cpu() {
            self.compute_cpu(subject, micro, loss, trained)
        } else {
            self.compute_device(subject, micro, loss, trained)
        }
    }

    /// The score of every row of `micro`, in order, without gradients. Runs in the caller's pool.
    ///
    /// # Errors
    /// `Stopped`; `Tensor` if the device fails.
    pub(crate) fn logprobs(&self, weights: &Weights, micro: &[MicroBatch]) -> Result<Vec<TokenScore>, TrainError> {
        let by_gpu = self.gpu.map(|gpu| self.logprobs_gpu(self.pass(gpu, weights, 0, longest(micro))?, micro));
        let rows = if let Some(Ok(rows)) = by_gpu {
            rows
        } else if self.device.is_cpu() {
            match by_gpu {
                Some(Err(TrainError::Gpu(why))) => tell(&why),
                Some(Err(e)) => return Err(e),
                Some(Ok(_)) | None => {}
            }
            let model = self.cpu_model(weights)?;
            let lanes = self.lanes.clamp(1, micro.len().max(1));
            let results: Vec<Mutex<Vec<TokenScore>>> = (0..lanes).map(|_| Mutex::default()).collect();
            let run = |lane: usize| {
                let mut tape = Tape::new(true);
                let part = &micro[micro.len() * lane / lanes..micro.len() * (lane + 1) / lanes];
                let running = part.iter().take_while(|_| self.go_on().is_ok());
                let rows = running.flat_map(|m| model.logprobs(&m.packed, &mut tape)).collect();
                *results[lane].lock() = rows;
            };
            if lanes > 1 {
                par::for_each(lanes, |lane| par::serial(|| run(lane)));
            } else {
                run(0);
            }
            results.into_iter().flat_map(|r| r.into_inner()).collect()
        } else {
            let model =
                DeviceModel::new(self.cfg, DeviceWeights::new(self.cfg, weights, self.device)?, Arc::clone(self.rope));
            let mut rows = Vec::new();
            for part in micro {
                self.go_on()?;
                rows.extend(TokenScore::of_rows(&to_host(&model.logprobs(&part.packed)?.detach(), "logprobs")?));
            }
            rows
        };
        self.go_on()?;
        Ok(rows)
    }

    /// [`GradientPlan::compute_part`] on a GPU. Nothing has changed if it fails.
    fn compute_gpu(
        &self,
        gpu: &Arc<Vulkan>,
        subject: Trained<'_>,
        micro: &[MicroBatch],
        loss: &Loss,
        trained: usize,
    ) -> Result<BatchGradients, TrainError> {
        let values = subject.values();
        let pass = self.pass(gpu, &subject.weights(self.cfg, self.dtype)?, count(values), longest(micro))?;
        let mut sink = Sink::new(&**gpu, subject)?;
        let sums = self.accumulate(pass, micro, (loss, trained), &mut sink)?;
        Ok(BatchGradients { grads: tensors_like(sink.read(&**gpu)?, values)?, sums })
    }

    /// The base of `weights` on a GPU, the sampler's if that serves the same one, once a pass of `tokens` tokens and
    /// `more` numbers fit beside it.
    pub(super) fn model(
        &self,
        gpu: &Vulkan,
        weights: &Weights,
        more: usize,
        tokens: usize,
    ) -> Result<Arc<GpuModel<VulkanMemory>>, TrainError> {
        let hash = known::hash(self.cfg, weights, Holding::Exact)?;
        let model = if let Some(model) = known::find(gpu, &hash) {
            plan::check(gpu, self.cfg, more, tokens)?;
            model
        } else {
            let params = weights.params(self.cfg)?;
            let own: usize = params.iter().map(|p| if p.is_bf16() { p.count() / 2 } else { p.count() }).sum();
            plan::check(gpu, self.cfg, own + more, tokens)?;
            let model = Arc::new(GpuModel::new(gpu, self.cfg, &params, Holding::Exact)?);
            weights.check_files()?;
            known::offer(gpu, hash, &model);
            model
        };
        // The plan of a GPU's memory has room for a frozen base between steps, and none for a reference.
        if weights.adapters().is_some() {
            weights.keep(&model);
        }
        Ok(model)
    }

    /// A pass with [`GradientPlan::model`] and the adapters of `weights`.
    fn pass<'g>(
        &self,
        gpu: &'g Vulkan,
        weights: &Weights,
        more: usize,
        tokens: usize,
    ) -> Result<GpuPass<'g, Vulkan>, TrainError> {
        let mut pass = GpuPass::new(gpu, self.model(gpu, weights, more, tokens)?, self.dtype)?;
        pass.adapters = GpuAdapters::new(gpu, &pass.model, weights.adapters())?;
        Ok(pass)
    }

    /// Adds the gradients of the mean over `trained` tokens to `sink`, which lies on a GPU as the model does.
    pub(super) fn accumulate(
        &self,
        mut pass: GpuPass<'_, Vulkan>,
        micro: &[MicroBatch],
        (loss, trained): (&Loss, usize),
        sink: &mut Sink<VulkanMemory>,
    ) -> Result<LossSums, TrainError> {
        let mut total = LossSums::default();
        for part in micro {
            self.go_on()?;
            let (g, sums) = loss.derivatives(&pass.logprobs(&part.packed)?, &part.terms, trained)?;
            total.add(&sums);
            pass.gradients(&part.packed, &g, sink)?;
        }
        Ok(total)
    }

    /// The score of every row, by a model on a GPU.
    pub(super) fn logprobs_gpu(
        &self,
        mut pass: GpuPass<'_, Vulkan>,
        micro: &[MicroBatch],
    ) -> Result<Vec<TokenScore>, TrainError> {
        let mut rows = Vec::new();
        for part in micro {
            self.go_on()?;
            rows.extend(pass.logprobs(&part.packed)?);
        }
        Ok(rows)
    }

    fn cpu_model(&self, weights: &Weights) -> Result<Arc<CpuModel>, TrainError> {
        Ok(CpuModel::of(self.cfg, weights, (Holding::Exact, self.arithmetic), || Arc::clone(self.rope))?)
    }

    /// [`GradientPlan::compute_part`] by this crate's kernels.
    fn compute_cpu(
        &self,
        subject: Trained<'_>,
        micro: &[MicroBatch],
        loss: &Loss,
        trained: usize,
    ) -> Result<BatchGradients, TrainError> {
        let model = self.cpu_model(&subject.weights(self.cfg, self.dtype)?)?;
        let adapters = match subject {
            Trained::Full(_) => None,
            Trained::Adapters { layout, values, .. } => Some(AdapterFactors::new(layout, values)?),
        };
        let values = subject.values();
        let lanes = self.lanes.clamp(1, micro.len().max(1));
        let results: Vec<Mutex<Option<Result<BatchGradients, TrainError>>>> =
            (0..lanes).map(|_| Mutex::default()).collect();
        let Spare { gradients, buffers } = self.spare;
        buffers.lock().retain(|(tape, _)| tape.checkpointing == self.checkpointing);
        let run = |lane: usize| {
            let part = &micro[micro.len() * lane / lanes..micro.len() * (lane + 1) / lanes];
            let buffer = buffers.lock().pop();
            let mut buffer = buffer.unwrap_or_else(|| (Tape::new(self.checkpointing), BackwardScratch::default()));
            let derive = |rows: &[TokenScore], m: &MicroBatch| {
                self.go_on().and_then(|()| loss.derivatives(rows, &m.terms, trained))
            };
            let spare = std::mem::take(&mut *gradients.lock());
            let done = run_lane(&model, adapters.as_ref(), part, &mut buffer, derive, (values, spare));
            buffers.lock().push(buffer);
            *results[lane].lock() = Some(done);
        };
        if lanes > 1 {
            par::for_each(lanes, |lane| par::serial(|| run(lane)));
        } else {
            run(0);
        }
        let mut total = BatchGradients { grads: Vec::new(), sums: LossSums::default() };
        for lane in results.into_iter().filter_map(Mutex::into_inner) {
            let lane = lane?;
            total.sums.add(&lane.sums);
            if total.grads.is_empty() {
                total.grads = lane.grads;
                continue;
            }
            for (sum, more) in total.grads.iter().zip(&lane.grads) {
                with_f32(more, "gradient", |more| {
                    with_f32_mut(sum, |sum| {
                        add_assign(sum, more);
                        Ok(())
                    })
                })?;
            }
        }
        Ok(total)
    }

    /// [`GradientPlan::compute_part`] by candle's autograd, one micro-batch after the other.
    pub(crate) fn compute_device(
        &self,
        subject: Trained<'_>,
        micro: &[MicroBatch],
        loss: &Loss,
        trained: usize,
    ) -> Result<BatchGradients, TrainError> {
        let vars = subject.values().iter().map(Var::from_tensor).collect::<candle_core::Result<Vec<_>>>()?;
        let tensors: Vec<Tensor> = vars.iter().map(|v| v.as_tensor().clone()).collect();
        let mut total = LossSums::default();
        let mut sum: Vec<Option<Tensor>> = vec![None; tensors.len()];
        for part in micro {
            self.go_on()?;
            // Each graph begins at the variables, as candle's backward pass ends there.
            let weights = match subject {
                Trained::Full(_) => DeviceWeights::of_params(published_composed(tensors.clone(), self.dtype)?),
                Trained::Adapters { layout, base, .. } => {
                    let adapters = Adapters { layout: layout.clone(), values: tensors.clone() };
                    DeviceWeights::new(self.cfg, &base.adapted(Some(adapters)), tensors[0].device())?
                }
            };
            let model = DeviceModel::new(self.cfg, weights, Arc::clone(self.rope));
            let out = model.logprobs(&part.packed)?;
            let (g, sums) = loss.derivatives(&TokenScore::of_rows(&to_host(&out, "loss")?), &part.terms, trained)?;
            let out = out.narrow(1, 0, 2)?;
            total.add(&sums);
            let weights = Tensor::from_vec(g, out.dims(), out.device())?;
            let mut store = out.mul(&weights)?.sum_all()?.backward()?;
            for (sum, p) in sum.iter_mut().zip(&tensors) {
                let Some(g) = store.remove(p) else { continue };
                *sum = Some(match sum.take() {
                    Some(s) => s.add(&g)?,
                    None => g,
                });
            }
        }
        let grads = sum.into_iter().zip(&tensors).map(|(g, p)| g.map_or_else(|| p.zeros_like(), Ok));
        Ok(BatchGradients { grads: grads.collect::<candle_core::Result<_>>()?, sums: total })
    }
}

/// Number of values in all tensors.
pub(super) fn count(tensors: &[Tensor]) -> usize {
    tensors.iter().map(Tensor::elem_count).sum()
}

/// Host tensors in the shapes of others.
pub(super) fn tensors_like(values: Vec<Vec<f32>>, like: &[Tensor]) -> candle_core::Result<Vec<Tensor>> {
    values.into_iter().zip(like).map(|(v, t)| Tensor::from_vec(v, t.dims(), &Device::Cpu)).collect()
}

/// Most tokens of a pass.
pub(super) fn longest(micro: &[MicroBatch]) -> usize {
    micro.iter().map(|m| m.packed.tokens.len()).max().unwrap_or(0)
}

/// Says why the processor computes a pass again.
pub(super) fn tell(why: &GpuError) {
    tracing::warn!(%why, "the GPU does not train this batch, the CPU does");
}

/// Zeros for the gradients of `values`, in the memory of `spare` if there is any. They are written even then: where a sum
/// is first read, each fresh page would be mapped twice, the second time with a call to all other cores.
fn zeros(values: &[Tensor], spare: Vec<Tensor>) -> candle_core::Result<Vec<Vec<f32>>> {
    const PIECE: usize = 1 << 18;
    let mut zeros = if spare.is_empty() {
        values.iter().map(|value| vec![0f32; value.elem_count()]).collect()
    } else {
        spare.into_iter().map(into_f32).collect::<candle_core::Result<Vec<_>>>()?
    };
    let mut pieces: Vec<_> = zeros.iter_mut().flat_map(|zeros| zeros.chunks_mut(PIECE)).collect();
    par::chunks_mut(&mut pieces, 1, |_, piece| piece[0].fill(0.0));
    Ok(zeros)
}

/// Adds up the gradients of consecutive micro-batches: forward, loss and backward.
fn run_lane(
    model: &CpuModel,
    adapters: Option<&AdapterFactors<'_>>,
    micro: &[MicroBatch],
    (tape, scratch): &mut (Tape, BackwardScratch),
    derivatives: impl Fn(&[TokenScore], &MicroBatch) -> Result<(Vec<f32>, LossSums), TrainError>,
    (values, spare): (&[Tensor], Vec<Tensor>),
) -> Result<BatchGradients, TrainError> {
    let (mut grads, mut total) = (zeros(values, spare)?, LossSums::default());
    for part in micro {
        let (g, sums) = derivatives(&model.logprobs(&part.packed, tape), part)?;
        total.add(&sums);
        let mut sink = match adapters {
            None => GradientSink::Full(&mut grads),
            Some(adapters) => GradientSink::Adapters(adapters, &mut grads),
        };
        model.gradients(&part.packed, tape, &g, scratch, &mut sink);
    }
    Ok(BatchGradients { grads: tensors_like(grads, values)?, sums: total })
}

/// Euclidean norm over all gradients, summed in f64 in a fixed order.
pub(crate) fn global_norm(grads: &[Tensor]) -> candle_core::Result<f64> {
    let parts: Vec<Mutex<candle_core::Result<f64>>> = grads.iter().map(|_| Mutex::new(Ok(0.0))).collect();
    par::for_each(grads.len(), |i| {
        let square = if grads[i].device().is_cpu() {
            with_f32(&grads[i], "norm", |g| Ok(sum_squares(g)))
        } else {
            grads[i].sqr().and_then(|s| s.sum_all()).and_then(|s| s.to_scalar::<f32>()).map(f64::from)
        };
        *parts[i].lock() = square;
    });
    let mut total = 0.0;
    for part in parts {
        total += part.into_inner()?;
    }
    Ok(total.sqrt())
}

#[cfg(test)]
#[path = "gradients_tests.rs"]
mod tests;
