//! The groups of models without a job, on nodes that have many.

use super::*;
use crate::common::create_model;
use starling_memory_network::{LinkProfile, MessageKind};
use starling_protocol::roster::{Change, Level, Whom};
use starling_protocol::wire::Service;
use starling_protocol::{ModelName, Term};

const MINUTE: Duration = Duration::from_secs(60);
const CLIENT: NodeId = NodeId([99; 32]);

/// One more than a node keeps awake.
fn names() -> Vec<ModelName> {
    (1..=8).map(|n| ModelName::new(format!("old-{n}")).unwrap()).chain([model()]).collect()
}

async fn start(w: &mut World, n: u8) {
    w.start_with(id(n), Role::Server, device(n, SECOND / 10)).await;
}

/// Servers whose models have no running job, and whose groups have yet to go quiet.
async fn idle_world(count: u8) -> World {
    let w = world((1..=count).map(|n| device(n, SECOND / 10)).collect(), 0, MaintenanceConfig::default()).await;
    let files = BTreeMap::from([("config.json".to_owned(), tiny().to_json().into_bytes())]);
    for name in &names()[..8] {
        w.as_node(id(1), create_model(&w.core(id(1)), name, vec![1; 8], files.clone())).await.unwrap();
    }
    command(&w, ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None }).await;
    w
}

async fn quiet_world(count: u8) -> World {
    let w = idle_world(count).await;
    until_silent(&w).await;
    w
}

fn is_quiet(w: &World) -> bool {
    servers(w).iter().all(|node| names().iter().all(|name| w.core(*node).groups().is_quiet(name)))
}

fn raft_bytes(w: &World) -> u64 {
    servers(w).iter().map(|node| w.network.counters(*node).of(MessageKind::Call(Service::Raft)).bytes_sent).sum()
}

async fn until_silent(w: &World) {
    w.until("all groups are quiet", MINUTE / 2, is_quiet).await;
    sleep(3 * SECOND).await;
    let before = raft_bytes(w);
    sleep(20 * SECOND).await;
    assert!(is_quiet(w));
    assert_eq!(raft_bytes(w), before);
}

/// The client's first attempt must succeed.
async fn command(w: &World, entry: ControlEntry) {
    w.as_node(CLIENT, w.core(CLIENT).models().propose(&model(), entry)).await.unwrap();
}

fn pin(w: &World, name: &str) -> ControlEntry {
    ControlEntry::VersionPinned { name: name.into(), pin: state(w, servers(w)[0]).current_version().map(Box::new) }
}

fn has_pin(w: &World, name: &str) -> bool {
    servers(w).iter().all(|node| state(w, *node).pins.get(name).is_some())
}

fn last_leader(w: &World) -> (NodeId, Term) {
    w.core(CLIENT).models().get(&model()).unwrap().leader.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_quiet_model_gives_its_status_without_waking_and_trains_without_an_election() {
    let w = quiet_world(3).await;
    let before = last_leader(&w);
    for node in [id(2), CLIENT] {
        let status = w.as_node(node, w.core(node).status_at_leader(&model())).await.unwrap();
        assert_eq!((status.jobs[0].end.clone(), status.wait), (Some(JobEnd::Stopped), None));
    }
    assert!(is_quiet(&w));
    let spec = Box::new(JobSpec { steps: 1, ..state(&w, id(1)).jobs[0].spec.clone() });
    command(&w, ControlEntry::JobSubmitted { job: SECOND_JOB, spec, at: Timestamp(2) }).await;
    sleep(MINUTE).await;
    assert_eq!(leader(&w), Some(before.0), "a job keeps its group awake");
    run_group(&w).await;
    until_silent(&w).await;
    assert_eq!(last_leader(&w), before);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_group_elects_on_demand_and_a_member_that_returns_catches_up_by_itself() {
    for round_trip_ms in [2, 600] {
        let mut w = idle_world(3).await;
        let one_way = Duration::from_millis(round_trip_ms / 2);
        for node in servers(&w) {
            w.network
                .set_node_profile(node, LinkProfile { latency: one_way * 9 / 10..=one_way, ..LinkProfile::default() });
        }
        until_silent(&w).await;
        command(&w, pin(&w, "first")).await;
        until_silent(&w).await;
        let (old, term) = last_leader(&w);
        w.kill(old);
        until_silent(&w).await;
        command(&w, pin(&w, "missed")).await;
        until_silent(&w).await;
        assert_eq!(last_leader(&w).1.0, term.0 + 1, "{round_trip_ms} ms");
        start(&mut w, old.0[0]).await;
        w.until("it has caught up", MINUTE / 2, |w| has_pin(w, "missed")).await;
        until_silent(&w).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_wakes_no_group_and_a_client_learns_all_models_again() {
    for count in [1, 3] {
        let mut w = quiet_world(count).await;
        let before = raft_bytes(&w);
        servers(&w).into_iter().chain([CLIENT]).for_each(|node| w.kill(node));
        for n in 1..=count {
            start(&mut w, n).await;
        }
        w.start(CLIENT, Role::Client).await;
        w.until("it knows them", 10 * SECOND, |w| w.core(CLIENT).models().list().len() == names().len()).await;
        until_silent(&w).await;
        assert_eq!(raft_bytes(&w), before);
        command(&w, pin(&w, "after")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lagging_member_that_is_asked_first_does_not_keep_the_other_from_leading() {
    let mut w = quiet_world(3).await;
    assert_eq!(last_leader(&w).0, id(1));
    w.network.isolate(id(2));
    command(&w, pin(&w, "missed")).await;
    until_silent(&w).await;
    w.kill(id(1));
    w.network.heal_all();
    command(&w, pin(&w, "later")).await;
    w.until("both have both", 5 * SECOND, |w| has_pin(w, "missed") && has_pin(w, "later")).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_time_after_a_command_counts_towards_a_new_generation_and_quiet_branches_meet() {
    let w = quiet_world(3).await;
    w.network.partition(&[id(3), CLIENT]);
    sleep(16 * MINUTE).await;
    assert!(is_quiet(&w));
    assert_eq!(w.core(id(3)).model_status(&model()).wait, None);
    let began = tokio::time::Instant::now();
    while w.as_node(CLIENT, w.core(CLIENT).models().propose(&model(), pin(&w, "alone"))).await.is_err() {
        assert!(began.elapsed() < 16 * MINUTE);
        sleep(5 * SECOND).await;
    }
    assert!(began.elapsed() >= 15 * MINUTE);
    until_silent(&w).await;
    w.network.heal_all();
    w.until("all are in one branch", MINUTE, |w| has_pin(w, "alone")).await;
    until_silent(&w).await;
    assert_eq!(w.core(id(1)).groups().voters(&model()), servers(&w));
}

#[tokio::test(start_paused = true)]
async fn quiet_groups_log_newcomers_and_bans_and_replace_dead_and_draining_voters() {
    let mut w = quiet_world(3).await;
    let all_vote =
        |w: &World, voters: [u8; 3]| names().iter().all(|name| w.core(id(1)).groups().voters(name) == voters.map(id));
    start(&mut w, 4).await;
    w.kill(id(2));
    w.until("the dead one is replaced", 90 * SECOND, |w| all_vote(w, [1, 3, 4])).await;
    assert!(w.core(CLIENT).authorization().rosters().values().all(|roster| roster.has(id(4))));
    start(&mut w, 2).await;
    w.until("it is back", MINUTE / 2, |w| w.core(id(1)).groups().learners(&model()) == [id(2)]).await;
    until_silent(&w).await;

    let owner = w.core(id(1));
    let ban = Change::ShutOut { whom: Whom::Node(CLIENT), given_by: CLIENT, since: None };
    assert_eq!(w.as_node(id(1), owner.decide(&model(), ban, &TestKey(id(1)))).await, Ok(true));
    until_silent(&w).await;
    assert_eq!(w.core(id(2)).authorization().level_for(&model(), CLIENT), Level::ShutOut);

    w.as_node(id(1), async { owner.drain() }).await.unwrap();
    w.until("it has drained", MINUTE, |w| owner.drain_report(Vec::new()).done && all_vote(w, [2, 3, 4])).await;
}

#[tokio::test(start_paused = true)]
async fn one_of_two_voters_that_stops_leaves_the_recent_models_usable() {
    for stops in [id(1), id(2)] {
        let mut w = quiet_world(2).await;
        w.as_node(stops, w.core(stops).prepare_to_stop(SECOND)).await;
        w.kill(stops);
        until_silent(&w).await;
        command(&w, pin(&w, "alone")).await;
    }
}
