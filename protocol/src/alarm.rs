//! The alarm on the mismatch between sampler and trainer.
//!
//! The mean divergence of a step's trained tokens, each over two outcomes (it is drawn, another one is), says how far the policy
//! that is trained is from the one that sampled. It is about 0 on fresh data of the same program, some 1e-3 between two programs or versions; a
//! mean that goes on rising comes before a collapse (prime-rl's documentation calls it the first sign).
//!
//! A model that learns well moves the same way in each step, and a divergence grows with the square of the distance. The alarm
//! therefore divides the mismatch by the square of the staleness, which leaves that of a single step.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Steps in each of the two medians that are compared.
const WINDOW: usize = 5;
/// A rise counts only above this share of the limit: the mismatch also doubles when a model begins to learn.
const FLOOR: f64 = 0.5;

/// What is wrong with a step's mismatch KL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MismatchAlarm {
    /// The mismatch KL of two steps in a row is above the job's limit.
    AboveLimit,
    /// Its median over the last five steps is above twice that of the five before, and above half of the limit.
    Rising,
}

/// The mismatch KL of one job's last ten steps.
#[derive(Clone, Debug)]
pub struct MismatchWatch {
    limit: f64,
    recent: VecDeque<f64>,
}

impl MismatchWatch {
    /// `limit` is the job's `mismatch_kl_alarm`, in nats a token.
    #[must_use]
    pub fn new(limit: f64) -> Self {
        Self { limit, recent: VecDeque::with_capacity(2 * WINDOW) }
    }

    /// Takes the next step's mismatch KL, nats a token, and its mean staleness. Says whether it raises the alarm.
    pub fn observe(&mut self, mismatch_kl: f64, staleness: f64) -> Option<MismatchAlarm> {
        let mismatch_kl = mismatch_kl / (staleness * staleness).max(1.0);
        if self.recent.len() == 2 * WINDOW {
            self.recent.pop_front();
        }
        self.recent.push_back(mismatch_kl);
        // One step above the limit is usual: AdamW's first update moves every weight by the whole learning rate.
        let is_above = |kl: &f64| *kl > self.limit;
        if mismatch_kl.is_nan() || (self.recent.len() > 1 && self.recent.iter().rev().take(2).all(is_above)) {
            return Some(MismatchAlarm::AboveLimit);
        }
        if self.recent.len() < 2 * WINDOW {
            return None;
        }
        // With means, a single large update would raise the alarm for as long as it is in the window.
        let median = |from: usize| {
            let mut window: [f64; WINDOW] = std::array::from_fn(|i| self.recent[from + i]);
            window.sort_by(f64::total_cmp);
            window[WINDOW / 2]
        };
        let (before, now) = (median(0), median(WINDOW));
        (now > 2.0 * before && now > FLOOR * self.limit).then_some(MismatchAlarm::Rising)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_steps_above_the_limit_and_a_steady_rise_raise_it_and_noise_does_not() {
        let mut watch = MismatchWatch::new(0.05);
        assert_eq!([0.0, 0.2, 0.01, 0.06].map(|kl| watch.observe(kl, 1.0)), [None; 4], "one step is none");
        assert_eq!(watch.observe(0.06, 0.0), Some(MismatchAlarm::AboveLimit));
        assert_eq!(watch.observe(f64::NAN, 1.0), Some(MismatchAlarm::AboveLimit));
        let mut watch = MismatchWatch::new(0.05);
        let rise: Vec<_> = (0..14).map(|i| watch.observe(0.0015 * 1.3f64.powi(i), 1.0)).collect();
        assert_eq!(rise[..9], [None; 9], "two windows are not full yet");
        assert_eq!(rise[13], Some(MismatchAlarm::Rising), "3.7 times as high as five steps before, at 0.045");
        let mut watch = MismatchWatch::new(0.05);
        assert!((0..40).all(|i| watch.observe(if i % 20 < 10 { 1e-6 } else { 1e-3 }, 1.0).is_none()));
    }

    #[test]
    fn a_run_that_learns_fast_from_stale_batches_raises_no_alarm() {
        // SmolLM2 went from a reward of 0.09 to 0.82 in these steps.
        let mismatch = [0.0, 0.0011, 0.0084, 0.0327, 0.0606, 0.0924, 0.1253, 0.2081, 0.2727, 0.2063];
        let alarms = |staleness_max: u8| {
            let mut watch = MismatchWatch::new(0.05);
            (0..).zip(mismatch).filter_map(|(step, kl)| watch.observe(kl, staleness_max.min(step).into())).count()
        };
        assert_eq!([4, 0].map(alarms), [0, 5], "on fresh batches, sampler and trainer would disagree");
    }

    #[test]
    fn a_single_spike_is_no_rise() {
        let mut watch = MismatchWatch::new(0.05);
        assert!((0..20).all(|i| watch.observe(if i == 12 { 0.04 } else { 0.002 }, 1.0).is_none()));
    }
}
