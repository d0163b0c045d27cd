//! Tasks that are too long for an assignment, and sets whose job names their index.

use crate::common::{id, job_spec, model};
use crate::holders::JOB;
use crate::strangers::{STRANGER, Training};
use starling_core::client::Client;
use starling_core::task_sets::TaskReader;
use starling_protocol::assignment::Assignment;
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::job::JobSpec;
use starling_protocol::record::Role;
use starling_protocol::roster::Strangers;
use starling_protocol::wire::{Ask, JobAsk};
use starling_protocol::{JobId, Timestamp};
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const LONG_JOB: JobId = JobId([8; 16]);

/// The second line has so many chunks that the set is stored as a file, and the third begins in the last of them.
fn lines() -> [String; 3] {
    let long: String = (0..2_200_000).map(|i| format!("ü{i}")).collect();
    [r#"{"id":"a"}"#.into(), format!(r#"{{"id":"long","text":"{long}"}}"#), r#"{"id":"b"}"#.into()]
}

/// A mesh whose first job is over, and the entry of one on [`lines`].
async fn before_a_long_job() -> (Training, ControlEntry) {
    let training = Training::start(Strangers::Trusted, Role::Client).await;
    training.propose(ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None }).await;
    let blobs = training.world.core(id(1)).blobs().clone();
    let store = async {
        let set = blobs.put(lines().join("\n\n").into_bytes()).await.unwrap();
        let index = TaskReader::new(blobs.clone()).index(&set, None, &[]).await.unwrap();
        assert!(index.is_needed_for(&set));
        (set, blobs.put(index.to_bytes()).await.unwrap())
    };
    let (set, index) = training.world.as_node(id(1), store).await;
    let mut spec = JobSpec { strangers: Strangers::Trusted, groups_per_step: 8, ..job_spec(set) };
    spec.tasks[0].train_index = Some(index);
    (training, ControlEntry::JobSubmitted { job: LONG_JOB, spec: Box::new(spec), at: Timestamp(2) })
}

async fn begin(training: &Training, entry: ControlEntry) {
    training.propose(entry).await;
    sleep(10 * SECOND).await;
}

async fn line_of(training: &Training, client: &Client, a: &Assignment) -> String {
    assert_eq!(a.task_line.is_empty(), a.has_long_task(), "{}", a.task.id);
    if !a.has_long_task() {
        return a.task_line.clone();
    }
    training.world.as_node(client.core().node(), client.long_task(a.episode)).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_client_gets_the_lines_of_its_leases_and_no_others() {
    let (training, entry) = before_a_long_job().await;
    begin(&training, entry).await;
    let (stranger, invited) = (training.client(STRANGER), training.client(99));
    let own = training.claim(&stranger, 6).await.assignments;
    assert_eq!(own.iter().filter(|a| a.has_long_task()).count(), 2, "{} episodes", own.len());
    for a in &own {
        assert!(line_of(&training, &stranger, a).await == lines()[a.task.index as usize], "{}", a.task.id);
    }
    let others = training.claim(&invited, 6).await.assignments;
    let episode = others.iter().find(|a| a.has_long_task()).unwrap().episode;
    let ask = Ask::Job(JobAsk::TaskLine { episode, offset: 0, len_bytes: 100 });
    let refused = training.world.as_node(id(STRANGER), stranger.core().ask_leader(&model(), ask)).await.unwrap_err();
    assert!(refused.to_string().contains("is not leased to"), "{refused}");
    let state = training.world.core(id(1)).groups().state(&model()).unwrap().get();
    for file in state.task_sets() {
        let fetched =
            training.world.as_node(id(STRANGER), stranger.core().blobs().fetch(file, &[1, 2, 3].map(id))).await;
        assert!(fetched.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_sends_the_line_of_a_lease_that_it_took_over() {
    let (mut training, entry) = before_a_long_job().await;
    begin(&training, entry).await;
    let client = training.client(99);
    let long = training.claim(&client, 6).await.assignments.into_iter().find(Assignment::has_long_task).unwrap();
    let leader = training.world.core(id(1)).groups().leadership(&model()).unwrap().get().leader.unwrap();
    training.world.kill(leader);
    let renewing = training.world.as_node(id(99), async {
        loop {
            client.claim(&[], 0, &[long.episode]).await;
            sleep(SECOND).await;
        }
    });
    tokio::select! {
        line = line_of(&training, &client, &long) => assert!(line == lines()[1]),
        () = renewing => {}
    }
}
