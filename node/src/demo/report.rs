//! The demo's report: what was promised and what held, around the page that every job has.

use super::watch::Watch;
use crate::report;
use crate::report::history::JobHistory;
use crate::report::{Mark, Note, Page, Tone, term_marks};
use serde::Serialize;
use starling_bench::local_mesh::LocalMesh;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::EvalScore;
use starling_storage::AuditReport;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

/// `summary.json`.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    pub(super) seed: u64,
    pub(super) steps_wanted: u64,
    /// Held-out rewards before the first step, per task set.
    pub(super) reward_start: BTreeMap<String, EvalScore>,
    /// Held-out rewards after the last step, per task set.
    pub(super) reward_end: BTreeMap<String, EvalScore>,
    pub(super) steps_committed: u64,
    /// Terms in which a leader was seen.
    pub(super) terms: Vec<u64>,
    pub(super) leader_kills: u32,
    /// Time from the kill to a leader with a quorum.
    pub(super) election_ms: Option<u64>,
    /// Time from the kill to the next committed step.
    pub(super) recovery_ms: Option<u64>,
    /// Acknowledged rollouts, counted in the stores.
    pub(super) rollouts_acknowledged: usize,
    /// Consumed rollouts, counted in the stores.
    pub(super) rollouts_consumed: usize,
    /// Acknowledged rollouts that no store has.
    pub(super) rollouts_lost: usize,
    /// Rollouts in the consumed list of more than one step, counted in the stores.
    pub(super) consumed_twice: usize,
    /// Versions on which two stores disagree.
    pub(super) forked_versions: usize,
    /// Values in the stores that do not match their hash.
    pub(super) corrupt_values: usize,
    pub(super) episodes_aborted: u64,
    pub(super) leases_expired: u64,
    pub(super) wall_s: f64,
    /// Peak memory of nodes and agents together, sampled twice a second.
    pub(super) peak_rss_mib: u64,
    /// Promises that were broken; empty when all is well.
    pub(super) broken: Vec<String>,
}

impl Summary {
    pub(super) fn new(
        seed: u64,
        steps_wanted: u64,
        watch: &Watch,
        demo: &LocalMesh,
        audit: &AuditReport,
        wall: Duration,
        failure: Option<String>,
    ) -> Self {
        let mut broken: Vec<String> = failure.into_iter().collect();
        let mut promise = |ok: bool, text: String| {
            if !ok {
                broken.push(text);
            }
        };
        promise(audit.lost.is_empty(), format!("{} acknowledged rollouts are lost", audit.lost.len()));
        promise(
            audit.consumed_twice.is_empty(),
            format!("{} rollouts were consumed twice", audit.consumed_twice.len()),
        );
        promise(audit.forked_versions.is_empty(), format!("{} versions exist twice", audit.forked_versions.len()));
        promise(audit.half_ended.is_empty(), format!("{} episodes ended by half", audit.half_ended.len()));
        promise(audit.deposed.is_empty(), format!("{} steps are a deposed leader's", audit.deposed.len()));
        promise(audit.corrupt.is_empty(), format!("{} stored values do not match their hash", audit.corrupt.len()));
        promise(watch.steps() >= steps_wanted, format!("{} of {steps_wanted} steps were committed", watch.steps()));
        promise(watch.leader_kills() > 0, "the leader was never killed".into());
        promise(watch.recovery_ms().is_some(), "no step was committed after the leader was killed".into());
        let (aborted, expired) = watch.aborted();
        Self {
            seed,
            steps_wanted,
            reward_start: watch.scores(EvalPhase::Start),
            reward_end: watch.scores(EvalPhase::End),
            steps_committed: watch.steps(),
            terms: watch.terms().iter().copied().collect(),
            leader_kills: watch.leader_kills(),
            election_ms: watch.election_ms(),
            recovery_ms: watch.recovery_ms(),
            rollouts_acknowledged: audit.acknowledged,
            rollouts_consumed: audit.consumed,
            rollouts_lost: audit.lost.len(),
            consumed_twice: audit.consumed_twice.len(),
            forked_versions: audit.forked_versions.len(),
            corrupt_values: audit.corrupt.len(),
            episodes_aborted: aborted,
            leases_expired: expired,
            wall_s: (wall.as_secs_f64() * 10.0).round() / 10.0,
            peak_rss_mib: demo.peak_rss_mib(),
            broken,
        }
    }
}

/// The last lines on the terminal.
pub(super) fn text(s: &Summary, dir: &Path) -> String {
    let mut out = String::new();
    for (set, end) in &s.reward_end {
        let start = s.reward_start.get(set).map_or(0.0, |e| e.mean);
        let _ = writeln!(
            out,
            "{set:<12} held-out reward {start:.3} → {:.3} ± {:.3} sampled, {:.3} greedy",
            end.mean, end.ci95, end.greedy_mean
        );
    }
    let ms = |v: Option<u64>| v.map_or("never".into(), |v| format!("{v} ms"));
    let _ = writeln!(
        out,
        "{} steps in terms {}; leader killed {}, new leader after {}, next step after {}",
        s.steps_committed,
        s.terms.iter().map(u64::to_string).collect::<Vec<_>>().join(", "),
        times(s.leader_kills),
        ms(s.election_ms),
        ms(s.recovery_ms)
    );
    let _ = writeln!(
        out,
        "{} rollouts acknowledged, {} consumed, {} lost, {} consumed twice; {} episodes aborted",
        s.rollouts_acknowledged, s.rollouts_consumed, s.rollouts_lost, s.consumed_twice, s.episodes_aborted
    );
    let _ = write!(out, "{:.0} s, {} MiB at most; report in {}", s.wall_s, s.peak_rss_mib, dir.display());
    out
}

/// Writes the report's files into `dir`. `killed_in` is the term whose leader was killed.
pub(super) fn write(dir: &Path, s: &Summary, history: &JobHistory, killed_in: Option<u64>) -> anyhow::Result<()> {
    let verdict = if s.broken.is_empty() {
        let text = "Nothing that was acknowledged is lost, and nothing was trained on twice.".into();
        Note { tone: Tone::Holds, head: "Every promise held.".into(), text }
    } else {
        Note { tone: Tone::Broken, head: "Promises broken:".into(), text: s.broken.join("; ") }
    };
    let ms = |v: Option<u64>| v.map_or("never".to_owned(), |v| format!("{v} ms"));
    let terms: Vec<String> = s.terms.iter().map(u64::to_string).collect();
    let facts = vec![
        ("Terms", terms.join(", ")),
        ("Leader killed", times(s.leader_kills)),
        ("New leader after", ms(s.election_ms)),
        ("Next committed step after", ms(s.recovery_ms)),
        ("Rollouts acknowledged", s.rollouts_acknowledged.to_string()),
        ("Rollouts consumed", s.rollouts_consumed.to_string()),
        ("Rollouts lost", s.rollouts_lost.to_string()),
        ("Consumed twice", s.consumed_twice.to_string()),
        ("Episodes aborted", s.episodes_aborted.to_string()),
        ("Wall time", format!("{:.0} s", s.wall_s)),
        ("Memory, all processes", format!("{} MiB", s.peak_rss_mib)),
    ];
    let page = Page {
        title: "Starling demo".into(),
        about: format!(
            "Three servers and two clients on loopback, seed {}. Lost and twice-consumed rollouts are read from the nodes' \
             stores after they ended.",
            s.seed
        ),
        notes: vec![verdict],
        history,
        marks: marks(history, killed_in),
        agents: BTreeMap::new(),
        formulas: &[],
        facts,
    };
    report::write("--report", dir, &page, s)
}

/// `never`, `once`, `3 times`.
fn times(count: u32) -> String {
    match count {
        0 => "never".into(),
        1 => "once".into(),
        n => format!("{n} times"),
    }
}

/// Marks where the term changed; the label says so if the leader was killed, as leadership also moves by itself.
fn marks(history: &JobHistory, killed_in: Option<u64>) -> Vec<Mark> {
    let mut marks = term_marks(history);
    for (mark, pair) in marks.iter_mut().zip(history.terms().windows(2)) {
        if killed_in.is_some_and(|term| (pair[0].0.0..pair[1].0.0).contains(&term)) {
            mark.bad = true;
            mark.text = format!("leader killed, {}", mark.text);
        }
    }
    marks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::history::Step;
    use crate::report::history::tests::step;
    use serde_json::json;

    #[test]
    fn the_curve_says_that_a_leader_was_killed_only_where_one_was() {
        let step = |(version, term)| Step { term, ..step(version, &json!({})) };
        // Leadership moved by itself in terms 2 and 6; between them the leader of term 3 was killed.
        let steps = [(1, 1), (2, 2), (3, 3), (4, 5), (5, 6)].into_iter().map(step).collect();
        let history = JobHistory { steps, ..JobHistory::default() };
        let message = |killed| marks(&history, killed).into_iter().map(|m| m.text).collect::<Vec<_>>();
        assert_eq!(message(Some(3)), ["term 2", "term 3", "leader killed, term 5", "term 6"]);
        assert_eq!(message(None), ["term 2", "term 3", "term 5", "term 6"]);
    }
}
