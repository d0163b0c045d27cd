//! PyTorch as a node's sampler and trainer: which models it takes, on which device, and with which plan.

use crate::{
    Parallelism, PlanInput, Python, TorchDevice, TorchEnvironment, TorchPlan, check_architecture, check_config,
};
use parking_lot::Mutex;
use starling_checkpoint::{LlamaConfig, declared_dtype};
use starling_compute::{ComputeError, ModelSize, TrainerOptions};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

/// A node's settings for PyTorch without vLLM.
#[derive(Clone, Debug)]
pub struct TorchOptions {
    pub environment: TorchEnvironment,
    /// As in [`Python::new`].
    pub directory: PathBuf,
    /// Otherwise the built-in engine keeps its families.
    pub takes_all: bool,
    /// As in [`TorchDevice::choose`].
    pub device: String,
    pub dtype: Option<WeightDtype>,
    pub cache_bytes: Option<u64>,
    pub trainer: TrainerOptions,
    /// Main memory that was free when the node started.
    pub host_free_bytes: u64,
    /// The name of a GPU that the machine is known to have.
    pub known_gpu: Option<String>,
}

/// It starts Python only when a model needs it.
#[derive(Debug)]
pub struct TorchEngine {
    pub options: TorchOptions,
    chosen: OnceLock<(Python, TorchDevice)>,
    choosing: Mutex<()>,
    /// As in [`TorchPlan::new`].
    pub(super) losses: Arc<AtomicU32>,
}

impl TorchEngine {
    #[must_use]
    pub fn new(options: TorchOptions) -> Self {
        Self { options, chosen: OnceLock::new(), choosing: Mutex::default(), losses: Arc::default() }
    }

    /// Whether the model of this `config.json` is PyTorch's.
    #[must_use]
    pub fn takes(&self, config: &[u8]) -> bool {
        self.options.takes_all || LlamaConfig::from_json(config).is_err()
    }

    /// Why it has such a model.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        if self.options.takes_all {
            "--engine torch says so"
        } else {
            "the built-in engine does not know this family of models"
        }
    }

    /// The device, once [`Self::choose`] has found it.
    #[must_use]
    pub fn device(&self) -> Option<&TorchDevice> {
        self.chosen.get().map(|(_, device)| device)
    }

    /// Blocks for seconds, until it has succeeded once.
    ///
    /// # Errors
    /// When PyTorch does not run.
    pub fn choose(&self) -> Result<&(Python, TorchDevice), ComputeError> {
        let _one_at_a_time = self.choosing.lock();
        if let Some(chosen) = self.chosen.get() {
            return Ok(chosen);
        }
        let TorchOptions { environment, directory, device: asked, dtype, trainer, known_gpu, .. } = &self.options;
        let python = Python::new(environment.program.clone(), directory).map_err(ComputeError::external)?;
        let mut device = TorchDevice::choose(&python, asked, *dtype, trainer.threads).map_err(|why| {
            ComputeError::External(format!("PyTorch does not run in {}: {why}", environment.program.display()).into())
        })?;
        if let Some(gpu) = known_gpu.as_ref().filter(|_| device.gpu.is_none() && asked == "auto") {
            device.warning.get_or_insert_with(|| {
                format!("this build of PyTorch leaves {gpu} unused: uninstall it, install a build for that GPU from pytorch.org/get-started, and restart the node")
            });
        }
        tracing::info!("found {device}");
        device.warning.iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(self.chosen.get_or_init(|| (python, device)))
    }

    /// A plan that serves the model, and says whether `trainer` fits beside that; `None` until the device is chosen.
    ///
    /// # Errors
    /// For a model that is refused, or cannot even be served.
    pub fn plan(&self, size: ModelSize<'_>, trainer: Option<&TrainerSpec>) -> Result<Option<TorchPlan>, ComputeError> {
        check_architecture(size.config, &self.options.environment.architectures).map_err(ComputeError::external)?;
        let shape = &check_config(size.config).map_err(ComputeError::external)?;
        let Some(device) = self.device() else { return Ok(None) };
        let input = PlanInput {
            shape,
            weights_len_bytes: size.weights_len_bytes,
            stored_dtype: declared_dtype(size.config),
            dtype: device.dtype,
            trainer,
            may_train: true,
            gpus: &[],
            parallelism: Parallelism::default(),
            host_free_bytes: device.free_bytes(self.options.host_free_bytes),
            others_bytes: size.others_bytes,
            cache_bytes: self.options.cache_bytes,
        };
        Ok(Some(TorchPlan::new(input, device, self.losses.load(Ordering::Relaxed))?))
    }

    /// [`Self::plan`], where `trainer` must fit.
    ///
    /// # Errors
    /// The same, and the trainer's shortage.
    pub fn fitting_plan(
        &self,
        size: ModelSize<'_>,
        trainer: Option<&TrainerSpec>,
    ) -> Result<Option<TorchPlan>, ComputeError> {
        let mut plan = self.plan(size, trainer)?;
        plan.as_mut().and_then(|plan| plan.shared.cannot_train.take()).map_or(Ok(plan), |short| Err(short.into()))
    }
}
