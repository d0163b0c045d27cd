//! The learning rate of each step, and the measurements of the updates that may steer it.

use starling_compute::StepReport;
use starling_protocol::control::JobState;
use starling_protocol::job::JobSpec;
use starling_protocol::steering::next_rate_factor;
use tokio::time::Instant;

/// A steered job measures every update on up to so many groups.
const STEERING_GROUPS: u32 = 16;
/// Another job measures one of so many groups, and at least one.
const GROUPS_PER_MEASURED: u32 = 16;
/// It then measures nothing for so many times as long as that took, which keeps the cost at 2 % of the job's time.
const PAUSE_FACTOR: u32 = 50;

pub(super) struct RateControl {
    /// The factor that steering has arrived at.
    factor: f64,
    next_measurement: Instant,
}

impl RateControl {
    pub(super) fn new(job: &JobState) -> Self {
        Self { factor: job.rate_factor.unwrap_or(1.0), next_measurement: Instant::now() }
    }

    /// The rate of the step that follows `done_steps` steps of the run.
    pub(super) fn learning_rate(&self, spec: &JobSpec, done_steps: u64) -> f64 {
        spec.trainer.learning_rate * spec.trainer.schedule.factor(done_steps, spec.planned_steps()) * self.factor
    }

    /// The number of episodes on which the step that begins now measures its update.
    pub(super) fn measured_episodes(&self, spec: &JobSpec) -> usize {
        let groups = match spec.trainer.update_kl_target {
            Some(_) => STEERING_GROUPS,
            None if Instant::now() < self.next_measurement => 0,
            None => spec.groups_per_step.div_ceil(GROUPS_PER_MEASURED),
        };
        groups as usize * if spec.supervised { 1 } else { spec.group_size as usize }
    }

    /// Takes a step's measurement. Returns the new factor if it steers the rate. If the step is not committed, the term
    /// starts again with the factor in the log.
    pub(super) fn note_step(&mut self, spec: &JobSpec, done_steps: u64, report: &StepReport) -> Option<f64> {
        if !report.measuring.is_zero() {
            self.next_measurement = Instant::now() + PAUSE_FACTOR * report.measuring;
        }
        let scheduled = spec.trainer.schedule.factor(done_steps, spec.planned_steps());
        self.factor = next_rate_factor(self.factor, spec.trainer.update_kl_target?, scheduled, report.update_kl?);
        Some(self.factor)
    }
}
