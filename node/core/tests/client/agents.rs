//! Deployed agents: the choice of the one that begins an episode, and an agent that fails when its leader changes.

use super::leases::submit_of;
use super::world::{CLIENT, World};
use crate::common::{TestKey, id, model};
use starling_core::client::{Claimed, Client, ClientConfig};
use starling_core::models::LeaderError;
use starling_protocol::cause::AbortKind;
use starling_protocol::control::{ControlEntry, ModelState};
use starling_protocol::deployment::{Bundle, BundleId, Change, Order, SignedOrder};
use starling_protocol::manifest::Manifest;
use starling_protocol::{EpisodeId, NodeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

fn state(world: &World) -> Arc<ModelState> {
    world.nodes[&world.leader().unwrap()].core.groups().state(&model()).unwrap().get()
}

fn bundle(name: &str) -> Bundle {
    Bundle { name: name.into(), archive: Manifest::of(name.as_bytes()) }
}

fn order(world: &World, by: NodeId, name: &str) -> SignedOrder {
    let (revision, change) = (state(world).agents.revision, Change::Deploy { bundle: bundle(name), percent: 100 });
    SignedOrder::seal(Order { model: model(), revision, at: Timestamp(1), change }, &TestKey(by))
}

async fn propose(world: &World, order: SignedOrder) -> Result<(), LeaderError> {
    let entry = ControlEntry::AgentOrdered(Box::new(order));
    world.as_client(world.nodes[&CLIENT].core.models().propose(&model(), entry)).await
}

async fn deploy(world: &World, name: &str) -> BundleId {
    propose(world, order(world, id(CLIENT), name)).await.unwrap();
    bundle(name).id()
}

async fn claim(world: &World, want: usize, running: &[EpisodeId]) -> Claimed {
    for _ in 0..1000 {
        let claimed = world.as_client(world.client.claim_deployed(&[], want, running)).await;
        if !claimed.assignments.is_empty() {
            assert!(claimed.assignments.iter().all(|a| claimed.bundles.contains_key(&a.bundle.unwrap())));
            return claimed;
        }
        sleep(Duration::from_millis(20)).await;
    }
    panic!("no episodes");
}

#[tokio::test(start_paused = true)]
async fn an_episode_begins_with_what_is_deployed_then_even_if_it_was_leased_before() {
    let world = World::start().await;
    submit_of(&world, 60_000, 8).await;
    let waits = loop {
        let claimed = world.as_client(world.client.claim_deployed(&[], 4, &[])).await;
        assert!(claimed.assignments.is_empty());
        match claimed.wait {
            Some(why) if why.contains("no agent is deployed") => break why,
            _ => sleep(Duration::from_millis(20)).await,
        }
    };
    assert!(waits.starts_with("tiny: "), "{waits}");
    let a = deploy(&world, "a").await;
    let mut held: Vec<EpisodeId> = Vec::new();
    for want in [4, 1] {
        let claimed = claim(&world, want, &held).await;
        assert!(claimed.assignments.iter().all(|e| e.bundle == Some(a)));
        held.extend(claimed.assignments.iter().map(|e| e.episode));
    }
    let ledger = || world.nodes[&world.leader().unwrap()].core.model_status(&model()).ledger.map(|l| l.running);
    assert_eq!(ledger(), Some(9), "five run, four are leased ahead");
    let b = deploy(&world, "b").await;
    let next = claim(&world, 3, &held).await;
    assert_eq!(next.assignments.len(), 3);
    assert!(next.assignments.iter().all(|e| e.bundle == Some(b)), "{next:?}");
    assert_eq!(world.client.lease(held[0]).unwrap().assignment.bundle, Some(a), "what runs is left alone");
    // A client that brings its own agent gets no deployed one.
    let own = world.as_client(world.client.claim(&[], 1, &held)).await;
    assert_eq!(own.assignments[0].bundle, None);
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_offers_the_same_agent_and_withdraws_it_when_it_fails() {
    let world = World::start().await;
    submit_of(&world, 60_000, 8).await;
    let (a, b) = (deploy(&world, "a").await, deploy(&world, "b").await);
    assert_eq!(claim(&world, 1, &[]).await.assignments[0].bundle, Some(b));
    let old = world.leader().unwrap();
    world.kill(old);
    world.eventually("another leads", |w| w.leader().is_some_and(|l| l != old)).await;
    let mut failed = 0;
    while state(&world).agents.current == Some(b) {
        assert!(failed < 20, "twenty episodes failed, and it still runs");
        let claimed = claim(&world, 1, &[]).await;
        for episode in claimed.assignments.iter().filter(|e| e.bundle == Some(b)) {
            failed += 1;
            world
                .as_client(world.client.report_failure(
                    episode.episode,
                    AbortKind::Agent,
                    "Traceback: no such tool".into(),
                ))
                .await;
            world.as_client(world.client.abort(episode, "it failed".into())).await;
        }
        sleep(Duration::from_millis(50)).await;
    }
    let deployments = state(&world).agents.clone();
    assert_eq!(deployments.current, Some(a));
    let why = &deployments.get(b).unwrap().withdrawn.as_ref().unwrap().why;
    assert!(why.contains("episodes failed") && why.contains("Traceback: no such tool"), "{why}");
    assert_eq!(claim(&world, 1, &[]).await.assignments[0].bundle, Some(a));
}

#[tokio::test(start_paused = true)]
async fn only_whom_the_job_trusts_may_deploy_and_a_client_may_trust_fewer() {
    let world = World::start().await;
    submit_of(&world, 60_000, 8).await;
    let refused = propose(&world, order(&world, id(1), "x")).await.unwrap_err().to_string();
    assert!(refused.contains("may not deploy for this job"), "{refused}");
    let mut forged = order(&world, id(1), "x");
    forged.signature.signer = id(CLIENT);
    let refused = propose(&world, forged).await.unwrap_err().to_string();
    assert!(refused.contains("is not signed by"), "{refused}");
    assert_eq!(state(&world).agents.current, None);
    deploy(&world, "a").await;
    let config = ClientConfig { agents_from: vec![id(2)], ..ClientConfig::default() };
    let wary = Client::new(world.nodes[&CLIENT].core.clone(), config);
    for _ in 0..5 {
        let claimed = world.as_client(wary.claim_deployed(&[], 1, &[])).await;
        assert!(claimed.assignments.is_empty());
        let why = claimed.wait.unwrap();
        assert!(why.contains("from whom this node takes none"), "{why}");
    }
}
