//! Whether training went on throughout, and whether the end of the run cost more than its beginning.

use crate::faults::{self, LONG_LIVED};
use crate::read::{Event, Run};
use crate::slope::median;
use crate::stalls::STALL_LIMIT;
use crate::verdict::{Check, Outcome, check};
use std::collections::BTreeMap;

/// The last quarter is compared with the second, because caches fill during the first.
const GROWTH_MAX: f64 = 1.25;
/// In a shorter run, they still fill during the second.
const JUDGED_S_MIN: f64 = 3600.0;
const VALUES_MIN: usize = 5;
/// The steps that a leader committed just before its loss are seen within this time.
const IN_FLIGHT_S: f64 = 0.5;

pub(crate) fn checks(run: &Run) -> Vec<Check> {
    let memory = LONG_LIVED.map(faults::name).map(|node| {
        let samples = run.samples.iter().filter(|sample| sample.node == node);
        let values: Vec<_> = samples.map(|sample| (sample.t, sample.anon_kib / 1024.0)).collect();
        compare_quarters(run, "memory stays level", &format!("MiB of heap in {node}"), &values)
    });
    let failover = compare_quarters(run, "failovers stay quick", "s", &failovers(run));
    [no_stall(run), failover].into_iter().chain(memory).collect()
}

pub(crate) fn steps(run: &Run) -> f64 {
    run.named("committed").last().and_then(|event| event.number("steps")).unwrap_or(0.0)
}

/// A leader that lasted for less than the interval of the statuses may be missed.
pub(crate) fn leader_changes(run: &Run) -> usize {
    let leading = run.statuses.iter().filter(|status| status.leads == Some(true));
    let by_term: BTreeMap<_, _> = leading.map(|status| (status.term, &status.node)).collect();
    by_term.values().zip(by_term.values().skip(1)).filter(|(before, after)| before != after).count()
}

fn no_stall(run: &Run) -> Check {
    let stalls = run.named("violation").filter(|event| event.facts.contains_key("stalled")).count();
    let longest = run.named("committed").filter_map(|event| event.number("waited_s")).fold(0.0, f64::max);
    let found = format!(
        "{} steps and {} changes of leader; {stalls} stalls beyond {STALL_LIMIT:?}; while the mesh could train, a step \
         took at most {longest:.1} s",
        steps(run),
        leader_changes(run)
    );
    check("no stall without a cause", stalls > 0, found)
}

/// The time of each sudden loss of the leader, with the seconds until the second step after it. The first of these steps
/// may be one that the old leader has left in the log.
fn failovers(run: &Run) -> Vec<(f64, f64)> {
    let commits: Vec<&Event> = run.named("committed").collect();
    let failover = |loss: &Event| {
        let (before, after) = commits.split_at(commits.partition_point(|commit| commit.t <= loss.t + IN_FLIGHT_S));
        let wanted = before.last()?.number("steps")? + 2.0;
        Some((loss.t, after.iter().find(|commit| commit.number("steps") >= Some(wanted))?.t - loss.t))
    };
    run.named("leader lost").filter_map(failover).collect()
}

/// Compares the medians of `values`, each of which comes with its time.
fn compare_quarters(run: &Run, promise: &'static str, unit: &str, values: &[(f64, f64)]) -> Check {
    let length_s = run.length_s();
    let [mut second, mut last] = [0.25..=0.5, 0.75..=1.0].map(|quarter| {
        values.iter().filter(|(t, _)| quarter.contains(&(t / length_s))).map(|(_, value)| *value).collect::<Vec<_>>()
    });
    let counts = format!("{} and {} of {} values", second.len(), last.len(), values.len());
    let Some((early, late)) = median(&mut second).zip(median(&mut last)) else {
        return Check { promise, outcome: Outcome::NotJudged, found: format!("the quarters have {counts}") };
    };
    let growth = (late / early - 1.0) * 100.0;
    let found =
        format!("{early:.1} {unit} in the second quarter and {late:.1} in the last ({growth:+.0} %), from {counts}");
    if length_s < JUDGED_S_MIN || second.len().min(last.len()) < VALUES_MIN {
        return Check { promise, outcome: Outcome::NotJudged, found };
    }
    check(promise, late > early * GROWTH_MAX, found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn run(events: Value, statuses: Value) -> Run {
        let (events, statuses) = (from_value(events).unwrap(), from_value(statuses).unwrap());
        Run { events, statuses, samples: vec![], acknowledged: vec![] }
    }

    #[test]
    fn failovers_that_slow_down_with_the_jobs_age_are_found() {
        let outcome = |rounds: u32, slowdown_s: f64| {
            let events = (0..rounds).map(f64::from).flat_map(|round| {
                let t = round * 100.0;
                [
                    json!({ "t": t, "event": "leader lost" }),
                    json!({ "t": t + 2.0, "event": "committed", "steps": 2.0 * round }),
                    json!({ "t": t + 4.0 + slowdown_s * round, "event": "committed", "steps": 2.0 * round + 1.0 }),
                ]
            });
            checks(&run(events.collect(), json!([])))[1].outcome
        };
        assert_eq!(outcome(40, 0.05), Outcome::Held);
        assert_eq!(outcome(40, 0.08), Outcome::Broken);
        assert_eq!(outcome(30, 1.0), Outcome::NotJudged);
    }

    #[test]
    fn neither_a_deposed_leader_nor_a_new_term_of_the_same_one_is_a_change() {
        let statuses = [("a", 1), ("b", 2), ("a", 1), ("b", 3), ("a", 4)]
            .map(|(node, term)| json!({ "t": 0, "node": node, "life": 1, "leads": true, "term": term }));
        assert_eq!(leader_changes(&run(json!([]), json!(statuses))), 2);
    }
}
