//! Many long rollouts at once on a slow link: to their holders, and from there to a leader.

use crate::common::{TestKey, id, model};
use crate::holders::{JOB, World, seal};
use futures::future::join_all;
use starling_memory_network::LinkProfile;
use starling_protocol::record::Role;
use starling_protocol::rollout::{SealedRollout, read_rollout};
use starling_protocol::wire::RolloutAnnouncement;
use starling_protocol::{NodeId, PolicyVersion};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// `--upload 4`, in bytes a second.
const RATE: u64 = 500_000;
const GATEWAY: u8 = 99;

/// Twenty rollouts of 32,000 tokens, some 290 kB each.
fn long_rollouts() -> Vec<SealedRollout> {
    rollouts_of(20, 32_000)
}

fn rollouts_of(count: u32, tokens: usize) -> Vec<SealedRollout> {
    let key = TestKey(id(GATEWAY));
    let long = |n| {
        let mut rollout = read_rollout(&seal(n, key).bytes).unwrap();
        let t = &mut rollout.timelines[0];
        t.tokens.resize(tokens, 100_000);
        t.loss_mask.resize(tokens, false);
        t.behaviour_logprobs.resize(tokens, 0.0);
        t.policy_versions.resize(tokens, PolicyVersion(0));
        rollout.seal(&key).unwrap()
    };
    (0..count).map(long).collect()
}

fn slow_down(world: &World, node: u8, rate: u64) {
    world.network.set_node_profile(id(node), LinkProfile { bandwidth: Some(rate), ..LinkProfile::default() });
}

/// The time that so many copies of `rollouts` take at `rate`.
fn at_rate(rollouts: &[SealedRollout], copies: u64, rate: u64) -> Duration {
    Duration::from_millis(1000 * copies * rollouts.iter().map(|r| r.bytes.len() as u64).sum::<u64>() / rate)
}

/// Ends all at once. Returns the holders of each.
async fn end(world: &World, rollouts: &[SealedRollout]) -> Vec<Vec<NodeId>> {
    let (gateway, model) = (world.core(id(GATEWAY)), model());
    let all = rollouts.iter().map(|sealed| gateway.rollouts().replicate(&model, JOB, sealed.clone(), 2));
    world.as_node(id(GATEWAY), join_all(all)).await.into_iter().map(Result::unwrap).collect()
}

#[tokio::test(start_paused = true)]
async fn twenty_long_episodes_that_end_at_once_are_all_acknowledged_at_the_links_rate() {
    for rate in [RATE, 25 * RATE] {
        let (world, rollouts) = (World::with_holders(2, Role::Witness).await, long_rollouts());
        slow_down(&world, GATEWAY, rate);
        let since = Instant::now();
        assert_eq!(end(&world, &rollouts).await, vec![vec![id(1), id(2)]; 20]);
        assert!(since.elapsed() < at_rate(&rollouts, 2, rate) * 5 / 4, "{rate}: {:?}", since.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_is_cut_off_during_the_upload_is_replaced_within_seconds() {
    let (world, rollouts) = (World::with_holders(3, Role::Witness).await, long_rollouts());
    slow_down(&world, GATEWAY, RATE);
    let since = Instant::now();
    let cut = async {
        sleep(Duration::from_millis(100)).await;
        world.network.isolate(id(2));
    };
    let (holders, ()) = tokio::join!(end(&world, &rollouts), cut);
    assert_eq!(holders, vec![vec![id(1), id(3)]; 20]);
    assert!(since.elapsed() < at_rate(&rollouts, 2, RATE) + Duration::from_secs(8), "{:?}", since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_leader_fetches_long_rollouts_at_the_links_rate_together_or_one_by_one() {
    for at_once in [20, 1] {
        let (mut world, rollouts) = (World::with_holders(2, Role::Witness).await, long_rollouts());
        let holders = end(&world, &rollouts).await;
        world.start(id(50), Role::Client).await;
        world.settle().await;
        slow_down(&world, 50, RATE);
        let announce = |(r, holders): (&SealedRollout, _)| RolloutAnnouncement { id: r.id, job: JOB, holders };
        let announced: Vec<_> = rollouts.iter().zip(holders).map(announce).collect();
        let (leader, since) = (world.core(id(50)), Instant::now());
        let fetches = announced.chunks(at_once).map(|wanted| leader.rollouts().fetch(wanted));
        assert_eq!(world.as_node(id(50), join_all(fetches)).await.concat().len(), 20);
        assert!(since.elapsed() < at_rate(&rollouts, 1, RATE) * 5 / 4, "{at_once}: {:?}", since.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollout_that_is_far_longer_than_those_before_is_fetched_with_more_time() {
    let (mut world, rollouts) = (World::with_holders(3, Role::Witness).await, rollouts_of(1, 400_000));
    let holders = end(&world, &rollouts).await.remove(0);
    world.start(id(50), Role::Client).await;
    world.settle().await;
    for holder in &holders {
        world.network.set_link(*holder, id(50), LinkProfile { bandwidth: Some(RATE), ..LinkProfile::default() });
    }
    assert!(at_rate(&rollouts, 1, RATE) > Duration::from_secs(7));
    let (leader, wanted) = (world.core(id(50)), [RolloutAnnouncement { id: rollouts[0].id, job: JOB, holders }]);
    assert_eq!(world.as_node(id(50), leader.rollouts().fetch(&wanted)).await.len(), 1);
}
