//! A holder that was away while steps consumed its rollouts, and catches up by a snapshot that no longer names them.

use crate::common::{id, model};
use crate::consensus::support::next_step;
use crate::holders::World;
use crate::strangers::Training;
use starling_protocol::PolicyVersion;
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::record::Role;
use starling_protocol::roster::Strangers;
use starling_storage::consumed::is_consumed;
use starling_storage::steps;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn it_learns_from_the_leader_that_they_are_consumed() {
    let mut world = Training::start(Strangers::Off, Role::Client).await.world;
    let first = world.core(id(1));
    world.until("all vote", MINUTE, |_| first.groups().voters(&model()).len() == 3).await;
    let view = first.groups().leadership(&model()).unwrap().get();
    let leader = world.core(view.leader.unwrap());
    let away = (1..=3).map(id).find(|node| *node != leader.node()).unwrap();
    let mut rollouts = world.acknowledge(0..20).await;
    rollouts.retain(|rollout| world.holders_of(*rollout).contains(&away));
    let waiting = rollouts.pop().unwrap();
    assert!(!rollouts.is_empty());
    world.kill(away);
    for step in 0..800 {
        let state = leader.groups().state(&model()).unwrap().get();
        let mut entry = next_step(&state, view.term, &[step]);
        if let ControlEntry::StepCommitted(entry) = &mut entry {
            entry.weights = state.weights.clone().unwrap();
            entry.metrics.rollout_stats = Some(Default::default());
            entry.consumed.extend(rollouts.iter().filter(|_| step == 0));
        }
        let applied = world.as_node(leader.node(), leader.groups().propose_as(&model(), view.term, entry)).await;
        assert_eq!(applied, Ok(Applied::Yes), "step {step}");
    }
    world.start(away, Role::Server).await;
    let mark = |w: &World, rollout| is_consumed(&*w.stores[&away], rollout).unwrap();
    let are_marked = |w: &World| rollouts.iter().all(|rollout| mark(w, *rollout) == Some(PolicyVersion(1)));
    world.until("they are marked, so that the collector deletes them", 10 * MINUTE, are_marked).await;
    assert_eq!(steps::step(&*world.stores[&away], &model(), PolicyVersion(1)).unwrap(), None, "it came by a snapshot");
    assert_eq!(mark(&world, waiting), None);
}
