//! The page's tables: the numbers of its pictures, for screen readers and for copying.

use super::curve::steps_in_words;
use super::frame::escape;
use super::history::JobHistory;
use super::series::{Sample, bins, ranges, show, show_seconds};
use starling_api::step_notices::Learned;
use starling_protocol::NodeId;
use starling_protocol::control::EvalScore;
use starling_protocol::shared_step::{NoPart, StepShares};
use std::collections::BTreeMap;
use std::fmt::Write;

/// Rows of the steps' table.
const ROWS_MAX: usize = 50;
/// Digits of a bundle's id that people see.
const ID_LETTERS: usize = 8;

/// A table, with or without heads; cells are HTML already, and the first of each row is its heading.
pub(super) fn table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let mut out = "<div class=\"scroll\"><table>".to_owned();
    if !heads.is_empty() {
        let heads: String = heads.iter().map(|h| format!("<th scope=\"col\">{}</th>", escape(h))).collect();
        let _ = write!(out, "<thead><tr>{heads}</tr></thead>");
    }
    out += "<tbody>";
    for row in rows {
        out += "<tr>";
        for (i, cell) in row.iter().enumerate() {
            let _ = if i == 0 { write!(out, "<th scope=\"row\">{cell}</th>") } else { write!(out, "<td>{cell}</td>") };
        }
        out += "</tr>\n";
    }
    out + "</tbody></table></div>"
}

/// Held-out scores, first and last; `None` without evaluations.
pub(super) fn held_out(history: &JobHistory) -> Option<String> {
    let first = history.evaluations.first()?;
    let last = history.evaluations.last().filter(|_| history.evaluations.len() > 1);
    let all = || history.evaluations.iter().flat_map(|e| e.scores.values());
    let (sampled, greedy) = (all().any(|s| s.samples > 0), all().any(|s| s.greedy_samples > 0));
    let most = all().filter_map(|s| s.pass_at.keys().last()).max().copied().filter(|k| *k > 1);

    let mut heads = vec!["Task set".to_owned()];
    let mut columns = |name: &str| {
        heads.push(format!("{name}, {}", at(history, 0)));
        if last.is_some() {
            heads.push(format!("{name}, {}", at(history, history.evaluations.len() - 1)));
        }
    };
    if sampled {
        columns("Sampled");
    }
    if greedy {
        columns("Greedy");
    }
    if let Some(k) = most {
        columns(&format!("pass@{k}"));
        columns(&format!("pass^{k}"));
    }
    if last.is_some() {
        heads.insert(1, "Change".into());
    }
    let row = |(set, before): (&String, &EvalScore)| {
        let after = last.map(|e| e.scores.get(set).cloned().unwrap_or_default());
        let both = || std::iter::once(before).chain(&after);
        let mut cells = vec![escape(set)];
        cells.extend(after.iter().map(|after| change(before, after)));
        if sampled {
            cells.extend(both().map(|s| format!("{} ± {}", show(s.mean), show(s.ci95))));
        }
        if greedy {
            cells.extend(both().map(|s| show(s.greedy_mean)));
        }
        if let Some(k) = most {
            cells.extend(both().map(|s| s.pass_at.get(&k).map_or("–".into(), |chance| show(*chance))));
            cells.extend(both().map(|s| s.pass_all.get(&k).map_or("–".into(), |chance| show(*chance))));
        }
        cells
    };
    let rows: Vec<Vec<String>> = first.scores.iter().map(row).collect();
    let mut html = table(&heads.iter().map(String::as_str).collect::<Vec<_>>(), &rows);
    for (index, evaluation) in [(0, first)].into_iter().chain(last.map(|last| (history.evaluations.len() - 1, last))) {
        for (set, score) in &evaluation.scores {
            for remark in score.remarks_on_ends() {
                let _ = write!(html, "<p class=\"ends\">{}, {}: {remark}.</p>", escape(set), at(history, index));
            }
        }
    }
    Some(html)
}

/// Time of an evaluation, in steps.
fn at(history: &JobHistory, index: usize) -> String {
    use starling_protocol::assignment::EvalPhase;
    match history.evaluations.get(index).map(|e| e.phase) {
        Some(EvalPhase::Step(step)) => format!("after step {step}"),
        Some(EvalPhase::End) => "after".into(),
        _ => "before".into(),
    }
}

/// The difference of two scores, if it is larger than chance among the samples explains.
fn change(before: &EvalScore, after: &EvalScore) -> String {
    let (by, chance) = match before.samples.min(after.samples) {
        0 => match before.greedy_ci95.zip(after.greedy_ci95) {
            Some((first, last)) => (after.greedy_mean - before.greedy_mean, first.hypot(last)),
            // Older releases have stored no interval.
            None => return show(after.greedy_mean - before.greedy_mean),
        },
        _ => (after.mean - before.mean, before.ci95.hypot(after.ci95)),
    };
    let shown = show(by.abs());
    if by.abs() <= chance || by == 0.0 {
        "<span class=\"soft\">not significant</span>".into()
    } else if by > 0.0 {
        format!("<span class=\"up\">▲ {shown}</span>")
    } else {
        format!("<span class=\"down\">▼ {shown}</span>")
    }
}

/// Terms of the leaders that made the steps; `None` if there was only one.
pub(super) fn terms(history: &JobHistory) -> Option<String> {
    let terms = history.terms();
    let row = |(term, from, to): &(_, u64, u64)| vec![format!("term {term}"), escape(&steps_in_words(*from, *to))];
    // The newest terms tell most.
    let shown: Vec<Vec<String>> = terms.iter().rev().take(ROWS_MAX).rev().map(row).collect();
    (terms.len() > 1).then(|| table(&["Leader of", "made"], &shown))
}

/// Each invited server's share of the tokens, with a caption; `None` if there was only one.
pub(super) fn servers(history: &JobHistory) -> Option<(String, String)> {
    let mut shares = StepShares::default();
    history.steps.iter().for_each(|step| shares.add(&step.metrics));
    let row = |(server, percentages, no_part): (NodeId, [f64; 2], Option<NoPart>)| {
        let [sampled, trained] = percentages.map(|percent| format!("{percent:.0} %"));
        vec![server.short(), sampled, trained, no_part.map(|why| escape(&why.to_string())).unwrap_or_default()]
    };
    let rows: Vec<Vec<String>> = shares.percentages().into_iter().take(ROWS_MAX).map(row).collect();
    let caption = shares.unshared.map(|why| format!("The leader computes every gradient, because {why}."));
    let heads = ["Server", "sampled", "trained", "why it computed no part of the last step"];
    (!rows.is_empty()).then(|| (table(&heads, &rows), caption.unwrap_or_default()))
}

/// The trained episodes of each deployed agent; `None` if there were no such agents. `names` are by id.
pub(super) fn agents(history: &JobHistory, names: &BTreeMap<String, String>) -> Option<String> {
    let mut all: BTreeMap<String, (u64, f64, u64, u64)> = BTreeMap::new();
    for step in &history.steps {
        for (id, trained) in &step.metrics.agents {
            let of = all.entry(id.to_string()).or_insert((0, 0.0, step.step, step.step));
            *of = (of.0 + trained.episodes, of.1 + trained.reward_sum, of.2, step.step);
        }
    }
    let mut agents: Vec<_> = all.into_iter().collect();
    agents.sort_by_key(|(_, (.., first, _))| *first);
    let row = |(id, (episodes, reward, first, last)): &(String, (u64, f64, u64, u64))| {
        let name = names.get(id).map_or(String::new(), |name| format!("{} ", escape(name)));
        let id: String = id.chars().take(ID_LETTERS).collect();
        let mean = show(reward / (*episodes).max(1) as f64);
        vec![
            format!("{name}<span class=\"soft\">{}</span>", escape(&id)),
            steps_in_words(*first, *last),
            episodes.to_string(),
            mean,
        ]
    };
    let rows: Vec<Vec<String>> = agents.iter().rev().take(ROWS_MAX).rev().map(row).collect();
    (!rows.is_empty()).then(|| table(&["Agent", "trained in", "episodes", "mean reward"], &rows))
}

/// Every step, or the means of a few together.
pub(super) fn steps(history: &JobHistory) -> String {
    let sets = history.sets();
    let ranges = ranges((1, history.last()), ROWS_MAX);
    let rewards: Vec<_> = sets.iter().map(|set| bins(&history.rewards(set), &ranges)).collect();
    let of_steps = |number: fn(&super::history::Step) -> f64| {
        let samples = history.steps.iter().map(|s| Sample { step: s.step, value: number(s), episodes: 1 });
        bins(&samples.collect::<Vec<_>>(), &ranges)
    };
    let equal = of_steps(|s| s.metrics.groups_uninformative as f64);
    let seconds = of_steps(|s| (s.metrics.collect_ms + s.metrics.train_ms + s.metrics.replicate_ms) as f64 / 1000.0);
    let stale = of_steps(|s| s.metrics.staleness_mean);
    let idle = of_steps(|s| f64::from(u8::from(s.metrics.trained_tokens == 0)));
    let mut heads = vec!["Step"];
    heads.extend(&sets);
    heads.extend(["Groups with equal rewards", "Staleness", "Time"]);
    let row = |(i, (from, to)): (usize, (u64, u64))| {
        let mean = |of: &[Option<super::series::Bin>]| of.get(i).copied().flatten().map(|b| b.mean);
        let mut cells = vec![if from == to { from.to_string() } else { format!("{from}–{to}") }];
        cells.extend(rewards.iter().map(|of| mean(of).map_or("–".into(), show)));
        let groups = mean(&equal).unwrap_or_default();
        let nothing = if mean(&idle) == Some(1.0) { ", nothing trained" } else { "" };
        cells.push(if from == to { format!("{groups:.0}{nothing}") } else { format!("{groups:.1}{nothing}") });
        cells.push(format!("{:.2}", mean(&stale).unwrap_or_default()));
        cells.push(show_seconds(mean(&seconds).unwrap_or_default()));
        cells
    };
    let rows: Vec<Vec<String>> = ranges.iter().copied().enumerate().map(row).collect();
    table(&heads, &rows)
}

/// Steps, time, episodes, and those that taught nothing, as names and values.
pub(super) fn totals(history: &JobHistory) -> Vec<(&'static str, String)> {
    let steps = &history.steps;
    let episodes: u64 = steps.iter().flat_map(|s| s.metrics.episodes.values()).sum();
    let equal: u64 = steps.iter().map(|s| s.metrics.groups_uninformative).sum();
    let groups: Option<u64> = steps.iter().map(|s| s.groups(history.group_size)).sum();
    let idle = steps.iter().filter(|s| s.learned(history.group_size) != Learned::FromGroups).count();
    let mut all = vec![
        ("steps committed", format!("{} of {}", steps.len(), history.of)),
        ("until the newest step", show_seconds(steps.last().map_or(0.0, |s| s.at_s))),
        ("episodes consumed", episodes.to_string()),
    ];
    match groups {
        Some(groups) if groups > 0 => all.push(("groups with equal rewards", format!("{equal} of {groups}"))),
        _ => all.push(("groups with equal rewards", equal.to_string())),
    }
    if idle > 0 {
        all.push(("steps that trained nothing", idle.to_string()));
    }
    all
}
