//! The verdict on a run: one line for each promise, and the figures.

use crate::endurance;
use crate::read::{Event, Process, Run, Sample, Status};
use crate::silence::{self, Waits};
use crate::slope::{median, theil_sen};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Time before a process is judged for leaks: meanwhile models are loaded, caches and pools fill, and the files of the
/// store have grown for a while.
const WARM_UP_S: f64 = 20.0 * 60.0;
/// Shortest time over which a process is judged.
const JUDGED_S_MIN: f64 = 30.0 * 60.0;
/// Growth of resident memory that counts as a leak. Some 30,000 episodes an hour pass through the mesh, so this is about
/// 500 bytes for each of them, less than any of the buffers that one of them needs.
const RSS_MIB_PER_H_MAX: f64 = 16.0;
/// The same limit for the second half of a life: growth that continues then has no bound.
const LATE_RSS_MIB_PER_H_MAX: f64 = 8.0;
/// Growth of open files that counts as a leak: the run has some 90 faults an hour, most of them with new connections to
/// everyone, and RocksDB's tables come and go.
const FILES_PER_H_MAX: f64 = 12.0;
/// Length of a store beyond its quota that is allowed: for the second between two checks of the quota, logs and the
/// node's other files.
const DISK_SLACK_BYTES: f64 = GIB / 4.0;
const GIB: f64 = 1024.0 * 1024.0 * 1024.0;

/// Outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Held,
    Broken,
    /// The run was too short, or has not ended.
    NotJudged,
}

#[derive(Clone, Debug)]
pub(crate) struct Check {
    pub(crate) promise: &'static str,
    pub(crate) outcome: Outcome,
    /// Figures, or what broke it.
    pub(crate) found: String,
}

pub(crate) struct Verdict {
    pub(crate) checks: Vec<Check>,
    pub(crate) lives: Vec<Life>,
    pub(crate) figures: Value,
}

/// A process from one start to its end.
#[derive(Clone, Debug)]
pub(crate) struct Life {
    pub(crate) node: String,
    pub(crate) life: u32,
    pub(crate) length_s: f64,
    /// Median of resident memory after the warm-up.
    pub(crate) rss_mib: f64,
    /// Growth of resident memory by hour; `None` if the life was too short.
    pub(crate) rss_mib_per_h: Option<f64>,
    /// The same in the second half of the life, when bounded memory has mostly reached its bound.
    pub(crate) late_rss_mib_per_h: Option<f64>,
    /// Growth of heap and stacks alone: pages of files come and go with the machine's other work.
    pub(crate) anon_mib_per_h: Option<f64>,
    /// Growth of the allocated heap, without free memory that the allocator keeps.
    pub(crate) in_use_mib_per_h: Option<f64>,
    /// Growth of the store's write buffers and caches, which have a limit.
    pub(crate) store_mib_per_h: Option<f64>,
    /// Growth of the runtime's number of tasks.
    pub(crate) tasks_per_h: Option<f64>,
    pub(crate) open_files: f64,
    pub(crate) files_per_h: Option<f64>,
}

impl Verdict {
    pub(crate) fn of(run: &Run) -> Self {
        let waits = silence::look(run);
        let lives = lives(run);
        let violations: Vec<&Event> = run.named("violation").collect();
        let mut checks = vec![
            nothing_lost(run),
            healed(run, &violations),
            no_leak(&lives),
            no_silent_wait(&waits),
            disk_bounded(run),
            deletion_happened(run),
        ];
        checks.extend(endurance::checks(run));
        let figures = figures(run, &waits, &lives, &checks);
        Self { checks, lives, figures }
    }

    pub(crate) fn held(&self) -> bool {
        self.checks.iter().all(|c| c.outcome != Outcome::Broken)
    }

    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a text cannot fail.
        for check in &self.checks {
            let _ = writeln!(text, "{:10}  {}: {}", check.outcome.word(), check.promise, check.found);
        }
        let _ = writeln!(
            text,
            "\n{:14} {:>4} {:>8} {:>8} {:>7} {:>10} {:>10} {:>12} {:>11} {:>8} {:>6} {:>8}",
            "process",
            "life",
            "minutes",
            "RSS MiB",
            "MiB/h",
            "late MiB/h",
            "heap MiB/h",
            "in use MiB/h",
            "store MiB/h",
            "tasks/h",
            "files",
            "files/h"
        );
        for l in &self.lives {
            let _ = writeln!(
                text,
                "{:14} {:>4} {:>8.1} {:>8.0} {:>7} {:>10} {:>10} {:>12} {:>11} {:>8} {:>6.0} {:>8}",
                l.node,
                l.life,
                l.length_s / 60.0,
                l.rss_mib,
                slope(l.rss_mib_per_h),
                slope(l.late_rss_mib_per_h),
                slope(l.anon_mib_per_h),
                slope(l.in_use_mib_per_h),
                slope(l.store_mib_per_h),
                slope(l.tasks_per_h),
                l.open_files,
                slope(l.files_per_h)
            );
        }
        let judged = self.checks.iter().all(|c| c.outcome != Outcome::NotJudged);
        let end = match (self.held(), judged) {
            (true, true) => "every promise held",
            (true, false) => "what was judged held",
            (false, _) => "BROKEN",
        };
        let _ = writeln!(text, "\n{end}");
        text
    }
}

impl Outcome {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Broken => "BROKEN",
            Self::NotJudged => "not judged",
        }
    }
}

/// The slope as text; `-` if there is none.
fn slope(by_hour: Option<f64>) -> String {
    by_hour.map_or("-".to_owned(), |s| format!("{s:+.1}"))
}

pub(crate) fn check(promise: &'static str, broken: bool, found: String) -> Check {
    Check { promise, outcome: if broken { Outcome::Broken } else { Outcome::Held }, found }
}

/// Checks the audits of all stores: those while all processes were paused, and the one after the end.
fn nothing_lost(run: &Run) -> Check {
    let promise = "nothing lost, nothing consumed twice, no fork";
    let audits: Vec<&Event> = run.events.iter().filter(|e| e.event == "audit" || e.event == "snapshot").collect();
    let Some(last) = run.named("audit").last() else {
        let found = format!("the run has not ended; {} audits so far", audits.len());
        return Check { promise, outcome: Outcome::NotJudged, found };
    };
    let count = |e: &Event, key: &str| e.number(key).unwrap_or(f64::NAN);
    let lost = |e: &Event| e.facts.get("lost").and_then(Value::as_array).map_or(usize::MAX, Vec::len);
    let named = |e: &Event| e.facts.get("broken").is_some_and(|b| !b.is_null());
    let broken = |e: &Event| {
        named(e) || lost(e) > 0 || ["consumed_twice", "forked_versions", "corrupt"].iter().any(|k| count(e, k) != 0.0)
    };
    let bad: Vec<String> = audits.iter().filter(|e| broken(e)).map(|e| format!("{:.0} s {:?}", e.t, e.facts)).collect();
    let found = format!(
        "{} acknowledged (of them {} to the soak itself), {} consumed, {} of these deleted since, {} steps; {} audits{}",
        count(last, "acknowledged"),
        count(last, "to_the_soak"),
        count(last, "consumed"),
        count(last, "consumed_and_deleted"),
        count(last, "steps"),
        audits.len(),
        bad.iter().fold(String::new(), |all, b| all + "\n            " + b)
    );
    check(promise, !bad.is_empty(), found)
}

/// Checks the violations that the run itself found: a step that did not come, a mesh that did not become whole, a
/// process that ended.
fn healed(run: &Run, violations: &[&Event]) -> Check {
    let after = |what: &'static str| {
        let mut times: Vec<f64> = run.named(what).filter_map(|e| e.number("after_s")).collect();
        let worst = times.iter().copied().fold(0.0, f64::max);
        format!("{:.1} s in the median, {worst:.1} s at worst", median(&mut times).unwrap_or(0.0))
    };
    let reported = violations
        .iter()
        .fold(String::new(), |all, v| format!("{all}\n            {:.0} s {}: {}", v.t, v.text("what"), v.text("why")));
    let found = format!(
        "{} faults; a step after each {}, whole again {}{reported}",
        run.named("fault").count(),
        after("step"),
        after("whole")
    );
    check("it heals by itself", !violations.is_empty(), found)
}

fn no_leak(lives: &[Life]) -> Check {
    let judged: Vec<&Life> = lives.iter().filter(|l| l.rss_mib_per_h.is_some()).collect();
    if judged.is_empty() {
        let found = format!("no process lived {:.0} minutes", (WARM_UP_S + JUDGED_S_MIN) / 60.0);
        return Check { promise: "no leak", outcome: Outcome::NotJudged, found };
    }
    let leaks = |l: &&&Life| {
        [l.rss_mib_per_h, l.anon_mib_per_h].iter().flatten().any(|s| *s > RSS_MIB_PER_H_MAX)
            || l.late_rss_mib_per_h.is_some_and(|s| s > LATE_RSS_MIB_PER_H_MAX)
            || l.files_per_h.is_some_and(|s| s > FILES_PER_H_MAX)
    };
    let bad: Vec<String> = judged.iter().filter(leaks).map(|l| format!("{} (life {})", l.node, l.life)).collect();
    let worst = |f: fn(&Life) -> Option<f64>| slope(judged.iter().filter_map(|l| f(l)).reduce(f64::max));
    let found = format!(
        "{} lives were long enough; worst {} MiB/h resident, {} MiB/h heap (at most {RSS_MIB_PER_H_MAX}), \
         {} MiB/h in the second half (at most {LATE_RSS_MIB_PER_H_MAX}), {} open files/h (at most {FILES_PER_H_MAX}){}{}",
        judged.len(),
        worst(|l| l.rss_mib_per_h),
        worst(|l| l.anon_mib_per_h),
        worst(|l| l.late_rss_mib_per_h),
        worst(|l| l.files_per_h),
        if bad.is_empty() { "" } else { "; growing: " },
        bad.join(", ")
    );
    check("no leak", !bad.is_empty(), found)
}

fn lives(run: &Run) -> Vec<Life> {
    let mut by_life: BTreeMap<(&str, u32), Vec<&Sample>> = BTreeMap::new();
    run.samples.iter().for_each(|s| by_life.entry((&s.node, s.life)).or_default().push(s));
    let mut message: BTreeMap<(&str, u32), Vec<&Status>> = BTreeMap::new();
    run.statuses.iter().for_each(|s| message.entry((&s.node, s.life)).or_default().push(s));
    let message = |life| message.get(life).map_or(&[][..], Vec::as_slice);
    by_life.iter().map(|(life, samples)| judge(life.0, life.1, samples, message(life))).collect()
}

fn judge(node: &str, life: u32, samples: &[&Sample], message: &[&Status]) -> Life {
    let begun = samples.first().map_or(0.0, |s| s.t);
    let length_s = samples.last().map_or(0.0, |s| s.t) - begun;
    let long = length_s >= WARM_UP_S + JUDGED_S_MIN;
    let warm: Vec<&&Sample> = samples.iter().filter(|s| !long || s.t >= begun + WARM_UP_S).collect();
    let points = |f: fn(&Sample) -> f64| -> Vec<(f64, f64)> { warm.iter().map(|s| (s.t, f(s))).collect() };
    let (rss, anon) = (points(|s| s.rss_kib / 1024.0), points(|s| s.anon_kib / 1024.0));
    let files = points(|s| s.open_files);
    // Every fourth status is enough: a quarter of the points makes a sixteenth of the pairs.
    let warm_said: Vec<_> = message.iter().filter(|s| s.t >= begun + WARM_UP_S).step_by(4).collect();
    let said_points = |f: fn(&Process) -> Option<f64>| -> Vec<(f64, f64)> {
        warm_said.iter().filter_map(|s| Some((s.t, f(s.process.as_ref()?)?))).collect()
    };
    let tasks = said_points(|p| Some(p.tasks));
    let in_use = said_points(|p| Some(p.heap?.in_use_bytes / 1024.0 / 1024.0));
    let store = said_points(|p| Some(p.store_memory_bytes / 1024.0 / 1024.0));
    let half = begun + length_s / 2.0;
    let late: Vec<_> = rss.iter().copied().filter(|(t, _)| *t >= half).collect();
    let middle = |points: &[(f64, f64)]| median(&mut points.iter().map(|p| p.1).collect::<Vec<_>>()).unwrap_or(0.0);
    let per_h = |points: &[(f64, f64)]| if long { theil_sen(&by_role(points, message)) } else { None };
    Life {
        node: node.to_owned(),
        life,
        length_s,
        rss_mib: middle(&rss),
        rss_mib_per_h: per_h(&rss),
        late_rss_mib_per_h: if length_s >= 2.0 * JUDGED_S_MIN { per_h(&late) } else { None },
        anon_mib_per_h: per_h(&anon),
        in_use_mib_per_h: per_h(&in_use),
        store_mib_per_h: per_h(&store),
        tasks_per_h: per_h(&tasks),
        open_files: middle(&files),
        files_per_h: per_h(&files),
    }
}

/// Points (seconds, value) as (hours, value), in two groups: those while the node led, and the others. An optimizer
/// leader has a trainer, with weights, gradients and moments.
fn by_role(points: &[(f64, f64)], message: &[&Status]) -> [Vec<(f64, f64)>; 2] {
    let known: Vec<(f64, bool)> = message.iter().filter_map(|s| Some((s.t, s.leads?))).collect();
    let mut groups = [Vec::new(), Vec::new()];
    for (t, value) in points {
        let before = known.partition_point(|(at, _)| at <= t);
        let leads = before.checked_sub(1).is_some_and(|i| known[i].1);
        groups[usize::from(leads)].push((t / 3600.0, *value));
    }
    groups
}

fn no_silent_wait(waits: &Waits) -> Check {
    let longest = |times: &[silence::Still]| times.iter().map(|t| t.to_s - t.from_s).fold(0.0, f64::max);
    let reported = waits.silences.iter().fold(String::new(), |all, s| {
        let message: Vec<&str> = s.message.iter().take(4).map(String::as_str).collect();
        format!("{all}\n            {:.0} s to {:.0} s: {}: {message:?}", s.from_s, s.to_s, s.who)
    });
    let found = format!(
        "{} of {} statuses came; {} times no step for over {:.0} s (longest {:.0} s), {} times no episode (longest {:.0} s), {} without a reason{reported}",
        waits.answered,
        waits.asked,
        waits.without_step.len(),
        silence::STILL_S_MAX,
        longest(&waits.without_step),
        waits.without_episode.len(),
        longest(&waits.without_episode),
        waits.silences.len(),
    );
    check("no silent wait", !waits.silences.is_empty(), found)
}

fn disk_bounded(run: &Run) -> Check {
    let quota = run.named("begin").next().and_then(|e| amount(e.text("store_quota"), "GiB")).unwrap_or(0.0) * GIB;
    let mut most: BTreeMap<&str, f64> = BTreeMap::new();
    for s in &run.samples {
        let most = most.entry(&s.node).or_default();
        *most = most.max(s.data_bytes);
    }
    let mib = |bytes: f64| bytes / 1024.0 / 1024.0;
    let (node, worst) = most.iter().max_by(|a, b| a.1.total_cmp(b.1)).map_or(("nobody", 0.0), |(n, w)| (*n, *w));
    let found = format!("at most {:.0} MiB in one folder ({node}), quota {:.0} MiB", mib(worst), mib(quota));
    check("the disk is bounded", worst > quota + DISK_SLACK_BYTES, found)
}

/// The number before a unit, from the run's own settings.
fn amount(text: &str, unit: &str) -> Option<f64> {
    text.strip_suffix(unit)?.parse().ok()
}

/// Checks that rollouts were deleted, as the run tests deletion only then.
fn deletion_happened(run: &Run) -> Check {
    let mut deleted: BTreeMap<(&str, u32), [f64; 2]> = BTreeMap::new();
    for s in &run.statuses {
        let count = |key: &str| s.store["maintenance"][key].as_f64().unwrap_or(0.0);
        if s.unanswered.is_none() {
            deleted.insert((&s.node, s.life), [count("rollouts_deleted"), count("blobs_deleted")]);
        }
    }
    let [rollouts, blobs] = deleted.values().fold([0.0; 2], |all, d| [all[0] + d[0], all[1] + d[1]]);
    let found = format!("{rollouts} copies of rollouts and {blobs} chunks were deleted on all nodes together");
    let kept_s = run.named("begin").next().and_then(|e| amount(e.text("rollouts_kept"), "m")).unwrap_or(0.0) * 60.0;
    let outcome = match rollouts > 0.0 {
        true => Outcome::Held,
        // Twice the time: for the rollouts that were consumed first, and some further sweeps.
        false if run.length_s() > 2.0 * kept_s => Outcome::Broken,
        false => Outcome::NotJudged,
    };
    Check { promise: "deleting was soaked too", outcome, found }
}

fn figures(run: &Run, waits: &Waits, lives: &[Life], checks: &[Check]) -> Value {
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for e in run.named("fault") {
        let kind = e.text("fault").split([' ', '{']).next().unwrap_or_default().to_owned();
        *kinds.entry(kind).or_default() += 1;
    }
    let last = run.named("audit").last().map(|e| Value::Object(e.facts.clone()));
    let lives: Vec<Value> = lives
        .iter()
        .map(|l| {
            json!({
                "node": l.node, "life": l.life, "length_s": l.length_s, "rss_mib": l.rss_mib,
                "rss_mib_per_h": l.rss_mib_per_h, "late_rss_mib_per_h": l.late_rss_mib_per_h, "heap_mib_per_h": l.anon_mib_per_h,
                "in_use_mib_per_h": l.in_use_mib_per_h, "store_mib_per_h": l.store_mib_per_h, "tasks_per_h": l.tasks_per_h, "open_files": l.open_files, "files_per_h": l.files_per_h,
            })
        })
        .collect();
    let silences: Vec<Value> = waits
        .silences
        .iter()
        .map(|s| json!({ "who": s.who, "from_s": s.from_s, "to_s": s.to_s, "said": s.message }))
        .collect();
    let checks: Vec<Value> =
        checks.iter().map(|c| json!({ "promise": c.promise, "outcome": c.outcome.word(), "found": c.found })).collect();
    json!({
        "held": checks.iter().all(|c| c["outcome"] != Outcome::Broken.word()),
        "length_s": run.length_s(), "faults": kinds, "snapshots": run.named("snapshot").count(),
        "steps": endurance::steps(run), "leader_changes": endurance::leader_changes(run),
        "checks": checks, "lives": lives, "audit": last, "silences": silences,
        "waits": { "reasons": waits.reasons, "statuses_asked": waits.asked, "statuses": waits.answered },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two hours of a process with these values of memory in MiB and open files, as functions of the time in hours.
    fn life(rss_mib: impl Fn(f64) -> f64, open_files: impl Fn(f64) -> f64) -> Run {
        let at = |i: u32| {
            let hours = f64::from(i) / 360.0;
            Sample {
                t: hours * 3600.0,
                node: "server-1".into(),
                life: 1,
                rss_kib: (40.0 + rss_mib(hours)) * 1024.0,
                anon_kib: rss_mib(hours) * 1024.0,
                open_files: open_files(hours),
                data_bytes: 1e6,
            }
        };
        Run { events: vec![], samples: (0..720).map(at).collect(), statuses: vec![], acknowledged: vec![] }
    }

    fn outcome(run: &Run, promise: &str) -> Outcome {
        let verdict = Verdict::of(run);
        verdict.checks.iter().find(|c| c.promise.starts_with(promise)).unwrap().outcome
    }

    fn event(text: &str) -> Event {
        serde_json::from_str(text).unwrap()
    }

    /// A saw tooth of 60 MiB with a period of 7 minutes.
    fn teeth(hours: f64) -> f64 {
        60.0 * (hours * 60.0 / 7.0).fract()
    }

    #[test]
    fn caches_that_fill_and_empty_are_no_leak() {
        let warms_up = |h: f64| 80.0 + 150.0 * (h / 0.3).min(1.0) + teeth(h);
        assert_eq!(outcome(&life(warms_up, |h| 50.0 + teeth(h) / 6.0), "no leak"), Outcome::Held);
    }

    #[test]
    fn a_leak_under_the_saw_teeth_is_found() {
        let leaks = |h: f64| 200.0 + teeth(h) + 20.0 * h;
        assert_eq!(outcome(&life(leaks, |_| 50.0), "no leak"), Outcome::Broken);
    }

    /// The growth is slower than that of caches that fill.
    #[test]
    fn what_never_stops_growing_is_a_leak() {
        let fills = |h: f64| 200.0 + teeth(h) + 12.0 * h.min(0.9);
        assert_eq!(outcome(&life(fills, |_| 50.0), "no leak"), Outcome::Held);
        assert_eq!(outcome(&life(|h| 200.0 + teeth(h) + 12.0 * h, |_| 50.0), "no leak"), Outcome::Broken);
    }

    #[test]
    fn a_leaders_trainer_is_no_leak_and_hides_none() {
        let leads = |h: f64| h > 1.2;
        let status = |i: u32| {
            let t = f64::from(i) * 5.0;
            let text = format!(r#"{{"t":{t},"node":"server-1","life":1,"leads":{}}}"#, leads(t / 3600.0));
            serde_json::from_str(&text).unwrap()
        };
        let message: Vec<Status> = (0..1440).map(status).collect();
        let rss = |h: f64| 100.0 + teeth(h) + if leads(h) { 150.0 } else { 0.0 };
        let outcome = |leak: f64| {
            let run = life(|h| rss(h) + leak * h, |_| 50.0);
            outcome(&Run { statuses: message.clone(), ..run }, "no leak")
        };
        assert_eq!((outcome(0.0), outcome(20.0)), (Outcome::Held, Outcome::Broken));
    }

    #[test]
    fn a_leak_of_files_is_found() {
        assert_eq!(outcome(&life(teeth, |h| (50.0 + 15.0 * h).round()), "no leak"), Outcome::Broken);
    }

    #[test]
    fn a_short_life_is_not_judged() {
        let mut run = life(|h| 1000.0 * h, |_| 50.0);
        run.samples.truncate(100);
        assert_eq!(outcome(&run, "no leak"), Outcome::NotJudged);
    }

    #[test]
    fn one_bad_audit_is_enough() {
        let clean = r#"{"t":9,"event":"snapshot","lost":[],"consumed_twice":0,"forked_versions":0,"corrupt":0}"#;
        let end = clean.replace("snapshot", "audit");
        let lost = clean.replace("[]", r#"["ab"]"#);
        let twice = clean.replace(r#""consumed_twice":0"#, r#""consumed_twice":1"#);
        let without = clean.replace(r#""corrupt":0"#, r#""other":0"#);
        for (events, expected) in [
            (vec![clean, &end], Outcome::Held),
            (vec![clean], Outcome::NotJudged),
            (vec![&lost, &end], Outcome::Broken),
            (vec![&twice, &end], Outcome::Broken),
            (vec![&without, &end], Outcome::Broken),
        ] {
            let run = Run { events: events.iter().map(|e| event(e)).collect(), ..life(teeth, |_| 50.0) };
            assert_eq!(outcome(&run, "nothing lost"), expected, "{events:?}");
        }
    }

    #[test]
    fn a_folder_beyond_its_quota_is_found() {
        let begin = event(r#"{"t":0,"event":"begin","store_quota":"3GiB","rollouts_kept":"10m"}"#);
        let mut run = Run { events: vec![begin], ..life(teeth, |_| 50.0) };
        assert_eq!(outcome(&run, "the disk"), Outcome::Held);
        run.samples[300].data_bytes = 3.5 * GIB;
        assert_eq!(outcome(&run, "the disk"), Outcome::Broken);
    }

    #[test]
    fn what_the_run_found_wrong_is_told() {
        let violation = event(r#"{"t":7,"event":"violation","what":"a step","why":"none came"}"#);
        let run = Run { events: vec![violation], ..life(teeth, |_| 50.0) };
        let verdict = Verdict::of(&run);
        assert!(!verdict.held());
        assert!(verdict.text().contains("none came"), "{}", verdict.text());
    }
}
