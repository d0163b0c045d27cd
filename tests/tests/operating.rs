//! Exports of checkpoints, and the advice that operators get when servers are too few or paused.

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::weights::hash_in_log;
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, starling_binary, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

/// Waits until the output of a command has all of `words`.
async fn prints(node: &TestNode, command: &str, words: &[&str]) -> anyhow::Result<String> {
    until(&format!("`starling {command}` prints {words:?}"), LIMIT, async || {
        let output = node.cli(&[command]).await.map_err(|e| format!("{e:#}"))?.stdout;
        if words.iter().all(|word| output.contains(word)) { Ok(output) } else { Err(output) }
    })
    .await
}

#[tokio::test]
async fn the_command_writes_the_version_that_it_is_asked_for_where_it_sees_it() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("export")?;
    mesh.add("server-1", Role::home(4)?).await?;
    mesh.submit(0, &Job { groups_per_step: 8, group_size: 4, ..Job::tiny("export", 3) }).await?;
    mesh.reach(3, LIMIT).await?;
    let steps = mesh[0].cli_json(&["checkpoint", "list"]).await?["models"][0]["steps"].clone();
    ensure!(steps[0]["weights"] != steps[2]["weights"], "the job trained nothing: {steps}");

    // This path means another directory to each process, as /tmp does to a service.
    let mut export = tokio::process::Command::new(starling_binary()?);
    export.current_dir(mesh.root()).arg("--data").arg(mesh[0].data());
    export.args(["checkpoint", "export", MODEL, "--version", "1", "--out", "/proc/self/cwd/first", "--json"]);
    let output = export.output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    ensure!(serde_json::from_slice::<Value>(&output.stdout)?["version"] == 1, "{output:?}");
    ensure!(steps[0]["weights"] == hash_in_log(&mesh.root().join("first"))?, "expected the weights of {}", steps[0]);

    let out = mesh.root().join("refused");
    let out = out.to_str().context("a path")?;
    let export = |version| ["checkpoint", "export", MODEL, "--version", version, "--out", out];
    for (version, words) in [("4", "from 0 to 3"), ("g1.2", "from 0 to 3"), ("best", "no evaluation")] {
        mesh[0].cli(&export(version)).await?.ensure_refused(&[words, version])?;
    }

    // A server that joins later stores only the newest weights.
    let later = mesh.add("server-2", Role::Server).await?;
    until("the new server serves version 3", LIMIT, async || {
        let status = mesh[later].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["serving"][0]["version"] == 3 { Ok(()) } else { Err(status["doing"].to_string()) }
    })
    .await?;
    mesh.kill(0)?;
    let gone = mesh[later].cli(&export("1")).await?;
    ensure!(
        gone.code == Some(1) && gone.stderr.contains("step 1 of job") && gone.stderr.contains("are gone"),
        "{gone:?}"
    );
    ensure!(!std::fs::exists(out)?, "a refusal leaves no directory");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_paused_server_two_voters_and_a_lost_quorum_each_get_their_advice() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("advice")?;
    mesh.add("server-1", Role::Server).await?;
    let client = mesh.add("client", Role::rust_agent(1)?).await?;
    mesh.submit(0, &Job::tiny("advice", 100_000)).await?;
    mesh.reach(1, LIMIT).await?;
    mesh[0].cli_json(&["node", "pause"]).await?;
    // The pause may find the client's only agent inside a completion, which then waits, so that nothing is claimed.
    prints(&mesh[client], "status", &["paused", "`starling node resume`"]).await?;
    mesh.kill(client)?;
    mesh.start(client).await?;
    let status = prints(&mesh[client], "status", &["its leader is paused", "`starling node resume`"]).await?;
    ensure!(!status.contains("group reopen") && !status.contains("witness"), "{status}");
    mesh[0].cli_json(&["node", "resume"]).await?;
    mesh.kill(client)?;

    let second = mesh.add("server-2", Role::Server).await?;
    for command in ["status", "doctor", "top"] {
        prints(&mesh[0], command, &["two voters", "--role witness"]).await?;
    }
    prints(&mesh[second], "status", &["two voters"]).await?;
    mesh.kill(0)?;
    prints(&mesh[second], "doctor", &["quorum-lost", "training has stopped", "--role witness"]).await?;

    mesh.start(0).await?;
    mesh.add("witness", Role::Witness).await?;
    until("the witness ends the advice", LIMIT, async || {
        let status = mesh[second].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let voters = status["models"][0]["voters"].as_array().map(Vec::len);
        let is_safe = voters == Some(3) && status["advice"].as_array().is_some_and(Vec::is_empty);
        if is_safe { Ok(()) } else { Err(status.to_string()) }
    })
    .await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_server_that_gave_up_its_vote_is_told_how_to_get_all_its_models_back() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("reopen-all")?;
    mesh.add("server-1", Role::Server).await?;
    mesh.submit(0, &Job::tiny("reopen", 100_000)).await?;
    ensure!(mesh[0].cli_json(&["group", "reopen", "--all"]).await? == serde_json::json!([]));
    let second = mesh.add("server-2", Role::Server).await?;
    mesh.all_vote(LIMIT).await?;
    mesh.stop(0).await?;
    mesh.stop(second).await?;
    mesh.start(0).await?;
    let failure = mesh[0].cli(&["job", "stop", "reopen"]).await?.stderr;
    ensure!(failure.contains("`starling group reopen") && failure.contains("--all"), "{failure}");
    let reopened = mesh[0].cli_json(&["group", "reopen", "--all"]).await?;
    ensure!(reopened[0]["model"] == MODEL && reopened[0]["line"]["generation"] == 1, "{reopened}");
    mesh[0].cli_json(&["job", "stop", "reopen"]).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn every_node_says_that_one_more_loss_stops_training_until_the_voter_is_back() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("voter-missing")?;
    for name in ["server-1", "server-2", "server-3"] {
        mesh.add(name, Role::Server).await?;
    }
    mesh.meet().await?;
    mesh.submit(0, &Job::tiny("missing", 100_000)).await?;
    mesh.all_vote(LIMIT).await?;
    let lost = mesh[2].id()[..8].to_owned();
    mesh.kill(2)?;
    for node in &mesh.nodes()[..2] {
        prints(node, "status", &["One more loss stops training", &lost]).await?;
        prints(node, "doctor", &["voter-missing", &lost]).await?;
        prints(node, "top", &["no voter to spare"]).await?;
    }
    // The log has every event that a target would get.
    until("the notification", LIMIT, async || {
        let log = std::fs::read_to_string(mesh[0].log()).map_err(|e| e.to_string())?;
        if log.matches("a voter is down").count() == 1 { Ok(()) } else { Err(log) }
    })
    .await?;
    mesh.start(2).await?;
    until("the warning ends", LIMIT, async || {
        let waits = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?["waits"].to_string();
        if waits.contains("voter_missing") { Err(waits) } else { Ok(()) }
    })
    .await?;
    mesh.passed();
    Ok(())
}

/// Waits until the model of one server has taken two more steps.
async fn trains_on(mesh: &TestMesh, server: usize) -> anyhow::Result<()> {
    let version = async || {
        let view = mesh[server].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        view["version"].as_u64().ok_or(view.to_string())
    };
    let before = version().await.map_err(anyhow::Error::msg)?;
    until("two more steps", LIMIT, async || match version().await? {
        now if now >= before + 2 => Ok(()),
        now => Err(format!("version {now}")),
    })
    .await
}

#[tokio::test]
async fn two_models_of_one_name_train_apart_and_each_server_commands_its_own() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("name-conflict")?;
    let names = ["first", "second"];
    for name in names {
        mesh.add(name, Role::home(2)?).await?;
    }
    mesh.meet().await?;
    mesh.stop(1).await?;
    mesh.submit(0, &Job::tiny(names[0], 100_000)).await?;
    mesh.stop(0).await?;
    mesh.start(1).await?;
    mesh.submit(1, &Job::tiny(names[1], 100_000)).await?;
    mesh.start(0).await?;
    for (i, name) in names.into_iter().enumerate() {
        let own = format!("uses the one on the servers {};", &mesh[i].id()[..8]);
        prints(&mesh[i], "status", &["2 different models are named", &own]).await?;
        prints(&mesh[i], "doctor", &["name-conflict", "model copy"]).await?;
        trains_on(&mesh, i).await?;
        let jobs = mesh[i].cli(&["job", "list"]).await?.stdout;
        ensure!(jobs.contains(name) && !jobs.contains(names[1 - i]), "{jobs}");
    }
    mesh[1].cli_json(&["job", "stop", names[1]]).await?;
    mesh[1].cli_json(&["model", "copy", MODEL, "renamed"]).await?;
    mesh[1].cli_json(&["model", "drop", MODEL]).await?;
    until("the warning ends", LIMIT, async || {
        let waits = mesh[0].admin("/status").await.map_err(|e| format!("{e:#}"))?["waits"].to_string();
        if waits.contains("name_conflict") { Err(waits) } else { Ok(()) }
    })
    .await?;
    trains_on(&mesh, 0).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_voter_that_is_restored_from_a_backup_catches_up_and_makes_a_quorum() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("restored")?;
    for name in ["server-1", "server-2", "server-3"] {
        mesh.add(name, Role::Server).await?;
    }
    mesh.add("client", Role::rust_agent(2)?).await?;
    mesh.submit(0, &Job::tiny("restored", 100_000)).await?;
    mesh.all_vote(LIMIT).await?;
    let restored = (mesh.wait_for_leader().await? + 1) % 3;
    let (store, backup) = (mesh[restored].data().to_owned(), mesh.root().join("backup"));
    mesh.kill(restored)?;
    ensure!(std::process::Command::new("cp").arg("-a").args([&store, &backup]).status()?.success());
    mesh.start(restored).await?;
    mesh.caught_up(restored, mesh.version().await + 3, LIMIT).await?;
    mesh.kill(restored)?;
    std::fs::remove_dir_all(&store)?;
    std::fs::rename(&backup, &store)?;
    mesh.start(restored).await?;
    mesh.caught_up(restored, mesh.version().await + 3, LIMIT).await?;
    mesh.all_vote(LIMIT).await?;
    mesh.kill((restored + 1) % 3)?;
    trains_on(&mesh, restored).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn the_advice_after_the_loss_of_the_only_server_leads_to_its_witness() -> anyhow::Result<()> {
    go_on_from_witness(None).await
}

#[tokio::test]
async fn a_late_witness_has_the_base_of_a_job_with_adapters() -> anyhow::Result<()> {
    go_on_from_witness(Some(2)).await
}

async fn go_on_from_witness(lora_rank: Option<u32>) -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("only-witness")?;
    mesh.add("server", Role::home(2)?).await?;
    // The witness comes too late to be given the model's files and the tasks.
    mesh.submit(0, &Job { lora_rank, ..Job::tiny("witnessed", 100_000) }).await?;
    let witness = mesh.add("witness", Role::Witness).await?;
    let ticket = mesh[witness].admin("/ticket").await?["ticket"].as_str().context("a ticket")?.to_owned();
    let consumed_over = async |least: u64| {
        until("the witness has more steps in its log", LIMIT, async || {
            let view = mesh[witness].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
            view["consumed"].as_u64().filter(|consumed| *consumed > least).ok_or(view.to_string())
        })
        .await
    };
    consumed_over(consumed_over(0).await? + 20).await?;
    mesh.kill(0)?;
    let new = mesh.add_with_ticket("new", Role::Server, Some(ticket)).await?;
    let refusal = mesh[new].cli(&["group", "reopen", MODEL]).await?.stderr;
    ensure!(refusal.contains("restart that with `--role server`"), "{refusal}");
    mesh.stop(new).await?;
    mesh.stop(witness).await?;
    mesh.start_as(witness, Role::home(2)?).await?;
    prints(&mesh[witness], "status", &["group reopen"]).await?;
    let reopened = mesh[witness].cli_json(&["group", "reopen", MODEL]).await?;
    ensure!(reopened["line"]["steps"].as_u64() >= Some(1), "{reopened}");
    trains_on(&mesh, witness).await?;
    mesh.passed();
    Ok(())
}
