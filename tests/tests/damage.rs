//! A lone server whose write-ahead log or weights are damaged goes on training.

use anyhow::{Context, ensure};
use starling_protocol::PolicyVersion;
use starling_tests::weights::stored_files;
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, until};
use std::path::PathBuf;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

/// The newest log of the node's store, with its bytes.
fn newest_log(node: &TestNode) -> anyhow::Result<(PathBuf, Vec<u8>)> {
    let files = std::fs::read_dir(node.data().join("store"))?.flatten().map(|entry| entry.path());
    let log = files.filter(|path| path.extension().is_some_and(|it| it == "log")).max().context("a log")?;
    Ok((log.clone(), std::fs::read(log)?))
}

/// The offsets of the writes that begin in `log`, by the headers of RocksDB's fragments in its blocks of 32 KiB.
fn writes(log: &[u8]) -> Vec<usize> {
    let mut found = Vec::new();
    for (number, block) in log.chunks(32 << 10).enumerate() {
        let mut at = 0;
        while let Some(&[.., low, high, kind]) = block.get(at..at + 7) {
            found.extend(matches!(kind, 1 | 2).then_some((number << 15) + at));
            at += 7 + usize::from(u16::from_le_bytes([low, high]));
        }
    }
    found
}

/// Waits for two steps more than the server has now, and kills it at a moment at which its newest log has some writes.
async fn train_and_kill(mesh: &mut TestMesh, server: usize) -> anyhow::Result<PolicyVersion> {
    mesh.wait_for_leader().await?;
    let wanted = PolicyVersion(mesh.version().await).steps() + 2;
    let version = until("two more steps", LIMIT, async || {
        let version = PolicyVersion(mesh.version().await);
        if version.steps() >= wanted { Ok(version) } else { Err(format!("version {version}")) }
    })
    .await?;
    until("a log with several writes", LIMIT, async || {
        mesh[server].pause();
        let count = newest_log(&mesh[server]).map_or(0, |(_, bytes)| writes(&bytes).len());
        if count >= 4 {
            return Ok(());
        }
        mesh[server].resume();
        Err(format!("{count} writes"))
    })
    .await?;
    mesh.kill(server)?;
    Ok(version)
}

#[tokio::test]
async fn a_lone_server_trains_on_after_a_torn_write_and_after_the_salvage_of_earlier_damage() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("damage")?;
    let server = mesh.add("server", Role::home(4)?).await?;
    mesh.submit(server, &Job::tiny("long", 10_000)).await?;
    train_and_kill(&mut mesh, server).await?;

    let (log, mut bytes) = newest_log(&mesh[server])?;
    let last = writes(&bytes).pop().context("a write")?;
    bytes[last + 4..].fill(0);
    std::fs::write(log, bytes)?;
    mesh.start(server).await?;
    ensure!(train_and_kill(&mut mesh, server).await?.generation() == 0);

    let (log, mut bytes) = newest_log(&mesh[server])?;
    let earlier = writes(&bytes).into_iter().nth_back(2).context("three writes")?;
    bytes[earlier] ^= 1;
    std::fs::write(log, bytes)?;
    ensure!(mesh.start(server).await.is_err(), "the server started with a damaged log");
    let command = format!("`starling store fsck --data \"{}\"`", mesh[server].data().display());
    let (said, doctor) = (std::fs::read_to_string(mesh[server].log())?, mesh[server].cli(&["doctor"]).await?.stdout);
    ensure!(said.contains(&command) && doctor.contains("fsck"), "{said}\n{doctor}");

    let report = mesh[server].cli_json(&["store", "fsck"]).await?;
    ensure!(report["salvaged"].as_str().is_some_and(|lost| lost.contains("intact write")), "{report}");
    mesh.start(server).await?;
    // The lost writes may have had steps, whose numbers must not be given again.
    ensure!(train_and_kill(&mut mesh, server).await?.generation() == 1);
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_lone_server_with_corrupt_weights_names_the_command_with_which_it_trains_on() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("corrupt-weights")?;
    let server = mesh.add("server", Role::home(4)?).await?;
    mesh.submit(server, &Job { groups_per_step: 8, group_size: 4, ..Job::tiny("long", 10_000) }).await?;
    mesh.reach(3, LIMIT).await?;
    mesh[server].cli_json(&["job", "stop", "long"]).await?;
    let refusal = mesh[server].cli(&["group", "reopen", MODEL]).await?.stderr;
    ensure!(refusal.contains("its leader is"), "{refusal}");
    let listed = mesh[server].cli_json(&["checkpoint", "list"]).await?;
    let steps = listed["models"][0]["steps"].as_array().context("steps")?;
    let [.., before, newest] = steps.as_slice() else { anyhow::bail!("too few steps: {listed}") };
    ensure!(before["weights"] != newest["weights"], "the last step trained nothing: {listed}");
    let exported = mesh.root().join("newest");
    mesh[server].cli_json(&["checkpoint", "export", MODEL, "--out", &exported.display().to_string()]).await?;
    let mut weights = std::fs::read(exported.join("model.safetensors"))?;
    mesh.stop(server).await?;

    let mut files = stored_files(mesh[server].data()).into_iter().map(|(path, _)| path);
    let file = files.find(|path| std::fs::read(path).is_ok_and(|it| it == weights)).context("the newest weights")?;
    *weights.last_mut().context("a byte")? ^= 1;
    std::fs::remove_file(&file)?;
    std::fs::write(file, weights)?;
    mesh.start(server).await?;
    // A model without a job is loaded when somebody needs it.
    mesh.submit(server, &Job { from_mesh: true, ..Job::tiny("next", 10_000) }).await?;
    until("the status and the doctor name the remedy", LIMIT, async || {
        for command in ["status", "doctor"] {
            let output = mesh[server].cli(&[command]).await.map_err(|e| format!("{e:#}"))?.stdout;
            if !(output.contains("corrupt") && output.contains("group reopen")) {
                return Err(output);
            }
        }
        Ok(())
    })
    .await?;
    let reopened = mesh[server].cli_json(&["group", "reopen", MODEL]).await?;
    ensure!(reopened["line"]["steps"] == before["version"], "{reopened}, expected {before}");
    ensure!(train_and_kill(&mut mesh, server).await?.generation() == 1);
    mesh.passed();
    Ok(())
}
