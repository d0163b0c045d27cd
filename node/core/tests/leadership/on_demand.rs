//! Jobs on a server that has memory for only one of them.

use super::*;
use starling_protocol::ModelName;

#[tokio::test(start_paused = true)]
async fn a_job_that_does_not_fit_names_the_one_ahead_also_after_a_restart_and_then_takes_its_place() {
    let small = || Bounded::new(device(1, SECOND), 1);
    let mut w = world(vec![small()], 0, MaintenanceConfig::default()).await;
    run_group(&w).await;
    let (core, second): (_, ModelName) = (w.core(id(1)), "a-second".parse().unwrap());
    let files = BTreeMap::from([("config.json".to_owned(), tiny().to_json().into_bytes())]);
    w.as_node(id(1), crate::common::create_model(&core, &second, b"other".to_vec(), files)).await.unwrap();
    sleep(5 * SECOND).await;
    let first = state(&w, id(1)).running_job().unwrap().spec.clone();
    let expected = format!("waiting for memory, behind job {} of {}", first.name, first.model);
    let spec = Box::new(JobSpec { model: second.clone(), ..first });
    let entry = ControlEntry::JobSubmitted { job: SECOND_JOB, spec, at: Timestamp(2) };
    w.as_node(id(1), core.models().propose(&second, entry)).await.unwrap();
    let waits = |w: &World| w.core(id(1)).leader(&second).is_some_and(|leader| leader.activity().doing == expected);
    w.until("it waits", 5 * SECOND, waits).await;

    w.kill(id(1));
    w.start_with(id(1), Role::Server, small()).await;
    w.until("it waits again", 30 * SECOND, waits).await;
    run_group(&w).await;

    let core = w.core(id(1));
    let end = ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None };
    w.as_node(id(1), core.models().propose(&model(), end)).await.unwrap();
    w.until("it trains", 10 * SECOND, |_| core.leader(&second).unwrap().ledger_counts().is_some()).await;
    let served = || core.hosting().list().into_iter().map(|hosted| hosted.model).collect::<Vec<_>>();
    w.until("it alone is served", 5 * SECOND, |_| served() == [second.clone()]).await;
    assert_eq!(core.hosting().unserved(), []);
}
