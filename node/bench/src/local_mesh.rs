//! A mesh of processes, for the demo and for benchmarks: started, watched, killed, started again, stopped.

use crate::demo_agent;
use anyhow::{Context, bail};
use starling_api::client::AdminClient;
use starling_api::data_dir::DataDir;
use starling_api::routes;
use starling_api::types::jobs::{Submission, SubmitReport};
use starling_api::types::members::TicketQuery;
use starling_job::job_file::JobFile;
use starling_machine::processes::{ProcessTable, memory_len_bytes};
use starling_protocol::NodeId;
use starling_protocol::record::DeviceRecord;
use starling_storage::{AuditReport, RocksStore, SharedStore, audit};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};

/// The nodes of the mesh.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Servers, the first ones in the list of nodes.
    pub servers: usize,
    /// Clients, after the servers.
    pub clients: usize,
    /// Episodes at once on each client.
    pub slots: usize,
    /// Further arguments of every node.
    pub arguments: Vec<String>,
}

/// A node must be up within this time.
const START_LIMIT: Duration = Duration::from_secs(30);
/// The same where it tests a device first, which others may keep busy.
const TESTED_LIMIT: Duration = Duration::from_secs(180);

const TASKS: [(&str, &str); 4] = [
    ("tasks/sums/train.jsonl", include_str!("../../../tasks/sums/train.jsonl")),
    ("tasks/sums/heldout.jsonl", include_str!("../../../tasks/sums/heldout.jsonl")),
    ("tasks/calculator/train.jsonl", include_str!("../../../tasks/calculator/train.jsonl")),
    ("tasks/calculator/heldout.jsonl", include_str!("../../../tasks/calculator/heldout.jsonl")),
];

/// A job whose task files, named `../tasks/…`, are those that the binary carries.
///
/// # Errors
/// When the job is invalid, or its task files cannot be written.
pub async fn submission(job: &str, steps: u64, seed: u64) -> anyhow::Result<Submission> {
    let dir = tempfile::tempdir()?;
    for (path, text) in TASKS {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().context("task files lie in folders")?)?;
        std::fs::write(path, text)?;
    }
    let mut job = JobFile::parse(job)?;
    job.steps = steps;
    job.seed = seed;
    for t in job.tasks.iter_mut().flat_map(|tasks| tasks.sets_mut()) {
        t.rebase("../");
    }
    job.into_submission(dir.path()).await
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeKind {
    Server,
    Client,
}

#[derive(Debug)]
struct Process {
    kind: NodeKind,
    data: DataDir,
    child: Option<Child>,
    /// Killed, and perhaps not yet gone: until then it has the store open.
    killed: Option<Child>,
    client: Option<AdminClient>,
    node: Option<NodeId>,
}

#[derive(Debug)]
pub struct LocalMesh {
    root: PathBuf,
    plan: Plan,
    processes: Vec<Process>,
    ticket: Option<String>,
    peak_rss_kib: u64,
    last_sample: Option<Instant>,
}

impl LocalMesh {
    /// A mesh with its folders under `dir/nodes`, which are emptied first.
    ///
    /// # Errors
    /// When the directories cannot be created.
    pub fn new(dir: &Path, plan: Plan) -> anyhow::Result<Self> {
        let root = dir.join("nodes");
        if root.exists() {
            std::fs::remove_dir_all(&root).with_context(|| format!("cannot empty {}", root.display()))?;
        }
        let mut processes = Vec::new();
        for i in 0..plan.servers + plan.clients {
            let (kind, name) = if i < plan.servers {
                (NodeKind::Server, format!("server-{}", i + 1))
            } else {
                (NodeKind::Client, format!("client-{}", i + 1 - plan.servers))
            };
            let data = DataDir::open(Some(&root.join(name)))?;
            processes.push(Process { kind, data, child: None, killed: None, client: None, node: None });
        }
        Ok(Self { root, plan, processes, ticket: None, peak_rss_kib: 0, last_sample: None })
    }

    pub fn logs(&self) -> &Path {
        &self.root
    }

    pub fn name(&self, i: usize) -> String {
        let path = self.processes[i].data.path();
        path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
    }

    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.processes.iter().position(|p| p.node == Some(node))
    }

    pub fn peak_rss_mib(&self) -> u64 {
        self.peak_rss_kib / 1024
    }

    /// Admin clients of the servers that run, with their index.
    pub fn live_servers(&self) -> Vec<(usize, AdminClient)> {
        let live = |(i, p): (usize, &Process)| {
            let up = p.kind == NodeKind::Server && p.child.is_some();
            p.client.clone().filter(|_| up).map(|c| (i, c))
        };
        self.processes.iter().enumerate().filter_map(live).collect()
    }

    /// # Errors
    /// When a node does not start, or the nodes do not find each other in time.
    pub async fn start_all(&mut self) -> anyhow::Result<()> {
        self.start(NodeKind::Server, 0).await?;
        let client = self.processes[0].client.clone().context("the first server runs")?;
        self.ticket = Some(client.call(routes::TICKET, &TicketQuery::default()).await?.ticket);
        for i in 1..self.processes.len() {
            self.start(self.processes[i].kind, i).await?;
        }
        let deadline = Instant::now() + START_LIMIT;
        loop {
            let members = client.fetch(routes::STATUS).await?.members.len();
            let known = client.fetch(routes::NODES).await?.nodes.iter().filter(|node| node.live).count();
            if members == self.processes.len() && known == self.processes.len() {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("only {members} of {} nodes found each other within {START_LIMIT:?}", self.processes.len());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Starts node `i`, for the first time or again, and waits until it answers.
    ///
    /// # Errors
    /// When the node exits, or does not answer in time.
    pub async fn start(&mut self, kind: NodeKind, i: usize) -> anyhow::Result<()> {
        let name = self.name(i);
        let process = &mut self.processes[i];
        if let Some(mut killed) = process.killed.take() {
            killed.wait().await?;
        }
        process.data.clear_running();
        let exe = std::env::current_exe().context("cannot find this program")?;
        let mut command = Command::new(exe);
        command.arg("--data").arg(process.data.path());
        match &self.ticket {
            Some(t) => command.arg("join").arg(t),
            None => command.args(["node", "run"]),
        };
        command.args(["--http", "127.0.0.1:0", "--threads", "2"]).args(&self.plan.arguments);
        match kind {
            NodeKind::Server => command.args(["--role", "server"]),
            NodeKind::Client => {
                command.args(["--role", "client", "--agent-mode", "worker", "--slots", &self.plan.slots.to_string()]);
                command.arg("--agent").arg(format!("{} --worker", demo_agent::command()?))
            }
        };
        let log = self.root.join(format!("{name}.log"));
        let log = std::fs::OpenOptions::new().create(true).append(true).open(log)?;
        command.arg("--stop-on-stdin-eof").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).kill_on_drop(true);
        process.child = Some(command.spawn().with_context(|| format!("cannot start {name}"))?);
        let is_tested = self.plan.arguments.iter().any(|argument| argument == "--device");
        let limit = if is_tested { TESTED_LIMIT } else { START_LIMIT };
        let deadline = Instant::now() + limit;
        let running = loop {
            if let Ok(r) = process.data.running() {
                break r;
            }
            let exited = process.child.as_mut().and_then(|c| c.try_wait().ok().flatten());
            if let Some(status) = exited {
                bail!("{name} ended at its start ({status}); its log is in {}", self.root.display());
            }
            if Instant::now() > deadline {
                bail!("{name} was not up within {limit:?}; its log is in {}", self.root.display());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        process.node = Some(running.node);
        process.client = Some(AdminClient::new(&running.http, process.data.admin_token()?)?);
        Ok(())
    }

    /// What the first server computes on.
    ///
    /// # Errors
    /// When the first server does not answer.
    pub async fn device(&self) -> anyhow::Result<DeviceRecord> {
        let client = self.processes[0].client.as_ref().context("the first server runs")?;
        Ok(client.fetch(routes::STATUS).await?.device)
    }

    /// # Errors
    /// The first server's refusal.
    pub async fn submit(&self, s: &Submission) -> anyhow::Result<SubmitReport> {
        let client = self.processes[0].client.as_ref().context("the first server runs")?;
        client.call(routes::SUBMIT_JOB, s).await
    }

    /// Kills node `i` with SIGKILL, which is like a power cut.
    ///
    /// # Errors
    /// When the signal cannot be sent.
    pub fn kill(&mut self, i: usize) -> anyhow::Result<()> {
        let process = &mut self.processes[i];
        if let Some(mut child) = process.child.take() {
            child.start_kill().context("cannot kill the leader")?;
            process.killed = Some(child);
        }
        process.data.clear_running();
        Ok(())
    }

    /// A node that ended without being asked to.
    ///
    /// # Errors
    /// When a process's state cannot be read.
    pub fn unexpected_exit(&mut self) -> anyhow::Result<Option<String>> {
        for i in 0..self.processes.len() {
            let exited = match &mut self.processes[i].child {
                Some(c) => c.try_wait()?,
                None => None,
            };
            if let Some(status) = exited {
                return Ok(Some(format!("{} ({status})", self.name(i))));
            }
        }
        Ok(None)
    }

    pub async fn stop_all(&mut self) {
        self.processes.iter_mut().filter_map(|p| p.child.as_mut()).for_each(|child| drop(child.stdin.take()));
        for p in &mut self.processes {
            if let Some(mut child) = p.child.take()
                && tokio::time::timeout(Duration::from_secs(12), child.wait()).await.is_err()
            {
                let _ = child.kill().await;
            }
        }
    }

    /// Resident memory of the nodes and their agents, all together, without the pages of files: all of them run one
    /// program, whose pages are there once. Sampled twice a second.
    pub fn sample_memory(&mut self) {
        if self.last_sample.is_some_and(|t| t.elapsed() < Duration::from_millis(500)) {
            return;
        }
        self.last_sample = Some(Instant::now());
        let (table, roots) = (ProcessTable::default(), self.processes.iter().filter_map(|p| p.child.as_ref()?.id()));
        let of_nodes: u64 = roots.map(|root| table.usage(root).memory_len_bytes).sum();
        self.peak_rss_kib = self.peak_rss_kib.max((of_nodes + memory_len_bytes(std::process::id())) >> 10);
    }

    /// Audit from the stores alone: which rollouts were acknowledged, held, consumed.
    ///
    /// # Errors
    /// When a store cannot be read.
    pub fn audit(&self) -> anyhow::Result<AuditReport> {
        let mut stores: Vec<SharedStore> = Vec::new();
        for p in &self.processes {
            let path = p.data.store();
            let store = RocksStore::open_read_only(&path).with_context(|| path.display().to_string())?;
            stores.push(Arc::new(store));
        }
        Ok(audit(&stores, [])?)
    }
}
