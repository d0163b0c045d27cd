//! Cost of running agents: episodes per second of a program that takes 200 ms, beside the same program without a
//! runner, and the node's memory for each running agent.

use super::load::alternate;
use super::report::{Better, Row};
use anyhow::Context;
use async_trait::async_trait;
use starling_agents::{
    AbortCause, AgentMode, ClaimOutcome, EndRefused, EpisodeHost, EpisodePurpose, EpisodeReport, EpisodeStart, Limits,
    Network, Runner, RunnerConfig, Sandbox,
};
use starling_protocol::EpisodeId;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::task::JoinSet;

/// Agents at once.
const AT_ONCE: [usize; 3] = [1, 16, 128];
/// Number of agents at once for the row `overhead`.
const USUAL: usize = 16;
/// Default length of a run.
const TIME: Duration = Duration::from_secs(2);
const PEER: &str = "the program alone";

/// An agent that takes 200 ms.
const PROGRAM: &str = r#"sleep 0.2; echo '{"reward": 1}'"#;
/// The same agent as a worker.
const WORKER: &str = r#"while read -r line; do
    episode=${line#*\"episode\":\"}; sleep 0.2; echo "{\"episode\":\"${episode%%\"*}\",\"reward\":1}"
done"#;

/// Agents that write without end, eat memory or multiply, until they are killed for it.
const ABUSE: &str = r#"case $((STARLING_SEED % 3)) in
    0) exec yes;;
    1) head -c 1000000000 /dev/zero | tail -c 900000000;;
    2) bomb() { sleep 10 & bomb & wait; }; bomb;;
esac"#;
/// Number of such agents at once.
const ABUSERS: usize = 4;
/// Their first seconds are the worst: a slot pauses longer with each failure.
const ABUSED_TIME: Duration = Duration::from_secs(10);

/// A host with endless episodes.
#[derive(Debug, Default)]
struct Host {
    begun: AtomicU64,
    ended: AtomicU64,
    failed: AtomicU64,
}

#[async_trait]
impl EpisodeHost for Host {
    async fn claim(&self, want: usize, _: &[EpisodeId]) -> ClaimOutcome {
        let episode = |_| {
            let n = self.begun.fetch_add(1, Ordering::Relaxed);
            EpisodeStart {
                episode: EpisodeId(u128::from(n).to_be_bytes()),
                task_line: r#"{"id":"none"}"#.into(),
                has_long_task: false,
                job: None,
                base_url: "http://127.0.0.1:1/v1".into(),
                api_key: "none".into(),
                model: "none".into(),
                seed: n,
                environment_seed: 0,
                set: "none".into(),
                task_id: "none".into(),
                purpose: EpisodePurpose::Train,
                lease_ttl: Duration::from_secs(600),
                program: None,
            }
        };
        ClaimOutcome { episodes: (0..want).map(episode).collect(), revoked: Vec::new(), wait: None, renewed: true }
    }

    async fn end(&self, _: EpisodeId, _: EpisodeReport) -> Result<(), EndRefused> {
        self.ended.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn abort(&self, _: EpisodeId, cause: AbortCause) {
        // The end of a run aborts the running episodes.
        if !matches!(cause, AbortCause::Shutdown) {
            tracing::debug!(%cause, "an agent failed");
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The rows of `agents`.
///
/// # Errors
/// When an agent fails.
pub(super) async fn measure(runs: usize) -> anyhow::Result<Vec<Row>> {
    let usual = settings(AgentMode::PerEpisode, USUAL, false);
    let (ours, alone) =
        alternate(runs, async || Ok(run(usual.clone(), TIME).await?.0), async || bare(USUAL).await).await?;
    let mut rows = vec![Row::new("overhead", "episodes/s", Better::More, &ours, Some((PEER, &alone)))];
    let (beside, without) =
        alternate(runs, async || beside_abusers(&usual).await, async || Ok(run(usual.clone(), TIME).await?.0)).await?;
    rows.push(Row::new("beside abusers", "episodes/s", Better::More, &beside, Some(("without them", &without))));
    for sandboxed in [false, true] {
        for mode in [AgentMode::PerEpisode, AgentMode::Worker] {
            for slots in AT_ONCE {
                let config = settings(mode, slots, sandboxed);
                if let Err(e) = config.try_out() {
                    eprintln!("starling bench: without a sandbox: {e}");
                    return Ok(rows);
                }
                let (rate, kib) = run(config, TIME).await?;
                let name = if mode == AgentMode::Worker { "workers" } else { "processes" };
                let what = format!("{slots} {name}{}", if sandboxed { " in sandboxes" } else { "" });
                rows.push(Row::new(what.clone(), "episodes/s", Better::More, &[rate], None));
                rows.push(Row::new(format!("{what}: memory of the node for each"), "KiB", Better::Less, &[kib], None));
            }
        }
    }
    Ok(rows)
}

fn settings(mode: AgentMode, slots: usize, sandboxed: bool) -> RunnerConfig {
    let script = if mode == AgentMode::Worker { WORKER } else { PROGRAM };
    let mut config = RunnerConfig::new(["/bin/sh", "-c", script].map(str::to_owned).to_vec(), mode);
    config.slots = slots;
    // The default limits of a node.
    config.limits = Limits { processes: Some(256), open_files: Some(1024), ..Limits::default() };
    if sandboxed {
        config.working_dir = std::env::temp_dir();
        config.sandbox = Some(Sandbox { network: Network::Off, ..Sandbox::default() });
    }
    config
}

/// Episodes per second of well-behaved agents while others misbehave.
async fn beside_abusers(usual: &RunnerConfig) -> anyhow::Result<f64> {
    let scratch = tempfile::tempdir()?;
    let mut config = RunnerConfig::new(["/bin/sh", "-c", ABUSE].map(str::to_owned).to_vec(), AgentMode::PerEpisode);
    (config.slots, config.scratch_dir) = (ABUSERS, scratch.path().to_owned());
    config.limits = Limits { processes: Some(64), memory_len_bytes: Some(256 << 20), ..usual.limits.clone() };
    let (abusers, host) = (Runner::new(config)?, Arc::new(Host::default()));
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = tokio::spawn(async move { abusers.run(host, async move { drop(stopped.await) }).await });
    let rate = run(usual.clone(), ABUSED_TIME).await;
    drop(stop);
    running.await??;
    Ok(rate?.0)
}

/// Episodes per second, and this process's growth in KiB for each running agent.
async fn run(config: RunnerConfig, time: Duration) -> anyhow::Result<(f64, f64)> {
    let slots = config.slots;
    let scratch = tempfile::tempdir()?;
    let runner = Runner::new(RunnerConfig { scratch_dir: scratch.path().to_owned(), ..config })?;
    let host = Arc::new(Host::default());
    let before = resident_kib()?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = tokio::spawn({
        let host = Arc::clone(&host);
        async move { runner.run(host, async move { drop(stopped.await) }).await }
    });
    // The first episode of each slot does not count: it starts with all others.
    while host.ended.load(Ordering::Relaxed) < slots as u64 && !running.is_finished() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (begin, first) = (Instant::now(), host.ended.load(Ordering::Relaxed));
    tokio::time::sleep(time).await;
    let done = host.ended.load(Ordering::Relaxed) - first;
    let took = begin.elapsed();
    let grown = resident_kib()? - before;
    drop(stop);
    running.await??;
    let failed = host.failed.load(Ordering::Relaxed);
    anyhow::ensure!(failed == 0, "{failed} agents failed");
    #[expect(clippy::cast_precision_loss, reason = "counts are below 2^53")]
    Ok((done as f64 / took.as_secs_f64(), grown.max(0.0) / slots as f64))
}

/// The same program, `at_once` at a time, started without a runner.
async fn bare(at_once: usize) -> anyhow::Result<f64> {
    let begin = Instant::now();
    let mut workers = JoinSet::new();
    for _ in 0..at_once {
        workers.spawn(async move {
            let mut count = 0_u32;
            while begin.elapsed() < TIME {
                let mut program = Command::new("/bin/sh");
                program.args(["-c", PROGRAM]).stdin(Stdio::null()).stderr(Stdio::null());
                anyhow::ensure!(program.output().await?.status.success(), "the program failed");
                count += 1;
            }
            Ok(count)
        });
    }
    let mut count = 0;
    while let Some(worker) = workers.join_next().await {
        count += worker??;
    }
    Ok(f64::from(count) / begin.elapsed().as_secs_f64())
}

fn resident_kib() -> anyhow::Result<f64> {
    super::gateway::resident_kib(std::process::id()).context("this process's memory")
}
