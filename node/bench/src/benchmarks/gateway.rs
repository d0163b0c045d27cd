//! The gateway's cost for a model call, and its throughput: calls through it, recorded in episodes, over an engine
//! whose 16 tokens are there at once; beside LiteLLM's proxy in front of the same engine. The cost of each is the
//! difference to a bare handler that answers the same bytes.

use super::http::{Agent, Begun, CHAT, MODEL};
use super::litellm::{LiteLlm, SLOW_MODEL};
use super::null_servers::{NullServers, streamed};
use super::report::{Better, Row, percentile};
use anyhow::{Context, ensure};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Numbers of running calls.
const AT_ONCE: [usize; 3] = [1, 100, 1000];
/// Numbers of running calls in the headline rows: the cost for a lone call, and the throughput of a busy gateway.
const LONE: usize = 1;
const BUSY: usize = 100;
/// Time after which no call begins.
const TIME_MAX: Duration = Duration::from_secs(1);
/// Calls of an episode, each another run of its first turn.
const CALLS_OF_EPISODE: u64 = 64;
/// Pause of a caller before it repeats a call that was not answered.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const PEER: &str = "LiteLLM proxy";

/// Kinds of calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    Streamed,
}

/// Milliseconds of each call, and calls per second.
#[derive(Debug, Default)]
struct Sample {
    times: Vec<f64>,
    per_second: f64,
}

/// The server that is called.
#[derive(Clone, Copy, Debug)]
struct Target<'a> {
    base: &'a str,
    /// Whether the calls belong to an episode.
    recorded: bool,
    /// Whether a call may go unanswered: LiteLLM's proxy drops connections when a thousand call at once.
    may_fail: bool,
}

/// Figures of one kind of call at one load: a value for each run.
#[derive(Debug, Default)]
struct Figures {
    per_second: Vec<f64>,
    added: [Vec<f64>; 2],
}

const PERCENTS: [usize; 2] = [50, 99];

impl Figures {
    fn push(&mut self, sample: &Sample, engine: &Sample) {
        self.per_second.push(sample.per_second);
        for (percent, added) in PERCENTS.into_iter().zip(&mut self.added) {
            added.push(percentile(&sample.times, percent) - percentile(&engine.times, percent));
        }
    }
}

/// The rows of `gateway`. `litellm` is the peer's program; without it the rows have no peer.
///
/// # Errors
/// When a call fails, or the peer does not start.
pub(super) async fn measure(runs: usize, litellm: Option<&Path>) -> anyhow::Result<Vec<Row>> {
    let servers = NullServers::start().await?;
    let at = &servers.addresses;
    let peer = match litellm {
        Some(program) => Some(LiteLlm::start(program, at).await?),
        None => {
            eprintln!(
                "starling bench: without --litellm the gateway stands alone; tests/peers/litellm says how to get it"
            );
            None
        }
    };
    let agent = Agent::new()?;
    let ours = Target { base: &at.gateway, recorded: true, may_fail: false };
    let engine = Target { base: &at.engine, recorded: false, may_fail: false };
    let theirs = peer.as_ref().map(|p| Target { base: &p.base, recorded: false, may_fail: true });
    let (mut headline, mut rows) = (Vec::new(), Vec::new());
    for kind in [Kind::Plain, Kind::Streamed] {
        for at_once in AT_ONCE {
            let (mut mine, mut other) = (Figures::default(), Figures::default());
            let mut direct = load(&agent, engine, kind, at_once).await?;
            // The first calls are slower and do not count.
            load(&agent, ours, kind, at_once).await?;
            for _ in 0..runs {
                direct = load(&agent, engine, kind, at_once).await?;
                mine.push(&load(&agent, ours, kind, at_once).await?, &direct);
            }
            if let Some(theirs) = theirs {
                load(&agent, theirs, kind, 1).await?;
                other.push(&load(&agent, theirs, kind, at_once).await?, &direct);
            }
            let beside = |values: &[f64]| (!values.is_empty()).then(|| values.to_vec());
            let row = |what: String, unit, better, ours: &[f64], theirs: &[f64]| {
                let theirs = beside(theirs);
                Row::new(what, unit, better, ours, theirs.as_deref().map(|v| (PEER, v)))
            };
            let name = format!("{kind}, {at_once} at once");
            rows.push(row(name.clone(), "calls/s", Better::More, &mine.per_second, &other.per_second));
            for (i, percent) in PERCENTS.into_iter().enumerate() {
                let what = format!("{name}: added p{percent}");
                rows.push(row(what, "ms", Better::Less, &mine.added[i], &other.added[i]));
            }
            let prefix = if kind == Kind::Plain { "" } else { "streamed " };
            if at_once == BUSY {
                let what = format!("{prefix}throughput");
                headline.push(row(what, "calls/s", Better::More, &mine.per_second, &other.per_second));
            }
            if at_once == LONE {
                let what = format!("{prefix}added p50");
                headline.push(row(what, "ms", Better::Less, &mine.added[0], &other.added[0]));
            }
        }
    }
    headline.extend(rows);
    headline.extend(memory(&agent, &servers, peer.as_ref()).await?);
    Ok(headline)
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Plain => "plain",
            Self::Streamed => "streamed",
        })
    }
}

/// Calls from `at_once` callers; each calls again as soon as it has its answer.
async fn load(agent: &Agent, target: Target<'_>, kind: Kind, at_once: usize) -> anyhow::Result<Sample> {
    let (base, may_fail): (Arc<str>, bool) = (target.base.into(), target.may_fail);
    let mut callers = Vec::with_capacity(at_once);
    for _ in 0..at_once {
        let episode = if target.recorded { Some(agent.begin(&base).await?.0) } else { None };
        callers.push(episode);
    }
    let begin = Instant::now();
    let mut workers = JoinSet::new();
    for mut episode in callers {
        let (agent, base) = (agent.clone(), base.clone());
        workers.spawn(async move {
            let mut times = Vec::new();
            for i in 1_u64.. {
                let start = Instant::now();
                match call(&agent, &base, episode.as_ref(), kind).await {
                    Ok(()) => times.push(start.elapsed().as_secs_f64() * 1e3),
                    // The call does not count as answered, and the caller goes on, as an SDK would.
                    Err(_) if may_fail => tokio::time::sleep(RETRY_PAUSE).await,
                    Err(e) => return Err(e),
                }
                if begin.elapsed() > TIME_MAX {
                    break;
                }
                if let Some(old) = episode.take_if(|_| i % CALLS_OF_EPISODE == 0) {
                    agent.end(&base, &old).await?;
                    episode = Some(agent.begin(&base).await?.0);
                }
            }
            anyhow::Ok(times)
        });
    }
    let mut times = Vec::new();
    while let Some(worker) = workers.join_next().await {
        times.extend(worker??);
    }
    #[expect(clippy::cast_precision_loss, reason = "counts are below 2^53")]
    let per_second = times.len() as f64 / begin.elapsed().as_secs_f64();
    Ok(Sample { times, per_second })
}

async fn call(agent: &Agent, base: &str, episode: Option<&Begun>, kind: Kind) -> anyhow::Result<()> {
    let url = format!("{base}/v1/chat/completions");
    let key = episode.map(|e| e.api_key.as_str());
    match kind {
        Kind::Plain => drop(agent.post(&url, key, CHAT).await?),
        Kind::Streamed => {
            let events = agent.post(&url, key, streamed(CHAT)).await?;
            ensure!(events.ends_with(b"data: [DONE]\n\n"), "{base}: a stream was cut");
        }
    }
    Ok(())
}

/// Streams that are open while the memory is read. The peer takes half a minute to open a thousand.
const STREAMS: usize = 1000;
const STREAMS_OF_PEER: usize = 200;

async fn memory(agent: &Agent, servers: &NullServers, peer: Option<&LiteLlm>) -> anyhow::Result<Vec<Row>> {
    let pid = servers.child.id().context("the servers run")?;
    let slow = Target { base: &servers.addresses.slow_gateway, recorded: true, may_fail: false };
    let (mine, total) = memory_of_streams(agent, slow, MODEL, STREAMS, pid).await?;
    let theirs = match peer {
        Some(peer) => {
            let pid = peer.child.id().context("the peer runs")?;
            let target = Target { base: &peer.base, recorded: false, may_fail: true };
            Some(memory_of_streams(agent, target, SLOW_MODEL, STREAMS_OF_PEER, pid).await?)
        }
        None => None,
    };
    let row = |what, unit, ours, theirs: Option<f64>| {
        let theirs = theirs.map(|v| [v]);
        Row::new(what, unit, Better::Less, &[ours], theirs.as_ref().map(|v| (PEER, v.as_slice())))
    };
    Ok(vec![
        row("memory of a stream", "KiB", mine, theirs.map(|t| t.0)),
        row("memory of the process", "MiB", total / 1024.0, theirs.map(|t| t.1 / 1024.0)),
    ])
}

/// KiB that the process needs for each open stream, and KiB of its whole memory meanwhile.
async fn memory_of_streams(
    agent: &Agent,
    target: Target<'_>,
    model: &str,
    count: usize,
    pid: u32,
) -> anyhow::Result<(f64, f64)> {
    let (url, may_fail) = (format!("{}/v1/chat/completions", target.base), target.may_fail);
    let body = streamed(&CHAT.replace(MODEL, model));
    let before = resident_kib(pid)?;
    let open = Arc::new(Mutex::new(Vec::with_capacity(count)));
    let mut opening = JoinSet::new();
    for _ in 0..count {
        let key = if target.recorded { Some(agent.begin(target.base).await?.0.api_key) } else { None };
        let (agent, url, body, open) = (agent.clone(), url.clone(), body.clone(), open.clone());
        opening.spawn(async move {
            let first = agent.send(&url, key.as_deref(), body.clone()).await;
            let mut response = match first {
                // The peer may have closed a connection while it was idle.
                Err(_) if may_fail => agent.send(&url, key.as_deref(), body).await?,
                first => first?,
            };
            ensure!(response.chunk().await?.is_some(), "{url}: a stream ended before it began");
            open.lock().push(response);
            Ok(())
        });
    }
    while let Some(opened) = opening.join_next().await {
        opened??;
    }
    let during = resident_kib(pid)?;
    #[expect(clippy::cast_precision_loss, reason = "a count of streams")]
    Ok(((during - before).max(0.0) / count as f64, during))
}

pub(super) fn resident_kib(pid: u32) -> anyhow::Result<f64> {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    let line = text.lines().find_map(|l| l.strip_prefix("VmRSS:")).with_context(|| format!("{path} has no VmRSS"))?;
    Ok(line.trim().trim_end_matches(" kB").parse()?)
}
