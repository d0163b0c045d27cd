//! The files of weights under kills, flipped bits and truncation.

use anyhow::{Context, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use starling_fixtures::lacks;
use starling_tests::weights::{stored_files, write_model};
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, patience, starling_binary, until};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

const LIMIT: Duration = Duration::from_secs(60);
/// Kills during an import, and as many during a transfer.
const KILLS: u64 = 10;

/// A mesh without nodes, the role of a server that imports a model, and the model's weights.
fn prepare(name: &str) -> anyhow::Result<(TestMesh, Role, Vec<u8>)> {
    let mesh = TestMesh::new(name)?.with_arguments(&["--upload", "200"]);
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

/// Returns once the files that were written to after `since` have so many bytes.
async fn written(data: &Path, since: SystemTime, len_bytes: u64) -> anyhow::Result<()> {
    let end = Instant::now() + patience(LIMIT);
    let is_new = |(path, _): &(PathBuf, u64)| path.metadata().and_then(|m| m.modified()).is_ok_and(|at| at > since);
    while stored_files(data).into_iter().filter(is_new).map(|(_, len)| len).sum::<u64>() < len_bytes {
        ensure!(Instant::now() < end, "{} did not get {len_bytes} bytes", data.display());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

/// Checks that the store of a killed node names nothing that it lacks. Returns whether it has an unfinished file.
fn audit(data: &Path) -> anyhow::Result<bool> {
    let store = starling_storage::RocksStore::open_read_only(data.join("store"))?;
    let report = starling_storage::audit(&[std::sync::Arc::new(store) as starling_storage::SharedStore], [])?;
    ensure!(report.corrupt.is_empty(), "{:?}", report.corrupt);
    Ok(stored_files(data).iter().any(|(path, _)| path.extension().is_some()))
}

fn only_file(node: &TestNode, weights: &[u8]) -> anyhow::Result<PathBuf> {
    let files = stored_files(node.data());
    let (path, _) = files.first().filter(|_| files.len() == 1).with_context(|| format!("one file, got {files:?}"))?;
    ensure!(std::fs::read(path)? == weights, "{} has other bytes than were imported", path.display());
    Ok(path.clone())
}

#[tokio::test]
async fn kills_during_an_import_and_a_transfer_leave_no_half_file() -> anyhow::Result<()> {
    let (mut mesh, importer, weights) = prepare("weight-kills")?;
    let points = (1..=KILLS).map(|kill| weights.len() as u64 * kill / (KILLS + 1));
    let (data, model) = (mesh.root().join("importer"), format!("m={}", mesh.root().join("model").display()));
    let mut interrupted = 0;
    for point in points.clone() {
        let mut command = tokio::process::Command::new(starling_binary()?);
        command
            .arg("--data")
            .arg(&data)
            .args(["node", "run", "--role", "server", "--device", "cpu", "--model", &model]);
        command.args(["--listen", "/ip4/127.0.0.1/tcp/0", "--http", "127.0.0.1:0"]).stderr(Stdio::null());
        let (since, mut node) = (SystemTime::now(), command.kill_on_drop(true).spawn()?);
        written(&data, since, point).await?;
        node.kill().await?;
        // On a busy machine a late kill may come after the import.
        if !audit(&data)? {
            break;
        }
        interrupted += 1;
    }
    let first = mesh.add("importer", importer).await?;
    let expected = completion(&mesh[first]).await?;
    only_file(&mesh[first], &weights)?;

    let since = SystemTime::now();
    let second = mesh.add("fetcher", Role::Server).await?;
    for point in points {
        written(mesh[second].data(), since, point).await?;
        mesh.kill(second)?;
        interrupted += u64::from(audit(mesh[second].data())?);
        mesh.start(second).await?;
    }
    ensure!(interrupted >= KILLS, "only {interrupted} kills met an unfinished file");
    eprintln!("{interrupted} of {} kills met an unfinished file", 2 * KILLS);
    ensure!(completion(&mesh[second]).await? == expected);
    only_file(&mesh[second], &weights)?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn kills_during_a_collection_lose_nothing_that_is_committed() -> anyhow::Result<()> {
    if lacks("strace") {
        return Ok(());
    }
    let mut mesh = TestMesh::new("collection-kills")?;
    let server = mesh.add("server", Role::Server).await?;
    mesh.add("client", Role::rust_agent(8)?).await?;
    mesh.submit(server, &Job { group_size: 16, groups_per_step: 2, ..Job::tiny("garbage", 16) }).await?;
    mesh.reach(16, LIMIT).await?;
    // Until the job has ended, it also keeps a candidate for its peak and the optimizer state before its last.
    let watched = mesh[server].cli(&["job", "watch", "garbage"]).await?;
    ensure!(watched.code == Some(0), "{}", watched.stderr);
    let root = mesh.root().to_owned();
    let export = async |node: &TestNode, name: &str| -> anyhow::Result<Vec<u8>> {
        node.cli_json(&["checkpoint", "export", MODEL, "--out", &root.join(name).display().to_string()]).await?;
        Ok(std::fs::read(root.join(name).join("model.safetensors"))?)
    };
    let expected = export(&mesh[server], "before").await?;
    mesh.stop_all().await?;

    let data = mesh[server].data().to_owned();
    let mut left = vec![stored_files(&data)];
    // A file goes by a synced write of the index and two calls of `unlink`: ten kills come before each of these in turn.
    for call in ["unlink:when=1", "unlink:when=2"].repeat(5) {
        let mut command = tokio::process::Command::new("strace");
        command.args(["-f", "-o", "/dev/null", "--trace=unlink", &format!("--inject={call}:signal=KILL")]);
        for (path, _) in &left[0] {
            command.arg("-P").arg(path).arg("-P").arg(path.with_extension("partial"));
        }
        let output = command.arg(starling_binary()?).arg("--data").arg(&data).args(["store", "gc"]).output().await?;
        ensure!(output.status.code().is_none(), "the collection was not killed at {call}: {output:?}");
        audit(&data)?;
        left.push(stored_files(&data));
    }
    ensure!(left.last().is_some_and(|last| last.len() < left[0].len()), "the killed collections deleted nothing");
    mesh[server].cli_json(&["store", "gc"]).await?;
    mesh[server].cli_json(&["store", "fsck"]).await?;
    // Five versions and one optimizer state stay, with the imported weights.
    ensure!(stored_files(&data).len() <= 7, "{:?}", stored_files(&data));
    mesh.read_stores()?.ensure_clean()?;
    mesh.start(server).await?;
    mesh.caught_up(server, 16, LIMIT).await?;
    ensure!(export(&mesh[server], "after").await? == expected, "the newest weights have changed");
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
