//! A supervised job through the loss of its leader.

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use starling_tests::{Role, TestMesh, TestNode, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
/// The job must still run when all servers have got their votes, which takes some seconds.
const STEPS: u64 = 24;
/// A kill may come just after another step was committed, whose optimizer state is then lost with its leader.
const ROUNDS_MAX: usize = 8;

async fn submit(mesh: &TestMesh, model: &str) -> anyhow::Result<()> {
    let row = |n: u64| {
        let turn = |n: u64| [("user", format!("{n}+27")), ("assistant", format!("It is {}.", n + 27))];
        let messages = (n..n + 6).flat_map(turn).map(|(role, text)| json!({ "role": role, "content": text }));
        format!("{}\n", json!({ "messages": messages.collect::<Vec<_>>() }))
    };
    std::fs::write(mesh.root().join("chats.jsonl"), (10..90).map(row).collect::<String>())?;
    let job = format!(
        "name = '{model}'\nsteps = {STEPS}\noptimizer_state_every = 1\nmodel = {{ name = '{model}', from = 'embedded' }}\n\
         transcripts = {{ train = 'chats.jsonl', batch_size = 32 }}\ntrainer.schedule.shape = 'linear'"
    );
    let file = mesh.root().join("job.toml");
    std::fs::write(&file, job)?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await.map(drop)
}

async fn view(node: &TestNode, model: &str) -> Value {
    node.admin(&format!("/models/{model}?at_leader=false")).await.unwrap_or_default()
}

/// The hash of the weights after the last step, and the number of terms that made steps.
async fn result(node: &TestNode, model: &str) -> anyhow::Result<(Value, usize)> {
    let done = async || {
        let view = view(node, model).await;
        if view["version"] == STEPS { Ok(view["terms"].as_array().map_or(0, Vec::len)) } else { Err(view.to_string()) }
    };
    let terms = until("the last step", LIMIT, done).await?;
    Ok((node.admin(&format!("/steps/{model}?from={STEPS}")).await?["steps"][0]["weights"].take(), terms))
}

#[tokio::test]
async fn a_leader_that_is_killed_after_its_optimizer_state_was_replicated_changes_no_weight() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("supervised")?;
    // Alone, since a leader may hand on to a server that measures as faster, before its optimizer's state is replicated.
    mesh.add("server-1", Role::Server).await?;
    submit(&mesh, "undisturbed").await?;
    let (expected, terms) = result(&mesh[0], "undisturbed").await?;
    ensure!(expected.is_string() && terms == 1, "{expected} after {terms} terms");
    for i in 2..=3 {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;

    for round in 0..ROUNDS_MAX {
        let model = format!("killed-{round}");
        submit(&mesh, &model).await?;
        mesh.all_vote_for(&model, LIMIT).await?;
        let is_replicated = async || {
            for (i, node) in mesh.nodes().iter().enumerate() {
                let view = view(node, &model).await;
                let (version, state) = (view["version"].as_u64(), view["optimizer_state"][0].as_u64());
                if version == Some(STEPS) || (view["is_leader"] == true && version >= Some(3) && state == version) {
                    return Ok(i);
                }
            }
            Err("no leader's state is of its newest version".to_owned())
        };
        let leader = until("the optimizer's state is replicated", LIMIT, is_replicated).await?;
        mesh.kill(leader)?;
        let (weights, terms) = result(&mesh[(leader + 1) % 3], &model).await?;
        let mut logs = String::new();
        for node in mesh.nodes() {
            logs += &std::fs::read_to_string(node.log()).context("a node's log")?;
        }
        let loads =
            logs.lines().filter(|line| line.contains("continues from its stored state") && line.contains(&model));
        let is_whole: Vec<bool> = loads.map(|line| line.contains("behind=0")).collect();
        // A leader that takes over before any state was replicated loads none.
        if terms > 1 && is_whole.len() >= terms - 1 && is_whole.iter().all(|it| *it) {
            ensure!(weights == expected, "expected {expected}, got {weights}");
            mesh.passed();
            return Ok(());
        }
        mesh.start(leader).await?;
        mesh.meet().await?;
    }
    bail!("no kill of {ROUNDS_MAX} came between a copy of the optimizer's state and the next step")
}
