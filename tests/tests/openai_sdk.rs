//! The `openai` and `anthropic` packages, unmodified, against a running node; and the example agent in Python.

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::{Job, MODEL, Role, TestMesh, patience, python, python_anthropic, quoted, repository, until};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test]
async fn the_openai_package_works_as_it_is() -> anyhow::Result<()> {
    checks("sdk", python()?, &["python/openai_sdk.py", "conformance/openai/fields.py"]).await
}

#[tokio::test]
async fn the_anthropic_package_works_as_it_is() -> anyhow::Result<()> {
    checks("anthropic-sdk", python_anthropic()?, &["python/anthropic_sdk.py", "conformance/anthropic/fields.py"]).await
}

/// Runs scripts of checks against a node that serves the embedded model.
async fn checks(name: &str, python: PathBuf, scripts: &[&str]) -> anyhow::Result<()> {
    let mut mesh = TestMesh::new(name)?;
    mesh.add("server-1", Role::Server).await?;
    // Too few episodes end for a step, so the weights stay those of the embedded model.
    mesh.submit(0, &Job { groups_per_step: 64, ..Job::tiny(name, 1) }).await?;
    until("the model is served", LIMIT, async || {
        let status = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["serving"][0]["model"] == MODEL { Ok(()) } else { Err(status["doing"].to_string()) }
    })
    .await?;
    for script in scripts {
        run(&python, script, mesh[0].http()).await?;
    }
    mesh.passed();
    Ok(())
}

/// Runs one script to its end. It prints a JSON line for each check.
async fn run(python: &Path, script: &str, http: &str) -> anyhow::Result<()> {
    let tests = repository().join("tests");
    let mut checks = tokio::process::Command::new(python);
    checks.arg(tests.join(script)).arg(http).arg(MODEL).env("STARLING_HTTP", http).env("STARLING_MODEL", MODEL);
    checks.env("PYTHONPATH", tests.join("conformance/harness")).env("PYTHONDONTWRITEBYTECODE", "1");
    checks.stdin(Stdio::null()).kill_on_drop(true).env("NO_PROXY", "127.0.0.1");
    let output = tokio::time::timeout(patience(LIMIT), checks.output()).await.context("the checks did not end")??;
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(!out.trim().is_empty(), "{script} did not start: {err}");
    let mut failed = String::new();
    for line in out.lines() {
        let check: Value = serde_json::from_str(line).with_context(|| format!("{line}\n{err}"))?;
        if !check["error"].is_null() {
            failed.push_str(&format!("{}: {}\n", check["check"].as_str().unwrap_or_default(), check["error"]));
        }
    }
    ensure!(failed.is_empty() && output.status.success(), "{script}: {failed}{err}");
    eprintln!("{script} passed");
    Ok(())
}

#[tokio::test]
async fn the_example_agent_in_python_trains_a_step() -> anyhow::Result<()> {
    let python = python()?;
    let agent = format!("{} {}", quoted(&python), quoted(repository().join("examples/agents/python/agent.py")));
    let mut mesh = TestMesh::new("python-agent")?;
    mesh.add("server-1", Role::Server).await?;
    let job = Job { sets: vec!["sums", "calculator"], groups_per_step: 2, ..Job::tiny("python-agent", 1) };
    let job = mesh.submit(0, &job).await?;
    // Each episode is a process that imports openai anew: two at once keep two cores busy.
    let client = mesh.add("client-1", Role::Client { agent, worker: false, slots: 2 }).await?;
    mesh.reach(1, LIMIT).await?;
    let rollouts = mesh[0].cli_json(&["rollout", "list", &job]).await?;
    let consumed: Vec<&Value> =
        rollouts["rollouts"].as_array().into_iter().flatten().filter(|r| r["consumed_by"] == 1).collect();
    ensure!(consumed.len() == 4, "two groups of two: {rollouts}");
    ensure!(consumed.iter().all(|r| r["turns"].as_u64() > Some(0)), "every episode asked the model: {rollouts}");
    let status = mesh[client].cli_json(&["status"]).await?;
    ensure!(status["agents"]["ended"].as_u64() >= Some(4), "{}", status["agents"]);
    ensure!(status["agents"]["last_failure"].is_null(), "{}", status["agents"]);
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}
