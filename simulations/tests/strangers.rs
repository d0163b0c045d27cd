//! Strangers among invited nodes: their work counts where a job says so, whatever others of them lie.

use starling_simulations::event::{Event, NodeIx};
use starling_simulations::scenario::{library, parse};
use starling_simulations::{Outcome, run, run_all};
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

/// The tokens that trained, and those of strangers that passed and that were refused.
fn tokens(outcome: &Outcome) -> (u64, usize, usize) {
    outcome.record.iter().fold((0, 0, 0), |sum, (_, event)| match event {
        Event::Trained { tokens, passed, refused, .. } => (sum.0 + tokens, sum.1 + passed, sum.2 + refused),
        _ => sum,
    })
}

#[test]
fn a_job_that_checks_strangers_trains_on_the_honest_ones() {
    // The change of leader may come before a trial has ended, and the trial then begins again.
    let longer = parse(&library::text("checked").unwrap().replace("duration_s = 60", "duration_s = 150")).unwrap();
    let (trained, passed, refused) = tokens(&run(&Arc::new(longer), 1, true));
    assert!(passed as u64 > trained / 10 && refused > 0 && refused < passed / 5, "{trained}, {passed}, {refused}");
    let scenario = Arc::new(parse(library::text("checked").unwrap()).unwrap());
    for outcome in run_all(&(4..=20).map(|seed| (scenario.clone(), seed)).collect::<Vec<_>>(), 2, |_| true) {
        assert!(outcome.violations.is_empty(), "seed {}: {:?}", outcome.seed, outcome.violations);
    }
}

#[test]
#[ignore = "takes minutes: `make acceptance` runs it"]
fn liars_that_keep_changing_keys_cost_less_than_a_fifth_of_an_hour() {
    let group = |role: &str, name: &str, count: u32, standing: &str| {
        format!("[[node]]\nrole = {role:?}\nname = {name:?}\ncount = {count}\nstanding = {standing:?}\n")
    };
    let nodes =
        [("server", "server", 1, "invited"), ("client", "client", 3, "invited"), ("server", "honest", 4, "stranger")];
    let calm =
        "name = \"pool\"\nabout = \"An hour.\"\nduration_s = 3600\ndrawn_faults = false\njob.strangers = \"checked\"\n"
            .to_owned()
            + &nodes.map(|(role, name, count, standing)| group(role, name, count, standing)).concat();
    let new_key = |at_s| {
        format!("[[fault]]\nkind = \"crash\"\nat_s = {at_s}\nnodes = \"liar-*\"\ndisk_lost = true\naway_s = 1\n")
    };
    let with_liars = calm.clone()
        + &group("server", "liar", 2, "stranger")
        + "[[liar]]\nnodes = \"liar-*\"\ndoes = [\"pick_tokens\"]\n"
        + &(20..3590).step_by(20).map(new_key).collect::<String>();
    let hour = |text: String| {
        std::thread::spawn(move || {
            let outcome = run(&Arc::new(parse(&text).unwrap()), 1, true);
            assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
            tokens(&outcome)
        })
    };
    let [calm, with_liars] = [calm, with_liars].map(hour).map(|thread| thread.join().unwrap());
    eprintln!("trained, passed and refused tokens: {calm:?} without liars, {with_liars:?} with them");
    assert!(with_liars.0 * 10 >= calm.0 * 8 && with_liars.2 > 1000 && calm.2 == 0);
}
