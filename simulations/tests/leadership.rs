//! Leadership on devices of different speed.

use starling_simulations::event::{Event, NodeIx};
use starling_simulations::scenario::{library, parse};
use starling_simulations::{Outcome, run};
use std::collections::BTreeMap;
use std::sync::Arc;

fn outcome(name: &str, seed: u64) -> Outcome {
    let text = library::text(name).expect("a scenario of the library");
    let scenario = Arc::new(parse(text).expect("the library's scenarios are right"));
    let outcome = run(&scenario, seed, true);
    assert!(outcome.violations.is_empty(), "{name} seed {seed}: {:?}", outcome.violations);
    outcome
}

/// The leaders in order, one entry for each term and node, with the second at which it began.
fn reigns(outcome: &Outcome) -> Vec<(NodeIx, f64)> {
    let mut seen = Vec::new();
    let mut reigns = Vec::new();
    for (at, event) in &outcome.record {
        if let Event::Leads { node, term, is_self: true, .. } = event
            && !seen.contains(&(*node, *term))
        {
            seen.push((*node, *term));
            reigns.push((*node, at.as_secs_f64()));
        }
    }
    reigns
}

fn named(outcome: &Outcome, name: &str) -> NodeIx {
    let at = outcome.names.iter().position(|n| n == name).expect("a node of the scenario");
    NodeIx(u32::try_from(at).expect("few nodes"))
}

#[test]
fn a_fast_device_that_joins_takes_over_once_and_keeps_the_leadership() {
    for seed in 1..=5 {
        let outcome = outcome("fast-joins", seed);
        let (fast, reigns) = (named(&outcome, "fast-1"), reigns(&outcome));
        assert_eq!(reigns.last().map(|(n, _)| *n), Some(fast), "seed {seed}: {reigns:?}");
        assert_eq!(reigns.iter().filter(|(n, _)| *n == fast).count(), 1, "seed {seed}: {reigns:?}");
    }
}

#[test]
fn a_fast_device_that_crashes_again_and_again_costs_no_more_changes_than_it_makes() {
    for seed in 1..=5 {
        let outcome = outcome("fast-flaky", seed);
        let (fast, reigns) = (named(&outcome, "fast-1"), reigns(&outcome));
        let of_fast = reigns.iter().filter(|(n, _)| *n == fast).count();
        // After five crashes: the fast node may lead before the first and after each, and each ends in one election,
        // rarely in two.
        assert!((1..=6).contains(&of_fast) && reigns.len() <= 14, "seed {seed}: {reigns:?}");
    }
}

#[test]
fn a_device_that_is_too_small_leads_for_no_longer_than_it_takes_to_measure_it() {
    for seed in 1..=5 {
        let outcome = outcome("small-device", seed);
        let (small, reigns) = (named(&outcome, "small-1"), reigns(&outcome));
        assert!(reigns.iter().all(|(n, at)| *n != small || *at < 10.0), "seed {seed}: {reigns:?}");
        assert!(reigns.len() >= 3, "seed {seed}: {reigns:?}");
    }
}

/// Equal jobs that one server submits, and one client with too few slots for them.
fn shared_pool(servers: u32, jobs: u32, slots: u32) -> Outcome {
    let text = format!(
        "name = 'jobs'\nabout = 'Equal jobs.'\nduration_s = 60\ndrawn_faults = false\nlongest_wait_s = 60\n\
         node = [{{ role = 'server', count = {servers} }}, {{ role = 'client', slots = {slots} }}]\n\
         job = {{ models = {jobs}, agent_crash = 0.0, agent_hang = 0.0 }}"
    );
    let outcome = run(&Arc::new(parse(&text).expect("a scenario")), 1, true);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    outcome
}

#[test]
fn equal_jobs_share_the_slots_of_a_client_and_the_leadership_of_three_servers() {
    for slots in [1, 6] {
        let mut episodes = BTreeMap::new();
        let mut leaders = BTreeMap::new();
        for (_, event) in shared_pool(3, 4, slots).record {
            match event {
                Event::Granted { model, .. } => *episodes.entry(model).or_insert(0) += 1,
                Event::Leads { node, model, is_self: true, .. } => drop(leaders.insert(model, node)),
                _ => {}
            }
        }
        eprintln!("{slots} slots: {episodes:?}, {leaders:?}");
        assert_eq!((episodes.len(), leaders.len()), (4, 4));
        assert!(5 * episodes.values().max().unwrap() < 6 * episodes.values().min().unwrap());
        assert!(leaders.values().all(|leader| leaders.values().filter(|other| *other == leader).count() <= 2));
    }
}

#[test]
fn each_of_four_servers_loads_the_versions_of_one_of_two_jobs() {
    let mut served = BTreeMap::new();
    for (_, event) in shared_pool(4, 2, 4).record.into_iter().filter(|(at, _)| at.as_secs() >= 30) {
        if let Event::Served { node, model, .. } = event {
            assert_eq!(*served.entry(node).or_insert_with(|| model.clone()), model, "{node:?}");
        }
    }
    assert_eq!((served.len(), served.values().filter(|model| model.as_str() == "model-1").count()), (4, 2));
}
