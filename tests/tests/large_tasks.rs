//! Task sets that are uploaded in chunks: every task reaches agents of all kinds unchanged, also under a new leader, and
//! no process holds the set in memory.

use anyhow::{Context, ensure};
use reqwest::Method;
use starling_tests::{Job, Role, TestMesh, starling_binary, until};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(300);
const MIB: usize = 1 << 20;

/// Runs episodes one after another, or a single one. The reward is 1 if the task's text has the length that it names.
const AGENT: &str = r#"
import json, sys
for line in sys.stdin:
    given = json.loads(line)
    task = given.get("task", given)
    result = {"reward": float(task["text"] == task["word"] * task["times"])}
    if "episode" in given:
        result["episode"] = given["episode"]
    print(json.dumps(result), flush=True)
"#;

/// Writes `count` tasks of about `len_bytes` each. No two chunks of the file are equal, since they would be stored once.
fn write_tasks(out: &mut impl Write, name: &str, count: usize, len_bytes: usize) -> anyhow::Result<()> {
    for i in 0..count {
        let word = format!("{name} {i} ");
        let times = len_bytes / word.len();
        writeln!(out, r#"{{"id":"{name}-{i}","word":"{word}","times":{times},"text":"{}"}}"#, word.repeat(times))?;
    }
    Ok(())
}

/// The highest resident memory of a running process so far, in MiB.
fn peak_mib(pid: u32) -> Option<usize> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?.trim().strip_suffix(" kB")?;
    Some(kib.parse::<usize>().ok()? >> 10)
}

/// Submits a job, and returns its id and the command's peak memory in MiB.
async fn submit(data: &Path, file: &Path) -> anyhow::Result<(String, usize)> {
    let report = file.with_extension("json");
    let mut command = tokio::process::Command::new(starling_binary()?);
    command.arg("--data").arg(data).args(["job", "submit", "--json"]).arg(file);
    let mut running = command.stdout(File::create(&report)?).kill_on_drop(true).spawn()?;
    let (pid, mut peak) = (running.id().context("a process id")?, 0);
    let status = until("the job is submitted", 4 * LIMIT, async || {
        peak = peak_mib(pid).unwrap_or(peak);
        running.try_wait().map_err(|e| e.to_string())?.ok_or_else(|| "the command runs".to_owned())
    });
    let status = status.await?;
    ensure!(status.success(), "job submit ended with {status}");
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(report)?)?;
    Ok((report["job"].as_str().context("a job")?.to_owned(), peak))
}

/// Trains on a set of `set_mib` that has a task of `long_mib`, and on a set of that task alone, which each step takes.
/// Returns the highest memory of any process, in MiB.
async fn train(name: &str, set_mib: usize, long_mib: usize) -> anyhow::Result<usize> {
    let mut mesh = TestMesh::new(name)?;
    for i in 1..=3 {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;
    let root = mesh.root().to_owned();
    let mut large = BufWriter::new(File::create(root.join("large.jsonl"))?);
    write_tasks(&mut large, "before", set_mib * 128, 4 << 10)?;
    write_tasks(&mut large, "long", 1, long_mib * MIB)?;
    write_tasks(&mut large, "after", set_mib * 128, 4 << 10)?;
    large.flush()?;
    write_tasks(&mut File::create(root.join("long.jsonl"))?, "long", 1, long_mib * MIB)?;
    let job = Job { groups_per_step: 2, sets: Vec::new(), ..Job::tiny(name, 100_000) };
    let sets = ["large", "long"].map(|set| format!("\n[[tasks]]\nname = '{set}'\ntrain = '{set}.jsonl'\n"));
    std::fs::write(root.join("job.toml"), job.toml() + &sets.concat())?;
    let begun = Instant::now();
    let (job, mut peak) = submit(mesh[0].data(), &root.join("job.toml")).await?;
    eprintln!("submitted in {:.1?} with {peak} MiB", begun.elapsed());
    mesh.all_vote(LIMIT).await?;

    until("an agent gets the long task over HTTP", LIMIT, async || {
        let sent = mesh[1].call(Method::POST, "/v1/episodes", None, "{}").await;
        let (_, begun) = sent.map_err(|e| format!("{e:#}"))?;
        let (Some(episode), Some(key)) = (begun["episode"].as_str(), begun["api_key"].as_str()) else {
            return Err(begun.to_string());
        };
        let end = format!("/v1/episodes/{episode}/end");
        mesh[1].call(Method::POST, &end, Some(key), r#"{"reward": 1}"#).await.map_err(|e| format!("{e:#}"))?;
        let len = begun["task"]["text"].as_str().map_or(0, str::len);
        if len == long_mib * MIB / 7 * 7 { Ok(()) } else { Err(format!("a text of {len} bytes")) }
    })
    .await?;

    std::fs::write(root.join("agent.py"), AGENT)?;
    let agent = format!("python3 {}", root.join("agent.py").display());
    for worker in [false, true] {
        let role = Role::Client { agent: agent.clone(), worker, slots: 2 };
        let client = mesh.add(&format!("client-{worker}"), role).await?;
        mesh.reach(mesh.version().await + 4, LIMIT).await?;
        if worker {
            // A server that is still copying the set has to lead all the same.
            let (leader, begun) = (mesh.leader().await.context("a leader")?, Instant::now());
            peak = peak.max(mesh[leader].pid().and_then(peak_mib).context("the leader's memory")?);
            mesh.kill(leader)?;
            mesh.reach(mesh.version().await + 2, LIMIT).await?;
            eprintln!("two steps of the next leader after {:.1?}", begun.elapsed());
            mesh.start(leader).await?;
        }
        peak = mesh.nodes().iter().filter_map(|node| peak_mib(node.pid()?)).fold(peak, usize::max);
        if !worker {
            mesh.stop(client).await?;
        }
    }
    mesh.settle(&job, LIMIT).await?;
    mesh.stop_all().await?;
    let report = mesh.read_stores()?;
    report.ensure_clean()?;
    for step in report.steps.values() {
        let rewards = &step.metrics.reward;
        ensure!(rewards.len() == 2 && rewards.values().all(|mean| *mean >= 1.0), "{}: {rewards:?}", step.version);
    }
    mesh.passed();
    Ok(peak)
}

#[tokio::test]
async fn long_tasks_of_a_large_set_reach_every_kind_of_agent() -> anyhow::Result<()> {
    train("large-tasks", 24, 6).await.map(drop)
}

#[tokio::test]
#[ignore = "writes 15 GB: `make acceptance` runs it"]
async fn a_set_of_three_gigabytes_trains_in_bounded_memory() -> anyhow::Result<()> {
    let peak = train("huge-tasks", 2900, 60).await?;
    eprintln!("no process took more than {peak} MiB");
    ensure!(peak < 1024, "a process took {peak} MiB");
    Ok(())
}
