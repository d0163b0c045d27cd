//! What nodes believe of the mesh's models, what they tell of them, and whom they keep away.

use crate::common::create_model;
use crate::common::{TestKey, id, model};
use crate::consensus::support::{next_step, rollout, submit};
use crate::holders::World;
use starling_core::access::authorization::Invitation;
use starling_fixtures::OWNER;
use starling_protocol::codec::{Verbatim, encode};
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::record::Role;
use starling_protocol::roster::{Change, Decision, Level, SignedDecision, Whom};
use starling_protocol::wire::{Gossip, ModelAnnouncement, Service, Topic};
use starling_protocol::{Branch, ModelName, NodeId, PolicyVersion, Term, Timestamp};
use starling_storage::steps::delete_step;
use starling_storage::{Batch, Durability, Store};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const CLIENT: u8 = 99;
const STRANGER: u8 = 66;

/// Two servers with a model, a client, and a server of a stranger, which knows whom to believe and has no invitation.
async fn world() -> World {
    let mut world = World::with_holders(2, Role::Server).await;
    let creator = world.core(id(1));
    let tiny = model();
    world.as_node(id(1), create_model(&creator, &tiny, b"weights".to_vec(), BTreeMap::new())).await.unwrap();
    let stranger = Invitation { trusted: Some([OWNER.0, id(1), id(2)].into()), ..Invitation::default() };
    world.start_as(id(STRANGER), Role::Server, stranger).await;
    world.settle().await;
    world
        .until("all know the model", 20 * SECOND, |w| nodes().all(|n| w.core(n).models().get(&model()).is_some()))
        .await;
    world
}

fn nodes() -> impl Iterator<Item = NodeId> {
    [1, 2, CLIENT, STRANGER].map(id).into_iter()
}

fn announcement(name: &str) -> ModelAnnouncement {
    ModelAnnouncement {
        model: ModelName::new(name).unwrap(),
        id: None,
        branch: Branch { generation: 255, steps: u64::MAX, survivors: 255, opened_by: id(STRANGER) },
        voters: vec![id(STRANGER)],
        leader: Some((id(STRANGER), Term(u64::MAX))),
        version: PolicyVersion(u64::MAX),
        running_job: None,
        running_run: None,
        dropped: true,
        roster: u64::MAX,
        trusts_strangers: true,
        checks_strangers: false,
        volunteers: None,
        quiet: false,
        log_len: 0,
        agents: Default::default(),
        fork_of: None,
        feedback: None,
        blocker: None,
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_stranger_says_about_models_changes_nothing() {
    let world = world().await;
    let says = |a: ModelAnnouncement| {
        let transport = world.core(id(STRANGER)).transport().clone();
        transport.publish(Topic::Models, encode(&Gossip::Model(a)));
    };
    for n in 0..20 {
        says(announcement("tiny"));
        says(announcement(&format!("made-up-{n}")));
        sleep(SECOND).await;
    }
    for node in nodes().filter(|n| *n != id(STRANGER)) {
        let models = world.core(node).models().clone();
        assert_eq!(models.list().len(), 1, "{node}");
        assert_eq!(models.get(&model()).unwrap().branch, Branch::default(), "{node}");
        assert_eq!(world.core(node).authorization().level_for(&model(), id(STRANGER)), Level::Stranger, "{node}");
        let refusals = world.core(node).authorization().refusals();
        assert_eq!(
            refusals.iter().map(|r| (r.from, &*r.what)).collect::<Vec<_>>(),
            [(id(STRANGER), "announce models")]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_more_models_are_known_than_there_may_be() {
    let world = world().await;
    let models = world.core(id(CLIENT)).models().clone();
    for n in 0..3000 {
        world.as_node(id(CLIENT), async { models.on_announcement(id(1), announcement(&format!("m{n}"))) }).await;
    }
    assert_eq!(models.reported().len(), 2048);
}

#[tokio::test(start_paused = true)]
async fn a_client_follows_the_branch_that_has_a_leader() {
    let world = world().await;
    let models = world.core(id(CLIENT)).models().clone();
    let of_server = |server: u8, leads: bool| ModelAnnouncement {
        branch: Branch { generation: server, steps: 0, survivors: 1, opened_by: id(server) },
        voters: vec![id(server)],
        leader: leads.then_some((id(server), Term(1))),
        dropped: false,
        roster: 0,
        ..announcement("apart")
    };
    for (server, leads, followed) in [(2, false, 2), (1, true, 1), (2, false, 1), (2, true, 2), (1, true, 2)] {
        let announced = of_server(server, leads);
        world.as_node(id(CLIENT), async { models.on_announcement(id(server), announced.clone()) }).await;
        assert_eq!(models.get(&announced.model).unwrap().voters, [id(followed)], "after {announced:?}");
    }
}

fn decision(world: &World, change: Change) -> ControlEntry {
    let roster = world.core(id(1)).authorization().roster(&model()).unwrap();
    let decision = Decision { roster: roster.id, number: roster.decisions, at: Timestamp(2), change };
    ControlEntry::Decided(Box::new(SignedDecision::seal(decision, &TestKey(id(1)))))
}

#[tokio::test(start_paused = true)]
async fn nobody_talks_with_a_node_that_was_shut_out_until_an_owner_takes_it_back() {
    let world = world().await;
    let out = id(CLIENT);
    let is_cut_off = |w: &World| nodes().filter(|n| *n != out).all(|n| !w.core(n).transport().is_connected(out));
    assert!(!is_cut_off(&world));
    let shut_out = decision(&world, Change::ShutOut { whom: Whom::Node(out), given_by: out, since: None });
    world.as_node(id(1), world.core(id(1)).models().propose(&model(), shut_out)).await.unwrap();
    world.until("it is cut off", 20 * SECOND, is_cut_off).await;
    let level = world.core(out).authorization().level_for(&model(), out);
    assert_eq!(level, Level::ShutOut, "it heard why");
    sleep(10 * SECOND).await;
    assert!(is_cut_off(&world), "and it stays so");
    let call = world.core(out).transport().clone();
    let refused = world.as_node(out, call.call(id(2), Service::Models, Vec::new().into(), SECOND)).await;
    assert!(refused.is_err_and(|e| e.to_string().contains("shut one of the two out")));
    let invite = decision(&world, Change::Invite { node: out });
    world.as_node(id(1), world.core(id(1)).models().propose(&model(), invite)).await.unwrap();
    world.until("it is back", 30 * SECOND, |w| w.core(id(1)).membership().is_live(out)).await;
    assert_eq!(world.core(id(2)).authorization().level(out), Level::Invited);
}

#[tokio::test(start_paused = true)]
async fn a_stranger_cannot_make_a_model_either() {
    let world = world().await;
    let stranger = world.core(id(STRANGER));
    let other = ModelName::new("other").unwrap();
    let refused = world.as_node(id(STRANGER), create_model(&stranger, &other, vec![1], BTreeMap::new())).await;
    assert!(refused.unwrap_err().to_string().contains("`starling ticket`"));
    let end = Verbatim::new(ControlEntry::ModelDropped);
    let refused = world.as_node(id(STRANGER), stranger.models().propose(&model(), end.into_inner())).await;
    assert!(refused.unwrap_err().to_string().contains("only invited nodes may"));
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_hears_of_models_and_of_who_has_a_say_at_once() {
    let mut world = world().await;
    let newcomer = id(50);
    world.start(newcomer, Role::Client).await;
    let knows = |w: &World| w.core(newcomer).models().get(&model()).is_some_and(|a| a.leader.is_some());
    let took = world.until("it knows the leader", 5 * SECOND, knows).await;
    assert!(took <= SECOND, "{took:?}");
    let is_known = |w: &World| nodes().all(|n| w.core(n).authorization().has(newcomer));
    let took = world.until("its invitation counts everywhere", 10 * SECOND, is_known).await;
    assert!(took <= 5 * SECOND, "{took:?}");
}

/// Commits steps that consume a rollout each.
async fn train(world: &World, steps: u64) {
    let view = world.core(id(1)).groups().leadership(&model()).unwrap().get();
    let leader = world.core(view.leader.unwrap());
    let propose = async |entry| {
        let applied = world.as_node(leader.node(), leader.groups().propose_as(&model(), view.term, entry)).await;
        assert_eq!(applied, Ok(Applied::Yes));
    };
    propose(submit()).await;
    for version in 1..=steps {
        let state = leader.groups().state(&model()).unwrap().get();
        let mut entry = next_step(&state, view.term, &[version]);
        if let ControlEntry::StepCommitted(step) = &mut entry {
            step.weights = state.weights.clone().unwrap();
            // Two of these are longer than an answer.
            step.metrics.reward.insert("x".repeat(100 << 10), 1.0);
        }
        propose(entry).await;
    }
    let is_known = |w: &World| nodes().all(|n| w.core(n).models().get(&model()).unwrap().version.0 == steps);
    world.until("all know the last step", 60 * SECOND, is_known).await;
}

#[tokio::test(start_paused = true)]
async fn whoever_was_invited_reads_the_steps_that_a_group_keeps() {
    let world = world().await;
    train(&world, 7).await;
    for node in [1, CLIENT].map(id) {
        let core = world.core(node);
        let versions = async |from| {
            let steps = world.as_node(node, core.steps(&model(), PolicyVersion(from))).await.unwrap();
            steps.iter().map(|step| step.version.0).collect::<Vec<_>>()
        };
        assert_eq!(versions(0).await, [1, 2, 3, 4, 5, 6, 7], "{node}");
        assert_eq!(versions(6).await, [6, 7], "{node}");
        assert!(versions(8).await.is_empty(), "{node}");
    }
    let stranger = world.core(id(STRANGER));
    let refused = world.as_node(id(STRANGER), stranger.steps(&model(), PolicyVersion(0))).await.unwrap_err();
    assert!(refused.to_string().contains("only invited nodes may"), "{refused}");
    let refused = world.as_node(id(STRANGER), stranger.unreached_by(id(1))).await.unwrap_err();
    assert!(refused.to_string().contains("only invited nodes may"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn steps_that_a_member_has_missed_come_from_the_others() {
    let world = world().await;
    train(&world, 12).await;
    let forget = |server, versions: &[u64]| {
        let mut batch = Batch::new();
        versions.iter().for_each(|version| delete_step(&mut batch, &model(), PolicyVersion(*version)));
        world.core(id(server)).store().write(batch, Durability::Buffered).unwrap();
    };
    let versions = async |node| {
        let steps = world.as_node(id(node), world.core(id(node)).steps(&model(), PolicyVersion(0))).await.unwrap();
        steps.iter().map(|step| step.version.0).collect::<Vec<_>>()
    };
    forget(1, &[2, 3, 4, 5, 6, 10]);
    forget(2, &[1, 7, 8]);
    for node in [1, 2, CLIENT] {
        assert_eq!(versions(node).await, Vec::from_iter(1..=12), "{node}");
    }
    forget(2, &[3]);
    assert_eq!(versions(1).await, [1, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12], "nobody has step 3");
}

#[tokio::test(start_paused = true)]
async fn a_client_hears_what_trained_and_what_time_it_is() {
    let world = world().await;
    train(&world, 2).await;
    for node in [CLIENT, STRANGER].map(id) {
        let core = world.core(node);
        let (tiny, asked) = (model(), vec![rollout(2), rollout(9), rollout(1)]);
        let trained = world.as_node(node, core.trained(&tiny, asked)).await.unwrap();
        assert_eq!(trained, [Some(PolicyVersion(2)), None, Some(PolicyVersion(1))], "{node}");
        let ahead = world.as_node(node, core.ahead_of(id(1))).await.unwrap();
        assert!(ahead.abs() < 100, "{ahead} ms");
    }
}
