//! The model and the jobs that the soak trains.

use crate::faults::SERVERS;
use crate::log::Log;
use crate::watch::{self, Board, NodeView};
use serde_json::{Value, json};
use starling_engine::{Checkpoint, Device, SaveDtype, Weights};
use starling_tests::{MODEL, repository, starling_in};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// A few short jobs follow each other, and then each lasts for hours, so that costs of a job's age can show.
const SHORT_JOBS: usize = 3;
const SHORT_JOB_STEPS: u64 = 60;
/// A job may have at most 1,000 evaluations.
const LONG_JOB_STEPS: u64 = 40_000;
/// Number of jobs that are submitted and not over.
const JOBS_AHEAD: usize = 2;
const JOBS_EVERY: Duration = Duration::from_secs(5);

/// Writes a model into `folder` that is small enough for several steps a second.
pub(crate) fn write_model(folder: &Path) -> anyhow::Result<()> {
    let mut model = Checkpoint::load(&repository().join("node/embedded"), &Device::Cpu)?;
    model.config.num_hidden_layers = 1;
    model.config.hidden_size = 32;
    model.config.head_dim = 8;
    model.config.intermediate_size = 64;
    model.weights = Weights::random(&model.config, &Device::Cpu, 1)?;
    Ok(model.save(&folder.join("model"), SaveDtype::F32)?)
}

/// Submits jobs one after another, so that training never ends.
pub(crate) async fn keep_jobs(board: Board, log: Rc<Log>, client: reqwest::Client, folder: PathBuf, seed: u64) {
    let mut number = 0;
    loop {
        let servers: Vec<NodeView> = board.borrow().iter().take(SERVERS.len()).filter(|n| n.answers).cloned().collect();
        for server in servers {
            let Ok(status) = watch::get(&client, &server, "/status").await else { continue };
            let list = status["models"][0]["jobs"].as_array().cloned().unwrap_or_default();
            if list.iter().filter(|j| j["end"].is_null()).count() >= JOBS_AHEAD {
                break;
            }
            number += 1;
            let steps = if list.len() < SHORT_JOBS { SHORT_JOB_STEPS } else { LONG_JOB_STEPS };
            let submitted = submit(&server, &folder, number, steps, seed).await;
            let reported = match &submitted {
                Ok(job) => json!({ "number": number, "job": job }),
                Err(e) => json!({ "number": number, "refused": format!("{e:#}") }),
            };
            log.event("job", &reported);
            break;
        }
        tokio::time::sleep(JOBS_EVERY).await;
    }
}

async fn submit(server: &NodeView, folder: &Path, number: u64, steps: u64, seed: u64) -> anyhow::Result<Value> {
    let sums = repository().join("tasks/sums");
    let job = json!({
        "name": format!("soak-{number}"), "seed": seed * 1000 + number, "steps": steps,
        "model": { "name": MODEL, "path": "model" },
        "groups_per_step": 2, "group_size": 2, "lease_ttl_s": 20, "optimizer_state_every": 4,
        "sampling": { "max_tokens": 4 }, "trainer": { "learning_rate": 1e-5 },
        // The model solves no task, and with equal rewards the usual advantages would never change its weights.
        "algorithm": { "advantage": { "formula": { "advantage": "reward - 0.5" } } },
        "evaluate": { "every": 50, "samples": 32 },
        "tasks": [{ "name": "sums", "train": sums.join("train.jsonl"), "heldout": sums.join("heldout.jsonl") }],
    });
    let file = folder.join(format!("soak-{number}.json")).display().to_string();
    std::fs::write(&file, job.to_string())?;
    let data = server.data.display().to_string();
    let output = starling_in(server.space.as_ref(), &["--data", &data, "job", "submit", &file, "--json"]).await?;
    Ok(output.json()?["job"].clone())
}
