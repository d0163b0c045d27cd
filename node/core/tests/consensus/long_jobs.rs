//! Jobs with more episodes than a snapshot could name.

use super::support::{World, id, model, next_step, rollout, submit};
use starling_protocol::codec::encode;
use starling_protocol::control::{Applied, CONSUMED_STEPS_KEPT, ControlEntry, Refusal};
use starling_protocol::manifest::Manifest;
use starling_protocol::record::Role;
use starling_protocol::{NodeId, PolicyVersion, Term};
use starling_storage::{blobs, consumed};
use std::ops::Range;
use std::time::Duration;

/// Proposes the next step as this release's leaders do, with figures that revision 0 does not know.
async fn propose(world: &World, (leader, term): (NodeId, Term), rollouts: Range<u64>) -> Applied {
    let mut entry = next_step(&world.state(leader), term, &rollouts.collect::<Vec<_>>());
    if let ControlEntry::StepCommitted(step) = &mut entry {
        step.metrics.rollout_stats = Some(Default::default());
    }
    world.groups(leader).propose_as(&model(), term, entry).await.unwrap()
}

async fn train(world: &World, leader: (NodeId, Term), steps: Range<u64>, episodes: u64) {
    for step in steps {
        assert_eq!(propose(world, leader, step * episodes..(step + 1) * episodes).await, Applied::Yes, "step {step}");
    }
}

async fn a_new_member_joins_after(steps: u64, episodes: u64) {
    let mut world = World::with_group(1, 1).await;
    let leader = world.leader().await;
    world.groups(leader.0).propose(&model(), submit()).await.unwrap();
    train(&world, leader, 0..2 * CONSUMED_STEPS_KEPT, episodes).await;
    let early = encode(&*world.state(leader.0)).len();
    train(&world, leader, 2 * CONSUMED_STEPS_KEPT..steps, episodes).await;
    let late = encode(&*world.state(leader.0)).len();
    assert!(late < early * 11 / 10, "{early} bytes at first, {late} in the end");

    let new = id(2);
    world.start(new, Role::Server).await;
    let has_joined = |w: &World| w.groups(new).state(&model()).is_some_and(|s| s.get().version.steps() == steps);
    world.until("the new member has the state", Duration::from_secs(60), has_joined).await;
    let first = consumed::is_consumed(&*world.stores[&new], rollout(0)).unwrap();
    assert_eq!(first, None, "it came by a snapshot");
    train(&world, leader, steps..steps + 1, episodes).await;
    world.crash(new, true);
    world.start(new, Role::Server).await;
    world.until("it comes back", Duration::from_secs(20), |w| w.state(new).version.steps() == steps + 1).await;
    let state = world.state(new);
    assert_eq!(state, world.state(leader.0));
    assert_eq!(state.consumed_count(), (steps + 1) * episodes);
    assert_eq!(state.consumed.len() as u64, CONSUMED_STEPS_KEPT * episodes);
    let oldest = (steps + 1 - CONSUMED_STEPS_KEPT) * episodes;
    let again = propose(&world, world.leader().await, oldest..oldest + 1).await;
    assert!(matches!(again, Applied::Refused(Refusal::ConsumedTwice { .. })), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_does_not_grow_with_the_episodes() {
    a_new_member_joins_after(600, 64).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes and 5 GiB of memory: `make acceptance` runs it"]
async fn a_new_member_joins_after_twenty_million_episodes() {
    a_new_member_joins_after(5000, 4000).await;
}

#[tokio::test(start_paused = true)]
async fn a_branch_that_goes_back_far_knows_what_was_consumed_there() {
    let mut world = World::with_group(2, 3).await;
    let leader = world.leader().await;
    world.groups(leader.0).propose(&model(), submit()).await.unwrap();
    train(&world, leader, 0..60, 2).await;
    let survivor = world.nodes.keys().copied().find(|node| *node != leader.0).unwrap();
    world.until("it has all steps", Duration::from_secs(5), |w| w.state(survivor).version.steps() == 60).await;
    let weights = blobs::put_manifest_bytes(&*world.stores[&survivor], &20_u64.to_be_bytes()).unwrap();
    assert_eq!(weights, Manifest::of(&20_u64.to_be_bytes()));
    for node in (1..=3).map(id).filter(|node| *node != survivor) {
        world.crash(node, true);
    }
    let has_gone_back = |w: &World| w.view(survivor).is_self && w.state(survivor).version == PolicyVersion(20);
    world.until("it goes on from the weights that it has", Duration::from_secs(20 * 60), has_gone_back).await;
    let state = world.state(survivor);
    assert_eq!((state.consumed_count(), state.consumed.len() as u64), (40, 2 * CONSUMED_STEPS_KEPT));
    let leader = world.leader().await;
    let again = propose(&world, leader, 38..40).await;
    assert!(matches!(again, Applied::Refused(Refusal::ConsumedTwice { .. })), "{again:?}");
    assert_eq!(propose(&world, leader, 40..42).await, Applied::Yes, "those of the steps that were given up are free");
}
