//! One server on several processes and machines, with the real vLLM and the real PyTorch on the CPU.

use crate::caller::user;
use crate::engines::{
    LIMIT, LORA, check_steps, children, doing, engine_processes, finish, fresh_job, kill, kill_engine, on_engines_with,
    run_group, serves, submit,
};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_fixtures::engine_python;
use starling_tests::{Job, MODEL, Network, Role, TestMesh, TestNode, repository, starling, starling_binary, until};
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// A launcher of remote ranks, which is ended as a scheduler would end it.
struct Launcher(Child);

impl Launcher {
    /// Appends `starling engine rank` to `command`.
    fn start(mesh: &TestMesh, name: &str, mut command: Command, python: &Path, address: &str) -> anyhow::Result<Self> {
        let log = File::create(mesh.root().join(format!("{name}.log")))?;
        command.arg(starling_binary()?).arg("--data").arg(mesh.root().join(name));
        command.args(["engine", "rank", address, "--engine-python"]).arg(python).env("OMP_NUM_THREADS", "1");
        Ok(Self(command.stdout(log.try_clone()?).stderr(log).spawn()?))
    }

    /// The Python process of its rank.
    fn rank(&self) -> anyhow::Result<i32> {
        let is_rank =
            |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("--join"));
        descendants(self.0.id().cast_signed()).into_iter().find(is_rank).context("no rank runs")
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        // SAFETY: `kill` takes numbers, and the process is a child that has not been waited for.
        unsafe { libc::kill(self.0.id().cast_signed(), libc::SIGTERM) };
        let _ended = self.0.wait();
    }
}

fn descendants(pid: i32) -> Vec<i32> {
    children(pid).into_iter().flat_map(|child| [vec![child], descendants(child)].concat()).collect()
}

/// Waits until the status has all of `words`, and returns how long that took.
async fn shows(node: &TestNode, words: &[&str]) -> anyhow::Result<Duration> {
    let start = Instant::now();
    let has_them = async || {
        let doing = doing(node).await?;
        if words.iter().all(|word| doing.contains(word)) { Ok(doing) } else { Err(doing) }
    };
    let doing = until(&format!("the status has {words:?}"), LIMIT, has_them).await?;
    eprintln!("after {:.1?}: {}", start.elapsed(), doing.chars().take(400).collect::<String>());
    Ok(start.elapsed())
}

fn model(variable: &str) -> anyhow::Result<Role> {
    let directory = std::env::var(variable).context("scripts/acceptance.sh sets the model's directory")?;
    Ok(Role::ServerWith { model: format!("{MODEL}={directory}") })
}

/// All weights, published in bf16.
fn full_job(steps: u64, state_every: u64) -> String {
    let every = |steps| format!("optimizer_state_every = {steps}\n");
    let job = fresh_job("full", steps, 0.7).replace("[trainer]\n", "[trainer]\ndtype = 'bf16'\n");
    job.replace(&every(Job::tiny("", 1).optimizer_state_every), &every(state_every))
}

fn request() -> Value {
    json!({ "model": MODEL, "messages": [user("Name an animal, and say why.")], "max_tokens": 8 })
}

#[tokio::test]
async fn a_remote_rank_that_is_lost_between_steps_is_named_and_comes_back() -> anyhow::Result<()> {
    let Some(python) = engine_python() else { return Ok(()) };
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let options = ["--remote-ranks", "1", "--rank-listen", &address, "--rank-timeout", "10m"];
    let mut mesh = on_engines_with(TestMesh::new("remote-rank")?, &python, "f32", &options);
    mesh.add("server", Role::Server).await?;
    submit(&mesh, &fresh_job("remote", 2, 1.0)).await?;
    shows(&mesh[0], &[&format!("PyTorch is starting, with 1 remote rank at {address}")]).await?;
    let launcher = Launcher::start(&mesh, "rank", Command::new("env"), &python, &address)?;
    serves(&mesh[0], 0).await?;
    run_group(&mesh[0], 4, &request()).await?;
    serves(&mesh[0], 1).await?;
    kill(launcher.rank()?)?;
    shows(&mesh[0], &["PyTorch is starting", "after it failed", "rank 1 on 127.0.0.1 has ended"]).await?;
    run_group(&mesh[0], 4, &request()).await?;
    serves(&mesh[0], 2).await?;
    drop(launcher);
    check_steps(&finish(&mut mesh).await?, 2, 1e-6)?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn replicas_of_vllm_share_the_requests_and_are_restarted_together() -> anyhow::Result<()> {
    let scripted = starling_binary()?.with_file_name("scripted-vllm");
    let mut mesh = on_engines_with(TestMesh::new("replicas")?, &scripted, "f32", &["--data-parallel-size", "2"]);
    let model = format!("{MODEL}={}", repository().join("node/embedded").display());
    mesh.add("server", Role::ServerWith { model }).await?;
    serves(&mesh[0], 0).await?;
    let replicas = engine_processes(&mesh[0], true);
    ensure!(replicas.len() == 2, "{replicas:?}");
    // The first replica takes a request and keeps it, so the second one has the shorter queue.
    // SAFETY: `kill` takes numbers, and the process is a child of a node that this test started.
    unsafe { libc::kill(replicas[0], libc::SIGSTOP) };
    let (client, url) = (reqwest::Client::builder().no_proxy().build()?, format!("{}/v1/completions", mesh[0].http()));
    let ask = |_| client.post(&url).json(&json!({ "model": MODEL, "prompt": "Go.", "max_tokens": 400 })).send();
    let mut asked: tokio::task::JoinSet<_> = (0..16).map(ask).collect();
    ensure!(tokio::time::timeout(LIMIT, asked.join_next()).await?.context("one is asked")???.status().is_success());
    kill(replicas[0])?;
    for response in asked.join_all().await {
        ensure!(response?.status().is_success());
    }
    let restarted = async || {
        let now = engine_processes(&mesh[0], true);
        if now.len() == 2 && !now.contains(&replicas[1]) { Ok(()) } else { Err(format!("{now:?}")) }
    };
    until("both replicas are new", LIMIT, restarted).await?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn the_commands_plan_for_described_gpus_and_refuse_what_cannot_work() -> anyhow::Result<()> {
    let config = repository().join("node/embedded/config.json").display().to_string();
    let doctor = async |options: &[&str]| starling(&[&["doctor", "--model", &config], options].concat()).await;
    let plans = doctor(&["--gpus", "8x80GB", "--train-gpus", "6", "--json"]).await?.json()?;
    let gpus = |work: usize| &plans["models"][0]["plans"][work]["gpus"];
    ensure!(*gpus(0) == json!([[0], [1]]) && *gpus(2) == json!([[2, 3, 4, 5, 6, 7]]), "{plans}");
    doctor(&["--gpus", "8x80GB", "--tensor-parallel-size", "3"]).await?.ensure_refused(&["attention heads, got 3"])?;
    starling(&["engine", "rank", "192.0.2.1:29500"]).await?.ensure_refused(&["private network", "192.0.2.1"])
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn ranks_on_other_machines_survive_a_kill_and_a_cut_link() -> anyhow::Result<()> {
    const NAMED_WITHIN: Duration = Duration::from_secs(30);
    let Some(python) = engine_python() else { return Ok(()) };
    // The server with rank 0, a witness, and two machines with one rank each.
    let network = Network::new(4)?;
    let address = format!("{}:29500", network.space(0).address());
    let options = ["--remote-ranks", "2", "--rank-listen", &address, "--rank-timeout", "10m"];
    let mut mesh = on_engines_with(TestMesh::new("ranks")?.within(network), &python, "bf16", &options);
    mesh.add("server", model("STARLING_TEST_SMOLLM2")?).await?;
    mesh = mesh.with_arguments(&[]);
    mesh.add("witness", Role::Witness).await?;
    let launch = |place: usize| {
        let mut torchrun = mesh.network()?.space(place).command(&python.with_file_name("torchrun"));
        torchrun.args(["--standalone", "--nproc-per-node", "1", "--no-python"]);
        Launcher::start(&mesh, &format!("machine-{place}"), torchrun, &python, &address)
    };
    let launchers = [launch(2)?, launch(3)?];
    submit(&mesh, &full_job(5, 2)).await?;
    for version in 0..5 {
        serves(&mesh[0], version).await?;
        run_group(&mesh[0], 4, &request()).await?;
        if version == 1 || version == 3 {
            shows(&mesh[0], &[&format!("training version {}", version + 1)]).await?;
            let cause = match version {
                1 => kill(launchers[0].rank()?).map(|()| "on 10.77.0.3 has ended")?,
                _ => mesh.network()?.separate(&[&[0, 1, 2], &[3]]).map(|()| "on 10.77.0.4 has not answered")?,
            };
            ensure!(shows(&mesh[0], &[cause]).await? < NAMED_WITHIN);
            ensure!(mesh.version_of(0).await? == version, "the broken step was committed");
            mesh.network()?.heal()?;
        }
    }
    serves(&mesh[0], 5).await?;
    drop(launchers);
    check_steps(&finish(&mut mesh).await?, 5, 0.01)?;
    mesh.passed();
    Ok(())
}

async fn smollm2_trains_adapters(name: &str, options: &[&str]) -> anyhow::Result<()> {
    let Some(python) = engine_python() else { return Ok(()) };
    let mut mesh = on_engines_with(TestMesh::new(name)?, &python, "bf16", options);
    mesh.add("server", model("STARLING_TEST_SMOLLM2")?).await?;
    submit(&mesh, &(fresh_job(name, 3, 0.7) + LORA)).await?;
    for version in 0..3 {
        serves(&mesh[0], version).await?;
        eprintln!("{}", run_group(&mesh[0], 4, &request()).await?[0]["choices"][0]["message"]["content"]);
    }
    serves(&mesh[0], 3).await?;
    check_steps(&finish(&mut mesh).await?, 3, 0.01)?;
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn smollm2_trains_adapters_on_two_ranks_with_two_replicas() -> anyhow::Result<()> {
    smollm2_trains_adapters("replicas", &["--data-parallel-size", "2", "--train-gpus", "2"]).await
}

/// Its nine heads do not allow two processes.
#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn smollm2_trains_adapters_with_tensor_parallelism() -> anyhow::Result<()> {
    smollm2_trains_adapters("tensor-parallel", &["--tensor-parallel-size", "3"]).await
}

/// The most memory that a process has had resident, with its mapped files, in GiB.
fn peak_gib(pid: i32) -> anyhow::Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<f64>().ok());
    Ok(kib.context("the status has a peak")? / f64::from(1 << 20))
}

/// The peaks of the node and of its fullest rank, over a step from the checkpoint and one from the optimizer state.
async fn peaks(python: &Path, ranks: &str) -> anyhow::Result<(f64, f64)> {
    let mut mesh = on_engines_with(TestMesh::new("rank-memory")?, python, "bf16", &["--train-gpus", ranks]);
    mesh.add("server", model("STARLING_TEST_SMOLLM2_360M")?).await?;
    submit(&mesh, &full_job(3, 1)).await?;
    let mut fullest = 0f64;
    for version in 1..=2 {
        serves(&mesh[0], version - 1).await?;
        run_group(&mesh[0], 4, &request()).await?;
        serves(&mesh[0], version).await?;
        until("the optimizer state is stored", LIMIT, async || {
            let view = mesh[0].admin(&format!("/models/{MODEL}")).await.map_err(|e| format!("{e:#}"))?;
            if view["optimizer_state"][0] == version { Ok(()) } else { Err(view["optimizer_state"].to_string()) }
        })
        .await?;
        let first = engine_processes(&mesh[0], false).pop().context("rank 0 runs")?;
        for pid in [vec![first], descendants(first)].concat() {
            eprintln!("{ranks} ranks, step {version}: {:.2} GiB", peak_gib(pid)?);
            fullest = fullest.max(peak_gib(pid)?);
        }
        kill_engine(&mesh[0], false).await?;
        shows(&mesh[0], &["after it failed"]).await?;
    }
    let node = peak_gib(mesh[0].pid().context("the node runs")?.cast_signed())?;
    check_steps(&finish(&mut mesh).await?, 2, 0.01)?;
    mesh.passed();
    Ok((node, fullest))
}

#[tokio::test]
#[ignore = "takes minutes and 12 GiB: `make acceptance` runs it"]
async fn each_of_two_ranks_takes_at_most_seven_tenths_of_one_ranks_memory() -> anyhow::Result<()> {
    let Some(python) = engine_python() else { return Ok(()) };
    let ((_, one), (node, two)) = (peaks(&python, "1").await?, peaks(&python, "2").await?);
    eprintln!("one rank {one:.2} GiB, each of two {two:.2} GiB ({:.2}), the node {node:.2} GiB", two / one);
    ensure!(two <= 0.7 * one && node < 1.0);
    Ok(())
}
