//! Real servers share the steps of a job with adapters, through the loss of a contributor and of the leader.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{MODEL, Role, TestMesh, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(300);

/// The first step from version `from` on that has a contributor: its version, and the index of a contributor.
async fn shared_step(mesh: &TestMesh, from: u64) -> anyhow::Result<(u64, usize)> {
    until("a step with a contributor", LIMIT, async || {
        let leader = mesh.sample_leader().await.ok_or("no leader")?;
        let steps = mesh[leader].admin(&format!("/steps/{MODEL}?from={from}")).await.map_err(|e| e.to_string())?;
        let contributor = |step: &Value| {
            let metrics = &step["metrics"];
            let tokens = |i: usize| metrics["servers"][mesh[i].id()]["trained_tokens"].as_u64().unwrap_or(0);
            let contributor = (0..mesh.nodes().len()).find(|i| *i != leader && tokens(*i) > 0 && tokens(leader) > 0)?;
            assert_eq!(metrics["trained_tokens"], (0..mesh.nodes().len()).map(tokens).sum::<u64>());
            eprintln!("{} ms: {}", metrics["train_ms"], metrics["servers"]);
            Some((step["version"].as_u64()?, contributor))
        };
        steps["steps"].as_array().into_iter().flatten().find_map(contributor).ok_or_else(|| steps.to_string())
    })
    .await
}

#[tokio::test]
#[ignore = "needs steps of several seconds: `make acceptance` runs it"]
async fn steps_are_shared_again_after_a_contributor_and_then_the_leader_were_killed() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("shared-steps")?;
    for i in 1..=3 {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;
    let row = |n: u64| {
        let turn = |n: u64| [("user", format!("{n}+27")), ("assistant", format!("It is {}.", n + 27))];
        let messages = (n..n + 6).flat_map(turn).map(|(role, text)| json!({ "role": role, "content": text }));
        format!("{}\n", json!({ "messages": messages.collect::<Vec<_>>() }))
    };
    std::fs::write(mesh.root().join("chats.jsonl"), (0..2000).map(row).collect::<String>())?;
    let file = mesh.root().join("job.toml");
    let job = format!(
        "name = 'shared'\nsteps = 1000\nmodel = {{ name = '{MODEL}', from = 'embedded' }}\n\
         transcripts = {{ train = 'chats.jsonl', batch_size = 512 }}\ntrainer.lora = {{ rank = 8 }}"
    );
    std::fs::write(&file, job)?;
    let submitted = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    mesh.all_vote(LIMIT).await?;

    let (version, contributor) = shared_step(&mesh, 1).await?;
    mesh.kill(contributor)?;
    let version = mesh.reach(version + 2, LIMIT).await?;
    mesh.start(contributor).await?;
    mesh.meet().await?;
    let (version, _) = shared_step(&mesh, version).await?;
    let leader = mesh.wait_for_leader().await?;
    mesh.kill(leader)?;
    let version = mesh.reach(version + 2, LIMIT).await?;
    shared_step(&mesh, version).await?;
    mesh.start(leader).await?;
    mesh.meet().await?;
    ensure!(mesh.settle(submitted["job"].as_str().context("the job's id")?, LIMIT).await? >= version);
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}
