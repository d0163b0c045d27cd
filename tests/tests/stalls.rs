//! Situations in which a healthy mesh once stood still. Both were races, so `make acceptance` repeats them.

use starling_tests::{MODEL, Role, TestMesh, repository, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Submits a job on the embedded model, with further `keys`.
async fn submit(mesh: &TestMesh, keys: &str) -> anyhow::Result<()> {
    let file = mesh.root().join("job.toml");
    let [train, heldout] = ["train.jsonl", "heldout.jsonl"].map(|name| repository().join("tasks/sums").join(name));
    let text = format!(
        "name = 'stall'\nseed = 1\nsteps = 100000\nmodel.name = {MODEL:?}\ngroup_size = 8\n\
         tasks = [{{ name = 'sums', train = {train:?}, heldout = {heldout:?} }}]\n{keys}\n"
    );
    std::fs::write(&file, text)?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await.map(drop)
}

#[tokio::test]
#[ignore = "takes a minute: `make acceptance` runs it"]
async fn new_leaders_commit_after_a_large_evaluation() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("stall-handover")?;
    mesh.add("server-1", Role::Server).await?;
    mesh.add("server-2", Role::Server).await?;
    mesh.add("client", Role::rust_agent(32)?).await?;
    mesh.meet().await?;
    let keys = "replication = 1\ngroups_per_step = 1\nsampling.max_tokens = 1\nevaluate = { at_start = true, samples = 6000, greedy = 0 }";
    submit(&mesh, keys).await?;
    mesh.reach(2, 10 * LIMIT).await?;
    for _ in 0..4 {
        let old = mesh.wait_for_leader().await?;
        mesh[old].cli_json(&["node", "pause"]).await?;
        until("the other server leads", LIMIT, async || {
            mesh.sample_leader().await.filter(|new| *new != old).ok_or_else(|| "it does not".to_owned())
        })
        .await?;
        mesh[old].cli_json(&["node", "resume"]).await?;
        mesh.reach(mesh.version().await + 5, LIMIT).await?;
    }
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes a minute: `make acceptance` runs it"]
async fn a_limited_uplink_commits_after_volunteers_have_fetched_the_model() -> anyhow::Result<()> {
    let arguments = ["--upload", "10", "--listen", "/ip4/127.0.0.1/tcp/0", "--trust-strangers"];
    let mut mesh = TestMesh::new("stall-uplink")?.with_arguments(&arguments);
    mesh.add("server", Role::Server).await?;
    mesh.add("witness", Role::Witness).await?;
    mesh.meet().await?;
    let keys = "strangers = 'trusted'\noptimizer_state_every = 0\ntrainer.lora.rank = 48\ngroups_per_step = 2\nsampling.max_tokens = 24";
    submit(&mesh, keys).await?;
    let ticket = mesh[0].cli(&["ticket", "--strangers"]).await?.stdout.trim().to_owned();
    // Volunteers without a limit overtake the server, whose answers are then given up.
    let mut mesh = mesh.with_arguments(&arguments[2..]);
    for name in ["volunteer-1", "volunteer-2"] {
        mesh.add_with_ticket(name, Role::Server, Some(ticket.clone())).await?;
    }
    mesh.add("client", Role::rust_agent(32)?).await?;
    for step in 1..=8 {
        // An answer that blocks the uplink would do so for a minute.
        mesh.reach(step, LIMIT / 2).await?;
    }
    mesh.passed();
    Ok(())
}
