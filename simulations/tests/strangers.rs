//! Strangers among invited nodes: their work counts where a job says so, whatever others of them lie.

use starling_simulations::event::{Event, NodeIx};
use starling_simulations::scenario::{library, parse};
use starling_simulations::{Outcome, run};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

fn outcome(name: &str, seed: u64) -> Outcome {
    let text = library::text(name).expect("a scenario of the library");
    let scenario = Arc::new(parse(text).expect("the library's scenarios are right"));
    let outcome = run(&scenario, seed, true);
    assert!(outcome.violations.is_empty(), "{name} seed {seed}: {:?}", outcome.violations);
    outcome
}

/// The nodes whose episodes trained, by name, each with the number of these.
fn trained(outcome: &Outcome) -> BTreeMap<&str, usize> {
    let sealed = |event: &Event| match event {
        Event::Sealed { node, rollout, .. } => Some((*rollout, *node)),
        _ => None,
    };
    let by: BTreeMap<_, NodeIx> = outcome.record.iter().filter_map(|(_, event)| sealed(event)).collect();
    let consumed = outcome.record.iter().filter_map(|(_, event)| match event {
        Event::Applied { consumed, .. } => Some(consumed),
        _ => None,
    });
    let consumed: BTreeSet<_> = consumed.flatten().collect();
    let mut counts = BTreeMap::new();
    for node in consumed.into_iter().filter_map(|rollout| by.get(rollout)) {
        *counts.entry(outcome.names[node.0 as usize].as_str()).or_default() += 1;
    }
    counts
}

#[test]
fn a_job_that_trusts_strangers_trains_on_their_episodes() {
    let outcome = outcome("strangers", 1);
    let trained = trained(&outcome);
    let volunteers = (1..=4).map(|n| trained.get(format!("volunteer-{n}").as_str()).copied().unwrap_or_default());
    let serves = |name: &str| {
        let is_late = |event: &Event| matches!(event, Event::Served { node, version, .. } if outcome.names[node.0 as usize] == name && version.steps() * 2 > outcome.counts.steps);
        outcome.record.iter().any(|(_, event)| is_late(event))
    };
    assert!(
        serves("volunteer-server-1") && serves("volunteer-server-2"),
        "they follow the model from outside its group"
    );
    assert!(volunteers.clone().all(|episodes| episodes >= 16), "{trained:?}");
}

#[test]
fn a_job_that_takes_nothing_from_strangers_trains_as_if_there_were_none() {
    let (calm, liars) = (outcome("calm", 1), outcome("liars", 1));
    assert!(liars.counts.steps * 10 >= calm.counts.steps * 9, "{:?}, without liars {:?}", liars.counts, calm.counts);
    assert!(trained(&liars).keys().all(|name| name.starts_with("client-")), "{:?}", trained(&liars));
}
