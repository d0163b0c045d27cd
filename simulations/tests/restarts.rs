//! A model that restarts for each run: the staleness bound does not reach into the run before.

use crate::seeds;
use starling_protocol::{EpisodeId, Hash, RolloutId};
use starling_simulations::event::{Event, NodeIx};
use starling_simulations::scenario::{library, parse};
use starling_simulations::{Outcome, run};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The numbers of the versions at the time at which an episode was leased.
#[derive(Clone, Copy)]
struct AtLease {
    newest: u64,
    of_late_server: u64,
}

/// How often runs of the scenario came into the situations that it is for.
#[derive(Debug, Default)]
struct Reached {
    /// Trained episodes that were leased while the late server had an older version of their own run.
    beside_own_run: usize,
    /// Those of them that have tokens of an older version.
    with_older_tokens: usize,
    /// Trained episodes that were leased while it had a version of an earlier run, which `staleness_max` alone allows.
    beside_earlier_run: usize,
    /// Leaders whose first step was a run's first.
    new_leaders: usize,
}

/// Checks every restart and every step of `outcome`, and returns the number of restarts.
fn check(outcome: &Outcome, staleness_max: u64, reached: &mut Reached) -> usize {
    let seed = outcome.seed;
    let late = (0..).zip(&outcome.names).find(|(_, name)| *name == "late-1").map(|(index, _)| NodeIx(index));
    let mut leases = BTreeMap::<EpisodeId, AtLease>::new();
    let mut rollouts = BTreeMap::<RolloutId, (EpisodeId, Option<u64>)>::new();
    let mut now = AtLease { newest: 0, of_late_server: 0 };
    let (mut source, mut step_term) = (None::<Hash>, None);
    let (mut run_start, mut restarts) = (0, 0);
    for (_, event) in &outcome.record {
        match event {
            Event::Served { node, version, weights, .. } => {
                source = source.or((version.steps() == 0).then_some(*weights));
                if Some(*node) == late {
                    now.of_late_server = version.steps();
                }
            }
            Event::Granted { episode, .. } => {
                leases.insert(*episode, now);
            }
            Event::Sealed { rollout, episode, oldest, .. } => {
                rollouts.insert(*rollout, (*episode, oldest.map(|version| version.steps())));
            }
            // Every replica applies a version.
            Event::Applied { version, .. } if version.steps() <= now.newest => {}
            Event::Applied { version, is_restart: true, weights, holders, consumed, .. } => {
                assert_eq!((Some(*weights), consumed.len()), (source, 0), "seed {seed}, version {version}");
                assert!(holders.len() >= 2, "seed {seed}: only {holders:?} hold version {version}");
                (now.newest, run_start, restarts) = (version.steps(), version.steps(), restarts + 1);
            }
            Event::Applied { version, term, consumed, .. } => {
                let has_new_leader = step_term.replace(*term).is_some_and(|before| before != *term);
                reached.new_leaders += usize::from(has_new_leader && now.newest == run_start);
                now.newest = version.steps();
                for (episode, oldest) in consumed.iter().map(|id| rollouts[id]) {
                    let Some(oldest) = oldest else { continue };
                    assert!(
                        oldest >= run_start,
                        "seed {seed}: version {version} trained on tokens of {oldest}, but its run began at {run_start}"
                    );
                    let AtLease { newest, of_late_server } = leases[&episode];
                    if of_late_server < run_start {
                        reached.beside_earlier_run +=
                            usize::from(version.steps() - 1 - of_late_server <= staleness_max);
                    } else if of_late_server < newest {
                        reached.beside_own_run += 1;
                        reached.with_older_tokens += usize::from(oldest < newest);
                    }
                }
            }
            _ => {}
        }
    }
    restarts
}

#[test]
fn no_trained_token_predates_its_run() {
    let scenario = Arc::new(parse(library::text("restarts").expect("a known name")).expect("a scenario"));
    let mut reached = Reached::default();
    for seed in seeds(3) {
        let outcome = run(&scenario, seed, true);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
        assert_eq!(outcome.left_out.events, 0, "seed {seed}");
        let restarts = check(&outcome, scenario.job.staleness_max.into(), &mut reached);
        assert!(restarts >= 8, "seed {seed}: {restarts} restarts");
    }
    eprintln!("{reached:?}");
    // Within a run the late server's tokens do train, so only the run's start keeps them out of the next one.
    assert!(reached.with_older_tokens * 2 > reached.beside_own_run, "{reached:?}");
    assert!(reached.beside_earlier_run >= 100 && reached.new_leaders > 0, "{reached:?}");
}
