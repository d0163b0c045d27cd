//! The trainer: batches of samples in, AdamW updates of the weights out.

pub(crate) mod batch;
#[cfg(test)]
mod budget_tests;
#[cfg(test)]
mod check_tests;
mod dtype;
pub(crate) mod gradients;
#[cfg(test)]
mod grammar_tests;
pub(crate) mod lora;
pub(crate) mod optim;
mod passes;
mod published_adapters;
mod resident;
#[cfg(test)]
mod resident_tests;
#[cfg(test)]
mod shared_step_tests;
#[cfg(test)]
mod sharing_tests;
mod state;
mod stepping;
mod utilization;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use candle_core::{Device, Tensor};
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::tensor_files::{Dtype, named_files};
use starling_compute::train::loss::Loss;
use starling_compute::{Sample, StepReport, TrainError, TrainerConfig};
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;

use crate::device::{ComputeDevice, flops_per_s};
use crate::kernels::rope::RopeTable;
use crate::par;
use crate::params::{fuse, rope_table};
use crate::weights::{FileLayout, Weights};
use dtype::published;
use gradients::{Spare, Trained};
use lora::LoraLayout;
use optim::Slot;
use resident::Resident;
use utilization::Peak;

/// The frozen side of adapters.
struct Frozen {
    layout: LoraLayout,
    base: Weights,
}

/// Holds f32 master weights and AdamW's moments, and updates them batch by batch.
///
/// Equal weights, state and batches give equal bits: every sum has one order, whatever the number of threads.
pub struct Trainer {
    cfg: LlamaConfig,
    options: TrainerConfig,
    device: Device,
    /// The same with the GPU beside it, if there is one.
    compute: ComputeDevice,
    rope: Arc<RopeTable>,
    /// The trained tensors with their moments: the fused parameters, or the adapters.
    slots: Vec<Slot>,
    /// Number of the update that these moments are from. A GPU may have newer ones.
    moments_at: u64,
    resident: Option<Resident>,
    /// Most tokens of a pass on the GPU, once it is known how many fit.
    gpu_tokens: Option<usize>,
    adapters: Option<Frozen>,
    /// The files that the trainer started from, after which it writes its own.
    files: FileLayout,
    /// The reference policy, for an algorithm that has one.
    reference: Option<Weights>,
    /// The weights of former versions, the newest first.
    former: VecDeque<Weights>,
    updates: u64,
    pool: rayon::ThreadPool,
    /// The speed of the pool in a large product, if it was measured.
    peak: Option<Peak>,
    stop: Arc<AtomicBool>,
    spare: Spare,
}

impl std::fmt::Debug for Trainer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trainer")
            .field("cfg", &self.cfg)
            .field("options", &self.options)
            .field("updates", &self.updates)
            .finish_non_exhaustive()
    }
}

impl Trainer {
    /// A trainer that starts from `weights` with empty moments. With `tc.lora` they are the frozen base, which it shares
    /// with engines that got a clone of them.
    ///
    /// # Errors
    /// `InvalidOption`, `Weights` if they do not fit `cfg`, `Threads`, `Tensor` for want of memory.
    pub fn new(
        cfg: LlamaConfig,
        weights: &Weights,
        tc: TrainerConfig,
        device: impl Into<ComputeDevice>,
    ) -> Result<Self, TrainError> {
        let compute = device.into();
        let device = compute.tensors().clone();
        tc.validate()?;
        cfg.validate()?;
        if tc.gradient_checkpointing && !device.is_cpu() {
            let (field, expected) = ("gradient_checkpointing", "false on other devices than the CPU");
            return Err(TrainError::InvalidOption { field, expected, got: "true".into() });
        }
        refuse_adapters(weights)?;
        weights.check(&cfg)?;
        let frozen = |spec| Frozen { layout: LoraLayout::new(&cfg, spec), base: weights.keeping() };
        let adapters = tc.lora.as_ref().map(frozen);
        let values = match &adapters {
            Some(frozen) => frozen.layout.start(tc.seed, &device)?,
            None => fuse(&cfg, weights, &device)?,
        };
        let slots = values
            .into_iter()
            .map(|value| Ok(Slot { m: value.zeros_like()?, v: value.zeros_like()?, value }))
            .collect::<candle_core::Result<Vec<_>>>()?;
        let pool = par::pool(tc.threads, tc.nice, "starling-train")
            .map_err(|e| TrainError::Threads { what: e.to_string() })?;
        let rope = rope_table(&cfg);
        Ok(Self {
            rope,
            cfg,
            options: tc,
            device,
            compute,
            slots,
            moments_at: 0,
            resident: None,
            gpu_tokens: None,
            reference: adapters.as_ref().map(|frozen| frozen.base.clone()),
            adapters,
            files: weights.layout(),
            former: VecDeque::new(),
            updates: 0,
            pool,
            peak: None,
            stop: Arc::default(),
            spare: Spare::default(),
        })
    }

    /// Sets the weights that [`AlgorithmSpec::kl`](starling_protocol::algorithm::AlgorithmSpec::kl) compares with. They
    /// are packed at the next step, and stay so. With adapters the base is the reference until another one is set.
    ///
    /// # Errors
    /// `Weights` if they do not fit the configuration; nothing has changed then.
    pub fn set_reference(&mut self, weights: &Weights) -> Result<(), TrainError> {
        weights.check(&self.cfg)?;
        self.reference = Some(weights.keeping());
        Ok(())
    }

    /// Sets the flag that ends a step: any thread may set it, and the step then ends before its next micro-batch with
    /// `Stopped`.
    pub fn stop_when(&mut self, stop: Arc<AtomicBool>) {
        self.stop = stop;
    }

    /// Measures the speed of the device, or of the trainer's threads, in a large product, for [`StepReport::mfu`].
    /// Takes some tens of milliseconds.
    ///
    /// # Errors
    /// `Tensor` or `Gpu` when the device does not compute.
    pub fn measure_peak(&mut self) -> Result<(), TrainError> {
        self.peak = Some(Peak::new(self.pool.install(|| flops_per_s(&self.compute, self.options.dtype))?));
        Ok(())
    }

    /// One step of the configured algorithm with the given advantages: `minibatches` updates, one after another.
    ///
    /// # Errors
    /// `Sample` or `NothingToTrain` for the batch, `NonFinite` for a broken loss or gradient, `InvalidOption` when the
    /// algorithm has a KL and no reference was set, `Stopped`: nothing has changed then.
    pub fn step(&mut self, batch: &[Sample]) -> Result<StepReport, TrainError> {
        let loss = Loss { spec: self.options.algorithm.clone(), has_behaviour: true };
        self.run(batch, &loss)
    }

    /// One step of cross-entropy on the trained tokens; advantages and behaviour log-probabilities are not read.
    ///
    /// # Errors
    /// As [`Trainer::step`].
    pub fn supervised_step(&mut self, batch: &[Sample]) -> Result<StepReport, TrainError> {
        self.run(batch, &Loss::cross_entropy())
    }

    /// Learning rate of later updates. A value that is not finite and above 0 is ignored with a warning.
    pub fn set_learning_rate(&mut self, lr: f64) {
        self.options.set_learning_rate(lr);
    }

    /// Sets [`TrainerConfig::measured_episodes`] for later steps.
    pub fn set_measured_episodes(&mut self, episodes: usize) {
        self.options.measured_episodes = episodes;
    }

    /// The weights that the model computes with now, which later training does not change: the base with the adapters,
    /// or else a copy of all weights in f32.
    ///
    /// # Errors
    /// `Tensor` or `Weights` if the values cannot be read from the device.
    pub fn weights(&self) -> Result<Weights, TrainError> {
        Ok(self.params(&self.values(&self.slots)?)?.snapshot()?)
    }

    /// `TrainableModel::keep_weights`. A step does that itself; call it for a version that no step makes.
    ///
    /// # Errors
    /// As [`Trainer::weights`].
    pub fn keep_weights(&mut self) -> Result<(), TrainError> {
        let Some(older) = self.options.former_versions.checked_sub(1) else { return Ok(()) };
        // After an error none of them is left under a wrong age.
        let mut former = std::mem::take(&mut self.former);
        former.truncate(older);
        former.push_front(if self.adapters.is_some() {
            self.weights()?
        } else {
            let mut files = std::collections::BTreeMap::new();
            self.pool.install(|| self.write_weights(&mut files))?;
            Weights::from_files(&self.cfg, &named_files(files))?
        });
        self.former = former;
        Ok(())
    }

    /// Writes the current weights as they are published: in the configured `dtype`, with adapters merged, and divided
    /// among files as the weights that the trainer started from were. Equal weights give equal bytes.
    ///
    /// # Errors
    /// `Weights` if the sink fails; otherwise as [`Trainer::weights`].
    pub fn write_weights(&self, sink: &mut dyn FileSink) -> Result<(), TrainError> {
        let dtype = match self.options.dtype {
            WeightDtype::F32 => Dtype::F32,
            WeightDtype::Bf16 => Dtype::BF16,
        };
        Ok(self.params(&self.values(&self.slots)?)?.write(&self.files, dtype, sink)?)
    }

    /// Number of optimizer updates since the moments were empty.
    #[must_use]
    pub fn updates(&self) -> u64 {
        self.updates
    }

    fn trained<'a>(&'a self, values: &'a [Tensor]) -> Trained<'a> {
        match &self.adapters {
            None => Trained::Full(values),
            Some(Frozen { layout, base }) => Trained::Adapters { layout, base, values },
        }
    }

    /// The trained tensors as the model computes with them: adapters as they are published.
    fn values(&self, slots: &[Slot]) -> candle_core::Result<Vec<Tensor>> {
        let values = values(slots);
        if self.adapters.is_some() { published(values, self.options.adapter_dtype) } else { Ok(values) }
    }

    /// The weights that the model computes with when `values` are trained; they share the memory of `values`.
    fn params(&self, values: &[Tensor]) -> candle_core::Result<Weights> {
        self.trained(values).weights(&self.cfg, self.options.dtype)
    }
}

/// A trainer would drop the adapters of the weights that it starts from.
fn refuse_adapters(weights: &Weights) -> Result<(), TrainError> {
    let Some(adapters) = weights.adapters() else { return Ok(()) };
    let got = format!("one with adapters of rank {}", adapters.layout.rank());
    Err(TrainError::InvalidOption { field: "weights", expected: "a base without adapters", got })
}

fn values(slots: &[Slot]) -> Vec<Tensor> {
    slots.iter().map(|s| s.value.clone()).collect()
}

#[expect(clippy::cast_precision_loss, reason = "counts are below 2^53")]
fn to_f64(n: u64) -> f64 {
    n as f64
}
