//! A 4-bit base with a checked volunteer on llama.cpp, whose worker is killed in the middle of a completion.

use crate::engines::{children, finish, kill};
use anyhow::{Context, ensure};
use starling_protocol::volunteers::Contribution;
use starling_tests::{MODEL, Role, TestMesh, quoted, repository, until};
use std::path::Path;
use std::time::Duration;

/// The leader announces its volunteers every two seconds.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(3);

struct Run<'a> {
    model: &'a Path,
    leader: &'a [&'a str],
    /// A file of `tests/python`, and its arguments.
    agent: (&'a str, &'a str),
    keys: &'a str,
    steps: usize,
    limit: Duration,
}

async fn trains(Run { model, leader, agent, keys, steps, limit }: Run<'_>) -> anyhow::Result<()> {
    let Some(library) = starling_fixtures::llama_cpp() else { return Ok(()) };
    let mut mesh = TestMesh::new("int4")?.with_arguments(leader);
    mesh.add("owner", Role::Server).await?;
    let (file, train) = (mesh.root().join("job.toml"), repository().join("tasks/sums/train.jsonl"));
    let text = format!(
        "name = 'pool'\nseed = 1\nstrangers = 'checked'\nmodel = {{ name = '{MODEL}', path = {model:?}, quantize = 'int4' }}\n\
         steps = {steps}\ntasks = [{{ name = 'sums', train = {train:?} }}]\ntrainer.lora.rank = 8\n{keys}\n"
    );
    std::fs::write(&file, text)?;
    let submitted = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    ensure!(submitted["notes"].to_string().contains("relative RMS error"), "{submitted}");
    let ticket = mesh[0].cli(&["ticket", "--strangers"]).await?.stdout.trim().to_owned();
    let mut mesh = mesh.with_arguments(&["--engine", "llama.cpp", "--llama-cpp-lib", &library.to_string_lossy()]);
    mesh.add_with_ticket("volunteer", Role::Server, Some(ticket)).await?;
    let serving = async |mesh: &TestMesh, node: usize, least_queue: u64| {
        until("the node serves", limit, async || {
            let status = mesh[node].admin("/status").await.map_err(|e| format!("{e:#}"))?;
            Some(status["serving"][0].clone())
                .filter(|it| it["queue"].as_u64() >= Some(least_queue))
                .ok_or(status["doing"].to_string())
        })
        .await
    };
    serving(&mesh, 0, 0).await?;
    ensure!(serving(&mesh, 1, 0).await?["engine"].to_string().contains("llama.cpp"));
    // A stopped worker loads no new weights, so it gets a completion only if the client knows of its trial from the start.
    until("the volunteer is on trial", limit, async || {
        let model = mesh[0].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        model["volunteers"].get(0).map(drop).ok_or_else(|| model.to_string())
    })
    .await?;
    tokio::time::sleep(ANNOUNCED_WITHIN).await;
    let is_worker = |pid: &i32| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("run-llama-cpp"))
    };
    let worker =
        children(mesh[1].pid().context("it runs")?.cast_signed()).into_iter().find(is_worker).context("a worker")?;
    // SAFETY: `kill` takes numbers, and the process descends from one that this test started.
    unsafe { libc::kill(worker, libc::SIGSTOP) };
    let mut mesh = mesh.with_arguments(&["--trust-strangers"]);
    let agent = format!("python3 {} {}", quoted(repository().join("tests/python").join(agent.0)), agent.1);
    mesh.add("client", Role::Client { agent, worker: true, slots: 32 }).await?;
    serving(&mesh, 1, 1).await?;
    kill(worker)?;
    until("the job ends", limit, async || {
        let list = mesh[0].admin(&format!("/steps/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        let count = list["steps"].as_array().map_or(0, Vec::len);
        if count == steps { Ok(()) } else { Err(format!("{count} steps")) }
    })
    .await?;
    let agents = mesh[2].admin("/status").await?["agents"].take();
    let (committed, mut tokens) = (finish(&mut mesh).await?, Contribution::default());
    committed.iter().flat_map(|step| step.metrics.volunteers.values()).for_each(|more| tokens += *more);
    let consumed: usize = committed.iter().map(|step| step.consumed.len()).sum();
    eprintln!(
        "the volunteer: {tokens}; {consumed} episodes trained; {agents}; {:?}",
        committed[steps - 1].metrics.engines
    );
    ensure!(tokens.trained > 0 && 50 * tokens.refused <= tokens.given);
    ensure!(agents["aborted"] == serde_json::json!({}) && agents["last_failure"].is_null(), "{agents}");
    mesh.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volunteer_on_llama_cpp_loses_no_episode_with_its_worker() -> anyhow::Result<()> {
    let (model, keys) =
        (&repository().join("node/embedded"), "groups_per_step = 4\ngroup_size = 8\nsampling.max_tokens = 24");
    trains(Run {
        model,
        leader: &[],
        agent: ("marker_agent.py", "'#'"),
        keys,
        steps: 160,
        limit: Duration::from_secs(120),
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn smollm2_trains_with_a_pytorch_leader() -> anyhow::Result<()> {
    let (model, python) = (std::env::var("STARLING_TEST_SMOLLM2_360M")?, std::env::var("STARLING_TEST_PYTHON_ENGINE")?);
    let (leader, keys) = (
        // Most CPUs emulate bf16, at a fraction of the speed.
        &["--engine-python", &python, "--engine-dtype", "f32"],
        "groups_per_step = 3\ngroup_size = 8\nsampling.max_tokens = 12\nstaleness_max = 1",
    );
    trains(Run {
        model: model.as_ref(),
        leader,
        agent: ("explaining_agent.py", ""),
        keys,
        steps: 5,
        limit: Duration::from_mins(30),
    })
    .await
}
