//! What users wrote against a release, unchanged, on today's program: `tests/released`.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_bootstrap::identity::Ed25519Verifier;
use starling_core::consensus::stored_states;
use starling_protocol::rollout::{open_rollouts, verify_rollout};
use starling_protocol::roster::{Distrust, Level, Strangers};
use starling_protocol::{Hash, RolloutId};
use starling_storage::acknowledged::all_acknowledged;
use starling_storage::schema::{FORMAT_KEY, FORMAT_VERSION};
use starling_storage::{Family, RocksOptions, RocksStore, SharedStore, Store, blobs, steps};
use starling_tests::released::{put_rows, release};
use starling_tests::{Job, Role, TestMesh, patience, repository, until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// The releases after the first, with their store formats.
const LATER: [(&str, u32); 2] = [("951351b", 7), ("3b7d51c", 8)];
const LIMIT: Duration = Duration::from_secs(60);

/// The files, in `folder`, which job files may find more in.
fn copy_to(folder: &Path) -> anyhow::Result<PathBuf> {
    let files = folder.join("files");
    let copied = Command::new("cp").arg("-r").args([&release(), &files]).status()?;
    ensure!(copied.success(), "cp: {copied}");
    Ok(files)
}

/// One mesh for all that trains: agents with both helper files, adapters, AgentJet's client.
#[tokio::test]
async fn agents_job_files_and_agentjets_requests_train() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("released")?;
    let files = copy_to(mesh.root())?;
    let file = |name: &str| files.join(name).display().to_string();
    mesh.add("server", Role::Server).await?;
    mesh.add("client", Role::Deployed { slots: 2 }).await?;
    let run = async |arguments: &[&str]| -> anyhow::Result<Value> {
        mesh[0].cli_json(arguments).await.with_context(|| format!("starling {}", arguments.join(" ")))
    };
    let trained = async |job: &str| -> anyhow::Result<()> {
        let watched = mesh[0].cli(&["job", "watch", job]).await?;
        ensure!(watched.code == Some(0) && watched.stdout.contains("finished"), "{job}: {watched:?}");
        Ok(())
    };
    run(&["job", "submit", &file("jobs/small.toml")]).await?;
    run(&["agent", "deploy", &file("agents/python")]).await?;
    trained("small").await?;
    run(&["agent", "deploy", &file("agents/node")]).await?;
    run(&["job", "submit", &file("jobs/adapters.toml")]).await?;
    trained("adapters").await?;
    let agents = run(&["agent", "list"]).await?;
    for (i, name) in ["node", "solver"].into_iter().enumerate() {
        let agent = &agents["bundles"][i];
        ensure!(agent["name"] == name && agent["trained"]["episodes"] == 2, "{name}: {agents}");
    }

    let mut client = tokio::process::Command::new("python3");
    client
        .arg(file("agentjet.py"))
        .args([mesh[0].http(), starling_tests::MODEL])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let client =
        tokio::time::timeout(patience(LIMIT), client.output()).await.context("AgentJet's client did not end")??;
    ensure!(client.status.success(), "{}", String::from_utf8_lossy(&client.stderr));

    run(&["checkpoint", "export", starling_tests::MODEL, "--out", &file("jobs/model")]).await?;
    for job in ["everything", "callers", "scores"] {
        run(&["job", "submit", &file(&format!("jobs/{job}.toml"))]).await?;
    }
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

/// The folder of that release's node, as it was before its job's first step. Chunks of weights and tasks are no part of
/// the rows, but those of then lie in this repository unchanged.
fn restore_node(data: &Path) -> anyhow::Result<()> {
    put_rows(&release(), &data.join("store"), before_entry(5))?;
    let store = RocksStore::open(data.join("store"), &RocksOptions::default())?;
    for folder in ["node/embedded", "tasks/sums", "tasks/calculator"] {
        for file in fs::read_dir(repository().join(folder))? {
            blobs::put_manifest_bytes(&store, &fs::read(file?.path())?)?;
        }
    }
    fs::copy(release().join("identity.key"), data.join("identity.key"))?;
    let network = "c996a5ab56f44258b29deb1571ac250913447742f2b9bc39b136f3e89b5d0072";
    fs::write(data.join("mesh.json"), json!({ "network": network, "nodes": [] }).to_string())?;
    Ok(())
}

#[tokio::test]
async fn a_node_that_is_updated_trains_on_with_one_that_joins() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("updated")?;
    restore_node(&mesh.root().join("kept"))?;
    mesh.add("kept", Role::Server).await?;
    let status = until("its owner is named", LIMIT, async || {
        let status = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["doing"].to_string().contains("starling-byte had no owner") {
            Ok(status)
        } else {
            Err(status.to_string())
        }
    })
    .await?;
    ensure!(status["network"].as_str().is_some_and(|id| id.starts_with("c996a5ab")), "the mesh keeps its id: {status}");
    // The job's own episodes of then train.
    mesh.reach(2, LIMIT).await?;
    mesh.add("joined", Role::Server).await?;
    mesh.add("client", Role::rust_agent(4)?).await?;
    until("both servers vote, and the newcomers are invited", LIMIT, async || {
        let view = mesh[0].admin(&format!("/models/{}", starling_tests::MODEL)).await.map_err(|e| format!("{e:#}"))?;
        let members = mesh[0].admin("/members").await.map_err(|e| format!("{e:#}"))?;
        let roster = &members["models"][0]["roster"];
        let are_invited = [1, 2].iter().all(|i| roster["members"][mesh[*i].id()]["grant"].is_string());
        let votes = view["voters"].as_array().map_or(0, Vec::len);
        // Whoever submitted the newest job.
        let owns = roster["owners"] == json!([mesh[0].id()]);
        if are_invited && votes == 2 && owns { Ok(()) } else { Err(format!("{votes} vote, {members}")) }
    })
    .await?;
    mesh.submit(1, &Job::tiny("on", 3)).await?;
    mesh.reach(5, LIMIT).await?;
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

/// The store of a node of that release opens as it is, and is of today's format then.
#[test]
fn a_store_is_whole() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    put_rows(&release(), folder.path(), |_, _| true)?;
    let open = || RocksStore::open(folder.path(), &RocksOptions::default());
    let format = |store: &RocksStore| store.get(Family::Meta, FORMAT_KEY);
    ensure!(format(&RocksStore::open_read_only(folder.path())?)? == Some(6_u32.to_be_bytes().to_vec()), "read only");
    let store = open()?;
    ensure!(format(&store)? == Some(FORMAT_VERSION.to_be_bytes().to_vec()), "the format is noted");
    let rollouts = store.scan(Family::Rollouts, &[], None, usize::MAX)?;
    let envelopes: Vec<&[u8]> = rollouts.iter().map(|(_, envelope)| &envelope[..]).collect();
    let opened = open_rollouts(&envelopes, &Ed25519Verifier).into_iter().collect::<Result<Vec<_>, _>>()?;
    // What no step took trains on if the servers that signed for it are invited.
    for envelope in envelopes {
        let v = verify_rollout(RolloutId::of(envelope), envelope, &Ed25519Verifier)?;
        let vouched = |level| Strangers::Unsaid.vouch(&v, |_| level);
        ensure!(v.is_of_former_release && vouched(Level::Invited).is_ok(), "{:?}", vouched(Level::Invited));
        ensure!(matches!(vouched(Level::Stranger), Err(Distrust::Receipt { .. })), "{:?}", vouched(Level::Stranger));
    }
    let model = opened[0].model.clone();
    let versions: Vec<u64> = steps::steps(&store, &model)?.iter().map(|step| step.version.0).collect();
    let acknowledged = all_acknowledged(&store)?.len();
    ensure!((opened.len(), acknowledged, &versions[..]) == (198, 198, &[1, 2]), "{acknowledged}, {versions:?}");
    Ok(())
}

/// Selects the rows that a node had before the entry of its log with this index.
fn before_entry(index: u64) -> impl Fn(&str, &[u8]) -> bool {
    move |family, key| match family {
        "raft_log" => key.last_chunk().is_some_and(|last| u64::from_be_bytes(*last) < index),
        "raft_meta" => [&b"inviter"[..], b"lineage", b"vote"].iter().any(|name| key.ends_with(name)),
        "models" | "consumed" => false,
        _ => true,
    }
}

#[test]
fn the_stores_of_later_releases_are_whole() -> anyhow::Result<()> {
    for (commit, format) in LATER {
        let folder = tempfile::tempdir()?;
        put_rows(&release().with_file_name(commit), folder.path(), |_, _| true)?;
        let stored = RocksStore::open_read_only(folder.path())?.get(Family::Meta, FORMAT_KEY)?;
        ensure!(stored == Some(format.to_be_bytes().to_vec()), "{commit}: {stored:?}");
        let store: SharedStore = Arc::new(RocksStore::open(folder.path(), &RocksOptions::default())?);
        let rollouts = store.scan(Family::Rollouts, &[], None, usize::MAX)?;
        for (_, envelope) in &rollouts {
            verify_rollout(RolloutId::of(envelope), envelope, &Ed25519Verifier)?;
        }
        let (model, state) = stored_states(&store)?.into_iter().next().context("a model")?;
        let jobs: Vec<_> = state.jobs.iter().map(|job| (job.spec.name.as_str(), job.steps)).collect();
        ensure!(jobs == [("whole", 2), ("kept", 2)], "{commit}: {jobs:?}");
        let counts = (rollouts.len(), all_acknowledged(&*store)?.len(), steps::steps(&*store, &model)?.len());
        ensure!(counts == (96, 96, 4), "{commit}: {counts:?}");
    }
    Ok(())
}

#[test]
fn the_rollouts_of_the_latest_releases_verify() -> anyhow::Result<()> {
    for commit in ["9d5812c", "d5a495b"] {
        let folder = tempfile::tempdir()?;
        put_rows(&release().with_file_name(commit), folder.path(), |_, _| true)?;
        let store = RocksStore::open(folder.path(), &RocksOptions::default())?;
        let rollouts = store.scan(Family::Rollouts, &[], None, usize::MAX)?;
        ensure!(rollouts.len() == 16, "{commit}: {}", rollouts.len());
        for (_, envelope) in &rollouts {
            verify_rollout(RolloutId::of(envelope), envelope, &Ed25519Verifier)?;
        }
    }
    Ok(())
}

/// Trained weights would be too large for the repository, so each node starts before its first step.
#[tokio::test]
async fn nodes_of_later_releases_train_on_their_stored_rollouts_and_take_their_job_files() -> anyhow::Result<()> {
    let weights = fs::read(repository().join("node/embedded/model.safetensors"))?;
    for (commit, format) in LATER {
        let mut mesh = TestMesh::new(commit)?;
        let (files, data) = (release().with_file_name(commit), mesh.root().join("kept"));
        let store = data.join("store");
        put_rows(&files, &store, before_entry(4))?;
        if format < 8 {
            blobs::put_manifest_bytes(&RocksStore::open(&store, &RocksOptions::default())?, &weights)?;
        } else {
            fs::write(store.join("files").join(Hash::of(&weights).to_string()), &weights)?;
        }
        for name in ["identity.key", "mesh.json"] {
            fs::copy(files.join(name), data.join(name))?;
        }
        mesh.add("kept", Role::Server).await?;
        mesh.reach(2, LIMIT).await?;
        // Releases 0.4.0 and 0.5.0 have the store format of 0.3.0, so their job files go to this node too.
        let releases = if format == 8 { vec![commit, "87e6bf3", "9d5812c"] } else { vec![commit] };
        for release in releases {
            for file in fs::read_dir(files.with_file_name(release).join("jobs"))? {
                let job = file?.path().display().to_string();
                if job.ends_with(".toml") {
                    mesh[0].cli_json(&["job", "submit", &job]).await?;
                }
            }
        }
        mesh.stop_all().await?;
        mesh.passed();
    }
    Ok(())
}
