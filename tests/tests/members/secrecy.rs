//! What the holders of a public ticket and of a read-only link see.

use super::{LIMIT, run, until_doing};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{Job, MODEL, Role, TestMesh, starling, until};

const MARKER: &str = "ZEBRA";

#[tokio::test]
async fn a_public_ticket_shows_neither_private_models_nor_who_invited_whom() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("public-ticket")?;
    mesh.add("owner", Role::Server).await?;
    let member = mesh.add("member", Role::Witness).await?;
    // Without a client it runs for ever.
    mesh.submit(0, &Job::tiny("private", 100)).await?;
    let (ticket, _) = run(&mesh[0], &["ticket", "--strangers"]).await?;
    let unused = mesh.root().join("doctor").display().to_string();
    let preview = starling(&["--data", &unused, "doctor", "--ticket", &ticket, "--http", "127.0.0.1:0"]).await?.stdout;
    ensure!(preview.contains("No job takes volunteers") && !preview.contains(MODEL), "{preview}");

    let volunteer = mesh.add_with_ticket("volunteer", Role::Server, Some(ticket.clone())).await?;
    let client = mesh.add_with_ticket("client", Role::rust_agent(1)?, Some(ticket)).await?;
    until_doing(&mesh[volunteer], &["this node is a volunteer, and waits for a job"]).await?;
    until_doing(&mesh[client], &["it came without an invitation"]).await?;
    let shown_by = async |i: usize| {
        let mut shown = std::fs::read_to_string(mesh[i].log())?;
        for command in ["status", "model list", "job list", "member list", "owner list", "node list"] {
            let words: Vec<&str> = command.split(' ').collect();
            shown += &(run(&mesh[i], &words).await?.0 + &mesh[i].cli_json(&words).await?.to_string());
        }
        for route in ["/v1/models", "/metrics"] {
            shown += &mesh[i].call(reqwest::Method::GET, route, None, "").await?.1.to_string();
        }
        let line = shown.lines().find(|line| line.contains(MODEL));
        ensure!(line.is_none(), "{}: {line:?}", mesh[i].name());
        anyhow::Ok(shown)
    };
    shown_by(client).await?;
    shown_by(volunteer).await?;

    let file = mesh.root().join("open.toml");
    std::fs::write(
        &file,
        format!("strangers = 'checked'\n{}", Job::tiny("open", 100).toml().replace(MODEL, "open-model")),
    )?;
    mesh[0].cli_json(&["model", "copy", MODEL, "open-model"]).await?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let entry = async |i: usize| {
        let listed = mesh[i].admin("/members?model=open-model").await.map_err(|e| format!("{e:#}"))?;
        let entry = &listed["models"][0]["roster"]["members"][mesh[member].id()];
        if entry.is_object() { Ok(entry.clone()) } else { Err(listed.to_string()) }
    };
    let known = until("the owner lists the member", LIMIT, async || entry(0).await).await?;
    let told = until("the volunteer lists the member", LIMIT, async || entry(volunteer).await).await?;
    ensure!(known["by"] == mesh[0].id() && known["grant"].is_string(), "{known}");
    ensure!(told == json!({ "by": "0".repeat(64), "grant": null, "since": 0 }), "{told}");
    ensure!(shown_by(volunteer).await?.contains("open-model"));
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_read_only_link_shows_no_arguments_and_no_rubric() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("read-only")?;
    mesh.add("server", Role::Server).await?;
    let Role::Client { agent, worker, slots } = Role::rust_agent(4)? else { anyhow::bail!("no client") };
    mesh.add("client", Role::Client { agent: format!("env TOKEN={MARKER} {agent}"), worker, slots }).await?;
    let job = mesh.submit(0, &Job::tiny("plain", 1)).await?;
    mesh.reach(1, LIMIT).await?;
    let listed = mesh[0].cli_json(&["rollout", "list", &job]).await?;
    let rollout = listed["rollouts"][0]["id"].as_str().context("an episode")?;
    ensure!(!listed.to_string().contains(MARKER), "stored episodes have no arguments either: {listed}");
    let file = mesh.root().join("judged.toml");
    let judge = format!("\n[[judges]]\nname = 'style'\nmodel = '{MODEL}'\nrubric = '{MARKER} is right.'\n");
    std::fs::write(&file, Job::tiny("judged", 1).toml() + &judge)?;
    let judged = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let settings = format!("specs/{}/{MODEL}", judged["job"].as_str().context("a job")?);

    let client = reqwest::Client::builder().no_proxy().build()?;
    let read = async |node: usize, options: &[&str], paths: &[&str]| {
        let (link, _) = run(&mesh[node], &[&["dashboard", "--read-only"], options].concat()).await?;
        let code = link.split_once("#code=").and_then(|(_, rest)| rest.split_whitespace().next()).context("a code")?;
        let dashboard = format!("{}/dashboard", mesh[node].http());
        let entered = client.post(format!("{dashboard}/session")).json(&json!({ "code": code })).send().await?;
        let cookie = entered.headers()["set-cookie"].to_str()?.split(';').next().unwrap_or_default().to_owned();
        let key = entered.json::<Value>().await?["key"].as_str().context("a key")?.to_owned();
        let mut shown = Vec::new();
        for path in paths {
            let response = client
                .get(format!("{dashboard}/data/{path}"))
                .header("cookie", &cookie)
                .header("x-starling-page", &key)
                .send()
                .await?;
            shown.push(response.error_for_status()?.json::<Value>().await?);
        }
        anyhow::Ok(json!(shown).to_string())
    };
    ensure!(read(0, &["--with-texts"], &[&settings]).await?.contains(MARKER));
    let (episode, episodes) = (format!("rollouts/{rollout}"), format!("episodes?job={job}&model={MODEL}&step=1"));
    for node in [0, 1] {
        let shown = read(node, &[], &[&settings, &episode, &episodes, "status", "now", "jobs", "nodes"]).await?;
        ensure!(shown.contains("\"style\"") && !shown.contains(MARKER), "{shown}");
    }
    mesh.passed();
    Ok(())
}
