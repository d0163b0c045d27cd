//! A job's figures by the tags that people know from other trainers.

use serde_json::Value;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::EvaluationCompleted;
use std::collections::BTreeMap;

/// What the trainer measures. A step that trained nothing has zeros there, which would look like a collapse.
const OF_TRAINER: [&str; 10] = [
    "loss",
    "grad_norm",
    "learning_rate",
    "clip_fraction",
    "masked_fraction",
    "correction_weight",
    "mismatch_kl",
    "reference_kl",
    "entropy",
    "mfu",
];

/// The figures of a step, or of an evaluation after it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Point {
    /// Number of the step in its job, from 1; 0 before the first.
    pub(super) step: u64,
    /// Seconds since 1970 at which it was committed.
    pub(super) time: f64,
    pub(super) values: BTreeMap<String, f64>,
}

/// Milliseconds since 1970 in seconds.
pub(super) fn seconds(ms: &Value) -> f64 {
    ms.as_f64().unwrap_or_default() / 1000.0
}

impl Point {
    /// The figures of step `step` as a node lists it. One that this release does not know goes below `train/` too; one
    /// that is no number, or was not measured, is left out.
    pub(super) fn of_step(step: u64, told: &Value) -> Self {
        let mut values = BTreeMap::new();
        let is_idle = told["metrics"]["trained_tokens"] == 0;
        for (name, value) in told["metrics"].as_object().into_iter().flatten() {
            match (name.as_str(), value) {
                (name, _) if is_idle && OF_TRAINER.contains(&name) => {}
                ("reward" | "episodes" | "judges" | "fork_causes", Value::Object(of)) => {
                    let group = match name.as_str() {
                        "judges" => "judge",
                        "fork_causes" => "forks",
                        other => other,
                    };
                    let numbers =
                        of.iter().filter_map(|(part, value)| Some((format!("{group}/{part}"), value.as_f64()?)));
                    values.extend(numbers);
                }
                ("mismatch_alarm", alarm) => {
                    values.insert("train/mismatch_alarm".into(), f64::from(u8::from(!alarm.is_null())));
                }
                (_, value) => {
                    let (tag, unit) = match name.strip_suffix("_ms") {
                        Some(phase) => (format!("time/{phase}_seconds"), 1000.0),
                        None => (format!("train/{name}"), 1.0),
                    };
                    values.extend(value.as_f64().map(|value| (tag, value / unit)));
                }
            }
        }
        Self { step, time: seconds(&told["at"]), values }
    }

    /// The scores of an evaluation after step `step`.
    pub(super) fn of_evaluation(evaluation: &EvaluationCompleted, step: u64, time: f64) -> Self {
        let mut values = BTreeMap::new();
        for (set, score) in &evaluation.scores {
            if score.samples > 0 {
                values.insert(format!("heldout/{set}"), score.mean);
            }
            if score.greedy_samples > 0 {
                values.insert(format!("heldout_greedy/{set}"), score.greedy_mean);
            }
            values.extend(score.pass_at.iter().map(|(k, share)| (format!("heldout_pass_at_{k}/{set}"), *share)));
        }
        Self { step, time, values }
    }
}

/// The step after which an evaluation took place, of `last` steps.
pub(super) fn step_of(evaluation: &EvaluationCompleted, last: u64) -> u64 {
    match evaluation.phase {
        EvalPhase::Start => 0,
        EvalPhase::Step(step) => step,
        EvalPhase::End => last,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn figures_have_the_tags_that_people_expect() {
        let metrics = json!({
            "reward": { "sums": 0.25, "words": null }, "judges": { "style": 1 }, "loss": -0.5, "collect_ms": 1500,
            "mismatch_alarm": null, "agents": { "0a": { "episodes": 3 } }, "grad_norm": null, "new_figure": 7,
        });
        let point = Point::of_step(3, &json!({ "at": 1_700_000_000_500_u64, "metrics": metrics }));
        let tags: Vec<_> = point.values.iter().map(|(tag, value)| (tag.as_str(), *value)).collect();
        let expected = [
            ("judge/style", 1.0),
            ("reward/sums", 0.25),
            ("time/collect_seconds", 1.5),
            ("train/loss", -0.5),
            ("train/mismatch_alarm", 0.0),
            ("train/new_figure", 7.0),
        ];
        assert_eq!(tags, expected);
        assert_eq!((point.step, point.time), (3, 1_700_000_000.5));
    }

    #[test]
    fn a_step_that_trained_nothing_has_no_loss_and_no_entropy() {
        let metrics = json!({ "reward": { "sums": 1 }, "trained_tokens": 0, "loss": 0.0, "entropy": 0.0 });
        let point = Point::of_step(1, &json!({ "metrics": metrics }));
        assert_eq!(point.values.keys().collect::<Vec<_>>(), ["reward/sums", "train/trained_tokens"]);
    }
}
