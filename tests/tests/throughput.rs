//! Work that is not wasted: long episodes train as often as they begin, and a pool computes a prompt about once.

use crate::long_episodes::metric;
use anyhow::ensure;
use starling_protocol::step::StepSummary;
use starling_tests::{Job, MODEL, Role, TestMesh, quoted, repository, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);

/// Runs a job to its end with an agent of `tests/python`, and returns the numbers that the agent has logged.
async fn run(mesh: TestMesh, job: &Job, settings: &str, agent: &str) -> anyhow::Result<(TestMesh, Vec<f64>)> {
    let [file, log] = ["job.toml", "agent.log"].map(|name| mesh.root().join(name));
    let helpers = format!("HELPERS={}", repository().join("examples/helpers").display());
    let mut mesh = mesh.with_arguments(&["--agent-env", &helpers, "--agent-env", &format!("LOG={}", log.display())]);
    std::fs::write(&file, format!("{settings}\n{}", job.toml()))?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    // While servers measure their devices on the same cores, some stall for seconds, and episodes rightly leave those.
    for server in mesh.nodes() {
        until("each server serves the model and has measured its device", LIMIT, async || {
            let status = server.admin("/status").await.map_err(|e| format!("{e:#}"))?;
            status["serving"][0]["fitness"].get("trains").map(drop).ok_or_else(|| status["serving"].to_string())
        })
        .await?;
    }
    let agent = format!("python3 {}", quoted(repository().join("tests/python").join(agent)));
    mesh.add("client", Role::Client { agent, worker: true, slots: 16 }).await?;
    mesh.caught_up(0, job.steps, LIMIT).await?;
    let numbers = std::fs::read_to_string(log)?.lines().map(str::parse).collect::<Result<_, _>>()?;
    Ok((mesh, numbers))
}

#[tokio::test]
async fn long_episodes_are_as_frequent_in_training_as_among_those_that_begin() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("uneven")?;
    mesh.add("server", Role::Server).await?;
    let job = Job { groups_per_step: 4, group_size: 4, ..Job::tiny("uneven", 12) };
    let (mesh, begun) = run(mesh, &job, "", "uneven_agent.py").await?;
    let steps: Vec<StepSummary> =
        serde_json::from_value(mesh[0].admin(&format!("/steps/{MODEL}")).await?["steps"].take())?;
    ensure!(steps.len() == 12, "{} steps", steps.len());
    // Only long episodes earn a reward. A job waits for them in its last steps in any case.
    let trained = steps[..10].iter().map(|step| step.metrics.reward["sums"]).sum::<f64>() / 10.0;
    let begun = begun[..160].iter().sum::<f64>() / 160.0;
    eprintln!("long episodes are {begun:.3} of those that began, and {trained:.3} of those that trained");
    ensure!(begun > 0.05 && trained >= 0.8 * begun, "{trained} of the trained ones, {begun} of those that began");
    mesh.passed();
    Ok(())
}

/// `episodes_stay_with_their_prefix_and_share_the_servers` in the core's tests shows the same in virtual time.
#[tokio::test]
#[ignore = "episodes rightly leave a server that stalls, so it needs an idle machine: the acceptance part `timing`"]
async fn four_servers_compute_the_prompts_of_eight_turns_about_once() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("turns")?;
    for n in 1..=4 {
        mesh.add(&format!("server-{n}"), Role::Server).await?;
    }
    mesh.meet().await?;
    let job = Job { groups_per_step: 4, group_size: 4, ..Job::tiny("turns", 3) };
    // New weights empty the prefix caches, so no episode may span a step.
    let (mesh, new) = run(mesh, &job, "staleness_max = 0", "turns_agent.py").await?;
    let mut computed = Vec::new();
    for server in &mesh.nodes()[..4] {
        computed.push(metric(server, "prompt_tokens_total", "cached=\"false\"").await?);
    }
    let ratio = computed.iter().sum::<f64>() / new.iter().sum::<f64>();
    eprintln!("the servers computed {computed:?} prompt tokens, {ratio:.2} times the new ones");
    ensure!(computed.iter().filter(|tokens| **tokens > 0.0).count() >= 3, "the work was not divided: {computed:?}");
    ensure!((0.8..=1.3).contains(&ratio), "{ratio} times the new prompt tokens: {computed:?}");
    mesh.passed();
    Ok(())
}
