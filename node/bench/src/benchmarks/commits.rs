//! The time from a trained step on SmolLM2-135M to its commit, on a line as thin as a home's uplink.
//!
//! Real processes train adapters in a network namespace of their own. All their traffic shares one line, the copies of
//! the optimizer's state too.

use super::publish::model_folder;
use crate::local_mesh::{LocalMesh, Plan};
use anyhow::{Context, bail, ensure};
use starling_api::types::jobs::StepsQuery;
use starling_api::{print, routes};
use starling_job::job_file::JobFile;
use starling_protocol::ModelName;
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::process::Command;

/// Name of the command that measures, once it has a network of its own.
pub(super) const COMMAND: &str = "commits";
const RATE: &str = "20mbit";
/// Steps that are measured.
const STEPS: usize = 10;
/// Steps before the line becomes thin: servers load the model in that time.
const STEPS_AHEAD: u64 = 2;
const POLL: Duration = Duration::from_millis(20);
/// A step takes seconds on two idle cores, and most of a minute beside other work, to which a node gives way.
const LIMIT: Duration = Duration::from_secs(1200);
/// An answer of one token is right about as often as wrong, so that there is something to learn from.
const JOB: &str = r#"
name = "commits"
steps = 100000
groups_per_step = 2
group_size = 8

[model]
name = "smollm2"
path = "MODEL"

[sampling]
max_tokens = 1

[trainer]
learning_rate = 1e-5

[trainer.lora]
rank = 16

[[tasks]]
name = "sums"
train = "tasks.jsonl"
"#;
const TASK: &str = r#"{"id":"sums-1","expression":"yes/no?","answer":"Yes"}"#;

/// The seconds of each step, for `publish`.
///
/// # Errors
/// When the machine gives no network namespace, or the mesh does not train.
pub(super) async fn measure() -> anyhow::Result<Vec<f64>> {
    const ENTER: &str = r#"ip link set lo up mtu 1500 && tc qdisc add dev lo root pfifo && exec "$0" bench "$1""#;
    let exe = std::env::current_exe().context("cannot find this program")?;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", ENTER]).arg(exe).arg(COMMAND);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
    let done = match child {
        Ok(child) => child.wait_with_output().await?,
        Err(e) => bail!("`unshare`, which gives the mesh a network of its own, does not start: {e}"),
    };
    ensure!(done.status.success(), "the mesh on a thin line ended with {}; its reason stands above", done.status);
    serde_json::from_slice(&done.stdout).context("the seconds of each step")
}

/// Prints the seconds of each step. The network is that of [`measure`].
///
/// # Errors
/// When the mesh does not train.
pub(super) async fn run() -> anyhow::Result<()> {
    let dir = tempfile::tempdir().context("cannot make a folder for the nodes")?;
    let plan = Plan { servers: 2, clients: 1, slots: 16, arguments: Vec::new() };
    let mut mesh = LocalMesh::new(dir.path(), plan)?;
    mesh.start_all().await?;
    std::fs::write(dir.path().join("tasks.jsonl"), TASK)?;
    let job = JOB.replace("MODEL", &model_folder()?.display().to_string());
    let job = mesh.submit(&JobFile::parse(&job)?.into_submission(dir.path()).await?).await?;
    let seconds = watch(&mesh, &job.model).await;
    mesh.stop_all().await;
    print(true, &seconds?, String::new)
}

/// The seconds of the first [`STEPS`] steps that trained on the thin line.
async fn watch(mesh: &LocalMesh, model: &ModelName) -> anyhow::Result<Vec<f64>> {
    let begin = Instant::now();
    let (mut newest, mut thin_since, mut seconds) = (0, None, Vec::new());
    while seconds.len() < STEPS {
        for (_, server) in mesh.live_servers() {
            let Ok(list) =
                server.call(routes::STEPS.at(model), &StepsQuery { from: newest + 1, ..StepsQuery::default() }).await
            else {
                continue;
            };
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64();
            for step in list.steps {
                let placing = Duration::from_millis(step.metrics.replicate_ms).as_secs_f64();
                let took = now - Duration::from_millis(step.at.0).as_secs_f64() + placing;
                let trained = step.metrics.trained_tokens > 0;
                newest = step.version.0;
                tracing::info!(newest, took, placing, trained, "committed");
                // The first one may have been trained before.
                if thin_since.is_some_and(|since| newest > since + 1) && trained {
                    seconds.push(took);
                }
            }
        }
        if newest >= STEPS_AHEAD && thin_since.is_none() {
            make_thin().await?;
            thin_since = Some(newest);
        }
        if begin.elapsed() > LIMIT {
            bail!("{} of {STEPS} steps within {LIMIT:?}; versions so far: {newest}", seconds.len());
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(seconds)
}

async fn make_thin() -> anyhow::Result<()> {
    let arguments = ["qdisc", "replace", "dev", "lo", "root", "tbf", "rate", RATE, "burst", "16kb", "latency", "200ms"];
    let done = Command::new("tc").args(arguments).status().await.context("cannot start tc")?;
    ensure!(done.success(), "tc: {done}");
    Ok(())
}
