//! A mesh that keeps hundreds of finished models, and several jobs that share its servers.

use anyhow::{Context, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use starling_engine::{Checkpoint, Device, SaveDtype, Weights};
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, repository, until};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(180);
const MODELS: usize = 300;
const SERVERS: usize = 3;
const IDLE: Duration = Duration::from_secs(60);

async fn servers(name: &str) -> anyhow::Result<TestMesh> {
    let mut mesh = TestMesh::new(name)?;
    for i in 1..=SERVERS {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;
    Ok(mesh)
}

/// Every server benchmarks every model, which would take most of the time with the embedded one.
fn write_small_model(mesh: &TestMesh) -> anyhow::Result<()> {
    let mut model = Checkpoint::load(&repository().join("node/embedded"), &Device::Cpu)?;
    model.config.hidden_size = 16;
    model.config.head_dim = 4;
    model.config.intermediate_size = 16;
    model.config.num_hidden_layers = 1;
    model.weights = Weights::random(&model.config, &Device::Cpu, 1)?;
    Ok(model.save(&mesh.root().join("small"), SaveDtype::F32)?)
}

/// Returns the job's id.
async fn submit(mesh: &TestMesh, job: &str) -> anyhow::Result<String> {
    let file = mesh.root().join("job.toml");
    std::fs::write(&file, job)?;
    let report = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    Ok(report["job"].as_str().context("the job's id")?.to_owned())
}

async fn list(node: &TestNode, what: &str) -> Result<Vec<Value>, String> {
    let reply = node.admin(&format!("/{what}")).await.map_err(|error| error.to_string())?;
    reply[what].as_array().cloned().ok_or_else(|| reply.to_string())
}

async fn until_finished(node: &TestNode, count: usize) -> anyhow::Result<()> {
    until(&format!("{} lists {count} finished jobs", node.name()), LIMIT, async || {
        let finished = list(node, "jobs").await?.iter().filter(|job| job["end"] == "finished").count();
        if finished == count { Ok(()) } else { Err(finished.to_string()) }
    })
    .await
}

/// The user and system time of each server, in hundredths of a second.
fn cpu_ticks(mesh: &TestMesh) -> anyhow::Result<Vec<f64>> {
    let of = |node: &TestNode| {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid().context("a running server")?))?;
        stat.split(' ').skip(13).take(2).map(|ticks| Ok(ticks.parse::<f64>()?)).sum()
    };
    mesh.nodes()[..SERVERS].iter().map(of).collect()
}

async fn ensure_idle(mesh: &TestMesh) -> anyhow::Result<()> {
    tokio::time::sleep(IDLE / 3).await;
    let before = cpu_ticks(mesh)?;
    tokio::time::sleep(IDLE).await;
    let percent = |(after, before): (f64, f64)| (after - before) / IDLE.as_secs_f64();
    let used: Vec<f64> = cpu_ticks(mesh)?.into_iter().zip(before).map(percent).collect();
    eprintln!("the idle servers use {used:.1?} % of a core");
    ensure!(used.iter().all(|percent| *percent < 5.0));
    Ok(())
}

#[tokio::test]
#[ignore = "takes ten minutes: `make acceptance` runs it"]
async fn hundreds_of_finished_models_cost_little_and_stay_usable() -> anyhow::Result<()> {
    let mut mesh = servers("many-models").await?;
    write_small_model(&mesh)?;
    let row = json!({ "messages": [{ "role": "user", "content": "1+1" }, { "role": "assistant", "content": "2" }] });
    std::fs::write(mesh.root().join("chats.jsonl"), format!("{row}\n"))?;
    let name = |n: usize| format!("experiment-with-a-long-name-{n:03}");
    let mut jobs = Vec::new();
    for n in 1..=MODELS {
        let job = format!(
            "name = 'job-{n}'\nseed = {n}\nsteps = 2\nmodel = {{ name = '{}', path = 'small' }}\n\
             transcripts = {{ train = 'chats.jsonl', batch_size = 1 }}\ntrainer.lora.rank = 2",
            name(n)
        );
        jobs.push(submit(&mesh, &job).await?);
        if n % 10 == 0 {
            until_finished(&mesh[0], n).await?;
        }
    }
    ensure_idle(&mesh).await?;

    for i in 0..SERVERS {
        let began = Instant::now();
        if i == 1 {
            mesh.kill(i)?
        } else {
            mesh.stop(i).await?
        }
        mesh.start(i).await?;
        until_finished(&mesh[i], MODELS).await?;
        eprintln!("{} stops, starts and lists all jobs in {:.1?}", mesh[i].name(), began.elapsed());
        ensure!(began.elapsed() < Duration::from_secs(10));
        mesh.meet().await?;
    }
    ensure_idle(&mesh).await?;

    let began = Instant::now();
    let client = mesh.add("client", Role::rust_agent(1)?).await?;
    let client = &mesh[client];
    until_finished(client, MODELS).await?;
    eprintln!("a new client lists all jobs after {:.1?}", began.elapsed());
    client.cli_json(&["job", "resume", &jobs[MODELS - 1], "--fork", "fork", "--steps", "2"]).await?;
    until_finished(client, MODELS + 1).await?;
    eprintln!("its fork has finished after {:.1?}", began.elapsed());
    let chat = json!({ "model": name(1), "messages": [row["messages"][0]], "max_tokens": 4 });
    let (status, answer) = client.call(Method::POST, "/v1/chat/completions", None, chat.to_string()).await?;
    ensure!(status.is_success() && answer["usage"]["completion_tokens"].as_u64() > Some(0), "{answer}");
    eprintln!("the oldest model has answered after {:.1?}", began.elapsed());
    until("every model has admitted the client", LIMIT, async || {
        let members = client.admin("/members").await.map_err(|error| error.to_string())?;
        let models = members["models"].as_array().into_iter().flatten();
        let admitted = models.filter(|model| model["level"] != "stranger" && !model["roster"].is_null()).count();
        if admitted > MODELS { Ok(()) } else { Err(admitted.to_string()) }
    })
    .await?;
    eprintln!("every model has admitted it after {:.1?}", began.elapsed());

    let began = Instant::now();
    let banned = mesh[0].cli_json(&["revoke", client.id()]).await?;
    let changed = banned["models"].as_array().into_iter().flatten().filter(|model| model["changed"] == true).count();
    eprintln!("{changed} models ban it in {:.1?}", began.elapsed());
    ensure!(changed > MODELS, "{banned}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn four_equal_jobs_share_three_servers_and_a_client() -> anyhow::Result<()> {
    let mut mesh = servers("four-jobs").await?;
    for name in ["a", "b", "c", "d"] {
        let job = Job { group_size: 8, optimizer_state_every: 0, ..Job::tiny(name, 10_000) };
        submit(&mesh, &job.toml().replace(&format!("{MODEL:?}"), &format!("{name:?}\nfrom = 'embedded'"))).await?;
    }
    // The agent pauses, so that the client's slots limit the jobs. Without the pause the cores are full, and a job
    // falls behind whenever the publishing of its weights is slow.
    let script = mesh.root().join("agent.sh");
    let pause = "while IFS= read -r line; do sleep 0.04; printf '%s\\n' \"$line\"; done";
    std::fs::write(&script, format!("{pause} | '{}' --worker\n", starling_tests::agent_binary()?.display()))?;
    mesh.add("client", Role::Client { agent: format!("sh '{}'", script.display()), worker: true, slots: 2 }).await?;
    // Leadership moves only to a voter that has been alive for 10 s.
    tokio::time::sleep(Duration::from_secs(20)).await;
    // Several batches of a job may be waiting for its trainer, which would distort a shorter run.
    let models = until("a job has 80 steps", LIMIT, async || {
        let models = list(&mesh[0], "models").await?;
        if models.iter().any(|model| model["version"].as_u64() >= Some(80)) {
            Ok(models)
        } else {
            Err(format!("{models:?}"))
        }
    })
    .await?;
    let episodes: Vec<u64> = models.iter().filter_map(|model| Some(8 * model["version"].as_u64()?)).collect();
    let led_by = |node: &TestNode| models.iter().filter(|model| model["leader"] == node.id()).count();
    let led: Vec<usize> = mesh.nodes()[..SERVERS].iter().map(led_by).collect();
    eprintln!("the jobs have trained {episodes:?} episodes, and the servers lead {led:?} of them");
    ensure!(episodes.iter().all(|one| episodes.iter().all(|other| 5 * one < 6 * other)));
    ensure!(led.iter().sum::<usize>() == 4 && led.iter().all(|jobs| *jobs <= 2));
    mesh.passed();
    Ok(())
}
