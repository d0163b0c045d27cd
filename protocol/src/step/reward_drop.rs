//! The alarm on a reward that stays far below its earlier best.

use crate::statistics::{mean, standard_error};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The number of steps over which rewards are averaged.
const WINDOW: usize = 10;
/// The best of many windows is a lucky one, so a drop must be much larger than chance.
const STANDARD_ERRORS_MIN: f64 = 5.0;

/// A task set whose mean reward over the last ten steps has lost half of its best value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RewardDrop {
    /// The name of the task set.
    pub set: String,
    /// The highest mean over ten steps under the present leader.
    pub best: f64,
    /// The mean over the last ten steps.
    pub recent: f64,
}

impl std::fmt::Display for RewardDrop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { set, best, recent } = self;
        write!(
            f,
            "the reward of the task set {set:?} has fallen from {best:.3} to {recent:.3}: check whether the environment \
             has changed, or go back with `starling job resume JOB --from peak --fork NEW_MODEL \
                 --set trainer.learning_rate=LOWER_RATE`"
        )
    }
}

#[derive(Clone, Copy, Debug)]
struct WindowMean {
    mean: f64,
    standard_error: f64,
}

#[derive(Debug, Default)]
struct SetHistory {
    recent: VecDeque<f64>,
    best: Option<WindowMean>,
}

/// The recent and the best rewards of each task set of a job.
#[derive(Debug, Default)]
pub struct RewardWatch(BTreeMap<String, SetHistory>);

impl RewardWatch {
    /// Takes a step's mean reward of each set, and returns a set whose reward has dropped.
    pub fn observe(&mut self, rewards: &BTreeMap<String, f64>) -> Option<RewardDrop> {
        let mut dropped = None;
        for (set, reward) in rewards {
            let history = self.0.entry(set.clone()).or_default();
            history.recent.push_front(*reward);
            history.recent.truncate(WINDOW);
            if history.recent.len() < WINDOW {
                continue;
            }
            let window = history.recent.make_contiguous();
            let recent = WindowMean { mean: mean(window), standard_error: standard_error(window) };
            let best = history.best.filter(|best| best.mean > recent.mean).unwrap_or(recent);
            history.best = Some(best);
            let chance = STANDARD_ERRORS_MIN * libm::hypot(best.standard_error, recent.standard_error);
            if best.mean - recent.mean > chance.max(best.mean.abs() / 2.0) {
                dropped = Some(RewardDrop { set: set.clone(), best: best.mean, recent: recent.mean });
            }
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_alarm(level: impl Fn(u32) -> f64) -> Option<u32> {
        let mut watch = RewardWatch::default();
        (0..1000_u32).find(|step| {
            let noise = f64::from(crate::Hash::of(&step.to_le_bytes()).0[0]) / 1280.0;
            watch.observe(&[("a".to_owned(), level(*step) + noise)].into()).is_some()
        })
    }

    #[test]
    fn a_collapse_raises_the_alarm_and_a_bad_step_does_not() {
        assert!(matches!(first_alarm(|step| if step < 50 { 0.8 } else { 0.1 }), Some(55..60)));
        assert_eq!(first_alarm(|step| if step % 50 < 47 { 0.8 } else { 0.0 }), None);
    }
}
