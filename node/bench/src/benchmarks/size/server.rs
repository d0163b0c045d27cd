//! A server as a process of this program, with what the kernel counts of it.

use super::MODEL;
use super::cgroup::Cgroup;
use crate::benchmarks::BenchArgs;
use crate::benchmarks::http::Agent;
use anyhow::{Context, bail, ensure};
use starling_api::client::AdminClient;
use starling_api::data_dir::DataDir;
use starling_api::types::status::Status;
use starling_api::types::waits::Reason;
use starling_api::{BadInput, routes};
use starling_machine::processes::memory_len_bytes;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The interval of the samples of memory, and of the questions to the node.
const POLL: Duration = Duration::from_millis(10);
/// A step of 2,048 tokens on 4B takes about half an hour on two cores.
const WAIT_LIMIT: Duration = Duration::from_secs(4 * 3600);
/// How often the log says what a slow node is doing.
const TELL_EVERY: Duration = Duration::from_secs(30);

/// A node restarts its engines without end, which a benchmark must not wait for.
async fn engine_failure(client: &AdminClient, status: &Status) -> anyhow::Result<Option<String>> {
    let own = client.fetch(routes::NODES).await?.nodes.into_iter().find(|it| it.record.node == status.node);
    let of_sampler = own.and_then(|mut own| own.record.unserved.pop()).map(|unserved| unserved.reason);
    let awaits_trainer = status.waits.iter().any(|wait| wait.reason == Reason::Trainer);
    let of_trainer = status.serving.iter().find_map(|hosted| hosted.cannot_train.clone()).filter(|_| awaits_trainer);
    Ok(of_sampler.or(of_trainer))
}

/// Dropping it kills the process.
#[derive(Debug)]
pub(in crate::benchmarks) struct Server {
    child: Child,
    pub(super) data: DataDir,
    log: PathBuf,
    peak_bytes: Arc<AtomicU64>,
    _cgroup: Option<Cgroup>,
}

impl Server {
    /// Starts `starling WORDS…` as a server whose data directory is `dir/name`.
    pub(in crate::benchmarks) fn start(
        args: &BenchArgs,
        dir: &Path,
        name: &str,
        words: &[&str],
    ) -> anyhow::Result<Self> {
        let (data, log) = (DataDir::open(Some(&dir.join(name)))?, dir.join(format!("{name}.log")));
        data.clear_running();
        let mut command = program(&data)?;
        command.args(words).args(["--role", "server", "--http", "127.0.0.1:0", "--device", &args.device]);
        command.args(["--weight-format", &args.weight_format, "--threads", &super::threads(args).to_string()]);
        command.args(["--engine", &args.size.engine.to_string()]);
        command.args(args.size.engine_dtype.iter().flat_map(|dtype| ["--engine-dtype", dtype]));
        if let Some(python) = &args.size.engine_python {
            command.arg("--engine-python").arg(python);
        }
        if let Some(library) = &args.size.llama_cpp_lib {
            command.arg("--llama-cpp-lib").arg(library);
        }
        command.stdout(Stdio::null()).stderr(File::create(&log)?);
        let cgroup = args.size.memory_limit.map(|bytes| Cgroup::create(args.size.cgroup.as_deref(), name, bytes));
        let cgroup = cgroup.transpose().context("--memory-limit").map_err(BadInput::wrap)?;
        if let Some(cgroup) = &cgroup {
            cgroup.confine(&mut command)?;
        }
        let child = command.spawn().context("cannot start a server")?;
        let peak_bytes = Arc::new(AtomicU64::new(0));
        let (pid, peak) = (child.id(), Arc::downgrade(&peak_bytes));
        std::thread::spawn(move || sample(pid, &peak));
        Ok(Self { child, data, log, peak_bytes, _cgroup: cgroup })
    }

    pub(in crate::benchmarks) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The address of the node's HTTP server.
    pub(in crate::benchmarks) fn base(&self) -> anyhow::Result<String> {
        Ok(self.data.running()?.http)
    }

    /// An agent that sends the admin token where it has no other key, as some systems cannot tell the node who calls.
    pub(in crate::benchmarks) fn agent(&self) -> anyhow::Result<Agent> {
        let token = (reqwest::header::AUTHORIZATION, format!("Bearer {}", self.data.admin_token()?).parse()?);
        Ok(Agent(starling_api::client::local_http().default_headers([token].into_iter().collect()).build()?))
    }

    pub(super) fn client(&self) -> anyhow::Result<AdminClient> {
        AdminClient::new(&self.base()?, self.data.admin_token()?)
    }

    /// Runs a command of the command line against the node.
    pub(in crate::benchmarks) async fn command(&self, words: &[&str]) -> anyhow::Result<()> {
        let mut command = tokio::process::Command::from(program(&self.data)?);
        let done = command.args(words).kill_on_drop(true).output().await?;
        ensure!(done.status.success(), "starling {}: {}", words.join(" "), String::from_utf8_lossy(&done.stderr));
        Ok(())
    }

    /// Repeats `ask` until it has an answer.
    pub(in crate::benchmarks) async fn until<T>(
        &mut self,
        what: &str,
        ask: impl AsyncFn(&Self, &AdminClient) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let (begin, mut told, mut client) = (Instant::now(), Instant::now(), None);
        loop {
            client = client.or_else(|| self.client().ok());
            let answer = match &client {
                Some(client) => ask(self, client).await.transpose(),
                None => None,
            };
            if let Some(status) = self.child.try_wait()? {
                bail!("the server ended ({status}) before {what}; {}", self.end_of_log());
            }
            if let Some(answer) = answer {
                return answer.with_context(|| format!("while waiting for {what}; {}", self.end_of_log()));
            }
            ensure!(begin.elapsed() < WAIT_LIMIT, "expected {what} within {WAIT_LIMIT:?}");
            if let Some(client) = client.as_ref().filter(|_| told.elapsed() > TELL_EVERY) {
                let status = client.fetch(routes::STATUS).await?;
                if let Some(why) = engine_failure(client, &status).await? {
                    bail!("expected {what}, but {why}; {}", self.end_of_log());
                }
                tracing::info!("waiting for {what}: {}", status.doing.join("; "));
                told = Instant::now();
            }
            // Long waits are polled less often, which leaves the cores to the node and errs by a hundredth at most.
            tokio::time::sleep(POLL.max(begin.elapsed() / 100).min(10 * POLL)).await;
        }
    }

    /// The log is deleted with all else, so errors quote it.
    fn end_of_log(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        format!("its log ends with:\n{}\n", lines[lines.len().saturating_sub(10)..].join("\n"))
    }

    /// Waits until the node answers with the weights after `steps` steps.
    pub(in crate::benchmarks) async fn serves(&mut self, steps: u64) -> anyhow::Result<()> {
        let served = async |_: &Self, client: &AdminClient| {
            let serving = client.fetch(routes::STATUS).await?.serving;
            Ok(serving
                .iter()
                .any(|hosted| hosted.model.as_str() == MODEL && hosted.version.steps() >= steps)
                .then_some(()))
        };
        self.until(&format!("version {steps} of the model"), served).await
    }

    /// The most anonymous memory since the start, or since the last call.
    pub(super) fn take_peak_bytes(&self) -> u64 {
        self.peak_bytes.swap(0, Ordering::Relaxed).max(memory_len_bytes(self.child.id()))
    }

    /// The bytes that the process has caused to be written to a disk.
    pub(super) fn written_bytes(&self) -> anyhow::Result<u64> {
        let path = format!("/proc/{}/io", self.child.id());
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        let bytes = text.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
        bytes.with_context(|| format!("{path}: expected a line `write_bytes`"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn program(data: &DataDir) -> anyhow::Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("cannot find this program")?);
    command.arg("--data").arg(data.path()).stdin(Stdio::null());
    Ok(command)
}

fn sample(pid: u32, peak_bytes: &Weak<AtomicU64>) {
    while let Some(peak_bytes) = peak_bytes.upgrade() {
        peak_bytes.fetch_max(memory_len_bytes(pid), Ordering::Relaxed);
        std::thread::sleep(POLL);
    }
}
