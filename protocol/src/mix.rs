//! Shares of a job's task sets in a step's groups: weights that may change over the job, and counts of whole groups
//! that follow them.

use crate::field::{JobError, need};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A task set's weight in a step. Only its ratio to those of the job's other sets counts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskWeight {
    /// The same weight in every step.
    Constant(f64),
    /// A straight line from one weight to another.
    Linear(Ramp),
    /// Half a cosine from one weight to another.
    Cosine(Ramp),
    /// A weight that follows the model's success on the set.
    BySuccess(BySuccess),
}

/// Two weights and the steps between which one becomes the other.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ramp {
    /// The weight up to step `start`.
    pub from: f64,
    /// The weight from step `end` on.
    pub to: f64,
    /// The last step with weight `from`, counted from 0.
    #[serde(default)]
    pub start: u64,
    /// The first step with weight `to`; the job's last step if left out.
    #[serde(default)]
    pub end: Option<u64>,
}

/// A weight in a straight line of the set's success: the mean reward of its recent episodes, kept within 0 and 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BySuccess {
    /// The weight at success 0, and before the first step.
    pub at_0: f64,
    /// The weight at success 1.
    pub at_1: f64,
}

impl From<f64> for TaskWeight {
    fn from(weight: f64) -> Self {
        Self::Constant(weight)
    }
}

impl Ramp {
    fn end(&self, steps: u64) -> u64 {
        self.end.unwrap_or(steps.saturating_sub(1))
    }

    /// Progress of the ramp at `step`, 0 to 1.
    fn gone(&self, step: u64, steps: u64) -> f64 {
        let length = self.end(steps).saturating_sub(self.start).max(1);
        (step.saturating_sub(self.start) as f64 / length as f64).min(1.0)
    }

    fn at(&self, gone: f64) -> f64 {
        self.from + (self.to - self.from) * gone
    }
}

impl TaskWeight {
    /// The weight in step `step` (from 0) of a job of `steps`, for a set with this `success`.
    #[must_use]
    pub fn at(&self, step: u64, steps: u64, success: f64) -> f64 {
        match self {
            Self::Constant(weight) => *weight,
            Self::Linear(ramp) => ramp.at(ramp.gone(step, steps)),
            Self::Cosine(ramp) => ramp.at(0.5 * (1.0 - libm::cos(std::f64::consts::PI * ramp.gone(step, steps)))),
            Self::BySuccess(by) => by.at_0 + (by.at_1 - by.at_0) * success.clamp(0.0, 1.0),
        }
    }

    /// The lowest and the highest weight, in either order.
    fn ends(&self) -> [f64; 2] {
        match self {
            Self::Constant(weight) => [*weight; 2],
            Self::Linear(ramp) | Self::Cosine(ramp) => [ramp.from, ramp.to],
            Self::BySuccess(by) => [by.at_0, by.at_1],
        }
    }

    /// Checks the numbers; `at` is the field's path.
    pub(crate) fn validate(&self, at: &str, steps: u64) -> Result<(), JobError> {
        let (ends, fields) = (
            self.ends(),
            match self {
                Self::Constant(_) => ["", ""],
                Self::Linear(_) => [".linear.from", ".linear.to"],
                Self::Cosine(_) => [".cosine.from", ".cosine.to"],
                Self::BySuccess(_) => [".by_success.at_0", ".by_success.at_1"],
            },
        );
        for (weight, field) in ends.into_iter().zip(fields) {
            need(weight >= 0.0 && weight.is_finite(), &format!("{at}{field}"), "a finite number, 0 or above", weight)?;
        }
        need(ends.iter().any(|w| *w > 0.0), at, "a weight above 0 at some time", "0")?;
        if let Self::Linear(ramp) | Self::Cosine(ramp) = self {
            let field = format!("{at}{}", if matches!(self, Self::Linear(_)) { ".linear.end" } else { ".cosine.end" });
            need(ramp.end(steps) >= ramp.start, &field, "a step that is not before `start`", ramp.end(steps))?;
        }
        Ok(())
    }
}

/// The first step in which all sets may have weight 0. A weight only rises or only falls between the steps at which a
/// ramp begins or ends, so those steps are enough to look at.
pub(crate) fn silent_step(weights: &[TaskWeight], steps: u64) -> Option<u64> {
    let mut turns = vec![0, steps.saturating_sub(1)];
    for weight in weights {
        if let TaskWeight::Linear(ramp) | TaskWeight::Cosine(ramp) = weight {
            turns.extend([ramp.start, ramp.end(steps)]);
        }
    }
    let least = |w: &TaskWeight, step| match w {
        TaskWeight::BySuccess(by) => by.at_0.min(by.at_1),
        other => other.at(step, steps, 0.0),
    };
    turns.into_iter().filter(|s| *s < steps && weights.iter().all(|w| least(w, *s) <= 0.0)).min()
}

/// A job's progress in one of its task sets; each step logs it for the next leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SetProgress {
    /// Number of places in the set's order for which groups were opened: all below this one.
    pub opened: u64,
    /// Groups that the set is behind its weight; negative when it is ahead, and within a group or two of 0.
    pub owed: f64,
    /// Mean reward of its recent episodes, kept within 0 and 1: each step counts a fifth.
    pub success: f64,
}

/// The progress that a step logs: the job's sets, followed by the untrained places of each below its `opened`. These
/// take one entry with their number and one for each place; readers of the sets alone stop before them.
pub(crate) fn with_untrained(mut sets: Vec<SetProgress>, untrained: &[BTreeSet<u64>]) -> Vec<SetProgress> {
    let entry = |opened| SetProgress { opened, ..SetProgress::default() };
    for places in untrained {
        sets.push(entry(places.len() as u64));
        sets.extend(places.iter().copied().map(entry));
    }
    sets
}

/// Places below [`SetProgress::opened`] that no step has trained, of each of a job's `sets` sets. `None` if the leader
/// logged the sets alone.
#[must_use]
pub fn untrained(logged: &[SetProgress], sets: usize) -> Option<Vec<BTreeSet<u64>>> {
    let mut rest = logged.get(sets..)?.iter().map(|entry| entry.opened);
    let mut next = || {
        let count = usize::try_from(rest.next()?).ok()?;
        let places: BTreeSet<u64> = rest.by_ref().take(count).collect();
        (places.len() == count).then_some(places)
    };
    (0..sets).map(|_| next()).collect()
}

/// Share of the newest step in a set's success.
const SUCCESS_SHARE: f64 = 0.2;

impl SetProgress {
    /// Takes the mean reward of the set's episodes in a step.
    pub(crate) fn saw(&mut self, mean_reward: f64) {
        self.success += SUCCESS_SHARE * (mean_reward.clamp(0.0, 1.0) - self.success);
    }
}

/// Weights as shares of 1; equal shares if no weight is above 0.
pub(crate) fn shares(weights: &[f64]) -> Vec<f64> {
    let sum: f64 = weights.iter().sum();
    let equal = 1.0 / weights.len().max(1) as f64;
    weights.iter().map(|w| if sum > 0.0 { w / sum } else { equal }).collect()
}

/// Groups of each set in a step of `groups`: its share plus `owed`, rounded so that the sum is right.
pub(crate) fn compose(shares: &[f64], owed: &[f64], groups: u32) -> Vec<u32> {
    let due: Vec<f64> = shares.iter().zip(owed).map(|(share, owed)| share * f64::from(groups) + owed).collect();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "within 0 and groups")]
    let mut counts: Vec<u32> = due.iter().map(|due| due.clamp(0.0, f64::from(groups)) as u32).collect();
    let lacks = |counts: &[u32], i: usize| due[i] - f64::from(counts[i]);
    loop {
        let sum: u32 = counts.iter().sum();
        let all = 0..counts.len();
        // Of equal sets the first one changes.
        let next = if sum < groups {
            all.rev().max_by(|a, b| lacks(&counts, *a).total_cmp(&lacks(&counts, *b)))
        } else if sum > groups {
            all.filter(|i| counts[*i] > 0).min_by(|a, b| lacks(&counts, *a).total_cmp(&lacks(&counts, *b)))
        } else {
            return counts;
        };
        let Some(i) = next else { return counts };
        counts[i] = if sum < groups { counts[i] + 1 } else { counts[i] - 1 };
    }
}

/// Brings `owed` up to date after a step with `counts` groups of each set.
pub(crate) fn settle(shares: &[f64], owed: &mut [f64], counts: &[u32]) {
    let groups: u32 = counts.iter().sum();
    for ((owed, share), count) in owed.iter_mut().zip(shares).zip(counts) {
        *owed += share * f64::from(groups) - f64::from(*count);
    }
}

/// A task whose group was given up, as every agent failed it. The set goes on with the next task, and takes this one
/// again in its next pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedTask {
    /// Name of the task set.
    pub set: String,
    /// The task's id.
    pub task: String,
    /// Episodes that agents failed.
    pub failures: u32,
    /// Cause of the last failure, in words.
    pub cause: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Groups of each set over all steps, and the largest error of a window of ten steps.
    fn run(weights: &[TaskWeight], steps: u64, groups: u32) -> (Vec<Vec<u32>>, f64) {
        let mut owed = vec![0.0; weights.len()];
        let (mut counts, mut due) = (Vec::new(), Vec::new());
        for step in 0..steps {
            let now: Vec<f64> = weights.iter().map(|w| w.at(step, steps, 0.0)).collect();
            let now = shares(&now);
            let step = compose(&now, &owed, groups);
            assert_eq!(step.iter().sum::<u32>(), groups);
            settle(&now, &mut owed, &step);
            counts.push(step);
            due.push(now);
        }
        let mut off: f64 = 0.0;
        for (counts, due) in counts.windows(10).zip(due.windows(10)) {
            for set in 0..weights.len() {
                let have: f64 = counts.iter().map(|c| f64::from(c[set])).sum();
                let want: f64 = due.iter().map(|d| d[set] * f64::from(groups)).sum();
                off = off.max((have - want).abs());
            }
        }
        (counts, off)
    }

    #[test]
    fn shares_are_kept_to_a_group_over_any_ten_steps() {
        let ramp = |from, to| Ramp { from, to, start: 5, end: Some(60) };
        for groups in [1, 3, 16] {
            let weights =
                [TaskWeight::Linear(ramp(1.0, 0.0)), TaskWeight::Cosine(ramp(0.0, 2.0)), TaskWeight::Constant(0.5)];
            let (counts, off) = run(&weights, 100, groups);
            assert!(off < 2.0, "{groups} groups a step: off by {off}");
            assert!(counts[70..].iter().all(|c| c[0] == 0), "a set whose weight is 0 has none");
        }
        assert_eq!(run(&[TaskWeight::Constant(3.0), TaskWeight::Constant(1.0)], 10, 4).0, vec![vec![3, 1]; 10]);
    }

    #[test]
    fn a_weight_goes_from_one_end_to_the_other() {
        let ramp = Ramp { from: 1.0, to: 3.0, start: 2, end: Some(6) };
        let at = |w: TaskWeight| format!("{:?}", [0, 2, 4, 6, 9].map(|step| w.at(step, 10, 0.0)));
        assert_eq!(at(TaskWeight::Linear(ramp)), "[1.0, 1.0, 2.0, 3.0, 3.0]");
        assert!((TaskWeight::Cosine(ramp).at(3, 10, 0.0) - 1.292_893).abs() < 1e-6);
        assert!(at(TaskWeight::Linear(Ramp { start: 0, end: None, ..ramp })).ends_with("3.0]"));
        let by = TaskWeight::BySuccess(BySuccess { at_0: 1.0, at_1: 0.0 });
        assert_eq!(format!("{:?}", [0.25, 7.0].map(|success| by.at(0, 10, success))), "[0.75, 0.0]");
    }

    #[test]
    fn untrained_places_travel_behind_the_sets() {
        let set = |opened| SetProgress { opened, owed: 0.5, success: 0.25 };
        let places = vec![BTreeSet::from([3, 7]), BTreeSet::new(), BTreeSet::from([0])];
        let logged = with_untrained(vec![set(9), set(4), set(1)], &places);
        assert_eq!(logged[..3], [set(9), set(4), set(1)]);
        assert_eq!(untrained(&logged, 3), Some(places));
        assert_eq!(untrained(&logged[..3], 3), None, "a leader that wrote the sets alone");
        assert_eq!(untrained(&logged[..5], 3), None, "cut short");
        assert_eq!(untrained(&[], 0), Some(vec![]), "callers bring the tasks");
    }

    #[test]
    fn a_step_without_any_weight_is_found() {
        let ramp = |from, to, start, end| TaskWeight::Linear(Ramp { from, to, start, end: Some(end) });
        assert_eq!(silent_step(&[ramp(1.0, 0.0, 0, 4), ramp(0.0, 1.0, 6, 8)], 10), Some(4));
        assert_eq!(silent_step(&[ramp(1.0, 0.0, 0, 4), ramp(0.0, 1.0, 2, 8)], 10), None);
        assert_eq!(silent_step(&[ramp(1.0, 0.0, 0, 12)], 10), None, "the job is over by then");
    }
}
