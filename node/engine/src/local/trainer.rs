//! The built-in trainer, from a job's start.

use super::SharedBases;
use crate::{ComputeDevice, Trainer};
use starling_checkpoint::lora;
use starling_compute::train::shared::{GradientSum, SharedWork};
use starling_compute::{
    BlockingTrainer, ComputeError, Saved, StepInput, StepReport, Stepped, TrainerConfig, TrainerStart,
};
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;
use starling_protocol::shared_step::Ability;

impl BlockingTrainer for Trainer {
    fn step(&mut self, input: &StepInput, shared: Option<&mut SharedWork>) -> Result<Stepped, ComputeError> {
        self.set_learning_rate(input.learning_rate);
        self.set_measured_episodes(input.measured_episodes);
        let report = match shared {
            Some(work) => self.lead(&input.samples, work),
            // A batch whose groups all have equal rewards has no gradient: it is consumed, and the weights stay as they are.
            None if input.samples.is_empty() => self.keep_weights().map(|()| StepReport::default()),
            None => Trainer::step(self, &input.samples),
        };
        let report = report.map_err(ComputeError::train("step"))?;
        Ok(Stepped { adapters: self.published_adapters().map_err(ComputeError::train("adapters"))?, report })
    }

    fn follow(&mut self, adapters: Option<&[u8]>) -> Result<Ability, ComputeError> {
        Trainer::follow(self, adapters).map_err(ComputeError::train("adapters"))
    }

    fn contribute(&mut self, work: &mut SharedWork) -> Result<GradientSum, ComputeError> {
        Trainer::contribute(self, work, WeightDtype::Bf16).map_err(ComputeError::train("part"))
    }

    fn save(&mut self, part: Saved, sink: &mut dyn FileSink) -> Result<(), ComputeError> {
        match part {
            Saved::Weights => self.write_weights(sink).map_err(ComputeError::train("weights")),
            Saved::OptimizerState => self.write_optimizer_state(sink).map_err(ComputeError::train("optimizer state")),
        }
    }
}

pub(super) fn build(
    bases: &SharedBases,
    config_json: &[u8],
    start: &TrainerStart,
    options: TrainerConfig,
    device: ComputeDevice,
) -> Result<Trainer, ComputeError> {
    let parsed = |part, files| bases.base(config_json, files).map_err(ComputeError::checkpoint(part));
    let has_adapters = options.lora.is_some();
    let (config, base) = parsed("weights", &start.weights.base)?;
    let mut trainer = Trainer::new(config, &base, options, &device).map_err(ComputeError::train("trainer"))?;
    if let Some(former) = &start.weights.base.adapters {
        trainer.continue_adapters(former).map_err(ComputeError::train("the adapters of former jobs"))?;
    }
    match &start.optimizer_state {
        Some(state) if !has_adapters && lora::has_adapters(state.first()) => {
            tracing::info!("optimizer starts without moments: those at hand belong to a former job's adapters");
        }
        Some(state) => {
            trainer.load_optimizer_state(state.first()).map_err(ComputeError::train("optimizer state"))?;
            state.check().map_err(ComputeError::File)?;
        }
        None => {}
    }
    if let Some(adapters) = &start.weights.adapters {
        trainer.load_adapters(adapters).map_err(ComputeError::train("adapters"))?;
    }
    if let Some(reference) = start.reference.as_ref().filter(|reference| reference.adapters.is_none()) {
        let (_, reference) = parsed("reference weights", reference)?;
        trainer.set_reference(&reference).map_err(ComputeError::train("reference weights"))?;
    }
    trainer.measure_peak().map_err(ComputeError::train("trainer"))?;
    Ok(trainer)
}
