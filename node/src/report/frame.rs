//! Parts of every chart: its axes, its marks, and escaped text.

use super::series::{Scale, round_step};
use starling_api::terminal::is_direction;
use std::fmt::Write;

/// Width of a letter in a chart's font, if many letters are wide.
const LETTER: f64 = 7.8;
/// Distance between two labels in a row.
const GAP: f64 = 10.0;

/// A vertical line with a label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The line stands behind this step.
    pub(crate) after: u64,
    pub(crate) text: String,
    /// Whether the mark stands for a loss.
    pub(crate) bad: bool,
}

/// The coordinates of a chart: steps from left to right, numbers upwards.
pub(super) struct Frame {
    pub(super) width: f64,
    pub(super) height: f64,
    pub(super) left: f64,
    pub(super) right: f64,
    pub(super) top: f64,
    pub(super) bottom: f64,
    /// Free room on either side of the steps.
    pub(super) aside: f64,
    /// The first and last step.
    pub(super) steps: (u64, u64),
    pub(super) scale: Scale,
}

impl Frame {
    /// A frame whose right margin has room for `labels`.
    pub(super) fn new(width: f64, height: f64, steps: (u64, u64), scale: Scale, labels: f64) -> Self {
        let ticks = scale.ticks.iter().map(|t| text_width(&scale.show(*t))).fold(0.0, f64::max);
        // The last step's number is centred, so half of it needs room beyond the last step.
        let beyond = (text_width(&steps.1.to_string()) / 2.0).max(labels + 14.0);
        let (left, right) = (ticks + 30.0, width - beyond);
        Self { width, height, left, right, top: 14.0, bottom: height - 40.0, aside: 0.0, steps, scale }
    }

    /// The position of a step; half a step is left free on either side.
    pub(super) fn x(&self, step: f64) -> f64 {
        let (first, last) = self.steps;
        let steps = (last + 1).saturating_sub(first).max(1) as f64;
        self.left + self.aside + (step - first as f64 + 0.5) / steps * (self.right - self.left - 2.0 * self.aside)
    }

    pub(super) fn y(&self, value: f64) -> f64 {
        self.bottom - self.scale.share(value) * (self.bottom - self.top)
    }

    /// The chart's beginning: its title, its grid, and the numbers at its axes.
    pub(super) fn open(&self, message: &str, y_name: &str) -> String {
        let Self { width, height, left, right, top, bottom, .. } = self;
        let mut out = format!(
            "<svg class=\"chart\" xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width:.0} {height:.0}\" role=\"img\" aria-label=\"{}\">\n",
            escape(message)
        );
        for tick in &self.scale.ticks {
            let (y, shown) = (self.y(*tick), self.scale.show(*tick));
            let _ = writeln!(
                out,
                "<path class=\"grid\" d=\"M{left:.1} {y:.1}H{right:.1}\"/><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{shown}</text>",
                left - 7.0,
                y + 4.0
            );
        }
        for step in self.step_ticks() {
            let x = self.x(step as f64);
            let _ = writeln!(out, "<text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{step}</text>", bottom + 17.0);
        }
        let _ = writeln!(
            out,
            "<text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"middle\">step</text>\
             <text transform=\"translate(11 {:.1}) rotate(-90)\" text-anchor=\"middle\">{}</text>",
            f64::midpoint(*left, *right),
            height - 6.0,
            f64::midpoint(*top, *bottom),
            escape(y_name)
        );
        out
    }

    /// Round steps, and the first and the last, if there is room.
    fn step_ticks(&self) -> Vec<u64> {
        let (first, last) = self.steps;
        let room = (text_width(&last.to_string()) + 2.0 * GAP).max(48.0);
        let count = ((self.right - self.left) / room).max(1.0);
        let every = round_step(((last + 1).saturating_sub(first) as f64 / count).max(1.0));
        let near = |a: u64, b: u64| (self.x(a as f64) - self.x(b as f64)).abs() < room * 0.7;
        let mut ticks = vec![first];
        let mut at = every;
        while at < last as f64 {
            // The value is a whole number of at most seven digits.
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a step's number")]
            let step = at as u64;
            if step > first && !near(step, first) && !near(step, last) {
                ticks.push(step);
            }
            at += every;
        }
        if last > first {
            ticks.push(last);
        }
        ticks
    }

    /// Vertical lines, from left to right, with labels where they do not overlap.
    pub(super) fn marks(&self, marks: &[Mark]) -> String {
        let (mut out, mut free) = (String::new(), self.left);
        for mark in marks {
            let x = self.x(mark.after as f64 + 0.5);
            let class = if mark.bad { " bad" } else { "" };
            let _ = write!(out, "<path class=\"mark{class}\" d=\"M{x:.1} {:.1}V{:.1}\"/>", self.top, self.bottom);
            let width = text_width(&mark.text);
            // The label is on the other side of the line if the chart ends there.
            let (anchor, from) =
                if x + 5.0 + width > self.right { ("end", x - 5.0 - width) } else { ("start", x + 5.0) };
            if from >= free {
                let at = if anchor == "end" { x - 5.0 } else { x + 5.0 };
                let _ = write!(
                    out,
                    "<text class=\"{}\" x=\"{at:.1}\" y=\"{:.1}\" text-anchor=\"{anchor}\">{}</text>",
                    class.trim(),
                    self.bottom - 7.0,
                    escape(&mark.text)
                );
                free = from + width + GAP;
            }
            out.push('\n');
        }
        out
    }
}

/// Estimated width of a text.
pub(super) fn text_width(text: &str) -> f64 {
    text.chars().count() as f64 * LETTER
}

/// Escapes a text for the page, so that a name that people chose stays text.
pub(crate) fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            '\n' | '\t' => out.push(c),
            // XML has no control characters, and those that turn the direction of writing would turn the text around
            // them.
            c if c.is_control() || is_direction(c) => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}

/// `text`, with an ellipsis where it has more than `most` letters.
pub(crate) fn short(text: &str, most: usize) -> String {
    if text.chars().count() <= most {
        return text.to_owned();
    }
    text.chars().take(most.saturating_sub(1)).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_named_stays_text() {
        assert_eq!(escape("<script>'\"&"), "&lt;script&gt;&#39;&quot;&amp;");
        assert_eq!(escape("a\u{1b}[2J\u{202e}b\u{0}"), "a\u{fffd}[2J\u{fffd}b\u{fffd}");
        assert_eq!((short("größer", 4), short("größer", 6)), ("grö…".to_owned(), "größer".to_owned()));
    }

    #[test]
    fn steps_at_the_axis_have_room() {
        for (steps, width) in [((1, 1), 500.0), ((0, 8), 500.0), ((1, 10_000), 1000.0), ((1, 317), 400.0)] {
            let frame = Frame::new(width, 200.0, steps, Scale::of([1.0], 5), 0.0);
            let ticks = frame.step_ticks();
            assert_eq!((ticks.first(), ticks.last()), (Some(&steps.0), Some(&steps.1)), "{ticks:?}");
            let apart = ticks.windows(2).map(|t| frame.x(t[1] as f64) - frame.x(t[0] as f64)).fold(f64::MAX, f64::min);
            assert!(apart > 30.0, "{steps:?} {ticks:?}: {apart}");
        }
    }
}
