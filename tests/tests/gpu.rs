//! A node on machines without a GPU's library, and on one whose GPU other programs want.

use anyhow::{Context, ensure};
use serde_json::Value;
use starling_tests::{repository, starling_binary, until};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};

const LIMIT: Duration = Duration::from_secs(60);
/// By then another program has the GPU's memory.
const LEFT_WITHIN: Duration = Duration::from_secs(5);
const MIB: u64 = 1 << 20;

/// A lone node with a command line of its own, as its environment matters here.
struct Lone {
    data: PathBuf,
    log: PathBuf,
    _process: Child,
}

fn program(data: &Path) -> anyhow::Result<Command> {
    let mut command = Command::new(starling_binary()?);
    command.arg("--data").arg(data).stdin(Stdio::null()).kill_on_drop(true);
    Ok(command)
}

impl Lone {
    fn start(folder: &Path, device: &str, change: impl FnOnce(&mut Command)) -> anyhow::Result<Self> {
        let (data, log) = (folder.join("data"), folder.join("log"));
        let mut command = program(&data)?;
        command.args(["node", "run", "--http", "127.0.0.1:0", "--threads", "2", "--device", device, "--model"]);
        command.arg(format!("tiny={}", repository().join("node/embedded").display()));
        command.stdout(Stdio::null()).stderr(std::fs::File::create(&log)?);
        change(&mut command);
        Ok(Self { data, log, _process: command.spawn()? })
    }

    async fn status(&self) -> Result<Value, String> {
        let asked = program(&self.data).map_err(|e| e.to_string())?.args(["--json", "status"]).output().await;
        let message = asked.map_err(|e| e.to_string())?;
        serde_json::from_slice(&message.stdout)
            .map_err(|_not_json| String::from_utf8_lossy(&message.stderr).into_owned())
    }

    /// Waits until the node's status is as `wanted`.
    async fn reach(&self, what: &str, wanted: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let reached = until(what, LIMIT, async || {
            let status = self.status().await?;
            if wanted(&status) { Ok(status) } else { Err(status.to_string()) }
        });
        reached.await.with_context(|| std::fs::read_to_string(&self.log).unwrap_or_default())
    }
}

fn serves(status: &Value) -> bool {
    status["serving"].as_array().is_some_and(|models| !models.is_empty())
}

#[tokio::test]
async fn without_a_vulkan_library_the_processor_computes_and_the_node_says_why() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let bare = |command: &mut Command| {
        command.env_remove("LD_LIBRARY_PATH").env("VK_DRIVER_FILES", "/nowhere");
    };
    let node = Lone::start(folder.path(), "auto", bare)?;
    let status = node.reach("the model is served", serves).await?;
    ensure!(status["device"]["name"].as_str().is_some_and(|name| name.starts_with("cpu ")), "{status}");
    let log = std::fs::read_to_string(&node.log)?;
    let message = ["there is no GPU: this machine has no Vulkan library", "there is no GPU: no Vulkan driver"];
    ensure!(message.iter().any(|message| log.contains(message)), "{log}");

    let mut refused = program(&folder.path().join("other"))?;
    bare(refused.args(["node", "run", "--http", "127.0.0.1:0", "--device", "vulkan"]));
    let refused = refused.output().await?;
    let message = String::from_utf8_lossy(&refused.stderr);
    ensure!(refused.status.code() == Some(2) && message.contains("--device: Vulkan device 0"), "{refused:?}");
    Ok(())
}

#[tokio::test]
async fn a_node_leaves_its_gpu_to_another_program_and_comes_back() -> anyhow::Result<()> {
    if std::env::var_os("VK_DRIVER_FILES").is_none() {
        starling_fixtures::skip("no driver computes Vulkan on the processor: scripts/vulkan.sh brings one");
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let memory = folder.path().join("memory");
    // What the driver of a card of 8 GiB would say.
    let say = |others: u64, held: u64| {
        let partial = memory.with_extension("partial");
        std::fs::write(&partial, format!("{} {} {}", 8192 * MIB, (8192 - others - held) * MIB, held * MIB))?;
        std::fs::rename(&partial, &memory)
    };
    say(500, 6000)?;
    let node = Lone::start(folder.path(), "vulkan", |command| {
        command.env("STARLING_TEST_GPU_MEMORY", &memory);
    })?;
    let status = node.reach("the model is served", serves).await?;
    ensure!(status["gpu_unused"].is_null() && status["paused"].is_null(), "{status}");
    let log = std::fs::read_to_string(&node.log)?;
    ensure!(log.contains("the GPU has capacity for sequences of 512 tokens"), "{log}");

    say(2000, 6000)?;
    let begun = Instant::now();
    let left = |status: &Value| !serves(status) && status["paused"]["since"].is_u64();
    let status = node.reach("the GPU is left to the other program", left).await?;
    let took = begun.elapsed();
    ensure!(took < starling_tests::patience(LEFT_WITHIN), "it took {took:?}");
    let why = status["gpu_unused"].as_str().unwrap_or_default();
    ensure!(why.contains("another program needs its memory since"), "{status}");

    say(500, 0)?;
    let status = node.reach("the model is served on the GPU again", serves).await?;
    ensure!(status["gpu_unused"].is_null() && status["paused"].is_null(), "{status}");
    ensure!(status["device"]["name"].as_str().is_some_and(|name| name.starts_with("vulkan:0 ")), "{status}");
    Ok(())
}
