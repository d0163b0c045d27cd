//! A model with a long history of evaluations.

use super::world::{CLIENT, World};
use crate::common::{job_spec, model};
use starling_core::Recency;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::codec::encode;
use starling_protocol::control::{ControlEntry, EvalScore, EvaluationCompleted, JobEnd};
use starling_protocol::manifest::Manifest;
use starling_protocol::wire::CALL_LEN_BYTES_MAX;
use starling_protocol::{JobId, PolicyVersion, Timestamp};
use starling_storage::{RaftLog, RaftMeta};
use std::ops::Range;

const JOB: JobId = JobId([5; 16]);

async fn log(world: &World, entry: ControlEntry) {
    let leader = &world.nodes[&world.leader().unwrap()];
    leader.scope.run(leader.core.groups().propose(&model(), entry)).await.unwrap();
}

async fn evaluate(world: &World, steps: Range<u32>) {
    for step in steps {
        let pass_at = (0..16).map(|k| (k, 0.5)).collect();
        let score = EvalScore { samples: 1, mean: f64::from(step), pass_at, ..EvalScore::default() };
        let scores = (0..256).map(|set| (format!("set-{set}"), score.clone())).collect();
        let (phase, version) = (EvalPhase::Step(step.into()), PolicyVersion(0));
        log(
            world,
            ControlEntry::EvaluationCompleted(EvaluationCompleted { job: JOB, phase, version, scores, step: 0 }),
        )
        .await;
    }
}

/// The bytes of the state that each entry rewrites, and of the status that clients and volunteers fetch.
async fn bytes_on_the_path_of_a_step(world: &World) -> [usize; 2] {
    let store = world.nodes[&world.leader().unwrap()].store.clone();
    let state = RaftLog::new(store, model()).meta(RaftMeta::AppliedState).unwrap().unwrap();
    let status = world.as_client(world.nodes[&CLIENT].core.status_at_group(&model())).await.unwrap();
    [state.len(), encode(&status).len()]
}

#[tokio::test(start_paused = true)]
async fn megabytes_of_evaluations_are_in_neither_the_stored_state_nor_the_status_and_a_client_reads_them_all() {
    let mut world = World::start().await;
    let spec = Box::new(job_spec(Manifest::of(b"{}")));
    log(&world, ControlEntry::JobSubmitted { job: JOB, spec, at: Timestamp(1) }).await;
    log(&world, ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None }).await;
    evaluate(&world, 1..3).await;
    let early = bytes_on_the_path_of_a_step(&world).await;
    evaluate(&world, 3..101).await;
    let late = bytes_on_the_path_of_a_step(&world).await;
    assert!(late[0] <= early[0] + 16 && late[1] <= early[1] + 16, "{early:?} bytes at first, {late:?} in the end");

    let client = world.nodes[&CLIENT].core.clone();
    let jobs = world.as_client(client.jobs_of(&model(), Recency::Latest)).await.unwrap();
    assert!(encode(&jobs).len() > CALL_LEN_BYTES_MAX);
    let means: Vec<f64> = jobs[0].evaluations.iter().map(|it| it.scores["set-7"].mean).collect();
    assert_eq!(means, (1..101).map(f64::from).collect::<Vec<_>>());

    let leader = world.leader().unwrap();
    let state_of = |world: &World| world.nodes[&leader].core.groups().state(&model()).unwrap().get();
    let before = state_of(&world);
    world.kill(leader);
    world.restart(leader).await;
    assert!(state_of(&world).jobs == before.jobs);

    world
        .eventually("a leader", |w| w.leader().is_some_and(|n| w.nodes[&n].core.model_status(&model()).is_leader))
        .await;
    log(&world, ControlEntry::RunDeleted { job: JOB }).await;
    let leader = world.leader().unwrap();
    world.kill(leader);
    world.restart(leader).await;
    let state = world.nodes[&leader].core.groups().state(&model()).unwrap().get();
    assert!(state.jobs[0].is_deleted && state.jobs[0].evaluations.is_empty());
}

#[tokio::test(start_paused = true)]
async fn ended_jobs_are_not_in_the_state_that_each_entry_rewrites_and_are_read_again_in_their_order() {
    let mut world = World::start().await;
    let mut sizes = Vec::new();
    for number in (1..=12).rev() {
        let (job, spec) = (JobId([number; 16]), Box::new(job_spec(Manifest::of(b"{}"))));
        log(&world, ControlEntry::JobSubmitted { job, spec, at: Timestamp(1) }).await;
        log(&world, ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: None }).await;
        sizes.push(bytes_on_the_path_of_a_step(&world).await[0]);
    }
    assert!(sizes[11] <= sizes[0] + 16, "{sizes:?}");

    let leader = world.leader().unwrap();
    let state_of = |world: &World| world.nodes[&leader].core.groups().state(&model()).unwrap().get();
    let before = state_of(&world);
    world.kill(leader);
    world.restart(leader).await;
    let after = state_of(&world);
    assert!(after.jobs.len() == 12 && (&after.jobs, &after.results) == (&before.jobs, &before.results));
}
