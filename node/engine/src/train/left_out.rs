//! The samples of a batch that fit into the trainer's memory, and the report of the others.

use std::borrow::Cow;

use starling_protocol::step::LeftOutSamples;

use super::batch::check_samples;
use super::loss::Loss;
use super::{Sample, StepReport, Trainer};
use crate::error::TrainError;
use crate::memory::Pass;
use crate::packing::used;

impl Trainer {
    /// Runs a step as if the batch had only the samples that fit. If none of them trains, nothing changes: an error
    /// would have the next leader try the same batch.
    pub(super) fn run_fitting(&mut self, batch: &[Sample], loss: &Loss) -> Result<StepReport, TrainError> {
        check_samples(&self.cfg, batch, loss.has_behaviour)?;
        let (fitting, left_out) = self.leave_out(batch);
        if left_out.is_some() && fitting.iter().all(|sample| used(&sample.loss_mask) == 0) {
            return Ok(StepReport { left_out, ..StepReport::default() });
        }
        Ok(StepReport { left_out, ..self.run(&fitting, loss)? })
    }

    fn leave_out<'a>(&self, batch: &'a [Sample]) -> (Cow<'a, [Sample]>, Option<LeftOutSamples>) {
        let Some(available_bytes) = self.options.activation_bytes else { return (batch.into(), None) };
        let activations = self.activations();
        let most = activations.most_tokens(available_bytes);
        let too_long = batch.iter().map(|sample| used(&sample.loss_mask)).filter(|tokens| *tokens > most);
        let Some(tokens) = too_long.clone().max() else { return (batch.into(), None) };
        // A sample's last trained token is predicted, and not computed.
        let left_out = LeftOutSamples {
            samples: too_long.count() as u64,
            longest_tokens: tokens as u64 + 1,
            fitting_tokens: most as u64 + 1,
            needed_bytes: activations.bytes(Pass { tokens, trained_tokens: tokens, checkpointing: true }),
            available_bytes,
        };
        (batch.iter().filter(|sample| used(&sample.loss_mask) <= most).cloned().collect(), Some(left_out))
    }
}
