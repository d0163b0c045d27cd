//! The size of a step's update: the divergence between the policies before and after it, on some of the step's episodes.

use std::time::{Duration, Instant};

use super::batch;
use super::driver::{Policy, TrainableModel};
use super::loss::divergence_of;
use crate::{Sample, StepReport, TrainError};

/// Episodes with their log-probabilities before the update.
pub(super) struct BeforeUpdate {
    samples: Vec<Sample>,
    logprobs: Vec<Vec<f32>>,
    /// The number of episodes that may still be added.
    room: usize,
    spent: Duration,
}

impl BeforeUpdate {
    pub(super) fn new(episodes_max: usize) -> Self {
        Self { samples: Vec::new(), logprobs: Vec::new(), room: episodes_max, spent: Duration::ZERO }
    }

    /// Scores the first episodes of `samples`, as far as there is room. Neighbouring episodes share their prompt's pass.
    pub(super) fn add(&mut self, model: &mut dyn TrainableModel, samples: &[Sample]) -> Result<(), TrainError> {
        if self.room == 0 {
            return Ok(());
        }
        let start = Instant::now();
        let episodes = batch::episodes(samples).into_iter().map(|episode| &samples[episode]);
        let trains = |episode: &&[Sample]| episode.iter().any(|sample| sample.trained().next().is_some());
        let chosen: Vec<&[Sample]> = episodes.filter(trains).take(self.room).collect();
        self.room -= chosen.len();
        let mut chosen = chosen.concat();
        chosen.retain(|sample| sample.trained().next().is_some());
        chosen.iter_mut().for_each(|sample| sample.checked.clear());
        if !chosen.is_empty() {
            self.logprobs.extend(model.logprobs(Policy::Current, &chosen)?);
            self.samples.extend(chosen);
        }
        self.spent += start.elapsed();
        Ok(())
    }

    /// Scores the episodes again, and adds the result to the step's report. The update cannot be undone any more, so a
    /// failure only leaves the figure out.
    pub(super) fn compare(self, model: &mut dyn TrainableModel, report: StepReport) -> StepReport {
        if self.samples.is_empty() || !report.changed {
            return StepReport { measuring: self.spent, ..report };
        }
        let start = Instant::now();
        let after = model.logprobs(Policy::Current, &self.samples);
        let after = after.inspect_err(|why| tracing::warn!(%why, "the size of the update could not be measured"));
        let update_kl = after.ok().map(|after| {
            let pairs = self.logprobs.iter().flatten().zip(after.iter().flatten());
            let sum: f64 = pairs.map(|(before, after)| divergence_of(*before, *after)).sum();
            sum / self.logprobs.iter().map(Vec::len).sum::<usize>() as f64
        });
        // Rounding can make a tiny divergence negative.
        let update_kl = update_kl.filter(|kl| kl.is_finite()).map(|kl| kl.max(0.0));
        StepReport { update_kl, measuring: self.spent + start.elapsed(), ..report }
    }
}
