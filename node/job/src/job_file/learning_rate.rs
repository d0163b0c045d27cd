//! The learning rate of a job whose file names none.

use starling_protocol::job::{JobSpec, ScheduleShape};

/// Parameters of the embedded model, and the rate at which it learns new tasks within tens of steps: measured.
const EMBEDDED: (f64, f64) = (886_912.0, 2e-4);
/// Exponent by which the rate falls with the model's size.
const EXPONENT: f64 = 0.6;
/// Lowest rate: trainers give it to models of 7 B parameters and to far larger ones alike.
const LEAST: f64 = 1e-6;
/// Factor of the rate for adapters over that for whole weights.
const ADAPTERS: f64 = 10.0;
/// Highest rate for adapters: above it the embedded model learns its training tasks as well, and held-out ones less.
const ADAPTERS_MOST: f64 = 1e-3;

/// The episodes of a step above which the rate rises.
const EPISODES: f64 = 128.0;
/// The most by which it rises. With a factor of 2, one of three runs on stale batches of 512 episodes collapsed.
const BATCH_FACTOR_MAX: f64 = std::f64::consts::SQRT_2;

/// The peak learning rate of `job` for a model with this number of parameters.
#[must_use]
pub fn default_learning_rate(job: &JobSpec, parameters: u64) -> f64 {
    let has_adapters = job.trainer.lora.is_some();
    if job.supervised {
        return supervised_learning_rate(parameters, has_adapters);
    }
    // A larger batch has less noise. Without a decay, the higher rate loses a part of its gain again.
    let follows_batch = has_adapters && job.teacher.is_none() && job.trainer.schedule.shape != ScheduleShape::Constant;
    let factor_max = if follows_batch { BATCH_FACTOR_MAX } else { 1.0 };
    let factor = (job.episodes_per_step() as f64 / EPISODES).sqrt().clamp(1.0, factor_max);
    in_two_digits(factor * learning_rate(parameters, has_adapters))
}

fn in_two_digits(rate: f64) -> f64 {
    format!("{rate:.1e}").parse().unwrap_or(rate)
}

/// AdamW's learning rate for a model with this number of parameters, in two digits.
///
/// No single rate fits all models: at 1e-6, right for 7 B, the embedded model learns nothing at all, and at the
/// embedded one's 2e-4 a real one forgets how to speak. `2e-4 · (886,912 / parameters)^0.6` goes through what is
/// measured here for the embedded model and for 135 M (1e-5), and through what trainers ship for the others: 3e-6 for
/// 0.6 B in prime-rl's examples, 1e-6 for 7 B in verl's and as the default of TRL's `GRPOConfig`. For adapters verl's
/// and TRL's documentation advise ten times as much.
fn learning_rate(parameters: u64, adapters: bool) -> f64 {
    let (size, rate) = EMBEDDED;
    let whole = (rate * (size / (parameters.max(1) as f64)).powf(EXPONENT)).clamp(LEAST, rate);
    in_two_digits(if adapters { (ADAPTERS * whole).min(ADAPTERS_MOST) } else { whole })
}

/// AdamW's learning rate for transcripts. They give every token a target, and trainers ship about ten times the rate of
/// reinforcement learning for them: 1e-5 to 2e-5 for 7 B parameters, and 1e-4 for adapters.
fn supervised_learning_rate(parameters: u64, adapters: bool) -> f64 {
    in_two_digits((10.0 * learning_rate(parameters, adapters)).min(ADAPTERS_MOST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_models_learn_at_lower_rates_and_adapters_at_higher_ones() {
        for (parameters, whole, adapters) in [
            (100_000, 2e-4, 1e-3),
            (886_912, 2e-4, 1e-3),
            (134_515_008, 9.8e-6, 9.8e-5),
            (596_049_920, 4e-6, 4e-5),
            (7_615_616_512, 1e-6, 1e-5),
            (70_553_706_496, 1e-6, 1e-5),
        ] {
            let got = (learning_rate(parameters, false), learning_rate(parameters, true));
            assert_eq!(got, (whole, adapters), "{parameters}");
        }
    }
}
