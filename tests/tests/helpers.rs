//! Agents without any package, in Python and Node.js, as a process for each episode and as workers.

use anyhow::ensure;
use serde_json::{Value, json};
use starling_tests::{Job, Role, TestMesh, quoted, repository, until};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test]
async fn an_agent_needs_one_file_and_no_package() -> anyhow::Result<()> {
    let agents = repository().join("examples/agents");
    // The second program searches for Anthropic's API where Anthropic's package does.
    let mut programs = vec![
        format!("python3 {}", quoted(agents.join("plain/agent.py"))),
        format!("python3 {}", quoted(repository().join("tests/python/anthropic_agent.py"))),
    ];
    if Command::new("node").arg("--version").output().is_ok_and(|o| o.status.success()) {
        programs.push(format!("node {}", quoted(agents.join("node/agent.mjs"))));
    } else {
        starling_fixtures::skip("Node.js is not installed, so its agent is not tried");
    }
    let mut mesh = TestMesh::new("helpers")?;
    mesh.add("server", Role::Server).await?;
    // The job has more steps than the test waits for, so that every client has episodes to run.
    mesh.submit(0, &Job::tiny("helpers", 1000)).await?;
    for (i, program) in programs.into_iter().enumerate() {
        for worker in [false, true] {
            let name = format!("client-{i}-{worker}");
            let client = mesh.add(&name, Role::Client { agent: program.clone(), worker, slots: 1 }).await?;
            until(&format!("{program}, worker {worker}, ends episodes"), LIMIT, async || {
                let status = mesh[client].cli_json(&["status"]).await.map_err(|e| format!("{e:#}"))?;
                let agents = &status["agents"];
                if agents["ended"].as_u64() >= Some(2) { Ok(()) } else { Err(agents.to_string()) }
            })
            .await?;
            let status = mesh[client].cli_json(&["status"]).await?;
            ensure!(status["agents"]["last_failure"].is_null(), "{}", status["agents"]);
            mesh.stop(client).await?;
        }
    }
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_tempered_job_trains_on_policy_and_has_the_means_of_what_its_agent_reports() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("reported")?;
    mesh.add("server", Role::Server).await?;
    let agent = format!("python3 {}", quoted(repository().join("tests/python/reporting_agent.py")));
    mesh.add("client", Role::Client { agent, worker: true, slots: 2 }).await?;
    let job = Job { group_size: 4, ..Job::tiny("reported", 2) }
        .toml()
        .replace("max_tokens = 24", "max_tokens = 1\ntemperature = 0.6");
    let file = mesh.root().join("reported.toml");
    std::fs::write(&file, format!("staleness_max = 0\n{job}"))?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    mesh.reach(2, LIMIT).await?;
    let watched = mesh[0].cli(&["job", "watch", "reported", "--json"]).await?.stdout;
    ensure!(watched.lines().count() == 2, "{watched}");
    for line in watched.lines() {
        let metrics = &serde_json::from_str::<Value>(line)?["metrics"];
        ensure!(
            metrics["trained_tokens"] == 4 && metrics["mismatch_kl"].as_f64().is_some_and(|kl| kl.abs() < 1e-9),
            "{metrics}"
        );
        let want = json!({
            "completions": 4, "completion_length_mean": 1.0, "truncated_fraction": 1.0,
            "metrics": { "cut": 1.0, "sent_back": 0.0 }, "agent_rewards": {}, "turn_rewards": [],
        });
        ensure!(metrics["rollout_stats"] == want, "{metrics}");
    }
    ensure!(!std::fs::read_to_string(mesh[0].log())?.contains("train at temperature 1"), "tempered logprobs were lost");
    mesh.passed();
    Ok(())
}

/// The server has started in f32, and must follow the job on a CPU that multiplies in bf16.
#[tokio::test]
async fn a_bf16_job_is_sampled_in_the_precision_of_its_trainer() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("precision")?;
    mesh.add("server", Role::Server).await?;
    let agent = format!("python3 {}", quoted(repository().join("tests/python/reporting_agent.py")));
    mesh.add("client", Role::Client { agent, worker: true, slots: 2 }).await?;
    let mut class = Vec::new();
    for (steps, dtype) in [(2, "f32"), (4, "bf16")] {
        let job = Job { group_size: 4, ..Job::tiny("precision", 2) }
            .toml()
            .replace("max_tokens = 24", "max_tokens = 1")
            .replace("[trainer]", &format!("[trainer]\ndtype = \"{dtype}\"\nlora = {{ rank = 2 }}"));
        let file = mesh.root().join("precision.toml");
        std::fs::write(&file, format!("staleness_max = 0\n{job}"))?;
        mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
        mesh.reach(steps, LIMIT).await?;
        let watched = mesh[0].cli(&["job", "watch", "precision", "--json"]).await?.stdout;
        let step: Value = serde_json::from_str(watched.lines().last().unwrap_or_default())?;
        ensure!(step["metrics"]["mismatch_kl"].as_f64().is_some_and(|kl| kl.abs() < 1e-12), "{step}");
        class.push(mesh[0].cli_json(&["status"]).await?["serving"][0]["numeric_class"].to_string());
    }
    let cpu = std::fs::read_to_string("/proc/cpuinfo")?;
    let has_bf16 = cpu.contains("AuthenticAMD") && cpu.contains("avx512_bf16");
    ensure!(class[0].contains("cpu-f32") && !class[0].contains("bf16"), "{class:?}");
    ensure!(class[1].contains("bf16") == has_bf16, "{class:?}");
    mesh.passed();
    Ok(())
}
