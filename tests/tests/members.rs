//! Who may do what, with real nodes: tickets that invite, one that leaks, and an owner whose machine is lost.

mod accounts;
mod secrecy;

use crate::test_peer::TestPeer;
use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, until};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Runs a command that must succeed, and returns what it printed for programs and for people.
async fn run(node: &TestNode, arguments: &[&str]) -> anyhow::Result<(String, String)> {
    let output = node.cli(arguments).await?;
    ensure!(output.code == Some(0), "starling {}: {}", arguments.join(" "), output.stderr);
    Ok((output.stdout.trim().to_owned(), output.stderr))
}

/// What `of` may do for the model, as `node` knows it.
async fn roster(node: &TestNode) -> Result<Value, String> {
    let listed = node.admin("/members").await.map_err(|e| format!("{e:#}"))?;
    Ok(listed["models"][0]["roster"].clone())
}

async fn until_doing(node: &TestNode, words: &[&str]) -> anyhow::Result<()> {
    until(&format!("{} says {words:?}", node.name()), LIMIT, async || {
        let status = node.admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let doing = status["doing"].to_string();
        if words.iter().all(|word| doing.contains(word)) { Ok(()) } else { Err(doing) }
    })
    .await
}

async fn until_listed_as_stranger(node: &TestNode, id: &str) -> anyhow::Result<()> {
    until(&format!("{} lists {id}", node.name()), LIMIT, async || {
        let listed = node.admin("/members").await.map_err(|e| format!("{e:#}"))?;
        let strangers = listed["strangers"].to_string();
        if strangers.contains(id) { Ok(()) } else { Err(strangers) }
    })
    .await
}

async fn until_voters(node: &TestNode, of: &[&TestNode]) -> anyhow::Result<()> {
    until(&format!("{} vote", of.len()), LIMIT, async || {
        let view = node.admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        let voters: Vec<&str> = view["voters"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let all = voters.len() == of.len() && of.iter().all(|n| voters.contains(&n.id()));
        if all { Ok(()) } else { Err(format!("{voters:?}, {}", view["wait"])) }
    })
    .await
}

#[tokio::test]
async fn a_leaked_ticket_takes_one_command_and_a_private_mesh_none() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("members")?;
    // `starling node run`, `starling ticket`, `starling join`.
    mesh.add("first", Role::Server).await?;
    let (ticket, message) = run(&mesh[0], &["ticket"]).await?;
    ensure!(message.contains("it gives 10 nodes a vote"), "{message}");
    mesh.add_with_ticket("second", Role::Server, Some(ticket.clone())).await?;
    mesh.add_with_ticket("client", Role::rust_agent(4)?, Some(ticket)).await?;
    mesh.meet().await?;
    let job = mesh.submit(1, &Job { lease_ttl_s: 5, ..Job::tiny("members", 100_000) }).await?;
    mesh.reach(1, LIMIT).await?;
    until_voters(&mesh[0], &[&mesh[0], &mesh[1]]).await?;

    let (leaked, _) = run(&mesh[0], &["ticket", "--for", "1h", "--uses", "5"]).await?;
    let thief = mesh.add_with_ticket("thief", Role::Server, Some(leaked.clone())).await?;
    until("the thief has a say", LIMIT, async || {
        let roster = roster(&mesh[0]).await?;
        if roster["members"][mesh[thief].id()]["grant"].is_string() { Ok(()) } else { Err(roster.to_string()) }
    })
    .await?;
    // The revocation names who has used the ticket, and the command that bans them.
    let (_, advice) = run(&mesh[0], &["revoke", &leaked]).await?;
    ensure!(advice.contains(&mesh[thief].id()[..16]) && !advice.contains(&mesh[1].id()[..16]), "{advice}");
    let command = advice.split('`').nth(1).context("a command")?.strip_prefix("starling revoke ");
    let (grant, since) = command.and_then(|words| words.split_once(" --since ")).context(advice.clone())?;
    let (message, advice) = run(&mesh[0], &["revoke", grant, "--since", since.trim_matches('"')]).await?;
    ensure!(!advice.contains("came through it"), "{advice}");
    ensure!(
        message.contains("is revoked, and these nodes are banned") && message.contains(&mesh[thief].id()[..16]),
        "{message}"
    );
    until_voters(&mesh[0], &[&mesh[0], &mesh[1]]).await?;
    until_disconnected(&mesh[0], &mesh[thief]).await?;

    // Whoever comes by it now is told what became of it, and has no say.
    let late = mesh.add_with_ticket("late", Role::Server, Some(leaked)).await?;
    until_doing(&mesh[late], &["this node is not authorized", "was revoked", "`starling ticket`"]).await?;
    let stop = mesh[late].cli(&["job", "stop", &job]).await?;
    ensure!(stop.code == Some(1) && stop.stderr.contains("only invited nodes"), "{stop:?}");
    let (listed, _) = run(&mesh[0], &["member", "list"]).await?;
    let line = |i: usize| listed.lines().find(|l| l.starts_with(&mesh[i].id()[..16])).unwrap_or_default();
    ensure!(line(1).contains("owner") || line(1).contains("invited since"), "{listed}");
    ensure!(line(thief).contains("banned since") && line(late).contains("stranger"), "{listed}");
    ensure!(listed.contains("invitation by") && listed.contains("revoked"), "{listed}");

    let version = mesh.version().await;
    mesh.reach(version + 1, LIMIT).await?;
    mesh.passed();
    Ok(())
}

async fn until_disconnected(node: &TestNode, from: &TestNode) -> anyhow::Result<()> {
    until(&format!("{} is disconnected", from.name()), LIMIT, async || {
        let status = node.admin("/status").await.map_err(|e| format!("{e:#}"))?;
        if status["connected"].to_string().contains(from.id()) { Err(status.to_string()) } else { Ok(()) }
    })
    .await
}

#[tokio::test]
async fn permissions_hold_before_the_first_job_during_a_closed_one_and_after_its_model_is_dropped() -> anyhow::Result<()>
{
    let mut mesh = TestMesh::new("permissions")?;
    mesh.add("first", Role::Server).await?;
    let (leaked, _) = run(&mesh[0], &["ticket"]).await?;
    let (message, _) = run(&mesh[0], &["revoke", &leaked]).await?;
    ensure!(message.contains("is revoked"), "{message}");
    mesh.stop(0).await?;
    mesh.start(0).await?;
    let thief = mesh.add_with_ticket("thief", Role::Witness, Some(leaked)).await?;
    let (ticket, _) = run(&mesh[0], &["ticket"]).await?;
    let client = mesh.add_with_ticket("client", Role::rust_agent(2)?, Some(ticket)).await?;
    mesh.meet().await?;
    let (listed, _) = run(&mesh[0], &["member", "list"]).await?;
    ensure!(
        listed.contains(&format!("{}  stranger", &mesh[thief].id()[..16])) && listed.contains("revoked"),
        "{listed}"
    );

    mesh.submit(0, &Job::tiny("closed", 100_000)).await?;
    mesh.reach(1, LIMIT).await?;
    until_doing(&mesh[thief], &["was revoked"]).await?;
    let out = mesh.root().join("export");
    let export = ["checkpoint", "export", MODEL, "--out", &out.to_string_lossy()];
    let stolen = mesh[thief].cli(&export).await?;
    ensure!(stolen.code == Some(1) && stolen.stderr.contains("the permission `member` is missing"), "{stolen:?}");
    ensure!(!out.join("model.safetensors").exists());
    run(&mesh[client], &export).await?;

    run(&mesh[0], &["model", "drop", MODEL]).await?;
    until("the model is gone", LIMIT, async || {
        let listed = mesh[0].admin("/members").await.map_err(|e| format!("{e:#}"))?;
        if listed["interim"].is_object() { Ok(()) } else { Err(listed.to_string()) }
    })
    .await?;
    let (message, advice) = run(&mesh[0], &["revoke", mesh[client].id()]).await?;
    ensure!(message.contains("banned") && advice.contains("is still open"), "{message} {advice}");
    until_disconnected(&mesh[0], &mesh[client]).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_lost_owner_is_replaced_by_the_spare_key() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("owners")?;
    for server in ["first", "second", "third"] {
        mesh.add(server, Role::Server).await?;
    }
    mesh.meet().await?;
    let none = mesh[0].cli(&["owner", "export", "/nowhere/key"]).await?;
    none.ensure_refused(&["/nowhere/key"])?;
    mesh.submit(0, &Job::tiny("owners", 1000)).await?;
    until_voters(&mesh[0], &[&mesh[0], &mesh[1], &mesh[2]]).await?;

    let key = mesh.root().join("spare.key");
    let file = key.display().to_string();
    let (message, _) = run(&mesh[0], &["owner", "export", &file]).await?;
    ensure!(message.contains("a spare key"), "{message}");
    ensure!(key.metadata()?.permissions().mode() & 0o777 == 0o600, "only its owner reads it");
    // A follower that has not heard of the commit would learn of the key only from the next leader.
    for follower in [1, 2] {
        until("the spare key is an owner", LIMIT, async || {
            let owners = roster(&mesh[follower]).await?["owners"].take();
            if owners.as_array().map(Vec::len) == Some(2) { Ok(()) } else { Err(owners.to_string()) }
        })
        .await?;
    }
    let lost = mesh[0].id().to_owned();
    mesh.kill(0)?;

    // None of the other servers can decide anything. They are still electing a leader, for which the import waits.
    let refused = mesh[1].cli(&["revoke", &lost]).await?;
    ensure!(refused.code == Some(1) && refused.stderr.contains("only an owner decides this"), "{refused:?}");
    std::fs::write(mesh.root().join("other"), "hello")?;
    let other = mesh.root().join("other").display().to_string();
    mesh[1].cli(&["owner", "import", &other]).await?.ensure_refused(&[&other, "`starling owner export`"])?;

    let (message, _) = run(&mesh[1], &["owner", "import", &file]).await?;
    ensure!(message.contains(&format!("an owner of {MODEL}")), "{message}");
    let (message, _) = run(&mesh[1], &["revoke", &lost[..8]]).await?;
    ensure!(message.contains("banned") && message.contains(&lost[..16]), "{message}");
    let owners = mesh[1].cli_json(&["owner", "list"]).await?;
    let owners = owners["models"][0]["owners"].as_array().context("owners")?.clone();
    ensure!(owners.len() == 2 && owners.contains(&mesh[1].id().into()), "{owners:?}");

    // The new owner gives a vote to a node that came as a stranger.
    let (public, message) = run(&mesh[1], &["ticket", "--strangers"]).await?;
    ensure!(message.contains("which have no vote"), "{message}");
    let guest = mesh.add_with_ticket("guest", Role::Server, Some(public)).await?;
    until_doing(&mesh[guest], &["this node is a volunteer, and waits for a job"]).await?;
    let (_, message) = run(&mesh[guest], &["ticket"]).await?;
    ensure!(message.contains("this node is not authorized, so it cannot invite"), "{message}");
    until_listed_as_stranger(&mesh[1], mesh[guest].id()).await?;
    run(&mesh[1], &["member", "invite", &mesh[guest].id()[..8]]).await?;
    until_voters(&mesh[1], &[&mesh[1], &mesh[2], &mesh[guest]]).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_listed_node_can_be_invited_before_its_record_arrives() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("newcomer")?;
    mesh.add("owner", Role::Server).await?;
    let (public, _) = run(&mesh[0], &["ticket", "--strangers"]).await?;
    let newcomer = TestPeer::join(&public.parse()?, Duration::ZERO).await?;
    let id = newcomer.id().to_string();
    until_listed_as_stranger(&mesh[0], &id).await?;
    let invited = mesh[0].cli_json(&["member", "invite", &id[..8]]).await?;
    ensure!(invited["change"].to_string().contains(&id), "{invited}");
    newcomer.leave().await;
    mesh.passed();
    Ok(())
}
