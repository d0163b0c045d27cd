//! An application's requests train the model that answers them.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{MODEL, Role, TestMesh, quoted, repository, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn requests_of_an_application_are_answered_by_the_best_of_a_group_and_train_the_model() -> anyhow::Result<()> {
    let judge = format!("python3 {}", quoted(repository().join("examples/judge.py")));
    let mut mesh = TestMesh::new("one-to-many")?.with_arguments(&["--judge", &judge]);
    mesh.add("server-1", Role::Server).await?;
    let url = format!("{}/one-to-many/v1/chat/completions", mesh[0].http());
    let client = reqwest::Client::builder().no_proxy().timeout(LIMIT).build()?;
    let ask = async || -> anyhow::Result<(Option<String>, Value)> {
        let body = json!({ "model": MODEL, "max_tokens": 12, "messages": [{ "role": "user", "content": "12+34" }] });
        let answer = client.post(&url).json(&body).send().await?;
        let status = answer.status();
        let episodes = answer.headers().get("starling-episodes").and_then(|v| v.to_str().ok()).map(str::to_owned);
        let body: Value = answer.json().await?;
        ensure!(status.is_success() && body["choices"][0]["message"]["content"].is_string(), "{status} {body}");
        Ok((episodes, body))
    };

    let job = mesh.root().join("live.toml");
    std::fs::write(
        &job,
        format!(
            "name = \"live\"\nsteps = 2\ngroup_size = 3\ngroups_per_step = 2\ntasks = \"callers\"\n\n\
             [model]\nname = {MODEL:?}\n"
        ),
    )?;
    let submitted = mesh[0].cli_json(&["job", "submit", &job.display().to_string()]).await?;
    let job = submitted["job"].as_str().context("a job")?.to_owned();
    let groups = until("two steps are made of requests", LIMIT, async || {
        let (episodes, _) = ask().await.map_err(|e| format!("{e:#}"))?;
        let version = mesh.version().await;
        if version >= 2 { Ok(version) } else { Err(format!("version {version}, the last request: {episodes:?}")) }
    })
    .await;
    groups?;
    let rollouts = mesh[0].cli_json(&["rollout", "list", &job]).await?;
    let consumed = rollouts["rollouts"].as_array().into_iter().flatten().filter(|r| !r["consumed_by"].is_null());
    let tasks: Vec<String> = consumed.map(|r| r["task"]["id"].to_string()).collect();
    ensure!(tasks.len() >= 12, "two steps of two requests with three answers each: {rollouts}");
    for task in &tasks {
        ensure!(
            tasks.iter().filter(|t| *t == task).count() == 3,
            "the answers to one request are one group: {tasks:?}"
        );
    }
    // The job is over: the application still gets answers, and learns that nothing is trained.
    let (episodes, _) = ask().await?;
    ensure!(episodes.as_deref() == Some("0"), "{episodes:?}");
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}
