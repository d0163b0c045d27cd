//! Servers that are switched off and return, as real processes.

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::weights::hash_in_log;
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

/// Waits until the node's view of the model is as `wanted`, and returns it.
async fn view_when(node: &TestNode, what: &str, wanted: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    until(what, LIMIT, async || {
        let view = node.admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        if wanted(&view) { Ok(view) } else { Err(view.to_string()) }
    })
    .await
}

#[tokio::test]
async fn a_finished_job_outlasts_a_server_that_went_on_alone_whose_weights_become_a_model() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("branches")?;
    let owner = mesh.add("owner", Role::home(4)?).await?;
    let friend = mesh.add("friend", Role::home(4)?).await?;
    mesh.meet().await?;
    let has_finished = |job: usize| move |view: &Value| view["jobs"][job]["end"] == "finished";
    mesh.submit(owner, &Job::tiny("together", 1)).await?;
    view_when(&mesh[friend], "the first job ends", has_finished(0)).await?;
    mesh.all_vote(LIMIT).await?;
    mesh.caught_up(friend, 1, LIMIT).await?;

    // The owner goes on at once, because the friend gives up its vote.
    mesh.stop(friend).await?;
    mesh.submit(owner, &Job::tiny("longer", 3)).await?;
    view_when(&mesh[owner], "the owner's job ends", has_finished(1)).await?;
    mesh[owner].cli_json(&["checkpoint", "pin", MODEL, "result"]).await?;
    mesh.stop(owner).await?;

    mesh.start(friend).await?;
    let reopen = async || mesh[friend].cli_json(&["group", "reopen", MODEL]).await.map_err(|e| format!("{e:#}"));
    until("the friend opens a branch", LIMIT, reopen).await?;
    mesh.submit(friend, &Job { groups_per_step: 8, group_size: 4, ..Job::tiny("shorter", 1) }).await?;
    view_when(&mesh[friend], "the friend's job ends", has_finished(1)).await?;
    let listed = mesh[friend].cli_json(&["checkpoint", "list"]).await?;
    let lone_weights = &listed["models"][0]["steps"][1]["weights"];

    mesh.start(owner).await?;
    let view =
        view_when(&mesh[friend], "the friend joins the owner", |view| view["set_aside"][0]["steps"] == 1).await?;
    ensure!(view["version"] == 5 && view["pins"]["result"] == 5 && view["line"]["generation"] == 2, "{view}");
    mesh.all_vote(LIMIT).await?;

    let name = view["set_aside"][0]["name"].as_str().context("a name")?;
    let version = format!("{MODEL}@{name}");
    let command = format!("starling model copy {version} NEW_NAME");
    let status = mesh[friend].cli(&["status"]).await?.stdout;
    ensure!(status.contains(&command), "{status}");
    let report = mesh.root().join("report");
    mesh[owner].cli_json(&["job", "report", "--out", report.to_str().context("a path")?]).await?;
    ensure!(std::fs::read_to_string(report.join("index.html"))?.contains(&command));

    mesh[owner].cli_json(&["model", "copy", &version, "rescued"]).await?;
    let export = mesh.root().join("export");
    mesh[owner].cli_json(&["checkpoint", "export", &version, "--out", export.to_str().context("a path")?]).await?;
    ensure!(*lone_weights == hash_in_log(&export)?, "expected the friend's weights: {listed}");
    let of_job = mesh.root().join("of-job");
    mesh[owner].cli_json(&["checkpoint", "export", "shorter", "--out", of_job.to_str().context("a path")?]).await?;
    ensure!(*lone_weights == hash_in_log(&of_job)?, "expected that the friend's job keeps its result: {listed}");

    let delete = ["checkpoint", "unpin", MODEL, name];
    let refused = mesh[friend].cli(&delete).await?;
    ensure!(refused.code != Some(0) && refused.stderr.contains("only an owner"), "{refused:?}");
    mesh[owner].cli_json(&delete).await?;
    view_when(&mesh[friend], "the version is deleted", |view| view["set_aside"][0]["name"] != name).await?;
    mesh.passed();
    Ok(())
}
