//! A job's figures by the tags that people know from other trainers.

use starling_protocol::Timestamp;
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::step::{StepSummary, UnusedEpisodes};
use std::collections::BTreeMap;

/// The figures of a step, or of an evaluation after it.
#[derive(Clone, Debug, PartialEq)]
pub struct Point {
    /// Number of the step in its job, from 1; 0 before the first.
    pub step: u64,
    /// Seconds since 1970 at which it was committed.
    pub time: f64,
    pub values: BTreeMap<String, f64>,
}

/// Milliseconds since 1970 in seconds.
pub fn seconds(at: Timestamp) -> f64 {
    at.0 as f64 / 1000.0
}

impl Point {
    /// The metrics of a step. One that is not a finite number, or was not measured, is left out.
    pub fn of_step(summary: &StepSummary, has_kl_penalty: bool) -> Self {
        let (step, m) = (summary.step, &summary.metrics);
        let counts = [
            ("groups_uninformative", m.groups_uninformative),
            ("trained_tokens", m.trained_tokens),
            ("ratios_out_of_range", m.ratios_out_of_range),
            ("mismatch_alarm", m.mismatch_alarm.is_some().into()),
            ("staleness_max", m.staleness_max),
            ("timelines", m.timelines),
            ("tokens", m.tokens),
            ("tokens_saved", m.tokens_saved),
            ("tokens_shared", m.tokens_shared),
            ("left_out", m.left_out.map_or(0, |left_out| left_out.samples)),
        ];
        let mut train = counts.map(|(name, count)| (name, count as f64)).to_vec();
        train.push(("staleness_mean", m.staleness_mean));
        // A step that trained nothing has zeros here, which would look like a collapse.
        if m.trained_tokens > 0 {
            train.extend([
                ("loss", m.loss),
                ("grad_norm", m.grad_norm),
                ("learning_rate", m.learning_rate),
                ("clip_fraction", m.clip_fraction),
                ("masked_fraction", m.masked_fraction),
                ("correction_weight", m.correction_weight),
                ("mismatch_kl", m.mismatch_kl),
                ("entropy", m.entropy),
            ]);
            train.extend(has_kl_penalty.then_some(("reference_kl", m.reference_kl)));
            train.extend((m.mfu > 0.0).then_some(("mfu", m.mfu)));
        }
        train.extend(m.teacher_kl.map(|kl| ("teacher_kl", kl)));
        train.extend(m.update_kl.map(|kl| ("update_kl", kl)));
        train.extend(m.rate_factor.map(|factor| ("rate_factor", factor)));
        let mut values: BTreeMap<_, _> =
            train.into_iter().map(|(name, value)| (format!("train/{name}"), value)).collect();
        for (phase, ms) in [("collect", m.collect_ms), ("train", m.train_ms), ("replicate", m.replicate_ms)] {
            values.insert(format!("time/{phase}_seconds"), ms as f64 / 1000.0);
        }
        for (group, means) in [("reward", &m.reward), ("judge", &m.judges)] {
            values.extend(means.iter().map(|(name, mean)| (format!("{group}/{name}"), *mean)));
        }
        for (group, counts) in [("episodes", &m.episodes), ("forks", &m.fork_causes)] {
            values.extend(counts.iter().map(|(name, count)| (format!("{group}/{name}"), *count as f64)));
        }
        if let Some(images) = &m.images {
            let counts = [("distinct", images.distinct), ("encoded", images.encoded), ("left_out", images.left_out)];
            values.extend(counts.map(|(name, count)| (format!("images/{name}"), count as f64)));
        }
        if let Some(UnusedEpisodes { stale, given_up, aborted, expired, second_runs }) = m.unused {
            let causes = [
                ("stale", stale),
                ("given_up", given_up),
                ("aborted", aborted),
                ("expired", expired),
                ("second_runs", second_runs),
            ];
            values.extend(causes.map(|(cause, count)| (format!("unused/{cause}"), count as f64)));
        }
        let series = m.series().into_iter();
        values.extend(series.map(|(group, name, mean)| (format!("{group}/{name}"), mean)));
        values.retain(|_, value| value.is_finite());
        Self { step, time: seconds(summary.at), values }
    }

    /// The scores of an evaluation after step `step`.
    pub fn of_evaluation(evaluation: &EvaluationCompleted, time: f64) -> Self {
        let step = evaluation.step;
        let mut values = BTreeMap::new();
        for (set, score) in &evaluation.scores {
            if score.samples > 0 {
                values.insert(format!("heldout/{set}"), score.mean);
                values.insert(format!("heldout_ci95/{set}"), score.ci95);
            }
            if score.greedy_samples > 0 {
                values.insert(format!("heldout_greedy/{set}"), score.greedy_mean);
            }
            values.extend(score.loss.map(|loss| (format!("heldout_loss/{set}"), loss)));
            values.extend(score.teacher_kl.map(|kl| (format!("heldout_teacher_kl/{set}"), kl)));
            values.extend(score.pass_at.iter().map(|(k, share)| (format!("heldout_pass_at_{k}/{set}"), *share)));
            values.extend(score.pass_all.iter().map(|(k, share)| (format!("heldout_pass_all_{k}/{set}"), *share)));
            let series = score.series().into_iter();
            values.extend(series.map(|(group, name, mean)| (format!("heldout_{group}/{set}/{name}"), mean)));
        }
        values.retain(|_, value| value.is_finite());
        Self { step, time, values }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::examples;
    use starling_protocol::assignment::EvalPhase;
    use starling_protocol::step::RolloutStats;
    use starling_protocol::step::{EqualRewardsCause, EvalScore, StepMetrics};

    fn point(metrics: StepMetrics) -> Point {
        Point::of_step(&StepSummary { at: Timestamp(1_700_000_000_500), metrics, ..examples::step(1, 3) }, true)
    }

    #[test]
    fn metrics_have_the_tags_that_people_expect() {
        let point = point(StepMetrics {
            reward: [("sums".into(), 0.25), ("words".into(), f64::NAN)].into(),
            judges: [("style".into(), 1.0)].into(),
            trained_tokens: 9,
            loss: -0.5,
            grad_norm: f64::INFINITY,
            collect_ms: 1500,
            ..StepMetrics::default()
        });
        let tags = ["judge/style", "reward/sums", "time/collect_seconds", "train/loss", "train/mismatch_alarm"];
        assert_eq!(tags.map(|tag| point.values.get(tag).copied()), [1.0, 0.25, 1.5, -0.5, 0.0].map(Some));
        assert!(!point.values.contains_key("reward/words") && !point.values.contains_key("train/grad_norm"));
        assert_eq!((point.step, point.time), (3, 1_700_000_000.5));
    }

    #[test]
    fn every_number_of_a_step_is_exported() {
        let metrics = StepMetrics {
            trained_tokens: 9,
            rollout_stats: Some(RolloutStats::default()),
            equal_rewards_cause: Some(EqualRewardsCause::Greedy),
            engines: Some(starling_protocol::step::StepEngines::default()),
            grammar: Some(Default::default()),
            episode_stats: Some(Default::default()),
            mfu: 0.4,
            teacher_kl: Some(0.5),
            update_kl: Some(0.004),
            rate_factor: Some(2.0),
            advice: Some(starling_protocol::step::Advice::Clipping { share: 0.3 }),
            unshared: Some(starling_protocol::shared_step::Unshared::Minibatches),
            bottleneck: Some(starling_protocol::ledger::Bottleneck::Training),
            images: Some(starling_protocol::step::StepImages { encoded: 3, ..Default::default() }),
            unused: Some(UnusedEpisodes { expired: 2, ..UnusedEpisodes::default() }),
            ..StepMetrics::default()
        };
        let (fields, tags) = (serde_json::to_value(&metrics).unwrap(), point(metrics).values);
        // `reward_drop` is a notice about the rewards, which have their own series.
        let figures = fields.as_object().unwrap().iter().filter(|(name, _)| *name != "reward_drop");
        for (name, _) in figures.filter(|(_, value)| !value.is_object() && !value.is_array() && !value.is_string()) {
            let tag = name.strip_suffix("_ms").map_or(format!("train/{name}"), |phase| format!("time/{phase}_seconds"));
            assert!(tags.contains_key(&tag), "{tag}");
        }
        assert!(tags.contains_key("grammar/masked_tokens") && tags.contains_key("ends/error"), "{tags:?}");
        assert_eq!(tags.get("images/encoded").copied(), Some(3.0));
        for (cause, count) in fields["unused"].as_object().unwrap() {
            assert_eq!(tags.get(&format!("unused/{cause}")).copied(), count.as_f64(), "{cause}");
        }
    }

    #[test]
    fn a_step_that_trained_nothing_has_no_loss_and_no_entropy() {
        let tags = point(StepMetrics { reward: [("sums".into(), 1.0)].into(), ..StepMetrics::default() }).values;
        let has =
            ["reward/sums", "train/trained_tokens", "train/loss", "train/entropy"].map(|tag| tags.contains_key(tag));
        assert_eq!(has, [true, true, false, false]);
    }

    #[test]
    fn a_figure_that_was_not_measured_is_not_reported_as_zero() {
        let metrics = StepMetrics { trained_tokens: 9, ..StepMetrics::default() };
        let step = StepSummary { metrics, ..examples::step(1, 3) };
        let reported = |has_kl_penalty| {
            let tags = Point::of_step(&step, has_kl_penalty).values;
            ["train/reference_kl", "train/mfu"].map(|tag| tags.get(tag).copied())
        };
        assert_eq!([reported(false), reported(true)], [[None, None], [Some(0.0), None]]);
    }

    #[test]
    fn completion_lengths_and_the_agents_metrics_are_exported_for_steps_and_evaluations() {
        let rollout_stats = Some(RolloutStats {
            completions: 8,
            completion_length_mean: 12.5,
            truncated_fraction: 0.25,
            metrics: [("format_ok".into(), 0.75)].into(),
            agent_rewards: [("critic".into(), 0.5)].into(),
            turn_rewards: vec![0.0, 1.0],
        });
        let scores =
            [("sums".into(), EvalScore { rollout_stats: rollout_stats.clone(), ..EvalScore::default() })].into();
        let StepSummary { job, version, .. } = examples::step(1, 3);
        let evaluated =
            Point::of_evaluation(&EvaluationCompleted { job, phase: EvalPhase::End, version, scores, step: 3 }, 0.0);
        let step = point(StepMetrics { rollout_stats, ..StepMetrics::default() });
        for (group, name, mean) in [
            ("completions", "mean_length", 12.5),
            ("completions", "truncated_fraction", 0.25),
            ("metrics", "format_ok", 0.75),
            ("agent_reward", "critic", 0.5),
            ("turn_reward", "2", 1.0),
        ] {
            assert_eq!(step.values.get(&format!("{group}/{name}")), Some(&mean));
            assert_eq!(evaluated.values.get(&format!("heldout_{group}/sums/{name}")), Some(&mean));
        }
    }
}
