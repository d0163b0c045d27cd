//! The parts of each step as bars: its time, its groups.

use super::curve::steps_in_words;
use super::frame::{Frame, escape};
use super::history::{JobHistory, Step};
use super::page::sized;
use super::series::{Scale, ranges};
use std::fmt::Write;

/// Bars of a chart; where there are more steps, each is the mean of several.
const BARS_MAX: usize = 100;
/// A bar that is this many times as high as nine in ten of the others is cut off, and its height is written on it.
const OUTLIER: f64 = 3.0;

/// A part of every bar.
pub(super) struct Part<'a> {
    /// Its colour in `chart.css`.
    pub(super) class: &'static str,
    /// The part's name in the legend.
    pub(super) name: &'static str,
    /// The part's size in a step; the second argument is the step before.
    pub(super) of: &'a (dyn Fn(&Step, Option<&Step>) -> f64 + Sync),
}

/// A chart of such bars.
pub(super) struct Bars<'a> {
    /// The parts of a bar, from the axis upwards.
    pub(super) parts: &'a [Part<'a>],
    /// The unit at the axis.
    pub(super) unit: &'static str,
    /// A size as text.
    pub(super) show: fn(f64) -> String,
}

impl Bars<'_> {
    /// The chart in each screen size, below its legend.
    pub(super) fn with_legend(&self, history: &JobHistory) -> String {
        let means = self.mean(history, (1, history.last()));
        let seen = self.parts.iter().zip(means).filter(|(_, mean)| *mean > 0.0);
        let names = seen
            .map(|(part, _)| format!("<li class=\"{}\"><i></i><span>{}</span></li>", part.class, escape(part.name)));
        format!("<ul class=\"legend\">{}</ul>", names.collect::<String>())
            + &sized(|width| self.draw(history, (width, 220.0)))
    }

    /// Draws the chart; empty if no step is committed.
    fn draw(&self, history: &JobHistory, (width, height): (f64, f64)) -> String {
        let whole = (1, history.last());
        let bars: Vec<((u64, u64), Vec<f64>)> =
            ranges(whole, BARS_MAX).into_iter().map(|range| (range, self.mean(history, range))).collect();
        let totals = || bars.iter().map(|(_, parts)| parts.iter().sum::<f64>());
        let mut sorted: Vec<f64> = totals().collect();
        sorted.sort_by(f64::total_cmp);
        let usual = sorted.get(sorted.len() * 9 / 10).copied().unwrap_or_default();
        let highest = sorted.last().copied().unwrap_or_default();
        let cut = if usual > 0.0 && highest > OUTLIER * usual { 1.4 * usual } else { highest };
        let scale = Scale::of(totals().map(|t| t.min(cut)).chain([0.0]), 4);
        let frame = Frame::new(width, height, (1, history.last().max(1)), scale, 0.0);
        let mut out = frame.open(&self.in_words(history), self.unit);
        let mut free = frame.left;
        for ((from, to), parts) in &bars {
            let (left, right) = (frame.x(*from as f64 - 0.5), frame.x(*to as f64 + 0.5));
            let gap = ((right - left) * 0.15).min(6.0);
            let (x, wide) = (left + gap / 2.0, (right - left - gap).min(60.0));
            // One bar alone does not fill the chart.
            let x = x + (right - left - gap - wide) / 2.0;
            let mut below = 0.0;
            let _ = write!(out, "<g>");
            for (part, size) in self.parts.iter().zip(parts) {
                let (low, high) = (frame.y(below), frame.y(below + size));
                below += size;
                if low - high >= 0.05 {
                    let _ = write!(
                        out,
                        "<g class=\"{}\"><path class=\"part\" d=\"M{x:.1} {low:.1}V{high:.1}h{wide:.1}V{low:.1}z\"/></g>",
                        part.class
                    );
                }
            }
            let (shown, centre) = ((self.show)(below), x + wide / 2.0);
            let message: Vec<String> = self
                .parts
                .iter()
                .zip(parts)
                .filter(|(_, size)| **size > 0.0)
                .map(|(part, size)| format!("{} {}", part.name, (self.show)(*size)))
                .collect();
            let _ = writeln!(
                out,
                "<rect class=\"hover\" x=\"{left:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{:.1}\"><title>{}: {}</title></rect></g>",
                frame.top,
                right - left,
                frame.bottom - frame.top,
                steps_in_words(*from, *to),
                escape(&message.join(", "))
            );
            if below > frame.scale.high && centre - 22.0 >= free {
                let _ = writeln!(
                    out,
                    "<text x=\"{centre:.1}\" y=\"{:.1}\" text-anchor=\"middle\">↑ {shown}</text>",
                    frame.top - 3.0
                );
                free = centre + 34.0;
            }
        }
        out + "</svg>"
    }

    /// The mean of each part over some steps.
    pub(super) fn mean(&self, history: &JobHistory, (from, to): (u64, u64)) -> Vec<f64> {
        let index = |step: u64| usize::try_from(step).unwrap_or(usize::MAX).min(history.steps.len());
        let (start, end) = (index(from.saturating_sub(1)), index(to));
        let sum = |part: &Part<'_>| -> f64 {
            let before = |i: usize| i.checked_sub(1).and_then(|i| history.steps.get(i));
            (start..end).map(|i| (part.of)(&history.steps[i], before(i))).sum()
        };
        self.parts.iter().map(|part| sum(part) / (end - start).max(1) as f64).collect()
    }

    /// The chart in words, for readers who do not see it.
    fn in_words(&self, history: &JobHistory) -> String {
        let means = self.mean(history, (1, history.last()));
        let parts = self.parts.iter().zip(means).map(|(part, mean)| format!("{} {}", part.name, (self.show)(mean)));
        format!("Mean of all steps: {}", parts.collect::<Vec<_>>().join(", "))
    }
}
