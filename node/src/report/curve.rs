//! The reward of each step, or another of its means, as a picture.

use super::frame::{Frame, Mark, escape, short, text_width};
use super::history::{JobHistory, Means};
use super::series::{Sample, Scale, bins, ranges, show, smoothed};
use std::fmt::Write;

/// Largest number of steps with a point each and a line through all of them; a line through more steps is smoothed.
const FEW_STEPS: usize = 30;
/// Largest number of points; with more steps, a span shows the rewards of neighbours.
const POINTS_MAX: usize = 400;
/// Most corners of a line.
const CORNERS_MAX: usize = 300;
/// Most places that show their numbers under the pointer.
const HOVERS_MAX: usize = 100;
/// Distance between the evaluations of several sets after one step.
const ASIDE: f64 = 8.0;
/// Distance from one label to the next.
const LABEL_HEIGHT: f64 = 15.0;
/// Number of colours in `chart.css`.
pub(super) const COLOURS: usize = 8;

/// An evaluation of a set: at which step, the mean, and half its interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct HeldOut {
    pub(super) step: u64,
    pub(super) mean: f64,
    pub(super) ci95: f64,
}

/// The evaluations of a set; sampled episodes go first, greedy ones count where there are no others.
pub(super) fn held_out(history: &JobHistory, set: &str) -> Vec<HeldOut> {
    let of = |e: &starling_protocol::control::EvaluationCompleted| {
        let step = e.step;
        let score = e.scores.get(set)?;
        match (score.samples, score.greedy_samples) {
            (0, 0) => None,
            (0, _) => Some(HeldOut { step, mean: score.greedy_mean, ci95: score.greedy_ci95.unwrap_or_default() }),
            _ => Some(HeldOut { step, mean: score.mean, ci95: score.ci95 }),
        }
    };
    history.evaluations.iter().filter_map(of).collect()
}

/// A task set's line in the chart.
struct Line<'a> {
    set: &'a str,
    /// Its colour, `c0` to `c7`.
    class: String,
    raw: Vec<Sample>,
    curve: Vec<Sample>,
    held_out: Vec<HeldOut>,
}

impl<'a> Line<'a> {
    fn new(set: &'a str, colour: usize, raw: Vec<Sample>, held_out: Vec<HeldOut>) -> Self {
        // Some 25 windows side by side: wide enough for a trend, narrow enough for a collapse.
        let reach = if raw.len() > FEW_STEPS { (raw.len() / 50).max(2) } else { 0 };
        let curve = smoothed(&raw, reach);
        Self { set, class: format!("c{}", colour % COLOURS), raw, curve, held_out }
    }

    /// The label at the line's right end.
    fn label(&self, letters: usize) -> Option<String> {
        self.curve.last().map(|last| format!("{} {}", short(self.set, letters), show(last.value)))
    }

    fn draw(&self, frame: &Frame, out: &mut String) {
        let _ = write!(out, "<g class=\"{}\">", self.class);
        if self.raw.len() <= POINTS_MAX {
            let few = if self.raw.len() <= FEW_STEPS { " few" } else { "" };
            // A line of length zero is drawn as a dot.
            let dots: String =
                self.raw.iter().map(|s| format!("M{:.1} {:.1}h0", frame.x(s.step as f64), frame.y(s.value))).collect();
            let _ = write!(out, "<path class=\"raw{few}\" d=\"{dots}\"/>");
        } else {
            let spans: String = bins(&self.raw, &ranges(frame.steps, POINTS_MAX))
                .into_iter()
                .flatten()
                .map(|b| {
                    let x = frame.x(f64::midpoint(b.first as f64, b.last as f64));
                    format!("M{x:.1} {:.1}V{:.1}", frame.y(b.low), frame.y(b.high))
                })
                .collect();
            let _ = write!(out, "<path class=\"span\" d=\"{spans}\"/>");
        }
        let corners = ranges((0, self.curve.len().saturating_sub(1) as u64), CORNERS_MAX);
        let at = |(_, last): &(u64, u64)| self.curve.get(usize::try_from(*last).ok()?);
        let points: Vec<String> = self
            .curve
            .first()
            .into_iter()
            .chain(corners.iter().filter_map(at))
            .map(|s| format!("{:.1},{:.1}", frame.x(s.step as f64), frame.y(s.value)))
            .collect();
        let _ = writeln!(out, "<polyline class=\"curve\" points=\"{}\"/></g>", points.join(" "));
    }

    /// Draws the set's evaluations, `aside` of the step, so that those of several sets do not cover one another.
    fn draw_held_out(&self, frame: &Frame, aside: f64, out: &mut String) {
        for h in &self.held_out {
            let (x, y) = (frame.x(h.step as f64) + aside, frame.y(h.mean));
            let _ = writeln!(
                out,
                "<g class=\"{}\"><path class=\"heldout\" d=\"M{x:.1} {:.1}V{:.1}M{x:.1} {:.1}l5 5l-5 5l-5 -5z\"/></g>",
                self.class,
                frame.y(h.mean - h.ci95),
                frame.y(h.mean + h.ci95),
                y - 5.0
            );
        }
    }
}

/// The mean training reward of `sets` over the steps, with their held-out scores. Empty if no step is committed.
pub(super) fn reward_curve<'a>(
    history: &JobHistory,
    sets: &[(usize, &'a str)],
    marks: &[Mark],
    size: (f64, f64),
) -> String {
    let line = |(colour, set): &(usize, &'a str)| Line::new(set, *colour, history.rewards(set), held_out(history, set));
    let lines: Vec<Line<'_>> = sets.iter().map(line).collect();
    let values = lines.iter().flat_map(|l| {
        let held_out = l.held_out.iter().flat_map(|h| [h.mean - h.ci95, h.mean + h.ci95]);
        l.raw.iter().map(|s| s.value).chain(held_out)
    });
    let mut scale = Scale::of_rewards(values, 5);
    // The interval of a score may reach beyond the possible rewards.
    if lines.iter().all(|l| l.raw.iter().all(|s| (0.0..=1.0).contains(&s.value))) && scale.high > 1.0 {
        scale = Scale::of([0.0, 1.0], 5);
    }
    chart(history, &lines, (scale, "Mean training reward", "mean reward"), marks, size)
}

/// One of the means over each step's rollouts, with those of evaluations.
pub(super) fn mean_curve(history: &JobHistory, name: &str, means: Means, size: (f64, f64)) -> String {
    let Means { steps, held_out } = means;
    let scale = Scale::of(steps.iter().chain(&held_out).map(|s| s.value), 4);
    let held_out = held_out.iter().map(|s| HeldOut { step: s.step, mean: s.value, ci95: 0.0 }).collect();
    chart(history, &[Line::new("mean", 0, steps, held_out)], (scale, name, "mean"), &[], size)
}

fn chart(
    history: &JobHistory,
    lines: &[Line<'_>],
    (scale, subject, unit): (Scale, &str, &str),
    marks: &[Mark],
    (width, height): (f64, f64),
) -> String {
    let evaluated = lines.iter().any(|l| !l.held_out.is_empty());
    let letters = if width > 800.0 { 24 } else { 13 };
    let labels: Vec<Option<String>> = lines.iter().map(|l| l.label(letters)).collect();
    let room = labels.iter().flatten().map(|l| text_width(l)).fold(0.0, f64::max);
    let first = u64::from(!evaluated);
    let mut frame = Frame::new(width, height, (first, history.last().max(first)), scale, room);
    if evaluated {
        frame.aside = ASIDE * (lines.len() as f64 / 2.0 + 1.0);
    }

    let mut out = frame.open(&in_words(subject, lines), unit);
    out += &frame.marks(marks);
    for line in lines {
        line.draw(&frame, &mut out);
    }
    for (i, line) in lines.iter().enumerate() {
        let aside = (i as f64 - (lines.len() as f64 - 1.0) / 2.0) * ASIDE;
        line.draw_held_out(&frame, aside, &mut out);
    }
    hovers(&frame, lines, &mut out);
    let ends =
        lines.iter().zip(labels).filter_map(|(line, label)| Some((frame.y(line.curve.last()?.value), line, label?)));
    let mut ends: Vec<(f64, &Line<'_>, String)> = ends.collect();
    ends.sort_by(|a, b| a.0.total_cmp(&b.0));
    let heights = spread(ends.iter().map(|(y, ..)| y + 4.0), LABEL_HEIGHT, frame.bottom + 4.0);
    for ((_, line, label), y) in ends.iter().zip(heights) {
        let _ = writeln!(
            out,
            "<g class=\"{}\"><text class=\"name\" x=\"{:.1}\" y=\"{y:.1}\">{}</text></g>",
            line.class,
            frame.right + 8.0,
            escape(label)
        );
    }
    out + "</svg>"
}

/// Ascending positions, moved as little as possible to be `apart`, and none beyond `end` while there is room.
fn spread(wanted: impl Iterator<Item = f64>, apart: f64, end: f64) -> Vec<f64> {
    let mut places: Vec<f64> = Vec::new();
    for place in wanted {
        places.push(places.last().map_or(place, |before| place.max(before + apart)));
    }
    let mut limit = end;
    for place in places.iter_mut().rev() {
        *place = place.min(limit);
        limit = *place - apart;
    }
    places
}

/// The chart in words, for readers who do not see it.
fn in_words(subject: &str, lines: &[Line<'_>]) -> String {
    let of = |line: &Line<'_>| {
        let (first, last) = (line.curve.first()?, line.curve.last()?);
        let span = if line.curve.len() > FEW_STEPS { "smoothed, " } else { "" };
        Some(format!(
            "{}: {span}from {} at step {} to {} at step {}",
            line.set,
            show(first.value),
            first.step,
            show(last.value),
            last.step
        ))
    };
    format!("{subject}. {}", lines.iter().filter_map(of).collect::<Vec<_>>().join("; "))
}

/// The numbers of each step, or of a few together, shown under the pointer.
fn hovers(frame: &Frame, lines: &[Line<'_>], out: &mut String) {
    let whole = (1, frame.steps.1);
    let of_sets: Vec<_> = lines.iter().map(|line| (line.set, bins(&line.raw, &ranges(whole, HOVERS_MAX)))).collect();
    for (i, (from, to)) in ranges(whole, HOVERS_MAX).into_iter().enumerate() {
        let message: Vec<String> = of_sets
            .iter()
            .filter_map(|(set, bins)| bins.get(i).copied().flatten().map(|b| format!("{set} {}", show(b.mean))))
            .collect();
        let (left, right) = (frame.x(from as f64 - 0.5), frame.x(to as f64 + 0.5));
        let _ = writeln!(
            out,
            "<rect class=\"hover\" x=\"{left:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{:.1}\"><title>{}: {}</title></rect>",
            frame.top,
            right - left,
            frame.bottom - frame.top,
            steps_in_words(from, to),
            escape(&message.join(", "))
        );
    }
}

/// `step 3` or `steps 3 to 7`.
pub(super) fn steps_in_words(from: u64, to: u64) -> String {
    if from == to { format!("step {from}") } else { format!("steps {from} to {to}") }
}

#[cfg(test)]
mod tests {
    use super::super::history::tests::history;
    use super::*;

    #[test]
    fn labels_keep_apart_and_within_the_chart() {
        assert_eq!(spread([10.0, 12.0, 100.0].into_iter(), 15.0, 200.0), [10.0, 25.0, 100.0]);
        assert_eq!(spread([100.0, 101.0].into_iter(), 15.0, 104.0), [89.0, 104.0]);
    }

    #[test]
    fn ten_thousand_steps_are_a_small_picture_and_names_stay_text() {
        let history = history(10_000, &[("a<b>", |way| way), ("late", |way| if way < 0.5 { f64::NAN } else { -way })]);
        let sets: Vec<(usize, &str)> = history.sets().into_iter().enumerate().collect();
        let svg = reward_curve(&history, &sets, &[], (1000.0, 320.0));
        assert!(svg.len() < 60_000, "{} bytes", svg.len());
        assert!(svg.contains(">a&lt;b&gt; 0.990<") && !svg.contains("<b>"), "{}", &svg[svg.len() - 500..]);
        assert!(svg.contains(">-1.0<"), "the axis holds rewards below 0");
    }
}
