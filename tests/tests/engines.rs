//! Servers on the real vLLM and the real PyTorch, computing on the CPU.

use crate::caller::{Caller, user};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_fixtures::engine_python;
use starling_protocol::control::StepCommitted;
use starling_tests::{Job, MODEL, Role, TestMesh, TestNode, repository, starling_binary, until};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

pub(crate) const LIMIT: Duration = Duration::from_secs(600);
pub(crate) const LORA: &str = "\n[trainer.lora]\nrank = 8\ntargets = 'all-linear'\n";

fn on_engines(mesh: TestMesh, python: &Path, dtype: &str) -> TestMesh {
    on_engines_with(mesh, python, dtype, &[])
}

pub(crate) fn on_engines_with(mesh: TestMesh, python: &Path, dtype: &str, more: &[&str]) -> TestMesh {
    let python = python.display().to_string();
    mesh.with_arguments(&[&["--engine", "vllm", "--engine-python", &python, "--engine-dtype", dtype], more].concat())
}

pub(crate) async fn doing(node: &TestNode) -> Result<String, String> {
    Ok(node.admin("/status").await.map_err(|e| format!("{e:#}"))?["doing"].to_string())
}

pub(crate) async fn submit(mesh: &TestMesh, job: &str) -> anyhow::Result<Value> {
    let file = mesh.root().join("job.toml");
    std::fs::write(&file, job)?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await
}

/// Waits until `node` serves at least `version` on vLLM.
pub(crate) async fn serves(node: &TestNode, version: u64) -> anyhow::Result<Value> {
    until(&format!("{} serves version {version} on vLLM", node.name()), LIMIT, async || {
        let status = node.admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let hosted = &status["serving"][0];
        let is_vllm = hosted["engine"].as_str().is_some_and(|engine| engine.starts_with("vllm "));
        if is_vllm && hosted["version"].as_u64() >= Some(version) {
            Ok(hosted.clone())
        } else {
            Err(status["doing"].to_string())
        }
    })
    .await
}

pub(crate) fn children(pid: i32) -> Vec<i32> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten();
    let lists = tasks.flatten().filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok());
    lists.collect::<String>().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// The children of `node` that run vLLM, or else those that run the trainer.
pub(crate) fn engine_processes(node: &TestNode, is_sampler: bool) -> Vec<i32> {
    let mark = if is_sampler { "--uds" } else { "--devices" };
    let is_meant =
        |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|words| words.contains(mark));
    children(node.pid().unwrap_or_default().cast_signed()).into_iter().filter(is_meant).collect()
}

pub(crate) fn kill(pid: i32) -> anyhow::Result<()> {
    // SAFETY: `kill` takes numbers, and the process descends from one that this test started.
    ensure!(unsafe { libc::kill(pid, libc::SIGKILL) } == 0, "cannot kill {pid}");
    Ok(())
}

pub(crate) async fn kill_engine(node: &TestNode, is_sampler: bool) -> anyhow::Result<()> {
    let found = async || engine_processes(node, is_sampler).pop().ok_or_else(|| "no such child".to_owned());
    kill(until("the engine runs", LIMIT, found).await?)
}

/// Stops the mesh, checks that its stores are sound and no process is left, and returns its steps.
pub(crate) async fn finish(mesh: &mut TestMesh) -> anyhow::Result<Vec<StepCommitted>> {
    mesh.stop_all().await?;
    let none_left =
        async || Some(mesh.processes()).filter(|left| !left.is_empty()).map_or(Ok(()), |left| Err(left.join("; ")));
    until("no process is left", Duration::from_secs(10), none_left).await?;
    let report = mesh.read_stores()?;
    report.ensure_clean()?;
    Ok(report.steps.into_values().collect())
}

/// Checks that vLLM and PyTorch alone made `count` steps with a gradient, within a mismatch of `kl` nats.
pub(crate) fn check_steps(steps: &[StepCommitted], count: usize, kl: f64) -> anyhow::Result<()> {
    ensure!(steps.len() == count, "{} steps", steps.len());
    for StepCommitted { version, metrics: m, .. } in steps {
        let engines = m.engines.as_ref().context("the step names its engines")?;
        eprintln!(
            "{version}: {engines:?}, gradient {:.3}, mismatch KL {:.1e}, {} ms",
            m.grad_norm, m.mismatch_kl, m.train_ms
        );
        ensure!(engines.trainer.starts_with("torch-") && engines.samplers.keys().all(|c| c.starts_with("vllm-")));
        ensure!(!engines.samplers.is_empty() && m.grad_norm > 0.0 && m.mismatch_kl < kl, "{m:?}");
    }
    Ok(())
}

/// Runs a group of episodes at once, each of which makes `request`. Every other one is rewarded.
pub(crate) async fn run_group(node: &TestNode, size: u8, request: &Value) -> anyhow::Result<Vec<Value>> {
    let mut episodes = JoinSet::new();
    for i in 0..size {
        let (caller, request) = (Caller::in_episode(node).await?, request.clone());
        episodes.spawn(async move {
            let completion = caller.post("/v1/chat/completions", request).await?;
            caller.end(f64::from(i % 2)).await.map(|_| completion)
        });
    }
    episodes.join_all().await.into_iter().collect()
}

/// A job whose steps each take one group of four, sampled by the newest weights.
pub(crate) fn fresh_job(name: &str, steps: u64, temperature: f64) -> String {
    let job = Job { group_size: 4, lease_ttl_s: 600, ..Job::tiny(name, steps) }.toml();
    let job = job.replace("max_tokens = 24", &format!("max_tokens = 128\ntemperature = {temperature:?}"));
    format!("staleness_max = 0\n{}", job.replace("1e-5", "1e-4"))
}

#[tokio::test]
async fn a_lone_server_trains_on_external_engines_and_loses_no_episode_with_them() -> anyhow::Result<()> {
    let Some(python) = engine_python() else { return Ok(()) };
    let mut mesh = on_engines(TestMesh::new("engines")?, &python, "f32").with_variable("HF_TOKEN", "secret");
    mesh.add("server", Role::Server).await?;
    submit(&mesh, &(fresh_job("engines", 2, 0.7) + LORA)).await?;
    let hosted = serves(&mesh[0], 0).await?;
    ensure!(hosted["numeric_class"].as_str().is_some_and(is_vllm_on_cpu), "{hosted}");
    let request = json!({ "model": MODEL, "messages": [user("What is your name?")], "max_tokens": 6 });
    run_group(&mesh[0], 4, &request).await?;
    serves(&mesh[0], 1).await?;
    for pid in [true, false].into_iter().flat_map(|is_sampler| engine_processes(&mesh[0], is_sampler)) {
        ensure!(!std::fs::read_to_string(format!("/proc/{pid}/environ"))?.contains("secret"));
    }

    kill_engine(&mesh[0], true).await?;
    kill_engine(&mesh[0], false).await?;
    until("the status has the cause", LIMIT, async || {
        let doing = doing(&mesh[0]).await?;
        if doing.contains("the engine has failed") && doing.contains("SIGKILL") { Ok(()) } else { Err(doing) }
    })
    .await?;
    run_group(&mesh[0], 4, &request).await?;
    serves(&mesh[0], 2).await?;
    check_steps(&finish(&mut mesh).await?, 2, 1e-6)?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "a measurement: `make acceptance` runs it"]
async fn the_node_passes_on_the_tokens_of_256_streams() -> anyhow::Result<()> {
    const STREAMS: usize = 256;
    const TOKENS: usize = 400;
    let mut mesh = on_engines(TestMesh::new("scripted")?, &starling_binary()?.with_file_name("scripted-vllm"), "f32");
    let model = format!("{MODEL}={}", repository().join("node/embedded").display());
    mesh.add("server", Role::ServerWith { model }).await?;
    serves(&mesh[0], 0).await?;
    let (client, url) = (reqwest::Client::builder().no_proxy().build()?, format!("{}/v1/completions", mesh[0].http()));
    for temperature in [1.0, 0.7] {
        let request = json!({
            "model": MODEL, "prompt": "Go.", "max_tokens": TOKENS, "temperature": temperature, "stream": true,
            "stream_options": { "include_usage": true },
        });
        let begun = Instant::now();
        let stream = |_| client.post(&url).json(&request).send();
        let streams: JoinSet<_> = (0..STREAMS).map(stream).map(|sent| async { sent.await?.text().await }).collect();
        for events in streams.join_all().await {
            let events = events?;
            ensure!(events.contains(&format!("\"completion_tokens\":{TOKENS}")), "{events}");
        }
        let rate = (STREAMS * TOKENS) as f64 / begun.elapsed().as_secs_f64();
        eprintln!("temperature {temperature}: {rate:.0} tokens/s");
    }
    mesh.passed();
    Ok(())
}

fn run_python(python: &Path, script: &str, arguments: &[&Path]) -> anyhow::Result<()> {
    let done = Command::new(python).arg(repository().join("tests/python").join(script)).args(arguments).output()?;
    ensure!(done.status.success(), "{script}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

/// Trains a tiny model of `family` with the chat template `template` of the trl package.
async fn train_family(family: &str, template: &str, trainer: &str) -> anyhow::Result<()> {
    let Some(python) = engine_python() else { return Ok(()) };
    let templates = std::env::var("STARLING_TEST_TRL_TEMPLATES").context("scripts/test_rest.sh sets the templates")?;
    let mut mesh = on_engines(TestMesh::new(family)?, &python, "bf16");
    let (model, export) = (mesh.root().join("model"), mesh.root().join("export"));
    run_python(&python, "tiny_models.py", &[&model, family.as_ref(), "--context=2048".as_ref()])?;
    let tokenizer = family.trim_end_matches("_wrapped");
    run_python(&python, "family_tokenizer.py", &[&model, tokenizer.as_ref(), &Path::new(&templates).join(template)])?;
    mesh.add("server", Role::ServerWith { model: format!("{MODEL}={}", model.display()) }).await?;
    submit(&mesh, &(fresh_job(family, 3, 1.0) + trainer)).await?;
    let colour = json!({ "type": "string", "enum": ["red", "green", "blue", "yellow", "white", "pink"] });
    let parameters =
        json!({ "type": "object", "properties": { "c": colour }, "required": ["c"], "additionalProperties": false });
    let request = json!({
        "model": MODEL, "messages": [user("Paint.")], "chat_template_kwargs": { "enable_thinking": false },
        "tools": [{ "type": "function", "function": { "name": "paint", "parameters": parameters, "strict": true } }],
        "tool_choice": { "type": "function", "function": { "name": "paint" } }, "parallel_tool_calls": false,
    });
    for version in 0..3 {
        serves(&mesh[0], version).await?;
        for completion in run_group(&mesh[0], 4, &request).await? {
            let call = &completion["choices"][0]["message"]["tool_calls"][0]["function"];
            let arguments: Value = serde_json::from_str(call["arguments"].as_str().context(completion.clone())?)?;
            ensure!(
                call["name"] == "paint" && colour["enum"].as_array().is_some_and(|all| all.contains(&arguments["c"]))
            );
        }
    }
    serves(&mesh[0], 3).await?;
    mesh[0].cli_json(&["checkpoint", "export", MODEL, "--out", &export.display().to_string()]).await?;
    check_steps(&finish(&mut mesh).await?, 3, 0.01)?;
    run_python(&python, "load_export.py", &[&model, &export])?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn qwen3_5_trains_with_tool_calls() -> anyhow::Result<()> {
    train_family("qwen3_5", "qwen3_5_think.jinja", "\n[trainer.lora]\nrank = 8\n").await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn qwen3_moe_trains_all_weights_with_tool_calls() -> anyhow::Result<()> {
    train_family("qwen3_moe", "qwen3.jinja", "").await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn gemma_4_trains_with_tool_calls() -> anyhow::Result<()> {
    train_family("gemma4_wrapped", "gemma4_v10.jinja", LORA).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn smollm2_trains_adapters_for_ten_steps() -> anyhow::Result<()> {
    let Some(python) = engine_python() else { return Ok(()) };
    let model = std::env::var("STARLING_TEST_SMOLLM2").context("scripts/acceptance.sh sets the model's directory")?;
    let mut mesh = on_engines(TestMesh::new("engines-smollm2")?, &python, "bf16");
    mesh.add("server", Role::ServerWith { model: format!("{MODEL}={model}") }).await?;
    submit(&mesh, &(fresh_job("smollm2", 10, 0.7) + LORA)).await?;
    let request = json!({ "model": MODEL, "messages": [user("Name an animal, and say why.")], "max_tokens": 12 });
    for version in 0..10 {
        serves(&mesh[0], version).await?;
        let completions = run_group(&mesh[0], 4, &request).await?;
        let ended = Instant::now();
        serves(&mesh[0], version + 1).await?;
        eprintln!("served {:.2?} after {}", ended.elapsed(), completions[0]["choices"][0]["message"]["content"]);
    }
    check_steps(&finish(&mut mesh).await?, 10, 0.01)?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_mixed_mesh_learns_while_sampler_trainer_and_leader_are_killed() -> anyhow::Result<()> {
    const STEPS: u64 = 80;
    let Some(python) = engine_python() else { return Ok(()) };
    let mut mesh = on_engines(TestMesh::new("engines-mixed")?, &python, "f32");
    let external = mesh.add("vllm", Role::Server).await?;
    mesh = mesh.with_arguments(&[]);
    let builtin = mesh.add("builtin", Role::Server).await?;
    mesh.add("witness", Role::Witness).await?;
    mesh.meet().await?;
    let job = Job { groups_per_step: 32, group_size: 8, ..Job::tiny("mixed", STEPS) }.toml().replace("1e-5", "2e-4");
    let heldout = repository().join("tasks/sums/heldout.jsonl");
    submit(
        &mesh,
        &format!(
            "staleness_max = 4\n{job}heldout = {heldout:?}\n[evaluate]\nat_start = true\nat_end = true\nsamples = 512\n"
        ),
    )
    .await?;
    serves(&mesh[external], 0).await?;
    until("both servers and the witness vote", LIMIT, async || {
        let view = mesh[builtin].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
        if view["voters"].as_array().is_some_and(|voters| voters.len() == 3) { Ok(()) } else { Err(view.to_string()) }
    })
    .await?;
    // A pause hands leadership over, and a better device would take it back only after a step.
    let external_leads = async |mesh: &TestMesh| -> anyhow::Result<()> {
        mesh[builtin].cli_json(&["node", "pause"]).await?;
        let leads =
            async || if mesh.sample_leader().await == Some(external) { Ok(()) } else { Err("another".to_owned()) };
        until("the external server leads", LIMIT, leads).await?;
        mesh[builtin].cli_json(&["node", "resume"]).await.map(drop)
    };
    external_leads(&mesh).await?;
    let client = mesh.add("client", Role::rust_agent(64)?).await?;

    mesh.reach(6, LIMIT).await?;
    kill_engine(&mesh[external], true).await?;
    let version = mesh.reach(mesh.version().await + 3, LIMIT).await?;
    // The built-in server alone would finish the job before vLLM has restarted.
    mesh.kill(client)?;
    serves(&mesh[external], version).await?;
    mesh.start(client).await?;
    mesh.reach(mesh.version().await + 4, LIMIT).await?;
    external_leads(&mesh).await?;
    kill_engine(&mesh[external], false).await?;
    mesh.reach(mesh.version().await + 4, LIMIT).await?;
    external_leads(&mesh).await?;
    mesh.reach(mesh.version().await + 2, LIMIT).await?;
    ensure!(
        mesh.version().await < STEPS - 2 && mesh.wait_for_leader().await? == external,
        "too late to kill the leader"
    );
    mesh.kill(external)?;
    mesh.reach(mesh.version().await + 2, LIMIT).await?;
    mesh.start(external).await?;
    let job = until("the job ends", 2 * LIMIT, async || {
        let job = mesh[builtin].admin("/jobs").await.map_err(|e| format!("{e:#}"))?["jobs"][0].take();
        if job["end"].is_null() { Err(job["steps"].to_string()) } else { Ok(job) }
    })
    .await?;

    let steps = finish(&mut mesh).await?;
    let engines: Vec<_> = steps.iter().filter_map(|step| step.metrics.engines.as_ref()).collect();
    let by_torch = engines.iter().filter(|e| e.trainer.starts_with("torch-")).count();
    let by_vllm: u64 =
        engines.iter().flat_map(|e| &e.samplers).filter(|(class, _)| is_vllm_on_cpu(class)).map(|(_, n)| n).sum();
    let [before, after] = [0, 1].map(|i| job["evaluations"][i]["scores"]["sums"]["mean"].as_f64().unwrap_or(f64::NAN));
    eprintln!(
        "held out {before:.3} to {after:.3}; PyTorch made {by_torch} steps, and vLLM {by_vllm} trained completions"
    );
    ensure!(steps.iter().all(|step| step.metrics.trained_tokens > 0), "a batch was skipped");
    ensure!((1..steps.len()).contains(&by_torch) && by_vllm > 0 && after > before + 0.1);
    mesh.passed();
    Ok(())
}

fn is_vllm_on_cpu(numeric_class: &str) -> bool {
    numeric_class.starts_with("vllm-0.") && numeric_class.ends_with("-cpu-f32")
}
