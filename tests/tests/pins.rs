//! The best version of a job that is ruined on purpose, after its leader is gone for good.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{MODEL, Role, TestMesh, TestNode, repository, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(240);

/// Whether nodes delete the versions that are not pinned, which takes them more than a minute.
#[derive(PartialEq)]
enum Collection {
    NotAwaited,
    Awaited,
}

async fn export(node: &TestNode, version: &str) -> anyhow::Result<Vec<u8>> {
    let out = tempfile::tempdir()?;
    node.cli_json(&["checkpoint", "export", &format!("{MODEL}@{version}"), "--out", &out.path().display().to_string()])
        .await?;
    Ok(std::fs::read(out.path().join("model.safetensors"))?)
}

async fn the_best_version_outlives_its_leader(collection: Collection) -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("pins")?;
    for i in 1..=3 {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.add("client", Role::rust_agent(16)?).await?;
    mesh.meet().await?;
    // The warm start gives the best version a number above 0, and the learning rate then ruins it.
    let chat =
        json!({ "messages": [{ "role": "user", "content": "12+34" }, { "role": "assistant", "content": "46" }] });
    std::fs::write(mesh.root().join("chats.jsonl"), chat.to_string())?;
    let [train, sums] =
        ["train", "heldout"].map(|split| format!("{}/tasks/sums/{split}.jsonl", repository().display()));
    let job = format!(
        "name = 'ruined'\nsteps = 8\ngroups_per_step = 8\nmodel = '{MODEL}'\nsampling.max_tokens = 6\n\
         trainer.learning_rate = 0.05\ntranscripts = {{ train = 'chats.jsonl', steps = 2, learning_rate = 1e-6 }}\n\
         teacher = {{ model = {{ name = 'teacher', from = 'embedded' }}, weight = 0.01 }}\n\
         evaluate = {{ at_start = true, at_end = true, every = 4, greedy = 300 }}\n\
         tasks = [{{ name = 'sums', train = {train:?}, heldout = {sums:?} }}]"
    );
    let file = mesh.root().join("job.toml");
    std::fs::write(&file, job)?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let job = until("the job's end", LIMIT, async || {
        let job = mesh[0].admin(&format!("/models/{MODEL}")).await.map_err(|e| e.to_string())?["jobs"][1].take();
        if job["end"] == "finished" { Ok(job) } else { Err(job.to_string()) }
    })
    .await?;
    let score = |evaluation: &Value| evaluation["scores"]["sums"]["greedy_mean"].as_f64().unwrap_or(f64::NAN);
    let (best, last) = (score(&job["evaluations"][0]), score(&job["evaluations"][2]));
    ensure!(job["best"] == 2 && best > 0.5 && last < 0.1, "{job}");

    mesh.all_vote(LIMIT).await?;
    let leader = mesh.wait_for_leader().await?;
    let (expected, other) = (export(&mesh[leader], "best").await?, (leader + 1) % 3);
    if collection == Collection::Awaited {
        // An export opens the weights, which keeps them for another minute, so it cannot be polled.
        tokio::time::sleep(Duration::from_secs(100)).await;
        let error = export(&mesh[other], "3").await.err().context("version 3 is still there")?;
        ensure!(format!("{error:#}").contains("are gone"), "{error:#}");
    }
    mesh.kill(leader)?;
    mesh.erase(leader)?;
    ensure!(export(&mesh[other], "best").await? == expected);
    // The evaluation makes a copy, and a new model needs all servers that count as alive.
    until("the former leader counts as down", LIMIT, async || {
        let members = mesh[other].admin("/status").await.map_err(|e| e.to_string())?["members"].take();
        if members.as_array().is_some_and(|members| members.len() == 3) { Ok(()) } else { Err(members.to_string()) }
    })
    .await?;
    let model = format!("{MODEL}@best");
    let again = mesh[other].cli_json(&["job", "evaluate", &sums, "--model", &model, "--greedy", "300"]).await?;
    ensure!(again["version"] == 2 && again["scores"]["tasks"]["greedy_mean"].as_f64() == Some(best), "{again}");
    eprintln!("held out: {best} at the best version, {last} at the last");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_ruined_job_exports_and_evaluates_its_best_version_without_its_leader() -> anyhow::Result<()> {
    the_best_version_outlives_its_leader(Collection::NotAwaited).await
}

#[tokio::test]
#[ignore = "waits for the garbage collector: `make acceptance` runs it"]
async fn the_best_version_stays_when_its_neighbours_are_deleted() -> anyhow::Result<()> {
    the_best_version_outlives_its_leader(Collection::Awaited).await
}
