//! Bans and invitations across several models, after a model was dropped, and while there is none.

use crate::common::create_model;
use crate::common::{TestKey, id, model};
use crate::holders::World;
use starling_core::access::authorization::Invitation;
use starling_fixtures::record;
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::ControlEntry;
use starling_protocol::record::{NodeRecord, Role, SignedRecord};
use starling_protocol::roster::{Change, Credential, Grant, Level, RosterError, SignedGrant, Whom};
use starling_protocol::wire::{BlobCall, BlobReply, CALL_LEN_BYTES_MAX, RolloutCall, RolloutReply, Service};
use starling_protocol::{Hash, ModelName, NodeId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

fn name(name: &str) -> ModelName {
    ModelName::new(name).unwrap()
}

fn ban(node: u8) -> Change {
    Change::ShutOut { whom: Whom::Node(id(node)), given_by: id(node), since: None }
}

async fn create(world: &World, by: u8, model: &ModelName) {
    let weights = model.as_str().as_bytes().to_vec();
    world.as_node(id(by), create_model(&world.core(id(by)), model, weights, BTreeMap::new())).await.unwrap();
    sleep(10 * SECOND).await;
}

async fn drop_model(world: &World, model: &ModelName) {
    let leader = world.core(id(1)).models().get(model).unwrap().leader.unwrap().0;
    world.as_node(leader, world.core(leader).models().propose(model, ControlEntry::ModelDropped)).await.unwrap();
    sleep(10 * SECOND).await;
}

async fn decide(world: &World, model: &ModelName, change: Change) {
    assert_eq!(world.as_node(id(1), world.core(id(1)).decide(model, change, &TestKey(id(1)))).await, Ok(true));
}

fn is_cut_off(world: &World, node: u8) -> bool {
    [1, 2, 99].into_iter().all(|n| !world.core(id(n)).transport().is_connected(id(node)))
}

#[tokio::test(start_paused = true)]
async fn the_roster_of_a_dropped_model_keeps_no_banned_node_in_the_mesh() {
    let world = World::with_holders(3, Role::Server).await;
    create(&world, 1, &name("first")).await;
    create(&world, 1, &name("second")).await;
    drop_model(&world, &name("first")).await;
    decide(&world, &name("second"), ban(3)).await;
    world.until("it is cut off", 30 * SECOND, |w| is_cut_off(w, 3)).await;
    drop_model(&world, &name("second")).await;
    assert!(is_cut_off(&world, 3), "also while there is no model");
    create(&world, 2, &name("third")).await;
    let roster = world.core(id(99)).authorization().roster(&name("third")).unwrap();
    assert_eq!([1, 3, 99].map(|n| roster.level(id(n))), [Level::Owner, Level::ShutOut, Level::Invited]);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_join_after_a_drop_are_no_strangers() {
    let mut world = World::with_holders(1, Role::Server).await;
    create(&world, 1, &name("first")).await;
    drop_model(&world, &name("first")).await;
    world.start(id(2), Role::Server).await;
    world.start(id(3), Role::Witness).await;
    sleep(20 * SECOND).await;
    create(&world, 1, &name("second")).await;
    sleep(20 * SECOND).await;
    world.kill(id(1));
    sleep(30 * SECOND).await;
    for node in [2, 3, 99].map(id) {
        assert_eq!(world.core(node).authorization().refusals(), [], "{node}");
        assert!(world.core(node).models().is_dropped(&name("first")), "{node}");
        assert_eq!(world.core(node).models().get(&name("second")).unwrap().leader.unwrap().0, id(2), "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_model_of_its_own_gives_a_banned_node_nothing_of_the_others() {
    let world = World::with_holders(3, Role::Server).await;
    create(&world, 1, &model()).await;
    create(&world, 3, &name("own")).await;
    decide(&world, &model(), ban(3)).await;
    sleep(20 * SECOND).await;
    let ids = world.acknowledge(0..30).await;
    sleep(120 * SECOND).await;
    assert!(ids.iter().all(|r| world.holders_of(*r) == [id(1), id(2)]), "it holds no replica");
    let transport = world.core(id(3)).transport().clone();
    let call = async |service, body: Vec<u8>| {
        world.as_node(id(3), transport.call(id(1), service, body.into(), SECOND)).await.unwrap()
    };
    let bodies = call(Service::Rollouts, encode(&RolloutCall::Get(ids))).await;
    assert_eq!(decode("reply", &bodies, CALL_LEN_BYTES_MAX), Ok(RolloutReply::Bodies(Vec::new())));
    for (weights, is_given) in [("tiny", false), ("own", true)] {
        let chunk = call(Service::Blobs, encode(&BlobCall::Get(Hash::of(weights.as_bytes())))).await;
        assert_eq!(BlobReply::chunk_in(&chunk).is_some(), is_given, "{weights}");
    }
}

/// What `node` brings if it joins with the invitation of node 1, the founder, that has this `key`.
fn ticket(node: u8, key: u8, uses: u32) -> Invitation {
    let grant = SignedGrant::seal(Grant { key: id(key), uses, expires: Timestamp(u64::MAX) }, &TestKey(id(1)));
    let credential = (node != 1).then(|| Credential::new(grant, &TestKey(id(key)), id(node)));
    Invitation { trusted: Some([id(1)].into()), credential, founder: Some(id(1)), ..Invitation::default() }
}

#[tokio::test(start_paused = true)]
async fn tickets_and_bans_hold_before_the_first_model_and_over_a_restart() {
    let mut world = World::new();
    for (node, key) in [(1, 0), (2, 70), (99, 71), (4, 72)] {
        world.start_as(id(node), if node < 3 { Role::Server } else { Role::Client }, ticket(node, key, 1)).await;
    }
    sleep(10 * SECOND).await;
    let leaked = ticket(5, 73, 9).credential.unwrap().grant.grant.id();
    let revoke = Change::ShutOut { whom: Whom::Grant(leaked), given_by: id(1), since: None };
    for change in [revoke, ban(4), Change::Own { node: id(80) }] {
        let decided = world.as_node(id(1), world.core(id(1)).decide_interim(change, &TestKey(id(1)))).await;
        assert_eq!(decided, Ok(true));
    }
    assert!(world.as_node(id(2), world.core(id(2)).decide_interim(ban(99), &TestKey(id(2)))).await.is_err());
    world.until("it is cut off", 10 * SECOND, |w| is_cut_off(w, 4)).await;
    world.kill(id(99));
    let interim = world.core(id(1)).authorization().interim();
    world.kill(id(1));
    world.start_as(id(1), Role::Server, Invitation { interim, ..ticket(1, 0, 1) }).await;
    // The revoked ticket, the used one, and a good one.
    for (node, key, uses) in [(5, 73, 9), (6, 71, 1), (3, 74, 1)] {
        world.start_as(id(node), Role::Server, ticket(node, key, uses)).await;
    }
    sleep(20 * SECOND).await;
    let founder = world.core(id(1));
    assert_eq!([5, 6, 3].map(|n| founder.invited().has(id(n))), [false, false, true]);
    world.kill(id(6));
    create(&world, 2, &model()).await;
    let roster = founder.authorization().roster(&model()).unwrap();
    let levels = [Level::Owner, Level::Owner, Level::ShutOut, Level::Stranger, Level::Stranger];
    assert_eq!([1, 80, 4, 5, 6].map(|n| roster.level(id(n))), levels);
    assert_eq!(world.core(id(3)).authorization().level(id(5)), Level::Stranger);
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_has_not_heard_of_its_model_since_a_restart_decides_nothing_alone() {
    let mut world = World::new();
    world.start_as(id(1), Role::Client, Invitation { had_models: true, ..ticket(1, 0, 1) }).await;
    let decided = world.as_node(id(1), world.core(id(1)).decide_interim(ban(2), &TestKey(id(1)))).await;
    assert_eq!(decided, Err(RosterError::OtherRoster));
}

#[tokio::test(start_paused = true)]
async fn strangers_together_get_half_of_the_room_for_records() {
    let world = World::with_holders(1, Role::Server).await;
    let core = world.core(id(1));
    let takes = |n: u32, is_invited: bool| {
        let mut node = NodeId([7; 32]);
        node.0[..4].copy_from_slice(&n.to_be_bytes());
        let credential = is_invited.then(|| starling_fixtures::invited(node));
        let addresses = vec!["x".repeat(250); 16];
        let signed = SignedRecord::seal(
            &NodeRecord { credential, addresses, sequence: 1_000_000, ..record(node, Role::Client) },
            &TestKey(node),
        );
        let _verdict = core.membership().on_record(&signed, &TestKey(node));
        core.membership().record(node).map(|_| encode(&signed).len())
    };
    let taken: usize = world.as_node(id(1), async { (0..9000).filter_map(|n| takes(n, false)).sum() }).await;
    assert!((30 << 20..=33 << 20).contains(&taken), "{taken}");
    assert!(world.as_node(id(1), async { takes(9000, false).is_none() && takes(9001, true).is_some() }).await);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_creates_a_model_before_it_reaches_its_inviter_is_admitted() {
    let mut world = World::new();
    world.start_as(id(1), Role::Client, ticket(1, 0, 1)).await;
    world.network.isolate(id(1));
    world.start_as(id(2), Role::Server, ticket(2, 70, 1)).await;
    create(&world, 2, &model()).await;
    world.network.heal_all();
    assert!(world.network.connect(id(2), id(1)));
    let is_admitted =
        |w: &World| w.core(id(1)).authorization().has(id(2)) && w.core(id(1)).models().get(&model()).is_some();
    world.until("the inviter knows the server's model", 30 * SECOND, is_admitted).await;
}
