//! The PyTorch trainer: a Python worker that computes with transformers and PEFT, under the engine's driver of a step.
//!
//! The worker knows no algorithm and no file format. The loss stays in [`starling_compute::train::driver`], and the
//! worker's tensors are read and written one by one, whole and by name, however many ranks share them. The sampler is
//! another process of the same Python code.

mod calls;
mod device;
mod files;
mod images;
mod link;
mod passes;
mod prefix_tree;
mod remote_rank;
mod sampler;
mod sharing;
mod sources;
mod training;

pub use device::{TorchDevice, TorchGpu};
pub use passes::SmallerPasses;
pub use remote_rank::run_remote_rank;
pub use sampler::{TorchSampler, TorchSamplerOptions};

use crate::{ModelDir, Placement, Probe, Python, RemoteRanks};
use calls::{Call, CheckpointTensor, Loaded, Lora, Packing};
use link::Link;
use passes::{PairCost, PassLimits};
use serde::de::DeserializeOwned;
use starling_checkpoint::lora::AdapterLayout;
use starling_compute::train::driver::{self, TrainableModel};
use starling_compute::train::shared::{self, SharedWork};
use starling_compute::{Sample, StepReport, TrainError, TrainerConfig};
use starling_protocol::files::FileBytes;
use starling_protocol::image::ImageId;
use starling_protocol::job::WeightDtype;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// What any call may take beside its work: imports, and kernels that are compiled at their first use.
const PATIENCE: Duration = Duration::from_secs(300);
/// The first start on a GPU compiles the layers, and tries out many variants of the kernels of linear attention.
const COMPILING: Duration = Duration::from_mins(40);
/// A worker that reads its weights more slowly hangs.
const LOADED_BYTES_PER_S: u64 = 10 << 20;
/// A worker that updates or moves its parameters more slowly hangs.
const PARAMETERS_PER_S: u64 = 10 << 20;

fn dtype_name(dtype: WeightDtype) -> &'static str {
    if dtype == WeightDtype::Bf16 { "bf16" } else { "f32" }
}

fn numeric_class(version: &str, kind_of_device: &str, dtype: WeightDtype) -> String {
    format!("torch-{version}-{kind_of_device}-{}", dtype_name(dtype))
}

/// What a [`TorchTrainer`] starts from.
#[derive(Clone, Debug)]
pub struct TorchStart {
    pub python: Python,
    /// One rank for each of its processes. Several ranks shard the model with FSDP.
    pub placement: Placement,
    pub remote: Option<RemoteRanks>,
    /// The most that each rank may allocate on a GPU that it shares.
    pub memory_bytes: Option<u64>,
    /// The main memory to which a sample that is too long for the GPU may move the inputs of its layers.
    pub offload_bytes: u64,
    /// `threads` and `nice` are not read. `activation_bytes` is that of a rank, and at most what its GPU has free.
    pub config: TrainerConfig,
    /// The weights to train, or the frozen base of adapters.
    pub base: Arc<ModelDir>,
    /// Those that former jobs have trained on a 4-bit base: the start of this job, and its reference policy.
    pub former_adapters: Option<Arc<[u8]>>,
    /// Published adapters to go on from.
    pub adapters: Option<Arc<[u8]>>,
    /// Of either trainer. That of a former job's adapters is ignored when all weights are trained.
    pub optimizer_state: Option<Arc<dyn FileBytes>>,
    /// The weights that a KL penalty compares with. With adapters and without these, the base.
    pub reference: Option<Arc<ModelDir>>,
    /// Any thread may set it: the worker is then killed, and loading or the current call ends with `Stopped`.
    pub stop: Arc<AtomicBool>,
}

/// All calls block. After `Lost` or `Stopped` the worker is gone; after any other error nothing has changed. Dropping
/// the trainer ends its worker.
#[derive(Debug)]
pub struct TorchTrainer {
    link: Link,
    config: TrainerConfig,
    base: Arc<ModelDir>,
    /// Kept, as the worker may have mapped its files.
    reference: Option<Arc<ModelDir>>,
    placement: Placement,
    numeric_class: String,
    parameters: u64,
    /// `None` when all weights are trained.
    adapters: Option<AdapterLayout>,
    /// The trained tensors in the order of the worker's indexes.
    tensors: Vec<CheckpointTensor>,
    limits: PassLimits,
    /// The limits to try if the last samples have lacked memory.
    smaller: SmallerPasses,
    /// If even a quarter of the first budget is too much, no sample is to blame, and another server should train.
    least_bytes: Option<u64>,
    /// Whether a step has failed for lack of memory, and may succeed with the limits that it has left.
    has_new_limits: bool,
    /// Within a step the weights are kept only before they change, so that it can begin anew until then.
    is_keeping_due: Option<bool>,
    /// Whether anything was added to the gradient since it was cleared.
    has_gradient: bool,
    updates: u64,
    /// Number of former versions whose weights the worker has.
    former_versions: usize,
    /// That of the current weights, once it was computed.
    probe: Option<Probe>,
    pass_time: Duration,
    /// Tokens of the last step that its gradients' passes had in common with another sample.
    tokens_shared: u64,
    is_lost_to_batch: bool,
    /// The tokens of the images whose features the worker has.
    image_tokens: BTreeMap<ImageId, Vec<u32>>,
    packs_images: bool,
}

impl TorchTrainer {
    /// Starts a worker, and loads the model and the state into it.
    ///
    /// # Errors
    /// `InvalidOption`; `Unsupported` for a model or adapters that the libraries cannot train; `OptimizerState`,
    /// `Adapters` or `Safetensors` for files that belong to another model; `Lost`; `Stopped`.
    pub fn start(start: TorchStart) -> Result<Self, TrainError> {
        let TorchStart {
            python,
            placement,
            remote,
            memory_bytes,
            offload_bytes,
            config,
            base,
            former_adapters,
            adapters,
            optimizer_state,
            reference,
            stop,
        } = start;
        config.validate()?;
        let is_base = |reference: &Arc<ModelDir>| config.lora.is_some() && Arc::ptr_eq(reference, &base);
        let reference = reference.filter(|reference| config.algorithm.needs_reference() && !is_base(reference));
        let arguments = remote.map(|RemoteRanks { listen, count, wait }| {
            [
                format!("--listen={listen}"),
                format!("--remote-ranks={count}"),
                format!("--wait-seconds={}", wait.as_secs_f64()),
            ]
        });
        let mut link = Link::start(&python, &placement, arguments.as_slice().as_flattened(), stop)?;
        let matches_fused = adapters.as_deref().is_none_or(files::has_fused_layers);
        let load = Call::Load {
            path: base.path(),
            reference: reference.as_deref().map(ModelDir::path),
            dtype: placement.dtype,
            published: if config.lora.is_some() { config.adapter_dtype } else { config.dtype },
            lora: config.lora.as_ref().map(|spec| Lora { spec, matches_fused }),
            memory_bytes,
            probe: &Probe::tokens(base.shape().vocab_size),
            takes_images: base.image_token().is_some(),
        };
        let files = reference.iter().chain([&base]).flat_map(|model| model.weights().values());
        let bytes: u64 = files.map(|file| file.bytes().len() as u64).sum();
        let patience = if placement.devices.is_cpu() { 2 * PATIENCE } else { COMPILING }
            + Duration::from_secs(bytes / LOADED_BYTES_PER_S)
            + remote.map_or(Duration::ZERO, |it| it.wait);
        let loaded: Loaded = link.call(&load, &[], patience).map_err(|e| link.give_up(e))?;
        let (layout, tensors) = files::trained(config.lora.as_ref(), loaded.trained);
        let bytes = config.activation_bytes.into_iter().chain(loaded.free_bytes).min();
        let mut trainer = Self {
            numeric_class: numeric_class(&loaded.version, &loaded.device, placement.dtype),
            parameters: loaded.parameters,
            limits: PassLimits {
                tokens: config.micro_batch_tokens,
                bytes,
                ranks: placement.devices.processes() + remote.map_or(0, |remote| remote.count),
                always_checkpoints: config.gradient_checkpointing,
                activations: loaded.activations,
                offload_bytes,
                packing: None,
            },
            smaller: SmallerPasses { tokens: config.micro_batch_tokens, bytes: None },
            least_bytes: bytes.map(|bytes| bytes / 4),
            has_new_limits: false,
            is_keeping_due: None,
            adapters: layout,
            tensors,
            link,
            config,
            base,
            reference,
            placement,
            has_gradient: false,
            updates: 0,
            former_versions: 0,
            probe: None,
            pass_time: Duration::ZERO,
            tokens_shared: 0,
            is_lost_to_batch: false,
            image_tokens: BTreeMap::new(),
            packs_images: loaded.packs_images,
        };
        if trainer.config.share_prefixes {
            trainer.limits.packing = trainer.choose_packing()?;
        }
        trainer.restore(optimizer_state.as_deref(), former_adapters.as_deref(), adapters.as_deref())?;
        Ok(trainer)
    }

    /// The cost of attention in packed rows; `None` if they would be wrong for this model or device.
    fn choose_packing(&mut self) -> Result<Option<PairCost>, TrainError> {
        let shape = self.base.shape();
        let (probe, attention) = (Probe::tokens(shape.vocab_size), 2 * shape.layers * shape.hidden_size);
        // It compiles kernels, and computes up to two pairs of passes.
        let chosen = self.link.call(&Call::ChoosePacking { probe: &probe }, &[], 3 * self.patience());
        Ok(match chosen.map_err(|e| self.link.give_up(e))? {
            Packing::Sparse => Some(PairCost::default()),
            Packing::Dense { pair_bytes, why_not_flex } => {
                why_not_flex
                    .inspect(|why| tracing::warn!("packed samples use the slower SDPA, and not FlexAttention: {why}"));
                Some(PairCost { tokens: attention as f64 / self.parameters as f64, bytes: pair_bytes })
            }
            Packing::Refused(why) => {
                tracing::warn!("samples are not packed, so shared prefixes are computed for each of them: {why}");
                None
            }
        })
    }

    /// The tokens of the longest sample that is not left out.
    #[must_use]
    pub fn longest_sample(&self) -> usize {
        let fitting = self.limits.bytes.map_or(usize::MAX, |bytes| driver::fitting_tokens(self, bytes) + 1);
        fitting.min(self.base.shape().context_len)
    }

    /// Learning rate of later updates. A value that is not finite and above 0 is ignored with a warning.
    pub fn set_learning_rate(&mut self, lr: f64) {
        self.config.set_learning_rate(lr);
    }

    /// Sets [`TrainerConfig::measured_episodes`] for later steps.
    pub fn set_measured_episodes(&mut self, episodes: usize) {
        self.config.measured_episodes = episodes;
    }

    /// One step of the configured algorithm, as the built-in engine's `Trainer::step`.
    ///
    /// # Errors
    /// Those of the built-in trainer, and `Lost`: also for any error after the first of several updates, which cannot
    /// be undone.
    pub fn step(&mut self, batch: &[Sample]) -> Result<StepReport, TrainError> {
        self.step_or_lead(batch, None)
    }

    /// [`Self::step`], or with `shared` the leader's side of a shared step, in which `batch` has the samples of no part.
    fn step_or_lead(
        &mut self,
        batch: &[Sample],
        mut shared: Option<&mut SharedWork>,
    ) -> Result<StepReport, TrainError> {
        let (config, before) = (self.config.clone(), self.updates);
        self.pass_time = Duration::ZERO;
        // A step that failed, or whose gradient was zero, has left it in the memory that the first passes need.
        if self.has_gradient {
            self.clear_gradient()?;
        }
        let outcome = loop {
            (self.is_keeping_due, self.has_new_limits, self.tokens_shared) = (Some(false), false, 0);
            let outcome = match shared.as_deref_mut() {
                Some(work) => shared::lead(self, &config, batch, work),
                None if batch.is_empty() => self.keep_weights().map(|()| StepReport::default()),
                None => driver::step(self, &config, batch),
            };
            // Parts come only once, so a shared step cannot begin anew.
            if !self.has_new_limits || shared.is_some() || self.updates != before {
                break outcome.and_then(|report| self.keep_weights_if_due().map(|()| report));
            }
        };
        self.is_keeping_due = None;
        let outcome = outcome.inspect_err(|_| self.former_versions = 0);
        outcome.map(|report| StepReport { tokens_shared: self.tokens_shared, ..report }).map_err(|error| match error {
            TrainError::Lost { .. } | TrainError::Stopped => error,
            _ if self.updates == before => error,
            // The job ends, so its cause must not be hidden behind the loss of this trainer.
            TrainError::Formula(_) => {
                self.link.lose(format_args!("the step failed after its first update: {error}"));
                error
            }
            _ => {
                self.is_lost_to_batch = !self.has_new_limits;
                self.link.lose(format_args!("the step failed after its first update: {error}"))
            }
        })
    }

    /// Fails if a rank was lost since the last call. It does not wait.
    ///
    /// # Errors
    /// `Lost`, `Stopped`.
    pub fn check(&mut self) -> Result<(), TrainError> {
        self.link.check()
    }

    /// Whether it was lost to a fault of its batch, which would end the next worker too.
    #[must_use]
    pub fn is_lost_to_batch(&self) -> bool {
        self.is_lost_to_batch
    }

    /// The limits for the next trainer, if this one was lost to a lack of memory. Several ranks cannot try again
    /// themselves, nor can a step that has already changed the weights.
    #[must_use]
    pub fn smaller_passes(&self) -> Option<SmallerPasses> {
        (self.has_new_limits || self.link.ended_for_lack_of_memory()).then_some(self.smaller)
    }

    /// Moves everything to host memory and frees the GPU's cache. The next step brings it back; writing adapters,
    /// weights or optimizer state does not.
    ///
    /// # Errors
    /// `Lost`, `Stopped`.
    pub fn offload(&mut self) -> Result<(), TrainError> {
        self.probe()?;
        self.has_gradient = false;
        self.call(&Call::Offload, &[])
    }

    /// Frees the GPU's cache, and replaces [`TorchStart::memory_bytes`].
    pub(crate) fn limit(&mut self, memory_bytes: Option<u64>) -> Result<(), TrainError> {
        self.has_gradient = false;
        self.call(&Call::Limit { memory_bytes }, &[])
    }

    /// Changes the memory for passes, which may have been measured, in the proportion of two plans.
    pub(crate) fn resize(&mut self, from: &crate::Plan, to: &crate::Plan) {
        for bytes in self.limits.bytes.iter_mut().chain(&mut self.least_bytes) {
            let scaled =
                u128::from(*bytes) * u128::from(to.activation_bytes) / u128::from(from.activation_bytes.max(1));
            *bytes = u64::try_from(scaled).unwrap_or(u64::MAX).min(to.activation_bytes);
        }
        self.limits.offload_bytes = to.offload_bytes;
    }

    /// Such as `torch-2.13-cpu-f32`.
    #[must_use]
    pub fn numeric_class(&self) -> &str {
        &self.numeric_class
    }

    /// The id of rank 0's process, and of the group that the other local ranks are in.
    #[must_use]
    pub fn process_id(&self) -> u32 {
        self.link.process_id()
    }

    /// The time that the last step spent in the calls for the forward and backward passes of its gradients.
    #[must_use]
    pub fn pass_time(&self) -> Duration {
        self.pass_time
    }

    /// The limit of a call that touches each parameter a few times.
    fn patience(&self) -> Duration {
        PATIENCE + Duration::from_secs(self.parameters / PARAMETERS_PER_S)
    }

    /// A call that is no pass.
    fn call<T: DeserializeOwned>(&mut self, call: &Call<'_>, payload: &[u8]) -> Result<T, TrainError> {
        self.link.call(call, payload, self.patience()).map_err(|e| self.link.give_up(e))
    }
}
