//! The whole job as a curve of text.

use crate::report::history::JobHistory;
use crate::report::series::{Scale, bins, parts, show};
use starling_api::terminal::{Colour, Terminal, plain};

/// Width of the curve in a file, and its largest width on a terminal.
const WIDTH_MAX: usize = 100;
/// Lines of a curve.
const HEIGHT: usize = 5;
/// Lines of each curve if there are several task sets.
const HEIGHT_OF_MANY: usize = 3;
/// Largest width of a step, for jobs with few steps.
const STEP_WIDTH_MAX: usize = 4;
/// Blocks that fill a line by eighths, from below.
const EIGHTHS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A curve for each task set, one below the other, so that they can be told apart without colours. Empty below three
/// steps.
pub(super) fn plot(history: &JobHistory, out: Terminal) -> String {
    let sets = history.sets();
    if history.last() < 3 {
        return String::new();
    }
    let values = history.steps.iter().flat_map(|s| s.reward.values().copied());
    let scale = Scale::of(values.chain([0.0, 1.0]), 2);
    let ends = [scale.high, scale.low].map(|end| scale.show(end));
    let margin = ends.iter().map(|end| end.chars().count()).max().unwrap_or_default();
    let room = out.width.unwrap_or(WIDTH_MAX).min(WIDTH_MAX).saturating_sub(margin + 3).max(8);
    let height = if sets.len() > 1 { HEIGHT_OF_MANY } else { HEIGHT };
    let mut lines = Vec::new();
    for set in sets {
        let rewards = history.rewards(set);
        let bins = bins(&rewards, &parts((1, history.last()), room));
        let wide = (room / bins.len().max(1)).clamp(1, STEP_WIDTH_MAX);
        let (Some(first), Some(last)) = (bins.iter().flatten().next(), bins.iter().flatten().last()) else { continue };
        lines.push(format!("{}  {} → {}", plain(set), show(first.mean), show(last.mean)));
        for row in (0..height).rev() {
            let blocks = bins.iter().flat_map(|bin| {
                let block = bin.map_or(' ', |b| eighth(scale.share(b.mean), row, height));
                std::iter::repeat_n(block, wide)
            });
            let blocks: String = blocks.collect();
            let end = if row + 1 == height {
                &ends[0]
            } else if row == 0 {
                &ends[1]
            } else {
                ""
            };
            lines.push(format!("{end:>margin$} │{}", out.paint(Colour::Curve, blocks.trim_end())));
        }
        let (from, to) = ("1".to_owned(), format!("step {}", history.last()));
        let between = (bins.len() * wide).saturating_sub(from.len() + to.len()).max(1);
        lines.push(format!("{:margin$}  {from}{}{to}", "", " ".repeat(between)));
    }
    lines.join("\n")
}

/// The character in line `row` from below of a column of `height` lines that is filled to `share`. An empty column
/// keeps a trace, so that a step at the bottom does not look like a missing one.
fn eighth(share: f64, row: usize, height: usize) -> char {
    // The value is a whole number of at most eight a line.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a share of the eighths")]
    let filled = ((share * (8 * height) as f64).round() as usize).max(1);
    EIGHTHS[filled.saturating_sub(8 * row).min(8)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::history::tests::step;
    use serde_json::json;

    fn history(rewards: &[f64]) -> JobHistory {
        let step = |(i, reward): (u64, &f64)| step(i, &json!({ "reward": { "sums": reward } }));
        JobHistory { steps: (1..).zip(rewards).map(step).collect(), ..JobHistory::default() }
    }

    #[test]
    fn a_course_is_a_curve_of_text() {
        let got = plot(&history(&[0.0, 0.5, 1.0]), Terminal::default());
        let expected = "sums  0.000 → 1.000\n\
                        1.0 │        ████\n    │        ████\n    │    ▄▄▄▄████\n    │    ████████\n\
                        0.0 │▁▁▁▁████████\n     1     step 3";
        assert_eq!(got, expected, "\n{got}");
        assert_eq!(plot(&history(&[0.0, 0.5]), Terminal::default()), "");
    }

    #[test]
    fn ten_thousand_steps_fit_a_narrow_terminal() {
        let rewards: Vec<f64> = (0..10_000).map(|i| f64::from(i) / 100.0 - 20.0).collect();
        let narrow = Terminal { width: Some(40), ..Terminal::default() };
        let got = plot(&history(&rewards), narrow);
        assert!(got.lines().all(|line| line.chars().count() <= 40) && got.contains("step 10000"), "\n{got}");
    }
}
