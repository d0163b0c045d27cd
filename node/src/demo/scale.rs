//! How much the demo trains and scores, by the speed of its servers' device.

use super::{LIMIT, STEPS};
use starling_protocol::job::JobSpec;
use starling_protocol::record::DeviceRecord;
use std::time::Duration;

/// Arithmetic for which a device has time while it runs an episode and trains on it, from demos on a software driver.
/// The model itself needs half of it: its operators are short, and starting them takes the rest.
const FLOP_PER_EPISODE: f64 = 2e8;
/// What an episode takes besides, in seconds, on two cores: agents, stores and messages.
const SECONDS_BESIDE: f64 = 0.008;
/// The time that a slow device gets.
const AIM: Duration = Duration::from_secs(22 * 60);
/// The longest limit of a demo.
const LIMIT_MAX: Duration = Duration::from_secs(58 * 60);
/// Fewer steps teach little, however large they are.
const STEPS_MIN: u64 = 16;
/// Smaller steps are mostly noise.
const GROUPS_MIN: u32 = 12;
/// Held-out episodes of each set on a slow device: sampled ones, which show a gain of 0.1, and greedy ones.
const SAMPLES: u32 = 192;
const GREEDY: u32 = 32;

/// What a demo does, and the time that it takes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Scale {
    pub(super) steps: u64,
    groups_per_step: u32,
    samples: u32,
    greedy: u32,
    /// Expected time, where the device decides it.
    takes: Option<Duration>,
    /// After this time the run continues only as long as it makes steps.
    pub(super) limit: Duration,
}

impl Scale {
    /// The whole demo on a processor and on fast devices, and as much of it as there is time for on others. `steps` is
    /// what the user asks for.
    pub(super) fn of(device: &DeviceRecord, job: &JobSpec, steps: Option<u64>) -> Self {
        let evaluate = &job.evaluate;
        let whole = Self {
            steps: steps.unwrap_or(STEPS),
            groups_per_step: job.groups_per_step,
            samples: evaluate.samples,
            greedy: evaluate.greedy,
            takes: None,
            limit: LIMIT,
        };
        let Some(flops_per_s) = device.flops_per_s.filter(|_| !device.is_cpu()) else { return whole };
        let seconds = FLOP_PER_EPISODE / float(flops_per_s.max(1)) + SECONDS_BESIDE;
        let takes = |scale: &Self| seconds * float(scale.episodes(job));
        let mut scale = whole;
        // With fewer steps the evaluations would take most of the time.
        if takes(&Self { steps: STEPS, ..whole }) > AIM.as_secs_f64() {
            (scale.samples, scale.greedy) = (scale.samples.min(SAMPLES), scale.greedy.min(GREEDY));
            while steps.is_none() && takes(&scale) > AIM.as_secs_f64() {
                if scale.steps > STEPS_MIN {
                    scale.steps -= 1;
                } else if scale.groups_per_step > GROUPS_MIN {
                    scale.groups_per_step -= 1;
                } else {
                    break;
                }
            }
        }
        let expected = Duration::from_secs_f64(takes(&scale));
        // Other programs may take half of the machine.
        let limit = (2 * expected + LIMIT).min(LIMIT_MAX.max(expected + LIMIT));
        Self { takes: Some(expected), limit, ..scale }
    }

    /// Episodes of all steps, and of the evaluations before and after them.
    fn episodes(&self, job: &JobSpec) -> u64 {
        let scored = 2 * job.tasks.len() as u64 * u64::from(self.samples + self.greedy);
        self.steps * u64::from(self.groups_per_step * job.group_size) + scored
    }

    pub(super) fn apply(&self, job: &mut JobSpec) {
        job.steps = self.steps;
        job.groups_per_step = self.groups_per_step;
        (job.evaluate.samples, job.evaluate.greedy) = (self.samples, self.greedy);
    }

    /// What the device's speed decided, in words; nothing on a processor.
    pub(super) fn message(&self) -> Option<String> {
        let minutes = |time: Duration| time.as_secs().div_ceil(60);
        let Self { steps, groups_per_step, samples, greedy, takes, limit } = self;
        takes.map(|takes| {
            format!(
                "at this speed: {steps} steps of {groups_per_step} groups, {} held-out episodes of each task set before and \
                 after them; about {} minutes, or up to {} on a busy machine",
                samples + greedy,
                minutes(takes),
                minutes(*limit)
            )
        })
    }
}

#[expect(clippy::cast_precision_loss, reason = "rates and counts are below 2^53")]
fn float(n: u64) -> f64 {
    n as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::JOB_TOML;
    use starling_bench::local_mesh;

    async fn scale(name: &str, gflops: u64, steps: Option<u64>) -> (Scale, JobSpec) {
        let mut job = local_mesh::submission(JOB_TOML, STEPS, 1).await.unwrap().spec;
        let device =
            DeviceRecord { name: name.into(), flops_per_s: Some(gflops * 1_000_000_000), ..DeviceRecord::default() };
        let scale = Scale::of(&device, &job, steps);
        scale.apply(&mut job);
        (scale, job)
    }

    #[tokio::test]
    async fn a_processor_and_a_fast_gpu_run_the_job_as_it_is_written() {
        let written = local_mesh::submission(JOB_TOML, STEPS, 1).await.unwrap().spec;
        for (name, gflops, message) in [("cpu A", 1, false), ("vulkan:0 B", 10_000, true)] {
            let (scale, job) = scale(name, gflops, None).await;
            assert_eq!(job, written);
            assert_eq!(scale.message().is_some(), message);
            assert!(scale.limit >= LIMIT + 2 * scale.takes.unwrap_or_default(), "{scale:?}");
        }
    }

    #[tokio::test]
    async fn a_slow_device_ends_within_the_hour() {
        for gflops in [1, 2, 3, 5, 8] {
            let (scale, job) = scale("vulkan:0 llvmpipe", gflops, None).await;
            let takes = scale.takes.unwrap();
            assert!(takes <= AIM && scale.limit > takes && scale.limit <= LIMIT_MAX, "{scale:?}");
            assert!(job.steps >= STEPS_MIN && job.groups_per_step >= GROUPS_MIN, "{scale:?}");
        }
        let (asked, _) = scale("vulkan:0 llvmpipe", 2, Some(70)).await;
        assert!(asked.steps == 70 && asked.limit > asked.takes.unwrap(), "{asked:?}");
        let (short, job) = scale("vulkan:0 llvmpipe", 2, Some(2)).await;
        assert!(short.steps == 2 && job.evaluate.samples == SAMPLES, "{short:?}");
    }
}
