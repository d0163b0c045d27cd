//! The page: one HTML file without scripts, in the reader's colour scheme.

use super::bars::{Bars, Part};
use super::curve::{mean_curve, reward_curve};
use super::frame::{Mark, escape};
use super::history::{JobHistory, LOSS, Step};
use super::notes::{Note, Tone, of_steps};
use super::series::show_seconds;
use super::tables;
use starling_protocol::status::PrintedFormula;
use starling_protocol::step::{NAMES_MAX, most_frequent};
use std::collections::BTreeMap;
use std::fmt::Write;

const CHART_STYLE: &str = include_str!("chart.css");
const PAGE_STYLE: &str = include_str!("page.css");
/// Widths of charts on wide and on narrow screens: text is as large on both.
const SIZES: [(&str, f64); 2] = [("wide", 1030.0), ("narrow", 560.0)];
/// Size of a chart with others beside it.
const SIZE_OF_MANY: (f64, f64) = (350.0, 190.0);
/// Largest number of task sets in one chart; more have a small chart each.
const SETS_TOGETHER_MAX: usize = 6;

/// Parts of a step's time.
const TIME: [Part<'static>; 4] = [
    Part { class: "wait", name: "waiting for episodes", of: &|s, _| s.metrics.collect_ms as f64 / 1000.0 },
    Part { class: "train", name: "training", of: &|s, _| s.metrics.train_ms as f64 / 1000.0 },
    Part { class: "place", name: "replicating the weights", of: &|s, _| s.metrics.replicate_ms as f64 / 1000.0 },
    Part { class: "other", name: "other: evaluations, a change of leader", of: &between },
];

/// Time between two steps that was not work on the later one.
fn between(step: &Step, before: Option<&Step>) -> f64 {
    let known = &step.metrics;
    let work = (known.collect_ms + known.train_ms + known.replicate_ms) as f64 / 1000.0;
    // The commit's own round trip is too short to show.
    before.map(|before| step.at_s - before.at_s - work).filter(|rest| *rest > 0.5).unwrap_or_default()
}

/// Contents of a job's page.
pub(crate) struct Page<'a> {
    pub(crate) title: String,
    /// The text below the heading.
    pub(crate) about: String,
    /// The caller's notes, before the curves.
    pub(crate) notes: Vec<Note>,
    /// The job's course.
    pub(crate) history: &'a JobHistory,
    /// Vertical lines in the curve, from left to right.
    pub(crate) marks: Vec<Mark>,
    /// Names of deployed agents, by id.
    pub(crate) agents: BTreeMap<String, String>,
    pub(crate) formulas: &'a [PrintedFormula],
    /// Further facts of the caller, as names and values.
    pub(crate) facts: Vec<(&'static str, String)>,
}

/// Marks at the steps where the term changed.
pub(crate) fn term_marks(history: &JobHistory) -> Vec<Mark> {
    let later = history.terms().into_iter().skip(1);
    later.map(|(term, first, _)| Mark { after: first - 1, text: format!("term {term}"), bad: false }).collect()
}

impl Page<'_> {
    /// The reward's chart alone, as a file.
    pub(super) fn picture(&self) -> String {
        let sets: Vec<(usize, &str)> = self.history.sets().into_iter().enumerate().collect();
        let svg = reward_curve(self.history, &sets, &self.marks, (SIZES[0].1, 380.0));
        let style = format!("<style>\n{CHART_STYLE}svg {{ background: var(--panel); }}\n</style>");
        // An SVG picture has one element around everything, so the style goes behind that element's start.
        svg.replacen('\n', &format!("{style}\n"), 1)
    }

    pub(super) fn render(&self) -> String {
        let mut out = format!(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<title>{title}</title>\n\
             <style>\n{CHART_STYLE}{PAGE_STYLE}</style>\n</head>\n<body>\n<main>\n<header>\n<h1>{title}</h1>\n<p>{}</p>\n{}</header>\n",
            escape(&self.about),
            tiles(&tables::totals(self.history)),
            title = escape(&self.title),
        );
        for note in self.notes.iter().chain(&of_steps(self.history)) {
            let class = match note.tone {
                Tone::Holds => "holds",
                Tone::Look => "note",
                Tone::Broken => "broken",
            };
            let _ = writeln!(
                out,
                "<section class=\"{class}\"><p><b>{}</b> {}</p></section>",
                escape(&note.head),
                escape(&note.text)
            );
        }
        let is_supervised = self.history.is_supervised();
        if let Some(table) = tables::held_out(self.history).filter(|_| !is_supervised) {
            section(
                &mut out,
                "Reward on held-out tasks",
                &table,
                "Mean with its 95 % interval. These tasks are never trained on.",
            );
        }
        if self.history.steps.is_empty() {
            section(&mut out, "Training reward", "<p>No step is committed yet.</p>", "");
        } else if is_supervised {
            self.loss(&mut out);
            self.time(&mut out);
        } else {
            self.curves(&mut out);
            self.means(&mut out);
            self.time(&mut out);
            self.groups(&mut out);
        }
        self.formulas(&mut out);
        if let Some((table, caption)) = tables::servers(self.history) {
            section(&mut out, "Each server's share of the tokens", &table, &caption);
        }
        if let Some(table) = tables::agents(self.history, &self.agents) {
            section(&mut out, "Deployed agents", &table, "");
        }
        if let Some(table) = tables::terms(self.history) {
            section(
                &mut out,
                "Leaders",
                &table,
                "Each term has one leader. A new leader continues where the previous one stopped.",
            );
        }
        if !self.facts.is_empty() {
            let rows: Vec<Vec<String>> =
                self.facts.iter().map(|(name, fact)| vec![escape(name), escape(fact)]).collect();
            section(&mut out, "Facts", &tables::table(&[], &rows), "");
        }
        if !self.history.steps.is_empty() {
            let _ = writeln!(
                out,
                "<section><details><summary>All steps as a table</summary>{}</details></section>",
                tables::steps(self.history)
            );
        }
        out + "<p class=\"soft\" style=\"margin-top:14px\">The data: <a href=\"summary.json\">summary.json</a>, <a \
            href=\"steps.json\">steps.json</a>, <a href=\"curve.svg\">curve.svg</a>.</p>\n</main>\n</body>\n</html>\n"
    }

    fn curves(&self, out: &mut String) {
        let sets: Vec<(usize, &str)> = self.history.sets().into_iter().enumerate().collect();
        let body = if sets.len() <= SETS_TOGETHER_MAX {
            sized(|width| reward_curve(self.history, &sets, &self.marks, (width, 320.0)))
        } else {
            let charts =
                sets.iter().map(|set| format!("<div>{}</div>", reward_curve(self.history, &[*set], &[], SIZE_OF_MANY)));
            format!("<div class=\"many\">{}</div>", charts.collect::<String>())
        };
        let mut message = if self.history.last() > 30 {
            "Pale: each step. Line: the mean of its neighbourhood.".to_owned()
        } else {
            String::new()
        };
        if !self.history.evaluations.is_empty() {
            message += " Diamonds: held-out tasks, with their 95 % interval.";
        }
        section(out, "Training reward", &body, message.trim());
    }

    fn formulas(&self, out: &mut String) {
        let block = |formula: &PrintedFormula| {
            format!("<h3>{}</h3><pre>{}</pre>", escape(&formula.name), escape(&formula.lines.join("\n")))
        };
        if !self.formulas.is_empty() {
            section(out, "The job's own formulas", &self.formulas.iter().map(block).collect::<String>(), "");
        }
    }

    fn loss(&self, out: &mut String) {
        let means = self.history.means().remove(LOSS).unwrap_or_default();
        let curve = sized(|width| mean_curve(self.history, LOSS, means.clone(), (width, 320.0)));
        section(out, "Loss on transcripts", &curve, "Cross-entropy in nats per token. Diamonds: held-out transcripts.");
    }

    fn means(&self, out: &mut String) {
        let all = self.history.means();
        let count = all.len();
        let shown = most_frequent(all, NAMES_MAX, |means| means.steps.len() as u64);
        let mut caption =
            "Means over the episodes of each step, or over their trained tokens. Diamonds: held-out tasks.".to_owned();
        if count > shown.len() {
            caption +=
                &format!(" {} of {count} curves are shown; `starling job export` writes all of them.", shown.len());
        }
        let chart = |(tag, means): (String, _)| {
            format!("<div><h3>{}</h3>{}</div>", escape(&tag), mean_curve(self.history, &tag, means, SIZE_OF_MANY))
        };
        let charts: String = shown.into_iter().map(chart).collect();
        if !charts.is_empty() {
            section(out, "Completions and metrics", &format!("<div class=\"many\">{charts}</div>"), &caption);
        }
    }

    fn time(&self, out: &mut String) {
        let bars = Bars { parts: &TIME, unit: "seconds", show: show_seconds };
        let means = bars.mean(self.history, (1, self.history.last()));
        let all: f64 = means.iter().sum();
        let shares = TIME.iter().zip(&means).filter(|(_, mean)| **mean >= 0.005 * all);
        let shares: Vec<String> = shares
            .map(|(part, mean)| format!("{} {:.0} %", part.name, 100.0 * mean / all.max(f64::MIN_POSITIVE)))
            .collect();
        let mut message = format!("A step takes {} on average: {}.", show_seconds(all), shares.join(", "));
        if means[0] > 0.6 * all {
            message += " More clients, or more slots on them, make it faster.";
        }
        section(out, "Time of each step", &bars.with_legend(self.history), &message);
    }

    fn groups(&self, out: &mut String) {
        let size = self.history.group_size;
        let equal = |s: &Step| s.metrics.groups_uninformative as f64;
        let parts = [
            Part {
                class: "train",
                name: "rewards differ: trained on",
                of: &|s, _| s.groups(size).map_or(0.0, |all| (all as f64 - equal(s)).max(0.0)),
            },
            Part { class: "wait", name: "all rewards equal: nothing to learn", of: &|s, _| equal(s) },
        ];
        let bars = Bars { parts: &parts, unit: "groups", show: |groups| format!("{groups:.1}") };
        let steps = &self.history.steps;
        let stalest = steps.iter().map(|s| s.metrics.staleness_max).max().unwrap_or_default();
        let mean = steps.iter().map(|s| s.metrics.staleness_mean).filter(|mean| mean.is_finite()).sum::<f64>()
            / steps.len().max(1) as f64;
        let message = format!(
            "A group is the episodes of one task. What trained was sampled {mean:.2} versions before the newest on average, {stalest} at most."
        );
        section(out, "Groups that were trained on", &bars.with_legend(self.history), &message);
    }
}

/// A section of the page, with `said` as its caption.
fn section(out: &mut String, head: &str, body: &str, message: &str) {
    let caption =
        if message.is_empty() { String::new() } else { format!("<figcaption>{}</figcaption>", escape(message)) };
    let _ = writeln!(out, "<section><h2>{}</h2><figure>{body}{caption}</figure></section>", escape(head));
}

/// A picture for wide screens and one for narrow screens.
pub(super) fn sized(draw: impl Fn(f64) -> String) -> String {
    SIZES.map(|(class, width)| format!("<div class=\"{class}\">{}</div>\n", draw(width))).concat()
}

fn tiles(all: &[(&'static str, String)]) -> String {
    let tile =
        |(name, value): &(&str, String)| format!("<div><dt>{}</dt><dd>{}</dd></div>", escape(name), escape(value));
    format!("<dl class=\"tiles\">{}</dl>\n", all.iter().map(tile).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::super::history::tests::history;
    use super::*;
    use starling_protocol::step::{EqualRewardsCause, RolloutStats};

    fn page(history: &JobHistory) -> Page<'_> {
        let (title, about) = ("<i>sums</i>".to_owned(), "job \"a\"".to_owned());
        let marks = term_marks(history);
        Page {
            title,
            about,
            notes: Vec::new(),
            history,
            marks,
            agents: BTreeMap::new(),
            formulas: &[],
            facts: Vec::new(),
        }
    }

    #[test]
    fn a_long_job_has_a_short_page_that_needs_nothing_else() {
        let history = history(10_000, &[("a", |way| way), ("b", |_| 0.3)]);
        let html = page(&history).render();
        assert!(html.len() < 300_000, "{} bytes", html.len());
        assert!(
            html.contains("<title>&lt;i&gt;sums&lt;/i&gt;</title>") && !html.contains("<i>sums"),
            "names stay text"
        );
        let outside = ["<script", "src=", "url(", "@import", "href=\"http"];
        assert!(outside.iter().all(|way| !html.contains(way)), "a page needs no network");
        assert!(html.contains("term 2"), "the leader changed half-way");
    }

    #[test]
    fn a_job_without_a_step_has_a_page_too() {
        assert!(page(&JobHistory::default()).render().contains("No step is committed yet"));
        assert!(page(&JobHistory::default()).picture().starts_with("<svg"));
    }

    #[test]
    fn each_metric_of_the_agent_has_a_curve_and_equal_rewards_have_their_cause() {
        let mut history = history(4, &[("a", |_| 0.0)]);
        assert!(!page(&history).render().contains("Means over the episodes"), "steps of older releases have none");
        for step in &mut history.steps {
            let metrics = [("<ok>".to_owned(), step.step as f64 / 8.0)].into();
            let stats =
                RolloutStats { completions: 64, completion_length_mean: 256.0, metrics, ..RolloutStats::default() };
            step.metrics.rollout_stats = Some(stats);
            (step.metrics.trained_tokens, step.metrics.groups_uninformative) = (0, 8);
            step.metrics.equal_rewards_cause = Some(EqualRewardsCause::MaxTokens);
        }
        let html = page(&history).render();
        assert!(
            html.contains("metrics/&lt;ok&gt;. mean: from 0.125 at step 1 to 0.500 at step 4")
                && !html.contains("<ok>")
        );
        assert!(html.contains("completions/mean_length. mean: from 256"));
        assert!(html.contains("In step 4, most episodes had a truncated completion: raise `sampling.max_tokens`"));
    }
}
