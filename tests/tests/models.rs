//! A model is moved to another server of a running mesh, and dropped in the end. A base model, which was not made for
//! conversations, is served for completions.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_protocol::Timestamp;
use starling_storage::{RocksOptions, RocksStore, history, rollouts};
use starling_tests::{Job, MODEL, Role, TestMesh, patience, repository, until};
use std::path::PathBuf;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test]
async fn a_model_is_moved_and_dropped_while_it_trains() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("models")?;
    for i in 1..=3 {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;
    // The job has more steps than the test waits for.
    mesh.submit(0, &Job::tiny("models", 1000)).await?;
    mesh.add("client", Role::rust_agent(4)?).await?;
    let first = trained(&mesh, "the first step", |m| m["version"].as_u64() >= Some(1)).await?;

    let ids = mesh.nodes().iter().take(3).map(|node| node.id().to_string());
    let leader = first["leader"].as_str().context("a leader")?.to_owned();
    let target = ids.filter(|id| *id != leader).max().context("another server")?;
    mesh[0].cli_json(&["model", "move", MODEL, &target[..12]]).await?;
    let version = first["version"].as_u64();
    trained(&mesh, "steps on the other server alone", |m| {
        let alone = m["leader"] == target.as_str() && m["served_by"] == json!([target]);
        alone && m["version"].as_u64() > version
    })
    .await?;

    let refused = mesh[0].cli(&["model", "move", MODEL, "nobody"]).await?;
    ensure!(refused.stderr.contains("expected the id of a live server"), "{}", refused.stderr);
    let stranger = mesh[3].cli(&["model", "drop", MODEL]).await?;
    ensure!(stranger.stderr.contains("only an owner"), "a client that nobody trusts: {}", stranger.stderr);
    mesh[0].cli_json(&["model", "drop", MODEL]).await?;
    until("another server's status names it", LIMIT, async || {
        let status = mesh[1].cli(&["status"]).await.map_err(|e| format!("{e:#}"))?.stdout;
        if status.contains(&format!("deleted 1 model with all steps and results: {MODEL}")) {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await?;
    until("no node knows the model any more", LIMIT, async || {
        for node in mesh.nodes() {
            let list = node.admin("/models").await.map_err(|e| e.to_string())?;
            if list["models"].as_array().is_none_or(|models| !models.is_empty()) {
                return Err(list.to_string());
            }
        }
        Ok(())
    })
    .await?;
    let again = mesh.submit(0, &Job { from_mesh: true, ..Job::tiny("again", 1) }).await;
    let why = format!("{:#}", again.err().context("the name stays taken")?);
    ensure!(why.contains("was dropped"), "{why}");
    mesh.submit(0, &Job::tiny("anew", 1)).await?;
    let listed = mesh[0].cli_json(&["job", "list"]).await?;
    ensure!(listed["jobs"][0]["model"] == format!("{MODEL}-2"), "a dropped model does not block its source: {listed}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_dropped_model_frees_the_disk_of_running_nodes() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("freed")?;
    let servers = [mesh.add("server-1", Role::Server).await?, mesh.add("server-2", Role::Server).await?];
    mesh.meet().await?;
    mesh.add("client", Role::rust_agent(4)?).await?;
    mesh.submit(0, &Job::tiny("freed", 3)).await?;
    mesh.reach(3, LIMIT).await?;
    let dropped = mesh[0].cli(&["model", "drop", MODEL]).await?;
    ensure!(dropped.stdout.contains("free its disk space within 2 min"), "{}{}", dropped.stdout, dropped.stderr);
    for server in servers.map(|index| &mesh[index]) {
        until("the server has no weights, task sets or episodes", LIMIT, async || {
            let stat = server.admin("/store").await.map_err(|e| e.to_string())?;
            let files = [server.data().join("store"), server.data().join("store/files")].map(std::fs::read_dir);
            let paths = files.into_iter().flatten().flatten().flatten().map(|entry| entry.path());
            let is_value = |path: &PathBuf| {
                path.extension().is_some_and(|it| it == "blob") || path.parent().is_some_and(|it| it.ends_with("files"))
            };
            let left: Vec<_> = paths.filter(is_value).collect();
            let is_empty = stat["blobs"] == 0 && stat["jobs"] == json!({}) && left.is_empty();
            if is_empty { Ok(()) } else { Err(format!("{stat} {left:?}")) }
        })
        .await?;
    }
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn an_export_counts_the_episodes_that_the_remembered_quota_has_deleted() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("history")?.with_arguments(&["--history-quota", "2KiB"]);
    mesh.add("server", Role::Server).await?;
    mesh.add("client", Role::rust_agent(4)?).await?;
    let job = mesh.submit(0, &Job { group_size: 4, groups_per_step: 1, ..Job::tiny("history", 2) }).await?;
    mesh.caught_up(0, 2, LIMIT).await?;
    mesh.stop_all().await?;
    {
        // Five episodes have become a day old.
        let store = RocksStore::open(mesh[0].data().join("store"), &RocksOptions::default())?;
        let trained = rollouts::page(&store, None, 1000)?.into_iter().filter(|(.., by)| by.is_some());
        let old = trained.take(5).map(|(job, id, _)| history::Entry { at: Timestamp(1), job, id, len_bytes: 1024 });
        history::add(&store, &old.collect::<Vec<_>>())?;
    }
    let collected = mesh[0].cli_json(&["store", "gc"]).await?;
    ensure!(collected["rollouts"] == 3, "{collected}");
    mesh[0].cli_json(&["store", "fsck"]).await?;
    mesh.start(0).await?;
    mesh.caught_up(0, 2, LIMIT).await?;
    let out = mesh.root().join("episodes.jsonl");
    let exported = mesh[0].cli(&["rollout", "export", &job, "--out", &out.display().to_string()]).await?;
    ensure!(
        exported.stdout.contains("3 episodes not found: already deleted"),
        "{}{}",
        exported.stdout,
        exported.stderr
    );
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn an_invited_node_removes_its_own_pins_and_copies_and_nothing_of_the_owners() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("owners")?;
    mesh.add("owner", Role::Server).await?;
    let laptop = mesh.add("laptop", Role::rust_agent(4)?).await?;
    mesh.submit(0, &Job::tiny("owners", 1)).await?;
    mesh.reach(1, LIMIT).await?;
    mesh[0].cli_json(&["checkpoint", "pin", MODEL, "kept"]).await?;
    // This makes the laptop one of the job's deployers.
    mesh.submit(laptop, &Job::tiny("laptops", 1)).await?;
    mesh.reach(3, LIMIT).await?;
    let laptop = &mesh[laptop];
    laptop.cli_json(&["checkpoint", "pin", "owners@1", "kept"]).await?;
    for command in [&["model", "drop", MODEL][..], &["checkpoint", "unpin", MODEL, "kept"]] {
        let refused = laptop.cli(command).await?;
        let why = &refused.stderr;
        ensure!(refused.code == Some(1) && why.contains("only an owner") && why.contains("owner import"), "{why}");
    }
    for (name, remover) in [("own", laptop), ("others", &mesh[0])] {
        laptop.cli_json(&["checkpoint", "pin", MODEL, name]).await?;
        remover.cli_json(&["checkpoint", "unpin", MODEL, name]).await?;
    }
    laptop.cli_json(&["model", "copy", MODEL, "copy"]).await?;
    laptop.cli_json(&["model", "drop", "copy"]).await?;
    let pins = mesh[0].admin(&format!("/models/{MODEL}")).await?["pins"].take();
    ensure!(pins == json!({ "kept": 1 }), "{pins}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn servers_that_join_with_a_small_model_wait_for_their_admission() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("join-with-model")?;
    mesh.add("server-0", Role::Server).await?;
    mesh.submit(0, &Job::tiny("first", 1)).await?;
    // Whether the roster or the admission arrives first is a race, so several servers try.
    let embedded = repository().join("node/embedded");
    for i in 1..=3 {
        let model = format!("brought-{i}");
        mesh.add(&format!("server-{i}"), Role::ServerWith { model: format!("{model}={}", embedded.display()) }).await?;
        until("the mesh has the model", LIMIT, async || {
            let list = mesh[0].admin("/models").await.map_err(|e| e.to_string())?;
            let mut models = list["models"].as_array().into_iter().flatten();
            if models.any(|known| known["model"] == model) { Ok(()) } else { Err(list.to_string()) }
        })
        .await?;
    }
    mesh.ensure_all_run()?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_model_answers_and_trains_on_a_gpu() -> anyhow::Result<()> {
    if std::env::var_os("VK_DRIVER_FILES").is_none() {
        starling_fixtures::skip("no driver computes Vulkan on the processor: scripts/vulkan.sh brings one");
        return Ok(());
    }
    let mut mesh = TestMesh::new("gpu")?.with_arguments(&["--device", "vulkan:0"]);
    mesh.add("server", Role::Server).await?;
    mesh.add("client", Role::rust_agent(2)?).await?;
    mesh.submit(0, &Job::tiny("gpu", 2)).await?;
    mesh.reach(2, LIMIT).await?;
    let status = mesh[0].admin("/status").await?;
    let name = status["device"]["name"].as_str().unwrap_or_default();
    ensure!(name.starts_with("vulkan:0 ") && status["gpu_unused"].is_null(), "{status}");
    mesh.passed();
    Ok(())
}

/// A base model as a trainer leaves it: no chat template, a longest length in its tokenizer, and a folder that names
/// settings.
#[tokio::test]
async fn a_base_model_completes_whole_prompts_and_refuses_conversations() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("base-model")?;
    let folder = mesh.root().join("lr=1e-5/base");
    std::fs::create_dir_all(&folder)?;
    let embedded = repository().join("node/embedded");
    for name in ["config.json", "model.safetensors", "tokenizer_config.json", "generation_config.json"] {
        std::fs::copy(embedded.join(name), folder.join(name))?;
    }
    let mut tokenizer: Value = serde_json::from_slice(&std::fs::read(embedded.join("tokenizer.json"))?)?;
    tokenizer["truncation"] = json!({ "direction": "Right", "max_length": 8, "strategy": "LongestFirst", "stride": 0 });
    std::fs::write(folder.join("tokenizer.json"), tokenizer.to_string())?;
    mesh.add("server-1", Role::ServerWith { model: folder.display().to_string() }).await?;
    until("the model is served", LIMIT, async || {
        let status = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["serving"][0]["model"] == "base" { Ok(()) } else { Err(status["doing"].to_string()) }
    })
    .await?;
    let client = reqwest::Client::builder().no_proxy().timeout(patience(LIMIT)).build()?;
    let post = async |path: &str, body: Value| -> anyhow::Result<(u16, Value)> {
        let answer = client.post(format!("{}{path}", mesh[0].http())).json(&body).send().await?;
        Ok((answer.status().as_u16(), answer.json().await?))
    };
    let prompt = "A token a byte, so there are 40 of them.";
    let (status, answer) =
        post("/v1/completions", json!({ "model": "base", "prompt": prompt, "max_tokens": 2 })).await?;
    ensure!(status == 200 && answer["usage"]["prompt_tokens"] == prompt.len(), "{status} {answer}");
    let messages = json!([{ "role": "user", "content": "Hello" }]);
    let (status, answer) = post("/v1/chat/completions", json!({ "model": "base", "messages": messages })).await?;
    let message = answer["error"]["message"].as_str().unwrap_or_default();
    ensure!(
        status == 400 && message.contains("no chat template") && message.contains("/v1/completions"),
        "{status} {answer}"
    );
    mesh.passed();
    Ok(())
}

/// Waits until the first server's status of the model is as `wanted`.
async fn trained(mesh: &TestMesh, what: &str, wanted: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    until(what, LIMIT, async || {
        let list = mesh[0].admin("/models").await.map_err(|e| e.to_string())?;
        let found = list["models"].as_array().and_then(|models| models.iter().find(|m| wanted(m)).cloned());
        found.ok_or_else(|| list.to_string())
    })
    .await
}

#[tokio::test]
async fn commands_wait_for_the_next_leader() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("next-leader")?;
    for server in ["first", "second", "third"] {
        mesh.add(server, Role::Server).await?;
    }
    mesh.meet().await?;
    let job = mesh.submit(0, &Job::tiny("next-leader", 1000)).await?;
    mesh.all_vote(LIMIT).await?;
    let leader = mesh.wait_for_leader().await?;
    let follower = (leader + 1) % 3;
    let until_job_has = async |mesh: &TestMesh, field: &str, value: &str| {
        until(&format!("the job's `{field}` is {value}"), LIMIT, async || {
            let jobs = mesh[follower].admin("/jobs").await.map_err(|e| format!("{e:#}"))?;
            if jobs["jobs"][0][field] == value { Ok(()) } else { Err(jobs.to_string()) }
        })
        .await
    };
    until_job_has(&mesh, "job", &job).await?;
    mesh.kill(leader)?;
    mesh[follower].cli_json(&["job", "stop", &job]).await?;
    until_job_has(&mesh, "end", "stopped").await?;
    mesh.passed();
    Ok(())
}
