//! Time that a model is without a leader, and without a step, after its leader was killed; beside the leader and the
//! next write of an etcd of three nodes with the same times, killed in turn with ours.
//!
//! Everything is real: three servers and a client of this binary on loopback, each with its folder, train the embedded
//! model while the leader gets SIGKILL; the client goes on ending episodes, and all stores are audited afterwards.

use super::etcd::Etcd;
use super::report::{Better, Row};
use crate::local_mesh::{LocalMesh, NodeKind, Plan, submission};
use anyhow::{Context, bail, ensure};
use starling_api::routes;
use starling_api::types::models::{ModelQuery, ModelView};
use starling_protocol::ModelName;
use std::time::{Duration, Instant};

/// Heartbeat interval of both clusters.
pub(super) const HEARTBEAT_MS: u64 = 100;
pub(super) const ELECTION_MS: u64 = 1000;
/// Interval of the requests to the survivors of both clusters.
pub(super) const POLL: Duration = Duration::from_millis(5);
/// Limit for the survivors of both clusters, and for the return of the killed node.
pub(super) const LIMIT: Duration = Duration::from_secs(60);
const PEER: &str = "etcd, three nodes";
/// Small steps, so that the failover is measured and not the training: 8 episodes of at most 8 tokens, which take a few
/// milliseconds, and optimizer state with each hundredth. Otherwise it is a normal job: every step trains and has its
/// new weights on a second node before it is committed.
const JOB: &str = r#"
name = "failover"
steps = 1
groups_per_step = 2
group_size = 4
staleness_max = 4
optimizer_state_every = 100

[model]
name = "starling-byte"

[sampling]
max_tokens = 8

[[tasks]]
name = "sums"
train = "../tasks/sums/train.jsonl"
"#;
/// More steps than any run takes.
const STEPS: u64 = 1_000_000;

/// Times of a cluster after its leader was killed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Healed {
    /// Time until a survivor was the leader.
    pub(super) leader: Duration,
    /// Time until the next step, or write, was committed under it.
    pub(super) commit: Duration,
}

/// The rows of `failover`.
///
/// # Errors
/// When a mesh does not start or heal, or an acknowledged rollout is lost.
pub(super) async fn measure(runs: usize) -> anyhow::Result<Vec<Row>> {
    let dir = tempfile::tempdir().context("cannot make a folder for the nodes")?;
    let mut mesh = Box::pin(Ours::start(dir.path())).await?;
    let mut etcd = Etcd::start(&dir.path().join("etcd")).await?;
    if etcd.is_none() {
        eprintln!(
            "starling bench: there is no `etcd` to compare with; Debian has it as the package etcd-server (before trixie: etcd)"
        );
    }
    let (mut ours, mut theirs) = (Vec::with_capacity(runs), Vec::with_capacity(runs));
    for run in 0..runs {
        // The order alternates, so that other load on the machine falls on both.
        for first in [true, false] {
            if first == (run % 2 == 0) {
                ours.push(mesh.kill_leader().await?);
            } else if let Some(etcd) = &mut etcd {
                theirs.push(etcd.kill_leader().await?);
            }
        }
        tracing::info!(run, ours = ?ours.last(), etcd = ?theirs.last(), "healed");
    }
    drop(etcd);
    let audit = mesh.stop_and_audit().await?;
    let mut rows = Vec::new();
    for (what, time) in [
        ("leader elected", (|h| h.leader) as fn(&Healed) -> Duration),
        ("first commit", (|h| h.commit) as fn(&Healed) -> Duration),
    ] {
        let ms = |all: &[Healed]| -> Vec<f64> { all.iter().map(|h| time(h).as_secs_f64() * 1e3).collect() };
        let (mine, other) = (ms(&ours), ms(&theirs));
        let peer = (!other.is_empty()).then_some((PEER, other.as_slice()));
        rows.push(Row::new(what, "ms", Better::Less, &mine, peer));
        rows.push(Row::worst(format!("{what}, worst"), "ms", &mine, peer));
    }
    let count = |what: &str, n: usize| {
        let n = f64::from(u32::try_from(n).unwrap_or(u32::MAX));
        Row { runs, ..Row::new(what, "rollouts", Better::Less, &[n], None) }
    };
    rows.push(count("rollouts acknowledged", audit.acknowledged));
    rows.push(count("rollouts lost", audit.lost.len()));
    rows.push(count("rollouts consumed twice", audit.consumed_twice.len()));
    ensure!(audit.is_clean(), "a promise was broken: {audit:?}");
    Ok(rows)
}

struct Ours {
    mesh: LocalMesh,
    model: ModelName,
}

/// A server's status of the model.
struct ServerStatus {
    server: usize,
    status: ModelView,
}

impl ServerStatus {
    fn term(&self) -> u64 {
        self.status.term.unwrap_or_default().0
    }
    fn version(&self) -> u64 {
        self.status.version.unwrap_or_default().0
    }
    fn leads(&self) -> bool {
        self.status.led().is_some()
    }
    /// Whether a step was committed under a term after `term`.
    fn committed_after(&self, term: u64) -> bool {
        self.status.replica.as_ref().is_some_and(|replica| replica.terms.iter().any(|t| t.0 > term))
    }
}

impl Ours {
    async fn start(dir: &std::path::Path) -> anyhow::Result<Self> {
        let times = ["--heartbeat", &format!("{HEARTBEAT_MS}ms"), "--election-timeout", &format!("{ELECTION_MS}ms")];
        let plan = Plan { servers: 3, clients: 1, slots: 8, arguments: times.map(str::to_owned).to_vec() };
        let mut mesh = LocalMesh::new(dir, plan)?;
        mesh.start_all().await?;
        let job = mesh.submit(&submission(JOB, STEPS, 1).await?).await?;
        Ok(Self { mesh, model: job.model })
    }

    /// The status of every server that answers.
    async fn ask(&self) -> Vec<ServerStatus> {
        let asked = self.mesh.live_servers().into_iter().map(|(server, client)| async move {
            let details = client.call(routes::MODEL.at(&self.model), &ModelQuery { at_leader: false }).await;
            details.ok().map(|details| ServerStatus { server, status: details.local })
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Waits until all three servers follow one leader that commits, and returns it with its term.
    async fn steady(&self) -> anyhow::Result<(usize, u64)> {
        let (begin, mut first) = (Instant::now(), None);
        loop {
            let message = self.ask().await;
            if let Some(leader) = message.iter().find(|s| s.leads()) {
                let (term, version) = (leader.term(), leader.version());
                let follows = |s: &&ServerStatus| s.term() == term && s.status.leader == leader.status.leader;
                let agree = message.iter().filter(follows).filter(|s| s.version() + 1 >= version).count() == 3;
                // After two more steps the leader is past its start.
                let since = *first.get_or_insert((term, version));
                if since.0 != term {
                    first = None;
                } else if agree && version >= since.1 + 2 {
                    return Ok((leader.server, term));
                }
            }
            if begin.elapsed() > LIMIT {
                let message: Vec<_> =
                    message.iter().filter_map(|s| Some(s.status.replica.as_ref()?.activity.doing.as_str())).collect();
                bail!("the mesh did not train again within {LIMIT:?}: {}", message.join("; "));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn kill_leader(&mut self) -> anyhow::Result<Healed> {
        let (server, term) = self.steady().await?;
        // The kill comes at a random time between two heartbeats.
        tokio::time::sleep(Duration::from_millis(rand::random::<u64>() % HEARTBEAT_MS)).await;
        let begin = Instant::now();
        self.mesh.kill(server)?;
        let mut leader = None;
        let commit = loop {
            let message = self.ask().await;
            if leader.is_none() && message.iter().any(|s| s.leads() && s.term() > term) {
                leader = Some(begin.elapsed());
            }
            if message.iter().any(|s| s.committed_after(term)) {
                break begin.elapsed();
            }
            if begin.elapsed() > LIMIT {
                let message: Vec<_> = message.iter().map(|s| format!("{:?}", s.status)).collect();
                bail!("no step within {LIMIT:?} after the leader was killed: {}", message.join("; "));
            }
            tokio::time::sleep(POLL).await;
        };
        self.mesh.start(NodeKind::Server, server).await?;
        Ok(Healed { leader: leader.unwrap_or(commit), commit })
    }

    async fn stop_and_audit(mut self) -> anyhow::Result<starling_storage::AuditReport> {
        self.mesh.stop_all().await;
        tokio::task::block_in_place(|| self.mesh.audit())
    }
}
