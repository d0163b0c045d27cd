//! Two models learn from the same episodes, and one of them loses its leader on the way.

use anyhow::ensure;
use serde_json::Value;
use starling_tests::{Role, TestMesh, python, repository, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
const MODELS: [&str; 2] = ["planner", "solver"];

#[tokio::test]
async fn an_episode_of_two_models_ends_for_both_or_for_none() -> anyhow::Result<()> {
    let folder = repository().join("examples/planner_and_solver");
    let mut mesh = TestMesh::new("two-models")?;
    for i in 1..=3 {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;
    for model in MODELS {
        // The example's jobs, with steps of a size for two cores.
        let text = std::fs::read_to_string(folder.join(format!("{model}.toml")))?;
        let text =
            text.replace("groups_per_step = 32", "groups_per_step = 2").replace("group_size = 8", "group_size = 4");
        let text = text.replace("\"tasks.py\"", &format!("{:?}", folder.join("tasks.py").display().to_string()));
        let file = mesh.root().join(format!("{model}.toml"));
        std::fs::write(&file, text)?;
        mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    }
    let agent = format!("{} {}", python()?.display(), folder.join("agent.py").display());
    mesh.add("client", Role::Client { agent, worker: true, slots: 4 }).await?;
    let first = reach(&mesh, [1, 1]).await?;

    let leader = leader_of(&mesh, "solver").await?;
    mesh.kill(leader)?;
    let next = reach(&mesh, first.map(|version| version + 2)).await?;
    mesh.start(leader).await?;
    ensure!(leader_of(&mesh, "solver").await? != leader, "another one leads");

    // Every end is tried until it is held, so the client's own end leaves no episode open.
    mesh.stop_all().await?;
    let report = mesh.read_stores()?;
    report.ensure_clean()?;
    ensure!(report.audit.held > 0 && report.audit.half_ended.is_empty(), "{:?}", report.audit);
    eprintln!("versions {first:?}, and {next:?} after a kill: {} rollouts", report.audit.held);
    mesh.passed();
    Ok(())
}

/// The status of a model on each running server.
async fn views(mesh: &TestMesh, model: &str) -> Vec<(usize, Value)> {
    let mut views = Vec::new();
    for (i, node) in mesh.nodes().iter().enumerate().filter(|(_, n)| n.is_server() && n.is_up()) {
        if let Ok(view) = node.admin(&format!("/models/{model}")).await {
            views.push((i, view));
        }
    }
    views
}

async fn leader_of(mesh: &TestMesh, model: &str) -> anyhow::Result<usize> {
    until(&format!("{model} has a leader"), LIMIT, async || {
        let leaders = views(mesh, model).await.into_iter().filter(|(_, view)| view["is_leader"] == true);
        leaders.max_by_key(|(_, view)| view["term"].as_u64()).map(|(i, _)| i).ok_or_else(|| "none".into())
    })
    .await
}

/// Waits until both models have these versions, and returns what they have.
async fn reach(mesh: &TestMesh, wanted: [u64; 2]) -> anyhow::Result<[u64; 2]> {
    until(&format!("versions {wanted:?}"), LIMIT, async || {
        let mut have = [0; 2];
        let mut reported = Vec::new();
        for (have, model) in have.iter_mut().zip(MODELS) {
            let views = views(mesh, model).await;
            *have = views.iter().filter_map(|(_, v)| v["version"].as_u64()).max().unwrap_or(0);
            reported.extend(
                views.iter().map(|(i, v)| format!("{model} at server {i}: {} {}", v["version"], v["activity"])),
            );
        }
        if have.iter().zip(&wanted).all(|(have, wanted)| have >= wanted) { Ok(have) } else { Err(reported.join("; ")) }
    })
    .await
}
