//! Situations in which an invariant was once violated. Each test checks that its scenario still reaches the situation.

use starling_simulations::event::Event;
use starling_simulations::run;
use starling_simulations::scenario::parse;
use std::sync::Arc;

/// Runs so many servers and two clients with one seed after another, until an event at some second `is_situation`.
fn holds_in(servers: u32, settings: &str, is_situation: impl Fn(u64, &Event) -> bool) {
    holds_beside("", servers, settings, is_situation);
}

fn holds_beside(others: &str, servers: u32, settings: &str, is_situation: impl Fn(u64, &Event) -> bool) {
    let nodes =
        format!("node = [{{ role = 'server', count = {servers} }}, {{ role = 'client', count = 2 }}, {others}]");
    let text = format!("name = 'regression'\nabout = 'A former bug.'\n{nodes}\n{settings}");
    let scenario = Arc::new(parse(&text).expect("a scenario"));
    let reaches = |seed| {
        let outcome = run(&scenario, seed, true);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
        outcome.record.iter().any(|(at, event)| is_situation(at.as_secs(), event))
    };
    assert!((1..=40).any(reaches), "no seed reaches the situation");
}

/// The simulator's nodes keep weights that no step names for 30 s.
#[test]
fn new_weights_wait_for_a_second_holder_for_longer_than_orphans_are_kept() {
    let settings = "duration_s = 100\ndevice.default.train_ms = 3000\n\
        fault = [{ kind = 'disk_full', nodes = 'followers', at_s = 10, for_s = 80 }]";
    holds_in(3, settings, |at, event| {
        at < 30 && matches!(event, Event::Waits { reason: Some(reason), .. } if reason.contains("placing new weights"))
    });
}

#[test]
fn a_rollout_has_no_token_that_trains() {
    let settings = "job = { turns = [1, 1], tokens = [1, 2] }\nnetwork.latency_ms = [50, 200]\n\
        fault = [{ kind = 'churn', nodes = 'servers', session = 'exponential', mean_s = 5, away_s = 1, at_s = 5, for_s = 50 }]";
    holds_in(3, settings, |_, event| matches!(event, Event::Sealed { oldest: None, .. }));
}

#[test]
fn a_leader_restarts_before_anybody_misses_it() {
    let settings = "fault = [{ kind = 'crash', nodes = 'leader', power_loss = true, at_s = 20, away_s = 0.2 }]";
    holds_in(3, settings, |at, event| at > 30 && matches!(event, Event::Applied { term, .. } if term.0 == 2));
}

#[test]
fn a_leader_and_one_follower_are_left_without_a_quorum() {
    let settings =
        "generation_after_s = 10\nfault = [{ kind = 'mass_leave', nodes = 'followers', share = 0.75, at_s = 10 }]";
    holds_in(5, settings, |at, event| at >= 20 && matches!(event, Event::Entered { .. }));
}

#[test]
fn clients_and_volunteers_of_a_greater_branch_that_has_died_out_work_for_the_lesser_one() {
    let settings = "duration_s = 80\ngeneration_after_s = 10\njob.strangers = 'checked'\n\
        fault = [{ kind = 'crash', nodes = ['server-1', 'server-2'], at_s = 10 },\n\
        { kind = 'split', sides = ['server-3', '*'], at_s = 10, for_s = 30 },\n\
        { kind = 'crash', nodes = ['server-4', 'server-5'], at_s = 30 }]";
    holds_beside("{ name = 'volunteer', role = 'server', standing = 'stranger' }", 5, settings, |at, event| {
        at > 60 && matches!(event, Event::Trained { passed: 1.., .. })
    });
}

#[test]
fn a_client_whose_disk_has_failed_ends_an_episode() {
    let settings = "fault = [{ kind = 'disk_fails', nodes = 'clients', at_s = 10, for_s = 20 }]";
    holds_in(3, settings, |at, event| (10..30).contains(&at) && matches!(event, Event::Acknowledged { .. }));
}

#[test]
fn a_gateways_clock_is_set_back_while_ratings_settle() {
    let settings = "job = { ratings = true, staleness_max = 8 }\n\
        fault = [{ kind = 'clock_jump', nodes = 'clients', at_s = 20, by_s = -3600 }]";
    holds_in(3, settings, |at, event| at > 25 && matches!(event, Event::Sealed { .. }));
}
