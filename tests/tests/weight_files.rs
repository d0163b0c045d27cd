//! The files of weights under kills, flipped bits and truncation.

use anyhow::{Context, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use starling_tests::weights::{stored_files, write_model};
use starling_tests::{Role, TestMesh, TestNode, patience, until};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
/// Kills during an import, and as many during a transfer.
const KILLS: u64 = 10;

/// A mesh without nodes, the role of a server that imports a model, and the model's weights.
fn prepare(name: &str) -> anyhow::Result<(TestMesh, Role, Vec<u8>)> {
    let mesh = TestMesh::new(name)?.with_arguments(&["--threads", "1"]);
    let model = mesh.root().join("model");
    write_model(&model)?;
    let weights = std::fs::read(model.join("model.safetensors"))?;
    Ok((mesh, Role::ServerWith { model: format!("m={}", model.display()) }, weights))
}

/// Waits until `node` itself serves the model, and returns the log-probabilities of a greedy completion.
async fn completion(node: &TestNode) -> anyhow::Result<Value> {
    until(&format!("{} serves", node.name()), LIMIT, async || {
        let status = node.admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["serving"][0]["model"] == "m" { Ok(()) } else { Err(status["doing"].to_string()) }
    })
    .await?;
    let body = json!({ "model": "m", "prompt": "2 + 2", "max_tokens": 3, "temperature": 0, "logprobs": 1 });
    let (status, answer) =
        node.call(Method::POST, "/v1/completions", Some(&node.admin_token()?), body.to_string()).await?;
    ensure!(status == 200, "{status} {answer}");
    Ok(answer["choices"][0]["logprobs"]["token_logprobs"].clone())
}

/// Kills node `i` once its files have so many bytes, and checks that its store names nothing that it lacks.
async fn kill_at(mesh: &mut TestMesh, i: usize, len_bytes: u64) -> anyhow::Result<()> {
    let end = Instant::now() + patience(LIMIT);
    while stored_files(&mesh[i]).iter().map(|(_, len)| len).sum::<u64>() < len_bytes {
        ensure!(Instant::now() < end, "{} did not store {len_bytes} bytes", mesh[i].name());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    mesh.kill(i)?;
    let store = starling_storage::RocksStore::open_read_only(mesh[i].data().join("store"))?;
    let report = starling_storage::audit(&[std::sync::Arc::new(store) as starling_storage::SharedStore], [])?;
    ensure!(report.corrupt.is_empty(), "killed at {len_bytes} bytes: {:?}", report.corrupt);
    Ok(())
}

fn only_file(node: &TestNode, weights: &[u8]) -> anyhow::Result<PathBuf> {
    let files = stored_files(node);
    let (path, _) = files.first().filter(|_| files.len() == 1).with_context(|| format!("one file, got {files:?}"))?;
    ensure!(std::fs::read(path)? == weights, "{} has other bytes than were imported", path.display());
    Ok(path.clone())
}

#[tokio::test]
async fn kills_during_an_import_and_a_transfer_leave_no_half_file() -> anyhow::Result<()> {
    let (mut mesh, importer, weights) = prepare("weight-kills")?;
    let points = (1..=KILLS).map(|kill| weights.len() as u64 * kill / KILLS);
    let first = mesh.add("importer", importer).await?;
    for point in points.clone() {
        kill_at(&mut mesh, first, point).await?;
        mesh.start(first).await?;
    }
    let expected = completion(&mesh[first]).await?;
    only_file(&mesh[first], &weights)?;

    let ticket = mesh[first].admin("/ticket").await?["ticket"].as_str().map(str::to_owned);
    let second = mesh.add_with_ticket("fetcher", Role::Server, ticket).await?;
    for point in points {
        kill_at(&mut mesh, second, point).await?;
        mesh.start(second).await?;
    }
    ensure!(completion(&mesh[second]).await? == expected);
    only_file(&mesh[second], &weights)?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_file_that_is_damaged_is_fetched_again_and_ends_no_node() -> anyhow::Result<()> {
    let (mut mesh, importer, weights) = prepare("weight-damage")?;
    let first = mesh.add("importer", importer).await?;
    let expected = completion(&mesh[first]).await?;
    let second = mesh.add("fetcher", Role::Server).await?;
    completion(&mesh[second]).await?;
    let path = only_file(&mesh[second], &weights)?;
    let open = || std::fs::File::options().write(true).open(&path);

    mesh.stop(second).await?;
    let middle = weights.len() / 2;
    open()?.write_all_at(&[weights[middle] ^ 1], middle as u64)?;
    mesh.start(second).await?;
    ensure!(completion(&mesh[second]).await? == expected);
    only_file(&mesh[second], &weights)?;

    // The running node has the file mapped, and an export reads all of it.
    open()?.set_len(1000)?;
    let out = mesh.root().join("export");
    mesh[second].cli_json(&["checkpoint", "export", "m", "--out", &out.display().to_string()]).await?;
    ensure!(std::fs::read(out.join("model.safetensors"))? == weights, "the export has other bytes than were imported");
    only_file(&mesh[second], &weights)?;
    mesh.ensure_all_run()?;
    mesh.passed();
    Ok(())
}
