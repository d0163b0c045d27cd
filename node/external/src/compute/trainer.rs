//! PyTorch as the trainer of a job.

use super::bad_batch::BadBatch;
use super::residents::{ResidentTrainer, Residents};
use crate::torch::SmallerPasses;
use crate::{ModelDir, Placement, Plan, Python, RemoteRanks, SampleLimit, TorchStart, TorchTrainer};
use parking_lot::Mutex;
use starling_compute::train::shared::{GradientSum, SharedWork};
use starling_compute::{
    BlockingTrainer, ComputeError, ModelNeed, Saved, SmallFiles, StepInput, Stepped, TrainError, TrainerConfig,
    TrainerStart, WeightFiles,
};
use starling_protocol::ModelName;
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;
use starling_protocol::shared_step::Ability;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

/// What the former trainers of a model have left for the next one.
#[derive(Debug, Default)]
pub(super) struct Setbacks {
    bad_batch: BadBatch,
    /// The limit of a pass since ranks ran out of memory.
    smaller_passes: Mutex<Option<SmallerPasses>>,
}

/// What a trainer needs besides its weights.
pub(super) struct Setup {
    pub(super) model: Option<ModelName>,
    pub(super) plan: Plan,
    pub(super) python: Python,
    pub(super) placement: Placement,
    pub(super) remote: Option<RemoteRanks>,
    pub(super) config: TrainerConfig,
    pub(super) files: SmallFiles,
    pub(super) limit: Option<SampleLimit>,
    pub(super) setbacks: Arc<Setbacks>,
    pub(super) residents: Arc<Residents>,
}

pub(super) struct Trainer {
    resident: Arc<ResidentTrainer>,
    name: String,
    setbacks: Arc<Setbacks>,
    residents: Arc<Residents>,
}

/// Keeps only what the planned models and the running trainers need.
pub(super) fn forget_unplanned(setbacks: &mut BTreeMap<Option<ModelName>, Arc<Setbacks>>, needs: &[ModelNeed]) {
    let is_planned = |model: &Option<ModelName>| needs.iter().any(|need| need.outlook.model == *model);
    setbacks.retain(|model, setbacks| is_planned(model) || Arc::strong_count(setbacks) > 1);
}

/// [`Setup::files`].
pub(super) fn files(start: &mut TrainerStart, config: &[u8]) -> SmallFiles {
    std::mem::take(&mut start.processor_files)
        .into_iter()
        .chain([("config.json".to_owned(), config.to_vec())])
        .collect()
}

pub(super) fn lost(cause: impl std::error::Error + Send + Sync + 'static) -> ComputeError {
    ComputeError::TrainerLost(Box::new(cause))
}

impl Setup {
    /// Whatever keeps a trainer from starting is no fault of a batch.
    pub(super) fn start(self, start: &TrainerStart, stop: Arc<AtomicBool>) -> Result<Trainer, ComputeError> {
        let Self { model, plan: first_plan, python, placement, remote, mut config, files, limit, setbacks, residents } =
            self;
        if let Some(SmallerPasses { tokens, bytes }) = *setbacks.smaller_passes.lock() {
            tracing::warn!(tokens, "a rank has run out of memory before, so passes are smaller and checkpointed");
            (config.micro_batch_tokens, config.gradient_checkpointing) = (tokens, true);
            config.activation_bytes = bytes;
        }
        let directory = |weights: &WeightFiles| ModelDir::create(&python, &files, &weights.files).map_err(lost);
        let base = directory(&start.weights.base)?;
        let is_base = |weights: &WeightFiles| weights.manifest == start.weights.base.manifest;
        let reference = start.reference.as_deref().map(|it| if is_base(it) { Ok(base.clone()) } else { directory(it) });
        let reference = reference.transpose()?;
        let optimizer_state = start.optimizer_state.as_ref().and_then(|state| state.files.values().next().cloned());
        let adapters = start.weights.adapters.clone();
        let resident = ResidentTrainer::new(model, first_plan.clone());
        residents.add(&resident);
        let name = residents.in_turn(&resident, |torch, plan| {
            if plan.trainer != first_plan.trainer {
                return Err(ComputeError::TrainerLost(super::residents::MOVED.into()));
            }
            // Beside vLLM on a GPU, the trainer measures what is left.
            let planned = placement.devices.gpus().is_empty().then_some(plan.activation_bytes);
            config.activation_bytes = config.activation_bytes.into_iter().chain(planned).min();
            let start = TorchStart {
                offload_bytes: plan.offload_bytes,
                former_adapters: start.weights.base.adapters.clone(),
                python,
                placement,
                remote,
                memory_bytes: plan.trainer_limit_bytes,
                config,
                base,
                adapters,
                optimizer_state,
                reference,
                stop,
            };
            let started = TorchTrainer::start(start).map_err(lost)?;
            let tokens = started.longest_sample();
            tracing::info!("PyTorch trains on samples of up to {tokens} tokens");
            limit.filter(|_| *plan == first_plan).inspect(|limit| limit.write(tokens));
            let name = started.numeric_class().to_owned();
            *torch = Ok(started);
            Ok(name)
        })?;
        Ok(Trainer { resident, name, setbacks, residents })
    }
}

impl Trainer {
    /// Calls `work`, in a turn of its own if it `computes`.
    fn run<T>(
        &self,
        computes: bool,
        work: impl FnOnce(&mut TorchTrainer) -> Result<T, TrainError>,
    ) -> Result<T, ComputeError> {
        let run = |torch: &mut Result<TorchTrainer, String>| {
            let running = torch.as_mut().map_err(|why| ComputeError::TrainerLost(why.as_str().into()))?;
            match work(running) {
                Err(cause @ TrainError::Lost { .. }) => {
                    running.smaller_passes().inspect(|smaller| *self.setbacks.smaller_passes.lock() = Some(*smaller));
                    *torch = Err(cause.to_string());
                    Err(lost(cause))
                }
                done => done.map_err(ComputeError::external),
            }
        };
        match computes {
            true => self.residents.in_turn(&self.resident, |torch, _| run(torch)),
            false => run(&mut self.resident.torch.lock()),
        }
    }
}

impl BlockingTrainer for Trainer {
    fn step(&mut self, input: &StepInput, shared: Option<&mut SharedWork>) -> Result<Stepped, ComputeError> {
        let bad_batch = &self.setbacks.bad_batch;
        bad_batch.check(&input.samples).map_err(|why| ComputeError::External(why.into()))?;
        self.run(true, |torch| {
            let start = Instant::now();
            torch.set_learning_rate(input.learning_rate);
            torch.set_measured_episodes(input.measured_episodes);
            let report = torch.step_with(&input.samples, &input.images, shared);
            if let (Err(why), true) = (&report, torch.is_lost_to_batch()) {
                bad_batch.note(&input.samples, why.to_string());
            }
            let (report, adapters) = (report?, torch.published_adapters()?);
            tracing::debug!(all = ?start.elapsed(), forward_and_backward = ?torch.pass_time(), "PyTorch made a step");
            Ok(Stepped { adapters, report })
        })
    }

    fn follow(&mut self, adapters: Option<&[u8]>) -> Result<Ability, ComputeError> {
        self.run(false, |torch| torch.follow(adapters))
    }

    fn contribute(&mut self, work: &mut SharedWork) -> Result<GradientSum, ComputeError> {
        self.run(true, |torch| torch.contribute(work, WeightDtype::Bf16))
    }

    fn save(&mut self, part: Saved, sink: &mut dyn FileSink) -> Result<(), ComputeError> {
        match part {
            Saved::Weights => {
                // A turn would put vLLM to sleep again, and a trainer that has left the GPU has its probe.
                let computes = self.run(false, |torch| Ok(torch.needs_probe()))?;
                self.run(computes, |torch| torch.write_weights(sink))
            }
            Saved::OptimizerState => self.run(false, |torch| torch.write_optimizer_state(sink)),
        }
    }

    fn check(&mut self) -> Result<(), ComputeError> {
        self.run(false, TorchTrainer::check)
    }

    fn name(&self) -> &str {
        &self.name
    }
}
