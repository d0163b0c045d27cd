//! Proof of the checkers: each planted bug breaks a promise, and the checker of that promise catches it. Proof that
//! lies have no effect: each breaks a promise where everybody is trusted, and none elsewhere.
//!
//! `cargo test --release -p starling-simulations --features planted-bugs --test planted`

use starling_protocol::planted::Bug;
use starling_simulations::scenario::{Lie, library, parse};
use starling_simulations::{Scenario, run_all, run_planted};
use std::sync::Arc;

/// Number of seeds within which each bug is caught.
const SEEDS_MAX: u64 = 200;
/// Number of seeds within which each lie is caught where everybody is trusted.
const LIE_SEEDS: u64 = 3;

/// A bug, the scenario that shows it, and words from the name of the property that it breaks.
///
/// Scenarios that are not in the library are made for their bug.
const CASES: [(Bug, &str, &str); 31] = [
    (Bug::AcknowledgeBeforePersist, "calm", "I4"),
    (Bug::SkipFencing, CUT_WHILE_TRAINING, "I6"),
    (Bug::ConsumeBeforeCommit, "calm", "I3"),
    (Bug::ForgetHolder, "calm", "I4"),
    (Bug::CountTimelines, "calm", "whole groups"),
    (Bug::ForgetVote, "rolling-crashes", "I8"),
    (Bug::LoseLogTail, QUIET_BLACKOUTS, "I2"),
    (Bug::AdmitStale, "slow-device", "I5"),
    (Bug::SkipReceipts, "dishonest", "I5"),
    (Bug::ReissueEpisode, SHORT_PAUSES, "I9"),
    (Bug::KeepOldMarks, "greater-line", "I3"),
    (Bug::EndOneByOne, "learn-together", "all of its models"),
    (Bug::RepeatTasks, "leader-isolated", "every task once"),
    (Bug::KeepLeases, CLIENTS_LOST, "steps go on"),
    (Bug::TrustEverybody, GUEST_SERVER, "I13"),
    (Bug::TrustInvited, "false-members", "I7"),
    (Bug::ServeStrangers, GUEST_SERVER, "I13"),
    (Bug::SkipTokenCheck, "checked", "trains unchecked"),
    (Bug::TrainRefused, "checked", "trains unchecked"),
    (Bug::AskVolunteersAnything, "checked", "trains unchecked"),
    (Bug::OvertakeSlowGroups, LONG_TAILS, "that begin train"),
    (Bug::SampleWithAnyVersion, "pool-4", "that begin train"),
    (Bug::SkipSecondReplica, "calm", "second replica"),
    (Bug::NameEmptyReplica, "calm", "second replica"),
    (Bug::DropLostParts, "shared-steps", "every part once"),
    (Bug::RepeatAddedParts, "shared-steps", "every part once"),
    (Bug::ContributeAtOldAdapters, "shared-steps", "every part once"),
    (Bug::AskVolunteersForParts, "shared-steps", "every part once"),
    (Bug::IgnoreTraining, "greater-line", "I14"),
    (Bug::SetNothingAside, "greater-line", "I14"),
    (Bug::TakeNameForModel, "drawn-twins", "its own model"),
];

const LONG_TAILS: &str = r#"
name = "long-tails"
about = "Some episodes are many times as long as others."
duration_s = 300
longest_wait_s = 100
drawn_faults = false
node = [{ role = "server,client", slots = 32 }]
device.default.gpu_speed = 1
[job]
lengths = { mean = 100, sigma = 1.2, max = 800 }
agent_crash = 0.0
agent_hang = 0.0
trained_share_min = 0.97
"#;

/// The leader is cut off for as long as an election takes, mostly in the middle of a long step.
const CUT_WHILE_TRAINING: &str = r#"
name = "cut-while-training"
about = "Steps take three seconds, and the leader is cut off for four."
[[node]]
role = "server"
count = 3
[[node]]
role = "client"
count = 2
[device.default]
train_ms = 3000
[[fault]]
kind = "isolate"
at_s = 12
for_s = 4
nodes = "leader"
[[fault]]
kind = "isolate"
at_s = 26
for_s = 4
nodes = "leader"
[[fault]]
kind = "isolate"
at_s = 40
for_s = 4
nodes = "leader"
"#;

/// Any later sync saves the end of the log too, and in a busy mesh one comes within milliseconds.
const QUIET_BLACKOUTS: &str = r#"
name = "quiet-blackouts"
about = "All voters lose power while episodes run, and the leader comes back last."
longest_wait_s = 25
[[node]]
role = "server"
count = 2
[[node]]
role = "witness"
count = 1
[[node]]
role = "client"
count = 1
[device.default]
tokens_per_s = 8
[job]
groups_per_step = 1
group_size = 2
staleness_max = 0
optimizer_state_every = 0
turns = [1, 1]
tokens = [24, 24]
agent_hang = 0.0
[[fault]]
kind = "crash"
at_s = 20
nodes = ["followers", "witnesses"]
power_loss = true
away_s = 1
[[fault]]
kind = "crash"
at_s = 20
nodes = "leader"
power_loss = true
away_s = 12
[[fault]]
kind = "crash"
at_s = 40
nodes = ["followers", "witnesses"]
power_loss = true
away_s = 1
[[fault]]
kind = "crash"
at_s = 40
nodes = "leader"
power_loss = true
away_s = 12
"#;

/// A lone server that pauses starts again in its own term, while the clients still hold their leases.
const SHORT_PAUSES: &str = r#"
name = "short-pauses"
about = "The only server pauses again and again."
duration_s = 30
node = [{ role = "server" }, { role = "client", count = 3 }]
device.default.tokens_per_s = 8
fault = [
    { kind = "pause", nodes = "leader", at_s = 2, for_s = 1.5 },
    { kind = "pause", nodes = "leader", at_s = 5, for_s = 1.5 },
    { kind = "pause", nodes = "leader", at_s = 12, for_s = 1.5 },
]
"#;

/// Each client takes its episodes along, and few are left in the end. With agents that hang, the job would get a short
/// straggler timeout, and its steps would pass over the lost groups.
const CLIENTS_LOST: &str = r#"
name = "clients-lost"
about = "Most clients die, half of them at a time."
job.agent_hang = 0.0
[[node]]
role = "server"
count = 3
[[node]]
role = "client"
count = 16
[[fault]]
kind = "mass_leave"
at_s = 8
nodes = "clients"
share = 0.5
[[fault]]
kind = "mass_leave"
at_s = 12
nodes = "clients"
share = 0.5
[[fault]]
kind = "mass_leave"
at_s = 16
nodes = "clients"
share = 0.5
[[fault]]
kind = "mass_leave"
at_s = 20
nodes = "clients"
share = 0.5
"#;

/// The third server would be a voter.
const GUEST_SERVER: &str = r#"
name = "guest-server"
about = "One of three servers has no invitation."
drawn_faults = false
[[node]]
role = "server"
count = 2
[[node]]
role = "server"
name = "guest"
standing = "stranger"
[[node]]
role = "client"
count = 2
"#;

fn scenario(name: &str) -> Arc<Scenario> {
    Arc::new(parse(library::text(name).unwrap_or(name)).unwrap())
}

#[test]
fn every_planted_bug_is_caught() {
    let (mut missed, mut mistaken) = (Vec::new(), Vec::new());
    println!("| bug | scenario | caught by seed | property |\n|---|---|---|---|");
    for (bug, name, property) in CASES {
        let scenario = scenario(name);
        let caught = (1..=SEEDS_MAX).find_map(|seed| {
            let found = run_planted(&scenario, seed, bug).violations.into_iter().next()?;
            // Under some seeds the server that lost its log falls behind before its group names a version twice.
            let is_later = bug == Bug::LoseLogTail && found.invariant.contains("I7");
            (!is_later).then_some((seed, found))
        });
        match caught {
            Some((seed, by)) => {
                println!("| {bug:?} | {} | {seed} | {} |", scenario.name, by.invariant);
                if !by.invariant.contains(property) {
                    mistaken.push(format!("{bug:?} should break {property}: {by:?}"));
                }
            }
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not caught within {SEEDS_MAX} seeds: {missed:?}");
    assert!(mistaken.is_empty(), "{mistaken:#?}");
}

#[test]
fn every_bug_has_a_case() {
    for bug in Bug::ALL {
        assert!(CASES.iter().any(|(b, ..)| *b == bug), "{bug:?}");
    }
}

/// A lie, and words from the name of a property that it breaks where everybody is trusted.
const LIES: [(Lie, &str); 28] = [
    (Lie::SignReceipts, "I5"),
    (Lie::SkipLease, "I5"),
    (Lie::ReuseLease, "I5"),
    (Lie::ReuseReceipt, "I5"),
    (Lie::OpenGroups, "I5"),
    (Lie::AnnounceDrop, "steps go on"),
    (Lie::AnnounceLine, "steps go on"),
    (Lie::InventModels, "I13"),
    (Lie::EndJobs, "I13"),
    (Lie::SubmitJobs, "I13"),
    (Lie::DropModels, "I13"),
    (Lie::ShutOut, "I13"),
    (Lie::ClaimSpeed, "I13"),
    (Lie::HoardLeases, "steps go on"),
    (Lie::TakeAnswers, "I11"),
    (Lie::FillDisks, "I11"),
    (Lie::PlaceBlobs, "I11"),
    (Lie::KeepNothing, "I4"),
    (Lie::SayConsumed, "I4"),
    (Lie::ReadRollouts, "their own episodes"),
    (Lie::ReadWeights, "I13"),
    (Lie::FloodIntake, "steps go on"),
    (Lie::ReadLog, "I13"),
    (Lie::ForgeRoster, "steps go on"),
    (Lie::DelayBan, "I13"),
    (Lie::KeepOwnModel, "I13"),
    (Lie::DropOwnModel, "I13"),
    (Lie::PickTokens, "trains unchecked"),
];

/// The bug with which `lie` is believed.
fn believing(lie: Lie) -> Bug {
    match lie {
        _ if lie.is_of_member() => Bug::TrustInvited,
        Lie::ReadWeights | Lie::FloodIntake | Lie::ReadLog => Bug::ServeStrangers,
        Lie::PickTokens => Bug::TrainRefused,
        _ => Bug::TrustEverybody,
    }
}

/// Three servers and two clients among whom one node tells one lie. It joins late, as the first servers vote, and
/// as a server runs no agents, whose episodes count.
fn liar_among_others(lie: Lie) -> Arc<Scenario> {
    let does = serde_json::to_string(&lie).unwrap();
    if lie == Lie::PickTokens {
        return scenario(&library::text("checked").unwrap().replace("share = 0.5", &format!("does = [{does}]")));
    }
    if lie == Lie::SayConsumed {
        let text = library::text("false-holders").unwrap();
        return scenario(&text.replace(r#"["keep_nothing", "say_consumed"]"#, &format!("[{does}]")));
    }
    // As a server the liar would show the planted bug by its seat, before its lie could.
    let role = if believing(lie) == Bug::TrustEverybody || lie == Lie::ReadLog { "server" } else { "client" };
    let standing = if lie.is_of_member() { "invited" } else { "stranger" };
    scenario(&format!(
        r#"
name = "one-lie"
about = "One lie."
duration_s = 45
longest_wait_s = 5
[[node]]
role = "server"
count = 3
[[node]]
role = "client"
count = 2
[[node]]
role = "{role}"
name = "liar"
standing = "{standing}"
absent = true
[[liar]]
nodes = "liar-1"
does = [{does}]
[job]
strangers = "trusted"
[[fault]]
kind = "join"
at_s = 2
nodes = "liar-1"
"#
    ))
}

#[test]
fn every_lie_breaks_a_promise_where_everybody_is_trusted_and_none_elsewhere() {
    let mut wrong = Vec::new();
    println!("| lie | caught by seed | property |\n|---|---|---|");
    for (lie, property) in LIES {
        let scenario = liar_among_others(lie);
        let broken = (1..=LIE_SEEDS).find_map(|seed| {
            let found = run_planted(&scenario, seed, believing(lie)).violations;
            Some((seed, found.into_iter().next()?))
        });
        match broken {
            Some((seed, by)) if by.invariant.contains(property) => println!("| {lie:?} | {seed} | {} |", by.invariant),
            other => wrong.push(format!("{lie:?} should break {property} where it is believed: {other:?}")),
        }
    }
    let plan: Vec<_> = LIES.iter().map(|(lie, _)| (liar_among_others(*lie), 1)).collect();
    for ((lie, _), outcome) in LIES.iter().zip(run_all(&plan, 2, |_| true)) {
        if !outcome.violations.is_empty() {
            wrong.push(format!("{lie:?} has an effect: {:?}", outcome.violations));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn every_lie_has_a_case() {
    for lie in Lie::ALL {
        assert!(LIES.iter().any(|(l, _)| *l == lie), "{lie:?}");
    }
}
