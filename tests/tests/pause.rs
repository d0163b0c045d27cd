//! Volunteers take their machines back while a job trains.

use anyhow::ensure;
use starling_tests::{Job, Role, TestMesh, patience, quoted, until};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
/// By then a machine is free.
const FREE_WITHIN: Duration = Duration::from_secs(5);

#[tokio::test]
async fn a_paused_machine_is_free_within_seconds_and_the_job_goes_on() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("pause")?;
    for server in ["server-1", "server-2", "server-3"] {
        mesh.add(server, Role::Server).await?;
    }
    for client in ["client-1", "client-2"] {
        let agent =
            Role::Client { agent: format!("sh -c 'sleep 1; exec \"$0\"' {}", agent()?), worker: false, slots: 2 };
        mesh.add(client, agent).await?;
    }
    mesh.meet().await?;
    let job = Job { groups_per_step: 2, lease_ttl_s: 5, ..Job::tiny("pause", 100_000) };
    let job = mesh.submit(0, &job).await?;
    mesh.reach(1, LIMIT).await?;

    // The leader first, then a client in the middle of its episodes.
    let leader = mesh.wait_for_leader().await?;
    for i in [leader, 3] {
        until("it has work", LIMIT, async || {
            let status = mesh[i].admin("/status").await.map_err(|e| format!("{e:#}"))?;
            let works = !status["serving"].as_array().is_some_and(Vec::is_empty)
                || status["agents"]["running"].as_u64() > Some(0);
            if works { Ok(()) } else { Err(status.to_string()) }
        })
        .await?;
        let asked = Instant::now();
        let output = mesh[i].cli(&["node", "pause", "--for", "1h"]).await?;
        let took = asked.elapsed();
        eprintln!("{} was free after {took:?}", mesh[i].name());
        ensure!(output.code == Some(0) && output.stdout.contains("the mesh computes nothing here"), "{output:?}");
        ensure!(took < patience(FREE_WITHIN), "it took {took:?}");
        let status = mesh[i].admin("/status").await?;
        ensure!(status["paused"]["since"].is_u64() && status["paused"]["until"].is_u64(), "{status}");
        ensure!(status["serving"].as_array().is_some_and(Vec::is_empty), "no model is in memory: {status}");
        ensure!(status["agents"].is_null() || status["agents"]["running"] == 0, "no agent runs: {status}");
    }
    let version = mesh.version().await;
    mesh.reach(version + 3, LIMIT).await?;
    ensure!(mesh.wait_for_leader().await? != leader, "another server leads");
    until("other nodes know of both pauses", LIMIT, async || {
        let listed = mesh[1].cli(&["node", "list"]).await.map_err(|e| format!("{e:#}"))?;
        let paused = listed.stdout.lines().filter(|line| line.contains("paused since")).count();
        if paused == 2 { Ok(()) } else { Err(listed.stdout) }
    })
    .await?;

    // A pause lasts over a restart, and its copies are served meanwhile.
    mesh.stop(leader).await?;
    mesh.start(leader).await?;
    ensure!(mesh[leader].admin("/status").await?["paused"]["since"].is_u64(), "it is still paused");
    for i in [leader, 3] {
        let resumed = mesh[i].cli_json(&["node", "resume"]).await?;
        ensure!(resumed["paused"].is_null(), "{resumed}");
    }
    until("the server serves, and the client runs episodes again", LIMIT, async || {
        let of = async |i: usize| mesh[i].admin("/status").await.map_err(|e| format!("{e:#}"));
        let (server, client) = (of(leader).await?, of(3).await?);
        let serves = server["serving"].as_array().is_some_and(|models| !models.is_empty());
        if serves && client["agents"]["running"].as_u64() > Some(0) {
            Ok(())
        } else {
            Err(format!("{server} {client}"))
        }
    })
    .await?;

    mesh.settle(&job, LIMIT).await?;
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

fn agent() -> anyhow::Result<String> {
    Ok(quoted(starling_tests::agent_binary()?))
}
