//! Two models learn from the same episodes, and one of them loses its leader on the way.

use anyhow::ensure;
use starling_tests::{Role, TestMesh, python, quoted, repository, until};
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
    let agent = format!("{} {}", quoted(python()?), quoted(folder.join("agent.py")));
    mesh.add("client", Role::Client { agent, worker: true, slots: 4 }).await?;
    let first = reach(&mesh, [1, 1]).await?;

    for model in MODELS {
        mesh.all_vote_for(model, LIMIT).await?;
    }
    let leader = mesh.wait_for_leader_of("solver").await?;
    mesh.kill(leader)?;
    let next = reach(&mesh, first.map(|version| version + 2)).await?;
    mesh.start(leader).await?;
    ensure!(mesh.wait_for_leader_of("solver").await? != leader, "another one leads");

    // Every end is tried until it is held, so the client's own end leaves no episode open.
    mesh.stop_all().await?;
    let report = mesh.read_stores()?;
    report.ensure_clean()?;
    ensure!(report.audit.held > 0 && report.audit.half_ended.is_empty(), "{:?}", report.audit);
    eprintln!("versions {first:?}, and {next:?} after a kill: {} rollouts", report.audit.held);
    mesh.passed();
    Ok(())
}

/// Waits until both models have these versions, and returns what they have.
async fn reach(mesh: &TestMesh, wanted: [u64; 2]) -> anyhow::Result<[u64; 2]> {
    until(&format!("versions {wanted:?}"), LIMIT, async || {
        let mut have = [0; 2];
        let mut reported = Vec::new();
        for (have, model) in have.iter_mut().zip(MODELS) {
            let views = mesh.views_of(model).await;
            *have = views.iter().filter_map(|(_, v)| v["version"].as_u64()).max().unwrap_or(0);
            reported.extend(
                views.iter().map(|(i, v)| format!("{model} at server {i}: {} {}", v["version"], v["activity"])),
            );
        }
        if have.iter().zip(&wanted).all(|(have, wanted)| have >= wanted) { Ok(have) } else { Err(reported.join("; ")) }
    })
    .await
}
