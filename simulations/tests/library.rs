//! The library under fixed seeds: every promise holds, and every run replays.

use crate::seeds;
use starling_protocol::PolicyVersion;
use starling_simulations::event::Event;
use starling_simulations::scenario::{FaultKind, library, parse};
use starling_simulations::{Scenario, replays, run, run_all};
use std::sync::Arc;
use std::time::Duration;

/// The library, or the scenarios in `SIM_SCENARIOS`, separated by commas: for work on one of them.
fn scenarios() -> Vec<Arc<Scenario>> {
    let only = std::env::var("SIM_SCENARIOS").ok();
    let wanted = |s: &Arc<Scenario>| only.as_ref().is_none_or(|o| o.split(',').any(|name| name == s.name));
    library::all().into_iter().filter(wanted).collect()
}

#[test]
fn every_scenario_keeps_every_promise() {
    check_every_scenario(1);
}

#[test]
fn every_scenario_keeps_every_promise_on_a_second_seed() {
    check_every_scenario(2);
}

fn check_every_scenario(seed: u64) {
    let plan: Vec<_> = scenarios().into_iter().map(|scenario| (scenario, seed)).collect();
    let outcomes = run_all(&plan, 2, |o| {
        for v in &o.violations {
            eprintln!("BROKEN: {}: {}", v.invariant, v.conflict);
            eprintln!("  reproduce: starling sim {} --seeds {} --report report", o.scenario, o.seed);
        }
        true
    });
    let broken = outcomes.iter().filter(|o| !o.violations.is_empty()).count();
    assert_eq!(broken, 0, "of {} runs; the lines above say how to reproduce each", plan.len());
    // A run without events would keep every promise, too, so each must have made progress.
    for o in &outcomes {
        assert!(o.counts.steps > 0 && o.counts.acknowledged > 0, "{} seed {}: {:?}", o.scenario, o.seed, o.counts);
    }
}

#[test]
fn a_seed_replays() {
    check_replays(1..20);
}

#[test]
fn a_seed_of_a_large_scenario_replays() {
    check_replays(20..usize::MAX);
}

fn check_replays(nodes: std::ops::Range<usize>) {
    for s in scenarios().iter().filter(|s| nodes.contains(&s.node_names().len())).step_by(5) {
        let (first, second) = replays(s, 3);
        assert_eq!(first, second, "{} seed 3", s.name);
    }
}

#[test]
#[ignore = "takes half an hour: `make acceptance` runs it"]
fn every_small_scenario_with_partitions_or_crashes_holds_on_fifty_seeds() {
    use FaultKind::{Bridge, Churn, Crash, Flapping, Islands, Isolate, MassLeave, OneWay, Split};
    let cuts_or_kills = |kind: &FaultKind| {
        matches!(
            kind,
            Split { .. }
                | Islands { .. }
                | Isolate { .. }
                | OneWay { .. }
                | Bridge { .. }
                | Flapping { .. }
                | Crash { .. }
                | Churn { .. }
                | MassLeave { .. }
        )
    };
    let mut scenarios = library::all();
    scenarios.retain(|s| {
        s.node_names().len() < 20 && (s.draws_faults || s.faults.iter().any(|fault| cuts_or_kills(&fault.kind)))
    });
    let plan: Vec<_> = seeds(50).flat_map(|seed| scenarios.iter().map(move |s| (s.clone(), seed))).collect();
    let broken = run_all(&plan, 2, |_| true)
        .into_iter()
        .filter_map(|o| Some(format!("{} {}: {:?}", o.scenario, o.seed, o.violations.first()?)));
    assert_eq!(broken.collect::<Vec<_>>(), [""; 0]);
}

/// The longest time from the end of a partition to the next step, in runs of `islands`.
fn longest_wait_after_healing(seeds: impl Iterator<Item = u64>) -> Duration {
    let scenario = Arc::new(parse(library::text("islands").expect("a known name")).expect("a scenario"));
    let of_seed = |seed| {
        let record = run(&scenario, seed, true).record;
        let mut newest = PolicyVersion(0);
        let mut steps = Vec::new();
        for (at, event) in &record {
            if let Event::Applied { version, .. } = event
                && *version > newest
            {
                newest = *version;
                steps.push(*at);
            }
        }
        let heals = record.iter().filter(|(_, event)| matches!(event, Event::Fault { begins: false, .. }));
        let waits = heals.map(|(healed, _)| *steps.iter().find(|at| *at > healed).expect("a step") - *healed);
        waits.max().expect("a partition")
    };
    seeds.map(of_seed).max().expect("a seed")
}

#[test]
fn islands_commit_within_ten_seconds_of_healing() {
    assert!(longest_wait_after_healing([1, 930_008].into_iter()) <= Duration::from_secs(10));
}

#[test]
#[ignore = "takes a minute: `make acceptance` runs it"]
fn islands_commit_within_ten_seconds_of_healing_on_fifty_seeds() {
    let longest = longest_wait_after_healing(seeds(50));
    eprintln!("the longest wait is {longest:.1?}");
    assert!(longest <= Duration::from_secs(10));
}

#[test]
#[ignore = "takes a few minutes: `make acceptance` runs it"]
fn ratings_train_once_on_a_hundred_seeds() {
    let scenarios: Vec<_> = library::all().into_iter().filter(|scenario| scenario.job.ratings).collect();
    let plan: Vec<_> = seeds(100).flat_map(|seed| scenarios.iter().map(move |s| (s.clone(), seed))).collect();
    let broken = run_all(&plan, 2, |_| true)
        .into_iter()
        .filter_map(|o| Some(format!("{} {}: {:?}", o.scenario, o.seed, o.violations.first()?)));
    assert_eq!(broken.collect::<Vec<_>>(), [""; 0]);
}
