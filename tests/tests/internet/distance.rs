//! Consensus between distant servers, and behind a full queue.

use super::downloads::Flood;
use super::{JOIN_LIMIT, STEPS_LIMIT, calm_client, failover, ms, says, three_more_steps, ticket_of, train, watch};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{MODEL, Network, Role, Router, Shape, TestMesh, patience, until};
use std::time::Duration;
use tokio::time::sleep;

const WATCHED_FOR: Duration = Duration::from_secs(60);
const FAILOVER_LIMIT: Duration = Duration::from_secs(20);

/// A path with this round trip between two such places, and 0.5 % of loss.
fn apart(round_trip: Duration) -> Shape {
    Shape { delay: round_trip / 2, loss: 0.005, ..Shape::default() }
}

#[tokio::test]
async fn a_server_that_joins_from_afar_costs_the_job_no_leader() -> anyhow::Result<()> {
    if let Some(why) = Network::why_not() {
        starling_fixtures::skip(why);
        return Ok(());
    }
    let network = Network::of_homes(2, &[])?;
    (0..2).try_for_each(|i| network.shape(i, apart(ms(400))))?;
    let mut mesh = TestMesh::new("afar")?.within(network);
    mesh.add("owner", Role::home(2)?).await?;
    train(&mesh, 0, "").await?;
    mesh.reach(1, STEPS_LIMIT).await?;
    // A witness would not vote beside one server, and a paused server is never handed the leadership.
    let friend = mesh.add("friend", Role::Server).await?;
    mesh[friend].cli_json(&["node", "pause"]).await?;
    let (led, trained) = watch(&mesh, async {
        mesh.all_vote(STEPS_LIMIT).await?;
        three_more_steps(&mesh).await
    })
    .await;
    trained?;
    ensure!(led.elections == 0 && led.share >= 0.9, "{led:?}");
    let status = mesh[0].admin("/status").await?;
    ensure!(status["lines"][0]["round_trip_ms"].as_u64() >= Some(400), "{}", status["lines"]);
    mesh.passed();
    Ok(())
}

/// Three servers and a client, which train. The first `witnesses` places are witnesses.
async fn three_servers(name: &str, network: Network, witnesses: usize) -> anyhow::Result<TestMesh> {
    let mut mesh = TestMesh::new(name)?.within(network);
    for i in 0..witnesses + 3 {
        mesh.add(&format!("node-{i}"), if i < witnesses { Role::Witness } else { Role::Server }).await?;
    }
    mesh.add("client", calm_client(&mesh)?).await?;
    mesh.meet().await?;
    train(&mesh, witnesses, "").await?;
    mesh.all_vote(2 * STEPS_LIMIT).await?;
    mesh.reach(2, 2 * STEPS_LIMIT).await?;
    Ok(mesh)
}

async fn keeps_and_replaces_its_leader(mut mesh: TestMesh, failover_limit: Duration) -> anyhow::Result<()> {
    let (led, ()) = watch(&mesh, sleep(WATCHED_FOR)).await;
    let took = failover(&mut mesh).await?;
    ensure!(led.share >= 0.9 && led.elections <= 1 && led.steps >= 3, "{led:?}");
    ensure!(took <= patience(failover_limit), "{took:?}");
    mesh.passed();
    Ok(())
}

async fn servers_apart(round_trip: Duration, failover_limit: Duration) -> anyhow::Result<()> {
    let network = Network::of_homes(4, &[])?;
    (0..4).try_for_each(|i| network.shape(i, apart(round_trip)))?;
    let mesh = three_servers(&format!("{}-ms", round_trip.as_millis()), network, 0).await?;
    keeps_and_replaces_its_leader(mesh, failover_limit).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn servers_400_ms_apart() -> anyhow::Result<()> {
    servers_apart(ms(400), FAILOVER_LIMIT).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn servers_one_second_apart() -> anyhow::Result<()> {
    servers_apart(ms(1000), 2 * FAILOVER_LIMIT).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn servers_one_second_apart_through_a_relay() -> anyhow::Result<()> {
    let network = Network::of_homes(1, &[Router::ChangesPorts; 4])?;
    // A relay passes weights on over QUIC, which would take minutes for the model with more loss.
    (0..5).try_for_each(|i| network.shape(i, Shape { loss: 0.0005, ..apart(ms(500)) }))?;
    let mesh = three_servers("relayed", network, 1).await?;
    says(&mesh, 1, &["node", "list"], &["relayed by"]).await?;
    keeps_and_replaces_its_leader(mesh, 2 * FAILOVER_LIMIT).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_backup_fills_the_leader_s_uplink() -> anyhow::Result<()> {
    let network = Network::of_homes(5, &[])?;
    let home = Shape { delay: ms(10), rate: Some((5.0, ms(600))), ..Shape::default() };
    (0..4).try_for_each(|i| network.shape(i, home.clone()))?;
    let mesh = three_servers("backup", network, 0).await?;
    let (leader, network) = (mesh.wait_for_leader().await?, mesh.network()?);
    let backup = Flood::start(network.space(leader), network.space(4), Some("cubic"))?;
    let (led, ()) = watch(&mesh, sleep(WATCHED_FOR)).await;
    says(&mesh, leader, &["node", "list"], &[" ms: "]).await?;
    eprintln!("the backup got {:.1} Mbit/s", backup.mbit_per_s());
    ensure!(led.share >= 0.9 && led.elections <= 1 && led.steps >= 3, "{led:?}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_server_that_is_too_distant_gets_no_vote() -> anyhow::Result<()> {
    let network = Network::of_homes(3, &[])?;
    network.shape(2, Shape { delay: ms(1800), ..Shape::default() })?;
    let mut mesh = TestMesh::new("too-distant")?.within(network);
    mesh.add("owner", Role::Server).await?;
    mesh.add("client", calm_client(&mesh)?).await?;
    train(&mesh, 0, "").await?;
    mesh.reach(1, STEPS_LIMIT).await?;
    let friend = mesh.add_with_ticket("friend", Role::Server, Some(ticket_of(&mesh, 0, &[]).await?)).await?;
    let (led, ()) = watch(&mesh, sleep(WATCHED_FOR)).await;
    let view = mesh[0].admin(&format!("/models/{MODEL}")).await?;
    ensure!(led.share >= 0.99 && led.elections == 0 && led.steps >= 3, "{led:?}");
    ensure!(view["voters"] == json!([mesh[0].id()]), "the voters are {}", view["voters"]);
    let served = mesh[friend].admin(&format!("/models/{MODEL}")).await?;
    ensure!(served["version"].as_u64() > Some(1), "the distant server does not follow the job: {served}");
    says(&mesh, friend, &["doctor"], &["a leader needs replies within 1.5s", "--election-timeout"]).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_distant_client_forks_a_running_job_and_resumes_it() -> anyhow::Result<()> {
    let network = Network::of_homes(4, &[])?;
    (0..4).try_for_each(|i| network.shape(i, apart(ms(400))))?;
    let mut mesh = three_servers("distant-fork", network, 0).await?;
    let client = 3;
    // A fork is a new job, whereas a resumed one keeps its first submitter.
    for (options, submitter) in [(&["--fork", "fork"][..], client), (&[], 0)] {
        let report = mesh[client].cli_json(&[&["job", "resume", "endless", "--steps", "2"], options].concat()).await?;
        eprintln!("{report}");
        // The stop saves the optimizer's state, of which the running job has made no copy yet.
        ensure!(!options.is_empty() || report["warnings"].is_null(), "{report}");
        let steps = report["resumes"]["steps"].as_u64().context("the step at which it goes on")? + 2;
        let expected = json!([report["job"], steps, steps, "finished", mesh[submitter].id()]);
        until("the client lists the job as finished", 2 * JOIN_LIMIT, async || {
            let list = mesh[client].cli_json(&["job", "list"]).await.map_err(|e| format!("{e:#}"))?;
            let is_it =
                |job: &Value| json!(["job", "steps", "of", "end", "submitted_by"].map(|key| &job[key])) == expected;
            if list["jobs"].as_array().is_some_and(|jobs| jobs.iter().any(is_it)) {
                Ok(())
            } else {
                Err(list.to_string())
            }
        })
        .await?;
    }
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}
