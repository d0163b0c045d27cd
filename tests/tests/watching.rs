//! What an operator sees of a running mesh: metrics that Prometheus' own tools accept, alerts, waits with their age, and
//! exports that other programs read.

use anyhow::{Context, ensure};
use reqwest::{Method, StatusCode};
use serde_json::Value;
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, repository, until};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Prometheus' tool: of `STARLING_TEST_PROMTOOL`, else of the system.
fn promtool() -> Option<PathBuf> {
    let named = std::env::var_os("STARLING_TEST_PROMTOOL").map(PathBuf::from);
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let found = named.into_iter().chain(std::env::split_paths(&folders).map(|folder| folder.join("promtool")));
    let found = found.into_iter().find(|path| path.is_file());
    if found.is_none() {
        starling_fixtures::skip("promtool is not installed (Debian's package prometheus)");
    }
    found
}

/// Runs `promtool` on `input`.
///
/// # Errors
/// When it finds something, with its words.
fn check(arguments: &[&str], input: &str) -> anyhow::Result<()> {
    let Some(promtool) = promtool() else { return Ok(()) };
    let mut command = Command::new(promtool);
    command.args(arguments).current_dir(repository());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("a pipe")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let message = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "promtool {arguments:?}: {}", String::from_utf8_lossy(&message));
    Ok(())
}

/// The metrics of a node, by name and labels as they are written.
async fn metrics(node: &TestNode) -> anyhow::Result<Vec<(String, f64)>> {
    let (status, text) = node.call(Method::GET, "/metrics", None, "").await?;
    let text = text.as_str().with_context(|| format!("{status}: text"))?;
    ensure!(status.is_success(), "{status}: {text}");
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    samples
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').with_context(|| line.to_owned())?;
            Ok((name.to_owned(), value.parse().with_context(|| line.to_owned())?))
        })
        .collect()
}

/// The sum of a metric's samples that have `label`; `None` if there are none.
fn sum(all: &[(String, f64)], name: &str, label: &str) -> Option<f64> {
    let of = |sample: &&(String, f64)| sample.0.split('{').next() == Some(name) && sample.0.contains(label);
    all.iter().filter(of).map(|(_, value)| *value).reduce(|a, b| a + b)
}

#[test]
fn the_alert_rules_fire_for_what_they_name_and_for_nothing_else() -> anyhow::Result<()> {
    check(&["check", "rules", "docs/alerts.yml"], "")?;
    check(&["test", "rules", "tests/alerts.yml"], "")
}

#[tokio::test]
async fn metrics_tell_what_the_mesh_does_and_waits_are_told_with_their_age() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("watching")?;
    for server in ["server-1", "server-2"] {
        mesh.add(server, Role::Server).await?;
    }
    mesh.add("client", Role::rust_agent(2)?).await?;
    mesh.meet().await?;
    let job = mesh.submit(0, &Job::tiny("watching", 100_000)).await?;
    mesh.reach(3, LIMIT).await?;

    let model = format!("model=\"{MODEL}\"");
    until("the metrics have the steps and episodes", LIMIT, async || {
        let read = async |i: usize| metrics(&mesh[i]).await.map_err(|e| format!("{e:#}"));
        let (servers, client) = ([read(0).await?, read(1).await?], read(2).await?);
        let of_servers = |name| servers.iter().filter_map(|all| sum(all, name, &model)).collect::<Vec<_>>();
        let steps = of_servers("starling_steps_total");
        let good = of_servers("starling_is_leader") != [1.0, 1.0]
            && of_servers("starling_is_leader").contains(&1.0)
            && of_servers("starling_policy_version").iter().all(|version| *version >= 3.0)
            && steps.len() == 1
            && steps[0] >= 1.0
            && of_servers("starling_step_age_seconds").iter().all(|age| *age < 60.0)
            && of_servers("starling_entropy_nats").iter().sum::<f64>() > 0.0
            && of_servers("starling_generated_tokens_total").iter().sum::<f64>() > 0.0
            && sum(&client, "starling_episodes_total", "acknowledged") >= Some(1.0)
            && sum(&client, "starling_agent_start_seconds_count", &model) >= Some(1.0)
            && sum(&client, "starling_members", "server") == Some(2.0)
            && sum(&client, "starling_network_bytes_total", "kind=\"rollouts\"") > Some(0.0)
            && sum(&client, "gen_ai_server_request_duration_seconds_count", MODEL) >= Some(1.0)
            && sum(&client, "process_cpu_seconds_total", "") > Some(0.0);
        if good { Ok(()) } else { Err(format!("{servers:?} {client:?}")) }
    })
    .await?;
    // Most steps of this job train nothing, and none of them shows as a model without entropy.
    for _ in 0..4 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        for server in 0..2 {
            let entropy = sum(&metrics(&mesh[server]).await?, "starling_entropy_nats", &model);
            ensure!(entropy.is_none_or(|nats| nats > 0.0), "{entropy:?}");
        }
    }
    for node in mesh.nodes() {
        let (_, text) = node.call(Method::GET, "/metrics", None, "").await?;
        check(&["check", "metrics"], text.as_str().context("text")?)?;
    }
    let open = reqwest::Client::builder().no_proxy().build()?.get(format!("{}/metrics", mesh[0].http()));
    let open = open.header("accept", "application/openmetrics-text; version=1.0.0").send().await?;
    let kind = open.headers()["content-type"].to_str()?.to_owned();
    let text = open.text().await?;
    ensure!(kind.starts_with("application/openmetrics-text") && text.ends_with("# EOF\n"), "{kind}: {text}");

    no_client_is_a_wait(&mut mesh).await?;
    exports_have_the_figures_of_the_steps(&mesh, &job).await?;
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn a_client_names_the_voters_that_a_lost_quorum_lacks() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("watching-quorum")?;
    for server in ["server-1", "server-2", "server-3"] {
        mesh.add(server, Role::Server).await?;
    }
    let client = mesh.add("client", Role::rust_agent(2)?).await?;
    mesh.meet().await?;
    mesh.submit(0, &Job::tiny("quorum", 100_000)).await?;
    mesh.all_vote(LIMIT).await?;
    // Meanwhile the client hears of the voters.
    mesh.reach(mesh.version().await + 10, LIMIT).await?;
    // The leader lives on, so its name alone says nothing.
    let leader = mesh.wait_for_leader().await?;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let ids = followers.map(|i| mesh[i].id()[..8].to_owned());
    let says = async |mesh: &TestMesh, is_lost: bool| {
        let ask = async |path| mesh[client].admin(path).await.map_err(|e| format!("{e:#}"));
        let (status, models) = (ask("/status").await?, ask("/models").await?);
        let names_both = |wait: &Value| {
            let text = wait["text"].as_str().unwrap_or_default();
            wait["reason"] == "no_leader" && text.contains("3 voters") && ids.iter().all(|id| text.contains(id))
        };
        let is_named = status["waits"].as_array().into_iter().flatten().any(names_both);
        let is_right = is_named == is_lost && models["models"][0]["leader"].is_null() == is_lost;
        if is_right { Ok(()) } else { Err(format!("{} {models}", status["waits"])) }
    };
    until("the client knows the leader", LIMIT, async || says(&mesh, false).await).await?;
    for follower in followers {
        mesh.kill(follower)?;
    }
    until("the client names both", LIMIT, async || says(&mesh, true).await).await?;
    mesh.start(followers[0]).await?;
    until("one of them is enough", LIMIT, async || says(&mesh, false).await).await?;
    mesh.stop_all().await?;
    mesh.passed();
    Ok(())
}

/// The waits of the leader for `reason`.
async fn waits(mesh: &TestMesh, reason: &str) -> anyhow::Result<Vec<Value>> {
    let leader = mesh.wait_for_leader().await?;
    let status = mesh[leader].admin("/status").await?;
    let waits = status["waits"].as_array().context("waits")?;
    Ok(waits.iter().filter(|wait| wait["reason"] == reason).cloned().collect())
}

/// Without its only client the job waits for one, and no longer once it is back.
async fn no_client_is_a_wait(mesh: &mut TestMesh) -> anyhow::Result<()> {
    mesh.stop(2).await?;
    let found = async |mesh: &TestMesh| waits(mesh, "no_client").await.map_err(|e| format!("{e:#}"));
    let first = until("the leader waits for a client", LIMIT, async || {
        found(mesh).await?.pop().ok_or_else(|| "it does not wait".to_owned())
    })
    .await?;
    ensure!(first["remedy"].as_str().is_some_and(|help| help.contains("starling join")), "{first}");
    tokio::time::sleep(Duration::from_secs(6)).await;
    let later = waits(mesh, "no_client").await?;
    ensure!(later.len() == 1 && later[0]["since"] == first["since"], "it began {first}, now {later:?}");
    let leader = &mesh[mesh.wait_for_leader().await?];
    let age = sum(&metrics(leader).await?, "starling_waiting_seconds", "no_client");
    ensure!(age >= Some(5.0), "{age:?}");
    let message = leader.cli(&["status"]).await?.stdout;
    let reported = ["no client asks for episodes", "\n          for ", "starling join"];
    ensure!(reported.iter().all(|part| message.contains(part)), "{message}");

    mesh.start(2).await?;
    until("the wait is over with its cause", LIMIT, async || match found(mesh).await? {
        waits if waits.is_empty() => Ok(()),
        waits => Err(format!("{waits:?}")),
    })
    .await
}

/// Exports of a job, against the steps that the node lists.
async fn exports_have_the_figures_of_the_steps(mesh: &TestMesh, job: &str) -> anyhow::Result<()> {
    mesh.settle(job, LIMIT).await?;
    let steps = mesh[0].admin(&format!("/steps/{MODEL}")).await?["steps"].as_array().context("steps")?.clone();
    let out = |name: &str| mesh.root().join(name).display().to_string();
    for (format, name) in [("csv", "steps.csv"), ("jsonl", "steps.jsonl"), ("tensorboard", "board")] {
        let arguments = ["job", "export", job, "--format", format, "--out", &out(name)];
        let message = mesh[0].cli_json(&arguments).await?;
        ensure!(message["steps"] == steps.len(), "{message}");
        let again = mesh[0].cli(&arguments).await?;
        ensure!(again.code != Some(0) && again.stderr.contains("--out"), "nothing is overwritten: {again:?}");
    }
    let lines = std::fs::read_to_string(out("steps.jsonl"))?;
    let lines = lines.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    ensure!(lines.len() == steps.len(), "{} lines for {} steps", lines.len(), steps.len());
    let mut wanted = Vec::new();
    for (step, (line, reported)) in (1_u64..).zip(lines.iter().zip(&steps)) {
        let time = reported["at"].as_f64().context("a time")? / 1000.0;
        let reward = reported["metrics"]["reward"]["sums"].as_f64().context("a reward")?;
        ensure!(line["step"] == step && line["time"] == time && line["reward/sums"] == reward, "{line} {reported}");
        wanted.push((step, time, reward));
    }
    let table = std::fs::read_to_string(out("steps.csv"))?;
    ensure!(table.lines().count() == 1 + steps.len() && table.starts_with("step,time,"), "{table}");

    let Some(python) = std::env::var_os("STARLING_TEST_PYTHON_TENSORBOARD") else {
        starling_fixtures::skip(
            "STARLING_TEST_PYTHON_TENSORBOARD: no Python with tests/python/requirements-tensorboard.txt",
        );
        return Ok(());
    };
    let reader = repository().join("tests/python/tensorboard_reader.py");
    let read = Command::new(python).arg(reader).arg(out("board")).output()?;
    ensure!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    let scalars: Vec<(String, u64, f64, f64)> = serde_json::from_slice(&read.stdout)?;
    let rewards: Vec<_> = scalars.iter().filter(|(tag, ..)| tag == "reward/sums").collect();
    ensure!(rewards.len() == wanted.len(), "{rewards:?}");
    for ((_, step, time, reward), expected) in rewards.into_iter().zip(wanted) {
        let [late, apart] = [time - expected.1, reward - expected.2].map(f64::abs);
        ensure!(*step == expected.0 && late < 1e-3 && apart < 1e-6, "{step} {time} {reward}, expected {expected:?}");
    }
    let trained = steps.iter().filter(|step| step["metrics"]["trained_tokens"] != 0).count();
    ensure!(scalars.iter().filter(|(tag, ..)| tag == "train/loss").count() == trained, "{trained}: {scalars:?}");
    Ok(())
}

#[tokio::test]
async fn a_key_for_metrics_reads_them_and_asks_no_model() -> anyhow::Result<()> {
    const METRICS: &str = "0123456789abcdef0123456789abcdef";
    const SHOP: &str = "f123456789abcdef0123456789abcdef";
    const TOKEN: &str = "an-http-token";
    let folder = tempfile::tempdir()?;
    let keys = folder.path().join("keys.toml");
    let text = format!(
        "[[keys]]\nname = \"prometheus\"\nmay = \"metrics\"\nkey = \"{METRICS}\"\n\n\
         [[keys]]\nname = \"shop\"\nkey = \"{SHOP}\"\n"
    );
    std::fs::write(&keys, text)?;
    let arguments = ["--http-token", TOKEN, "--http-keys", &keys.display().to_string()];
    let mut mesh = TestMesh::new("keys")?.with_arguments(&arguments);
    mesh.add("server", Role::Server).await?;
    let node = &mesh[0];
    for (key, metrics, tokenizer) in [
        (None, false, false),
        (Some("guessed"), false, false),
        (Some(METRICS), true, false),
        (Some(SHOP), false, true),
        (Some(TOKEN), true, true),
    ] {
        let read = node.call(Method::GET, "/metrics", key, "").await?.0;
        ensure!(read.is_success() == metrics, "{key:?}: {read}");
        // No model is there yet: who may ask is told that.
        let asked = node.call(Method::POST, "/tokenize", key, "{\"prompt\": \"a\"}").await?.0;
        ensure!((asked != StatusCode::UNAUTHORIZED) == tokenizer, "{key:?}: {asked}");
    }
    mesh.passed();
    Ok(())
}

/// An agent in a sandbox reaches the model's routes, and not the node's metrics.
#[tokio::test]
async fn an_agent_in_a_sandbox_reads_no_metrics() -> anyhow::Result<()> {
    if starling_fixtures::lacks_sandbox() {
        return Ok(());
    }
    let mut mesh = TestMesh::new("sandbox")?;
    mesh.add("server", Role::Server).await?;
    let folder = tempfile::tempdir()?;
    let program = "import json, os, urllib.error, urllib.request\n\
        base = os.environ['OPENAI_BASE_URL']\n\
        def status(url):\n\
        \x20   try:\n\
        \x20       return urllib.request.urlopen(url).status\n\
        \x20   except urllib.error.HTTPError as refused:\n\
        \x20       return refused.code\n\
        metrics = {'models': status(base + '/models'), 'metrics': status(base.removesuffix('/v1') + '/metrics')}\n\
        print(json.dumps({'reward': 1, 'metrics': metrics}))\n";
    std::fs::write(folder.path().join("agent.py"), program)?;
    let agent_dir = folder.path().display().to_string();
    let mut mesh = mesh.with_arguments(&["--agent-sandbox", "--agent-dir", &agent_dir]);
    let agent = Role::Client { agent: "/usr/bin/python3 agent.py".into(), worker: false, slots: 1 };
    mesh.add("client", agent).await?;
    let job = mesh.submit(0, &Job::tiny("sandbox", 100_000)).await?;
    let reported = until("an episode ends in the sandbox", LIMIT, async || {
        let list = mesh[0].admin(&format!("/rollouts?job={job}&limit=1")).await.map_err(|e| format!("{e:#}"))?;
        let Some(id) = list["rollouts"][0]["id"].as_str() else {
            let status = mesh[1].admin("/status").await.map_err(|e| format!("{e:#}"))?;
            return Err(status["agents"].to_string());
        };
        mesh[0].admin(&format!("/rollouts/{id}")).await.map_err(|e| format!("{e:#}"))
    })
    .await?;
    let reported = &reported["rollout"]["metrics"];
    ensure!(reported["models"] == 200.0 && reported["metrics"] == 404.0, "{reported}");
    mesh.passed();
    Ok(())
}
