//! Task sets that are uploaded in chunks: every task reaches agents of all kinds unchanged, also under a new leader, and
//! no process holds the set in memory.

use anyhow::{Context, ensure};
use reqwest::Method;
use serde_json::json;
use starling_protocol::manifest::Manifest;
use starling_tests::{Job, MODEL, Role, TestMesh, starling_binary, until};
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

/// The largest anonymous memory among the processes that this test started, in MiB. Mapped files do not count, since the
/// kernel can evict them.
fn largest_child_mib() -> usize {
    let anonymous_mib = |pid: &str| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.trim().strip_suffix(" kB")?;
        Some(kib.parse::<usize>().ok()? >> 10)
    };
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let children: String =
        tasks.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok()).collect();
    children.split_whitespace().filter_map(anonymous_mib).max().unwrap_or(0)
}

/// Submits a job and returns its id.
async fn submit(data: &Path, file: &Path) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new(starling_binary()?);
    command.arg("--data").arg(data).args(["job", "submit", "--json"]).arg(file).kill_on_drop(true);
    let done = tokio::time::timeout(4 * LIMIT, command.output()).await.context("job submit")??;
    ensure!(done.status.success(), "job submit: {}", String::from_utf8_lossy(&done.stderr));
    let report: serde_json::Value = serde_json::from_slice(&done.stdout)?;
    Ok(report["job"].as_str().context("a job")?.to_owned())
}

/// Trains on a set of `set_mib` that has a task of `long_mib`, and on a set of that task alone, which each step takes.
async fn train(name: &str, set_mib: usize, long_mib: usize) -> anyhow::Result<()> {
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
    let job = submit(mesh[0].data(), &root.join("job.toml")).await?;
    eprintln!("submitted in {:.1?}", begun.elapsed());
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
            let (leader, begun) = (mesh.wait_for_leader().await?, Instant::now());
            mesh.kill(leader)?;
            mesh.reach(mesh.version().await + 2, LIMIT).await?;
            eprintln!("two steps of the next leader after {:.1?}", begun.elapsed());
            mesh.start(leader).await?;
        } else {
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
    Ok(())
}

#[tokio::test]
async fn long_tasks_of_a_large_set_reach_every_kind_of_agent() -> anyhow::Result<()> {
    train("large-tasks", 24, 6).await
}

#[tokio::test]
#[ignore = "writes 15 GB: `make acceptance` runs it"]
async fn a_set_of_three_gigabytes_trains_in_bounded_memory() -> anyhow::Result<()> {
    let (mut training, mut peak) = (Box::pin(train("huge-tasks", 2900, 60)), 0);
    loop {
        tokio::select! {
            trained = &mut training => break trained?,
            () = tokio::time::sleep(Duration::from_millis(20)) => peak = peak.max(largest_child_mib()),
        }
    }
    eprintln!("no process took more than {peak} MiB");
    ensure!((60..1024).contains(&peak), "a process took {peak} MiB");
    Ok(())
}

#[tokio::test]
async fn a_prompt_that_is_too_long_is_named_although_most_prompts_are_not_tokenized() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("many-prompts")?;
    mesh.add("server", Role::Server).await?;
    // The embedded model has a token for each byte. The long prompt is not among the longest rows.
    let row = |i: usize| json!({ "prompt": "1".repeat(if i == 1500 { 512 } else { 20 }), "answer": "x".repeat(i / 4) });
    std::fs::write(mesh.root().join("rows.jsonl"), (0..6000).map(|i| row(i).to_string() + "\n").collect::<String>())?;
    let (job, file) = (Job { sets: Vec::new(), ..Job::tiny("prompts", 1) }, mesh.root().join("job.toml"));
    std::fs::write(&file, job.toml() + "\n[[tasks]]\nname = 'rows'\ntrain = 'rows.jsonl'\n")?;
    let report = mesh[0].cli_json(&["job", "submit", "--check-prompts", &file.to_string_lossy()]).await?;
    let warnings = report["warnings"].to_string();
    ensure!(warnings.contains("(at least 1 row, first row-001500 with 512 tokens)"), "{warnings}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
async fn an_index_that_cannot_be_read_is_refused() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("unreadable-index")?;
    mesh.add("server", Role::Server).await?;
    let (mut spec, rows) = (starling_fixtures::job(MODEL.parse()?), "{\"id\":1}\n");
    let set = Manifest::of(rows.as_bytes());
    spec.tasks = vec![starling_fixtures::task_set("rows", set.clone())];
    let indexes = json!({ set.hash.to_string(): set });
    let model = json!({ "name": MODEL, "from": "embedded" });
    let body = json!({ "model": model, "spec": spec, "files": [rows], "indexes": indexes }).to_string();
    let (status, refusal) =
        mesh[0].call(Method::POST, "/starling/v1/jobs", Some(&mesh[0].admin_token()?), body).await?;
    ensure!(status == 400 && refusal.to_string().contains("field `indexes`: cannot read the task set"), "{refusal}");
    mesh.passed();
    Ok(())
}
