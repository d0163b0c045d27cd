//! Home machines that are switched off, sleep and return: no training is lost, and little time is.

use crate::seeds;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_protocol::{Lineage, PolicyVersion};
use starling_simulations::event::Event;
use starling_simulations::scenario::parse;
use starling_simulations::{Outcome, run};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Few and slow episodes keep long runs cheap. A step takes about three seconds, however many servers run.
const SMALL_JOB: &str = "job.groups_per_step = 1\njob.group_size = 2\njob.agent_hang = 0\njob.weights_kib = 1\n\
    device.default.train_ms = 3000\nconverge_s = 90";

fn simulate((servers, clients): (u32, u32), settings: &str, faults: &[&str], seed: u64) -> Outcome {
    let faults: Vec<String> = faults.iter().map(|fault| format!("{{ {fault} }}")).collect();
    let text = format!(
        "name = 'homes'\nabout = 'Home machines.'\n{SMALL_JOB}\n{settings}\nlongest_wait_s = 40\n\
         node = [{{ role = 'server', count = {servers} }}, {{ role = 'client', count = {clients}, slots = 2 }}]\n\
         fault = [\n{}\n]",
        faults.join(",\n")
    );
    let outcome = run(&Arc::new(parse(&text).expect("a scenario")), seed, true);
    assert!(outcome.violations.is_empty(), "seed {seed}: {:?}\n{text}", outcome.violations);
    outcome
}

fn last_lineage(outcome: &Outcome) -> Lineage {
    let entered = outcome.record.iter().filter_map(|(_, event)| match event {
        Event::Entered { lineage, .. } => Some(lineage.clone()),
        _ => None,
    });
    entered.max_by_key(|lineage| lineage.branch).unwrap_or_default()
}

/// The second at which each step of the surviving history was committed.
fn surviving_steps(outcome: &Outcome) -> Vec<f64> {
    let lineage = last_lineage(outcome);
    let mut seen = BTreeSet::new();
    let committed = outcome.record.iter().filter(
        |(_, event)| matches!(event, Event::Applied { version, .. } if lineage.contains(*version) && seen.insert(*version)),
    );
    committed.map(|(at, _)| at.as_secs_f64()).collect()
}

fn set_aside(outcome: &Outcome) -> BTreeSet<PolicyVersion> {
    let versions = outcome.record.iter().filter_map(|(_, event)| match event {
        Event::SetAside { version, .. } => Some(*version),
        _ => None,
    });
    versions.collect()
}

const EARLY_STOP: &str = "kind = 'stop', nodes = 'server-3', at_s = 10, away_s = 65";
const OTHERS_OFF: &str = "kind = 'stop', nodes = ['server-1', 'server-2'], at_s = 70, away_s = 40";
const SHORT_WAIT: &str = "duration_s = 130\ngeneration_after_s = 10";

#[test]
fn a_lone_server_without_a_client_opens_no_branch() {
    for seed in seeds(1) {
        let out_of_reach = "kind = 'isolate', nodes = 'server-3', at_s = 72, for_s = 45";
        let outcome = simulate((3, 1), SHORT_WAIT, &[EARLY_STOP, OTHERS_OFF, out_of_reach], seed);
        assert_eq!(last_lineage(&outcome), Lineage::default(), "seed {seed}");
    }
}

#[test]
fn a_lone_server_with_a_client_trains_and_then_yields_to_the_longer_history() {
    for seed in seeds(1) {
        let outcome = simulate((3, 1), SHORT_WAIT, &[EARLY_STOP, OTHERS_OFF], seed);
        let lineage = last_lineage(&outcome);
        assert_eq!(lineage.branch.generation, 2, "seed {seed}: the meeting costs one generation");
        assert!(matches!(lineage.forks[..], [fork] if fork.steps() > 15), "seed {seed}: {lineage:?}");
        assert_eq!(set_aside(&outcome).iter().map(|it| it.generation()).collect::<Vec<_>>(), [1], "seed {seed}");
    }
}

#[test]
fn a_server_that_wakes_alone_has_not_waited_in_its_sleep() {
    for seed in seeds(1) {
        let faults = [
            "kind = 'suspend', nodes = 'server-3', at_s = 10, for_s = 50",
            "kind = 'stop', nodes = ['server-1', 'server-2'], at_s = 50, away_s = 35",
        ];
        let outcome = simulate((3, 1), "duration_s = 90\ngeneration_after_s = 40", &faults, seed);
        assert_eq!(last_lineage(&outcome), Lineage::default(), "seed {seed}");
    }
}

#[test]
fn the_branch_of_a_server_without_a_vote_is_merged_too() {
    for seed in seeds(1) {
        // One of the four has no vote, and is removed from the group while it is away.
        for server in 1..=4 {
            let split =
                format!("kind = 'split', sides = [['server-{server}', 'client-2'], '*'], at_s = 15, for_s = 80");
            let outcome = simulate((4, 2), "duration_s = 100\ngeneration_after_s = 25", &[&split], seed);
            assert_eq!(set_aside(&outcome).len(), 1, "seed {seed}, server {server}");
        }
    }
}

const THREE_SIDES: &str =
    "kind = 'split', sides = [['server-1', 'client-1'], ['server-2', 'client-2'], '*'], at_s = 10, for_s = 40";

#[test]
fn three_branches_become_one() {
    for seed in seeds(2) {
        let outcome = simulate((3, 3), "duration_s = 70\ngeneration_after_s = 10", &[THREE_SIDES], seed);
        let lineage = last_lineage(&outcome);
        let ended: BTreeSet<_> =
            set_aside(&outcome).iter().filter(|it| !lineage.contains(**it)).map(|it| it.mark()).collect();
        assert!(ended.len() >= 2 && lineage.branch.generation <= 3, "seed {seed}: {ended:?}, {lineage:?}");
    }
}

#[test]
fn a_crash_during_a_meeting_loses_nothing() {
    for seed in seeds(1) {
        for at_s in 51..60 {
            let server = 1 + (at_s + seed) % 3;
            let crash =
                format!("kind = 'crash', nodes = 'server-{server}', power_loss = true, at_s = {at_s}, away_s = 8");
            let outcome = simulate((3, 3), "duration_s = 70\ngeneration_after_s = 10", &[THREE_SIDES, &crash], seed);
            assert!(set_aside(&outcome).len() >= 2, "seed {seed}, crash at {at_s} s");
        }
    }
}

#[test]
fn training_goes_on_within_ten_seconds_when_either_of_two_servers_stops() {
    for seed in seeds(1) {
        for who in ["leader", "followers"] {
            let stop = format!("kind = 'stop', nodes = '{who}', at_s = 15, away_s = 25");
            let outcome = simulate((2, 1), "duration_s = 55", &[&stop], seed);
            let steps = surviving_steps(&outcome);
            assert!(steps.windows(2).all(|pair| pair[1] - pair[0] < 10.0), "seed {seed}, {who}: {steps:?}");
            let voters = outcome.record.iter().filter_map(|(_, event)| match event {
                Event::Voters { voters, .. } => Some(voters.len()),
                _ => None,
            });
            assert!(voters.clone().any(|count| count == 1), "seed {seed}, {who}");
            assert_eq!(voters.clone().next_back(), Some(2), "seed {seed}, {who}: the server regains its vote");
        }
    }
}

#[test]
fn servers_that_stop_at_once_may_return_in_any_order() {
    let orders: [&[u32]; 8] =
        [&[1, 2], &[2, 1], &[1, 2, 3], &[1, 3, 2], &[2, 1, 3], &[2, 3, 1], &[3, 1, 2], &[3, 2, 1]];
    for (seed, order) in seeds(1).flat_map(|seed| orders.map(|order| (seed, order))) {
        let stop = |(server, away_s)| format!("kind = 'stop', nodes = 'server-{server}', at_s = 15, away_s = {away_s}");
        let stops: Vec<String> = order.iter().zip([10, 35, 45]).map(stop).collect();
        let stops: Vec<&str> = stops.iter().map(String::as_str).collect();
        let servers = u32::try_from(order.len()).unwrap();
        let outcome = simulate((servers, 1), "duration_s = 65\ngeneration_after_s = 10", &stops, seed);
        let surviving = surviving_steps(&outcome).len() as u64;
        // The first server to return may lack the weights of the very last step.
        assert!(surviving + 1 >= outcome.counts.steps, "seed {seed}, {order:?}: {surviving} of {:?}", outcome.counts);
    }
}

/// A day lasts 600 s, so the default wait of 15 minutes is 6.25 s. Each server's hours overlap with the next one's, and
/// they differ from seed to seed. Some server is always on, so the hours allow as many steps as a run without faults has.
fn check_week(servers: u32) {
    const DAY_S: u32 = 600;
    let calm = simulate((servers, 1), &format!("duration_s = {DAY_S}\ndrawn_faults = false"), &[], 1);
    let steps_per_s = calm.counts.steps as f64 / calm.virtual_time.as_secs_f64();
    for seed in seeds(30) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let shift_s = DAY_S / servers;
        let hours = |server: u32| {
            let away_s = DAY_S - shift_s - rng.random_range(25..150);
            let at_s = 20 + (server - 1) * shift_s;
            format!("kind = 'stop', nodes = 'server-{server}', at_s = {at_s}, away_s = {away_s}, period_s = {DAY_S}")
        };
        let stops: Vec<String> = (1..=servers).map(hours).collect();
        let stops: Vec<&str> = stops.iter().map(String::as_str).collect();
        let week =
            simulate((servers, 1), &format!("duration_s = {}\ngeneration_after_s = 6.25", 7 * DAY_S), &stops, seed);
        let share = surviving_steps(&week).len() as f64 / (steps_per_s * week.virtual_time.as_secs_f64());
        let generation = last_lineage(&week).branch.generation;
        let kept = set_aside(&week).len();
        eprintln!("{servers} servers, seed {seed}: {share:.3} of the steps, generation {generation}, {kept} set aside");
        assert!(share >= 0.8, "{servers} servers, seed {seed}: {share}");
    }
}

#[test]
#[ignore = "takes ten minutes: the acceptance part `seeds` runs it"]
fn a_week_of_daily_hours_keeps_most_steps_of_two_servers() {
    check_week(2);
}

#[test]
#[ignore = "takes ten minutes: the acceptance part `seeds` runs it"]
fn a_week_of_daily_hours_keeps_most_steps_of_three_servers() {
    check_week(3);
}

#[test]
#[ignore = "takes ten minutes: the acceptance part `seeds` runs it"]
fn a_week_of_daily_hours_keeps_most_steps_of_five_servers() {
    check_week(5);
}
