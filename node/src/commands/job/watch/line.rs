//! A committed step as a line.

use crate::report::history::{JobHistory, Step};
use crate::report::notes::truncated;
use crate::report::series::{Sample, Scale, bins, parts, show, show_seconds};
use starling_api::step_notices::{alarm, warnings};
use starling_api::terminal::{Colour, Terminal, plain};
use starling_protocol::step::EpisodeStats;
use std::collections::BTreeMap;

/// Blocks of the small curve behind a reward.
const BLOCKS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const SPARK_WIDTH: usize = 8;
/// Between the parts of a line.
const GAP: &str = "  ";

/// The rewards in the lines printed so far.
#[derive(Debug, Default)]
pub(super) struct Lines {
    rewards: BTreeMap<String, Vec<Sample>>,
}

/// A part of a line that is never wrapped: texts with their colours.
struct Part(Vec<(Option<Colour>, String)>);

impl Part {
    fn new(text: String, colour: impl Into<Option<Colour>>) -> Self {
        Self(vec![(colour.into(), text)])
    }

    fn width(&self) -> usize {
        self.0.iter().map(|(_, text)| text.chars().count()).sum()
    }

    fn painted(&self, out: Terminal) -> String {
        self.0.iter().map(|(colour, text)| colour.map_or_else(|| text.clone(), |c| out.paint(c, text))).collect()
    }
}

impl Lines {
    /// The line of the next step: its reward, the reward's course so far, and anything out of the ordinary.
    pub(super) fn add(&mut self, step: &Step, history: &JobHistory, out: Terminal) -> String {
        for (set, value) in &step.reward {
            let episodes = step.metrics.episodes.get(set).copied().unwrap_or(1);
            let so_far = self.rewards.entry(set.clone()).or_default();
            so_far.truncate(so_far.partition_point(|s| s.step < step.step));
            so_far.push(Sample { step: step.step, value: *value, episodes });
        }
        let digits = history.of.to_string().len();
        let figure = if step.is_supervised() { format!("loss {:.4}", step.metrics.loss) } else { "reward".into() };
        let head = format!("step {:>digits$}/{}  {figure}", step.step, history.of);
        let mut parts = Vec::new();
        for (set, so_far) in &self.rewards {
            let now = step.reward.get(set).map_or("  –  ".into(), |r| show(*r));
            let history = format!("{:<SPARK_WIDTH$}", spark(so_far, step.step));
            parts.push(Part(vec![(None, format!("{} {now} ", plain(set))), (Some(Colour::Curve), history)]));
        }
        let judges: Vec<String> = step
            .metrics
            .judges
            .iter()
            .filter(|(_, mean)| mean.is_finite())
            .map(|(name, mean)| format!("{} {}", plain(name), show(*mean)))
            .collect();
        if !judges.is_empty() {
            parts.push(Part::new(format!("judges {}", judges.join(", ")), None));
        }
        parts.extend(step.metrics.teacher_kl.map(|kl| Part::new(format!("KL from the teacher {kl:.3}"), None)));
        let seconds = |ms: u64| show_seconds(ms as f64 / 1000.0);
        let times = format!("collect {}  train {}", seconds(step.metrics.collect_ms), seconds(step.metrics.train_ms));
        parts.push(Part::new(times, Colour::Soft));
        let episodes = step.metrics.episode_stats.as_ref();
        let remarks =
            [truncated(episodes, step.metrics.rollout_stats.as_ref()), episodes.and_then(EpisodeStats::remark)];
        parts.extend(remarks.into_iter().flatten().map(|message| Part::new(message, Colour::Look)));
        parts.extend(
            warnings(&step.metrics, history.group_size).into_iter().map(|message| Part::new(message, Colour::Look)),
        );
        parts.extend(alarm(&step.metrics).map(|message| Part::new(message, Colour::Alarm)));
        laid_out(&head, &parts, out)
    }
}

/// A reward's course up to step `last`, in up to eight blocks.
fn spark(so_far: &[Sample], last: u64) -> String {
    // Most rewards lie between 0 and 1, and a low one should look low from the first step on.
    let scale = Scale::of(so_far.iter().map(|s| s.value).chain([0.0, 1.0]), 5);
    // A whole number of 0 to 7.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a share of the blocks")]
    let block = |value: f64| BLOCKS[((scale.share(value) * 7.0).round() as usize).min(7)];
    bins(so_far, &parts((1, last), SPARK_WIDTH)).iter().map(|bin| bin.map_or(' ', |b| block(b.mean))).collect()
}

/// The parts behind `head`; on a narrow terminal they are wrapped, and indented by the head's width.
fn laid_out(head: &str, parts: &[Part], out: Terminal) -> String {
    let indent = head.chars().count();
    let (mut line, mut used) = (head.to_owned(), indent);
    for part in parts {
        if out.width.is_some_and(|columns| used + GAP.len() + part.width() > columns) && used > indent {
            line += &format!("\n{}", " ".repeat(indent));
            used = indent;
        }
        line += GAP;
        line += &part.painted(out);
        used += GAP.len() + part.width();
    }
    line.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::history::tests::step;
    use serde_json::{Value, json};
    use starling_protocol::step::RolloutStats;

    fn lines(steps: &[Value], out: Terminal) -> Vec<String> {
        let history = JobHistory { of: 20, group_size: Some(8), ..JobHistory::default() };
        let mut lines = Lines::default();
        (1..).zip(steps).map(|(i, metrics)| lines.add(&step(i, metrics), &history, out)).collect()
    }

    #[test]
    fn a_step_is_a_line_with_the_course_so_far() {
        let metrics = |reward: f64| {
            json!({ "reward": { "sums": reward }, "episodes": { "sums": 128 }, "trained_tokens": 9, "timelines": 128,
                    "mismatch_kl": 0.04, "collect_ms": 1234, "train_ms": 340 })
        };
        let got = lines(&[metrics(0.0), metrics(0.5), metrics(1.0)], Terminal::default());
        assert_eq!(got[0], "step  1/20  reward  sums 0.000 ▁         collect 1.2 s  train 0.3 s");
        assert_eq!(got[2], "step  3/20  reward  sums 1.000 ▁▅█       collect 1.2 s  train 0.3 s");
    }

    #[test]
    fn what_is_out_of_the_ordinary_stands_there_in_words() {
        let equal = json!({ "reward": { "sums": 0.2 }, "episodes": { "sums": 128 }, "groups_uninformative": 16, "timelines": 128 });
        let far = json!({ "trained_tokens": 9, "mismatch_kl": 5.47085, "mismatch_alarm": "above_limit" });
        let no_number = json!({ "trained_tokens": 9, "mismatch_kl": null, "mismatch_alarm": "above_limit" });
        let got = lines(&[equal, far, no_number], Terminal::default());
        assert!(got[0].ends_with("  16 of 16 groups had equal rewards: nothing trained"), "{}", got[0]);
        assert!(
            got[1].contains("alarm: the trained model is far from the one that sampled (mismatch KL 5.47, "),
            "{}",
            got[1]
        );
        assert!(got[2].contains("mismatch KL no number"), "{}", got[2]);
    }

    #[test]
    fn a_narrow_terminal_has_every_part_whole() {
        let reward: Value =
            ["calculator", "countdown", "maze", "sums"].iter().map(|set| ((*set).to_owned(), json!(0.5))).collect();
        let narrow = Terminal { width: Some(50), colours: true, rewrites: true };
        let got = lines(&[json!({ "reward": reward, "trained_tokens": 1 })], narrow).remove(0);
        let seen = got.replace("\x1b[36m", "").replace("\x1b[2m", "").replace("\x1b[0m", "");
        assert!(seen.lines().count() > 2 && seen.lines().all(|line| line.chars().count() <= 50), "{seen}");
        assert!(
            ["maze 0.500 ▅", "sums 0.500 ▅", "collect 0.0 s  train 0.0 s"].iter().all(|part| seen.contains(part)),
            "{seen}"
        );
    }

    #[test]
    fn samples_that_did_not_fit_into_memory_are_named() {
        let left_out = json!({ "samples": 2, "longest_tokens": 32000, "fitting_tokens": 9000,
                               "needed_bytes": 3u64 << 30, "available_bytes": 1 << 30 });
        let got = lines(&[json!({ "trained_tokens": 9, "left_out": left_out })], Terminal::default());
        assert!(got[0].contains("2 samples left out for lack of memory: 32000 tokens need 3072 MiB"), "{}", got[0]);
    }

    #[test]
    fn truncated_completions_are_named_with_the_key_that_limits_them() {
        let stats =
            |truncated_fraction| RolloutStats { completions: 128, truncated_fraction, ..RolloutStats::default() };
        let all = json!({ "episodes": { "sums": 128 }, "groups_uninformative": 16, "timelines": 128,
                          "reward": { "sums": 0.0 }, "rollout_stats": stats(1.0), "equal_rewards_cause": "max_tokens" });
        let some = json!({ "trained_tokens": 9, "rollout_stats": stats(0.25), "equal_rewards_cause": "max_tokens" });
        let few = json!({ "trained_tokens": 9, "rollout_stats": stats(0.02) });
        let got = lines(&[all, some, few], Terminal::default());
        let told = "100 % truncated  16 of 16 groups had equal rewards: nothing trained  (most episodes had a truncated \
                    completion: raise `sampling.max_tokens`";
        assert!(got[0].contains(told), "{}", got[0]);
        assert!(got[1].ends_with("  25 % truncated") && !got[2].contains("truncated"), "{got:?}");
    }
}
