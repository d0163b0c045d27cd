//! PyTorch as the trainer of a job.

use super::bad_batch::BadBatch;
use super::external;
use super::sampler::Sampler;
use super::turns::Samplers;
use crate::torch::SmallerPasses;
use crate::{ModelDir, Placement, Python, RemoteRanks, SampleLimit, TorchStart, TorchTrainer};
use parking_lot::Mutex;
use starling_compute::train::shared::{GradientSum, SharedWork};
use starling_compute::{
    BlockingTrainer, ComputeError, Saved, SmallFiles, StepInput, Stepped, TrainError, TrainerConfig, TrainerStart,
    WeightFiles,
};
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;
use starling_protocol::shared_step::Ability;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

/// What a trainer needs besides its weights.
pub(super) struct Setup {
    pub(super) python: Python,
    pub(super) placement: Placement,
    pub(super) remote: Option<RemoteRanks>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) offload_bytes: u64,
    pub(super) config: TrainerConfig,
    pub(super) files: SmallFiles,
    pub(super) limit: Option<SampleLimit>,
    pub(super) bad_batch: Arc<BadBatch>,
    /// What [`TorchTrainer::smaller_passes`] of an earlier trainer said.
    pub(super) smaller_passes: Arc<Mutex<Option<SmallerPasses>>>,
    /// The samplers that it takes turns with, if the GPU does not hold both.
    pub(super) turns: Option<Arc<Samplers<Sampler>>>,
}

pub(super) struct Trainer {
    /// Once it is lost, the reason.
    torch: Result<TorchTrainer, String>,
    name: String,
    smaller_passes: Arc<Mutex<Option<SmallerPasses>>>,
    bad_batch: Arc<BadBatch>,
    turns: Option<Arc<Samplers<Sampler>>>,
}

fn lost(cause: impl std::error::Error + Send + Sync + 'static) -> ComputeError {
    ComputeError::TrainerLost(Box::new(cause))
}

impl Setup {
    /// Whatever keeps a trainer from starting is no fault of a batch.
    pub(super) fn start(self, start: &TrainerStart, stop: Arc<AtomicBool>) -> Result<Trainer, ComputeError> {
        let Self {
            python,
            placement,
            remote,
            memory_bytes,
            offload_bytes,
            mut config,
            files,
            limit,
            bad_batch,
            smaller_passes,
            turns,
        } = self;
        if let Some(SmallerPasses { tokens, bytes }) = *smaller_passes.lock() {
            tracing::warn!(tokens, "a rank has run out of memory before, so passes are smaller and checkpointed");
            (config.micro_batch_tokens, config.gradient_checkpointing) = (tokens, true);
            config.activation_bytes = config.activation_bytes.into_iter().chain(bytes).min();
        }
        let directory = |weights: &WeightFiles| ModelDir::create(&python, &files, &weights.files).map_err(lost);
        let base = directory(&start.weights.base)?;
        let is_base = |weights: &WeightFiles| weights.manifest == start.weights.base.manifest;
        let reference = start.reference.as_deref().map(|it| if is_base(it) { Ok(base.clone()) } else { directory(it) });
        let reference = reference.transpose()?;
        let optimizer_state = start.optimizer_state.as_ref().and_then(|state| state.files.values().next().cloned());
        let adapters = start.weights.adapters.clone();
        let start = TorchStart {
            offload_bytes,
            former_adapters: start.weights.base.adapters.clone(),
            python,
            placement,
            remote,
            memory_bytes,
            config,
            base,
            adapters,
            optimizer_state,
            reference,
            stop,
        };
        let torch = match &turns {
            Some(turns) => turns.asleep(|| TorchTrainer::start(start).and_then(|mut it| it.offload().map(|()| it))),
            None => TorchTrainer::start(start),
        };
        let torch = torch.map_err(lost)?;
        let tokens = torch.longest_sample();
        tracing::info!("PyTorch trains on samples of up to {tokens} tokens");
        limit.inspect(|limit| limit.write(tokens));
        Ok(Trainer { name: torch.numeric_class().to_owned(), torch: Ok(torch), bad_batch, smaller_passes, turns })
    }
}

impl Trainer {
    /// Calls `work`, in a turn of its own if `computes` and the GPU is used in turns.
    fn run<T>(
        &mut self,
        computes: bool,
        work: impl FnOnce(&mut TorchTrainer) -> Result<T, TrainError>,
    ) -> Result<T, ComputeError> {
        let turns = self.turns.as_ref().filter(|_| computes);
        let run = || {
            let torch = self.torch.as_mut().map_err(|why| ComputeError::TrainerLost(why.as_str().into()))?;
            let done = match work(torch) {
                Err(cause @ TrainError::Lost { .. }) => {
                    torch.smaller_passes().inspect(|smaller| *self.smaller_passes.lock() = Some(*smaller));
                    Err(lost(cause))
                }
                done => turns.map_or(Ok(()), |_| torch.offload()).map_err(lost).and(done.map_err(external)),
            };
            // Its process must have left the GPU before the samplers wake.
            if let Err(ComputeError::TrainerLost(why)) = &done {
                self.torch = Err(why.to_string());
            }
            done
        };
        match turns {
            Some(turns) => turns.asleep(run),
            None => run(),
        }
    }
}

impl BlockingTrainer for Trainer {
    fn step(&mut self, input: &StepInput, shared: Option<&mut SharedWork>) -> Result<Stepped, ComputeError> {
        let bad_batch = self.bad_batch.clone();
        bad_batch.check(&input.samples).map_err(|why| ComputeError::External(why.into()))?;
        self.run(true, |torch| {
            let start = Instant::now();
            torch.set_learning_rate(input.learning_rate);
            let report = torch.step_with(&input.samples, &input.images, shared);
            if let (Err(why), true) = (&report, torch.is_lost_to_batch()) {
                bad_batch.note(&input.samples, why.to_string());
            }
            let (report, adapters) = (report?, torch.published_adapters()?);
            tracing::debug!(all = ?start.elapsed(), forward_and_backward = ?torch.pass_time(), "PyTorch made a step");
            Ok(Stepped { adapters, report })
        })
    }

    fn follow(&mut self, adapters: &[u8]) -> Result<Ability, ComputeError> {
        self.run(false, |torch| torch.follow(adapters))
    }

    fn contribute(&mut self, work: &mut SharedWork) -> Result<GradientSum, ComputeError> {
        self.run(true, |torch| torch.contribute(work, WeightDtype::Bf16))
    }

    fn save(&mut self, part: Saved, sink: &mut dyn FileSink) -> Result<(), ComputeError> {
        match part {
            Saved::Weights => self.run(true, |torch| torch.write_weights(sink)),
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
