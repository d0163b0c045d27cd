//! A node: its process, its folder, its admin routes, its command line.

use crate::binaries::{agent_binary, quoted, starling_binary};
use crate::network::{Space, enter};
use crate::proxy::Proxy;
use crate::wait::{patience, until};
use anyhow::{Context, bail, ensure};
use reqwest::{Method, StatusCode};
use serde_json::Value;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

/// Time after its start within which a node must answer.
const START_LIMIT: Duration = Duration::from_secs(30);
/// Time after SIGTERM within which a node must end. It gives its parts 9 s.
const STOP_LIMIT: Duration = Duration::from_secs(20);
/// Time within which a command must end.
const COMMAND_LIMIT: Duration = Duration::from_secs(60);
/// Port of a node in a namespace of its own.
const PORT_IN_SPACE: u16 = 4001;
/// Names a GPU's driver that computes on the processor. Whoever asks for no such GPU would load it for nothing.
const SOFTWARE_GPU: &str = "VK_DRIVER_FILES";

/// The role with which a node is started.
#[derive(Clone, Debug)]
pub enum Role {
    /// `--role server`.
    Server,
    /// `--role witness`.
    Witness,
    /// `--role server` with `--model`.
    ServerWith {
        /// `[NAME=]PATH`.
        model: String,
    },
    /// `--role client` with a program.
    Client {
        /// The program with its arguments.
        agent: String,
        /// Whether the agent runs as long-lived workers instead of a process for each episode.
        worker: bool,
        /// Episodes at once.
        slots: usize,
    },
    /// `--role server,client` with a program that runs as long-lived workers: all that a home can give.
    Home {
        /// The program with its arguments.
        agent: String,
        /// Episodes at once.
        slots: usize,
    },
    /// `--role client` with deployed agents, without a sandbox.
    Deployed {
        /// Episodes at once.
        slots: usize,
    },
}

impl Role {
    /// A client with the example agent in Rust, in worker mode.
    ///
    /// # Errors
    /// When the agent is not built.
    pub fn rust_agent(slots: usize) -> anyhow::Result<Self> {
        Ok(Self::Client { agent: format!("{} --worker", quoted(agent_binary()?)), worker: true, slots })
    }

    /// A server that runs the example agent in Rust, too.
    ///
    /// # Errors
    /// When the agent is not built.
    pub fn home(slots: usize) -> anyhow::Result<Self> {
        Ok(Self::Home { agent: format!("{} --worker", quoted(agent_binary()?)), slots })
    }

    fn arguments(&self) -> Vec<String> {
        match self {
            Self::Server => vec!["--role".into(), "server".into()],
            Self::Witness => vec!["--role".into(), "witness".into()],
            Self::ServerWith { model } => ["--role", "server", "--model", model].map(str::to_owned).to_vec(),
            Self::Client { agent, worker, slots } => {
                let mode = if *worker { "worker" } else { "per-episode" };
                [
                    "--role",
                    "client",
                    "--models=*",
                    "--agent-mode",
                    mode,
                    "--slots",
                    &slots.to_string(),
                    "--agent",
                    agent,
                ]
                .map(str::to_owned)
                .to_vec()
            }
            Self::Home { agent, slots } => {
                let slots = slots.to_string();
                ["--role", "server,client", "--models=*", "--agent-mode", "worker", "--slots", &slots, "--agent", agent]
                    .map(str::to_owned)
                    .to_vec()
            }
            Self::Deployed { slots } => {
                ["--role", "client", "--agent", "deployed", "--agent-unsandboxed", "--slots", &slots.to_string()]
                    .map(str::to_owned)
                    .to_vec()
            }
        }
    }
}

/// Result of a command of the command line.
#[derive(Clone, Debug)]
pub struct CliOutput {
    /// Its exit code.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CliOutput {
    /// Standard output as JSON.
    ///
    /// # Errors
    /// When the command failed or printed something else.
    pub fn json(&self) -> anyhow::Result<Value> {
        ensure!(self.code == Some(0), "exit code {:?}: {}", self.code, self.stderr);
        serde_json::from_str(&self.stdout).with_context(|| format!("expected JSON, got {:?}", self.stdout))
    }

    /// Checks that the command refused its input: exit code 2, and a message with each of `words`.
    ///
    /// # Errors
    /// Names the missing word or the wrong code.
    pub fn ensure_refused(&self, words: &[&str]) -> anyhow::Result<()> {
        ensure!(self.code == Some(2), "expected exit code 2, got {:?}: {}", self.code, self.stderr);
        for word in words {
            ensure!(self.stderr.contains(word), "expected {word:?} in the message, got {:?}", self.stderr);
        }
        Ok(())
    }
}

/// Runs `starling` with `arguments` to its end.
///
/// # Errors
/// When it cannot be started or does not end.
pub async fn starling<S: AsRef<std::ffi::OsStr>>(arguments: &[S]) -> anyhow::Result<CliOutput> {
    starling_in(None, arguments).await
}

/// Runs `starling` in a namespace, if one is given, to its end.
///
/// # Errors
/// When it cannot be started or does not end.
pub async fn starling_in<S: AsRef<std::ffi::OsStr>>(
    space: Option<&Space>,
    arguments: &[S],
) -> anyhow::Result<CliOutput> {
    let mut command = tokio::process::Command::new(starling_binary()?);
    let namespace = space.map(Space::open).transpose()?;
    if let Some(fd) = namespace.as_ref().map(AsRawFd::as_raw_fd) {
        // SAFETY: one system call; the descriptor is open until the command has ended.
        unsafe { command.pre_exec(move || enter(fd)) };
    }
    command.args(arguments).stdin(Stdio::null()).env("STARLING_LOG", "error").kill_on_drop(true);
    command.env_remove(SOFTWARE_GPU);
    let shown: Vec<_> = arguments.iter().map(|a| a.as_ref().to_string_lossy()).collect();
    let output = tokio::time::timeout(patience(COMMAND_LIMIT), command.output())
        .await
        .with_context(|| format!("`starling {}` did not end within {COMMAND_LIMIT:?}", shown.join(" ")))??;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(CliOutput { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) })
}

/// A node of a [`crate::TestMesh`].
#[derive(Debug)]
pub struct TestNode {
    name: String,
    pub(crate) role: Role,
    data: PathBuf,
    log: PathBuf,
    /// `None` for the node that begins the mesh.
    ticket: Option<String>,
    /// Arguments of every start.
    arguments: Vec<String>,
    /// Environment variables of every start.
    pub(crate) environment: Vec<(String, String)>,
    /// The words that start it, if it is not the program under test.
    pub(crate) program: Vec<PathBuf>,
    child: Option<Child>,
    http: String,
    id: String,
    client: reqwest::Client,
    /// Its network namespace and the proxy to its HTTP, if it does not run in the test's own network.
    space: Option<(Space, Proxy)>,
}

impl TestNode {
    pub(crate) fn new(
        root: &Path,
        name: &str,
        role: Role,
        ticket: Option<String>,
        arguments: Vec<String>,
        space: Option<Space>,
    ) -> anyhow::Result<Self> {
        let with_proxy = |space: Space| anyhow::Ok((space.clone(), Proxy::start(&space)?));
        Ok(Self {
            space: space.map(with_proxy).transpose()?,
            name: name.into(),
            role,
            data: root.join(name),
            log: root.join(format!("{name}.log")),
            ticket,
            arguments,
            environment: Vec::new(),
            program: Vec::new(),
            child: None,
            http: String::new(),
            id: String::new(),
            client: reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30)).build()?,
        })
    }

    /// Its name in the test.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    #[must_use]
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Its node id, as of the newest start.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// `http://127.0.0.1:port`, as of the newest start, at which the test reaches it.
    #[must_use]
    pub fn http(&self) -> &str {
        &self.http
    }

    /// Whether it was started and not stopped.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.child.is_some()
    }

    /// Its network namespace, if not that of the test itself.
    #[must_use]
    pub fn space(&self) -> Option<&Space> {
        self.space.as_ref().map(|(space, _)| space)
    }

    /// Its process, while it runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Whether it is a server.
    #[must_use]
    pub fn is_server(&self) -> bool {
        matches!(self.role, Role::Server | Role::Home { .. })
    }

    /// Starts the process, for the first time or again, and waits until it answers.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        use std::os::unix::process::CommandExt;
        ensure!(self.child.is_none(), "{} runs already", self.name);
        let node_json = self.data.join("node.json");
        let _ = std::fs::remove_file(&node_json);
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut command = std::process::Command::new(self.program.first().cloned().map_or_else(starling_binary, Ok)?);
        command.args(self.program.iter().skip(1));
        command.arg("--data").arg(&self.data);
        match &self.ticket {
            Some(ticket) => command.arg("join").arg(ticket),
            None => command.args(["node", "run"]),
        };
        command.args(["--http", "127.0.0.1:0", "--threads", "1"]).args(self.role.arguments()).args(&self.arguments);
        if let Some((space, _)) = self.space.as_ref().filter(|(space, _)| space.is_listed) {
            let ip = space.address();
            command.args(["--listen", &format!("/ip4/{ip}/udp/{PORT_IN_SPACE}/quic-v1")]);
            command.args(["--listen", &format!("/ip4/{ip}/tcp/{PORT_IN_SPACE}")]);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        // A test's nodes must not dial through the machine's proxy.
        command.env("no_proxy", "*");
        command.envs(self.environment.iter().cloned());
        if !self.arguments.iter().any(|argument| argument.starts_with("vulkan")) {
            command.env_remove(SOFTWARE_GPU);
        }
        let namespace = self.space.as_ref().map(|(space, _)| space.open()).transpose()?;
        let fd = namespace.as_ref().map(AsRawFd::as_raw_fd);
        // SAFETY: prctl and setns are plain system calls; they neither allocate nor take locks.
        unsafe {
            command.pre_exec(move || {
                fd.map_or(Ok(()), enter)?;
                match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                }
            });
        }
        let child = command.spawn().with_context(|| format!("cannot start {}", self.name))?;
        let child = self.child.insert(child);
        let (name, log) = (&self.name, &self.log);
        let running = until(&format!("{name} is up"), START_LIMIT, async || {
            if let Ok(Some(status)) = child.try_wait() {
                return Ok(Err(status));
            }
            let text = std::fs::read_to_string(&node_json).map_err(|e| format!("{}: {e}", node_json.display()))?;
            serde_json::from_str::<Value>(&text).map(Ok).map_err(|e| e.to_string())
        })
        .await?;
        let running = match running {
            Ok(running) => running,
            Err(status) => {
                self.child = None;
                bail!("{name} ended at its start ({status}), see {}", log.display());
            }
        };
        let text =
            |field: &str| running[field].as_str().map(str::to_owned).with_context(|| format!("node.json: {field}"));
        self.http = text("http")?;
        if let Some((_, proxy)) = &self.space {
            let inside = self.http.trim_start_matches("http://");
            proxy.lead_to(inside.parse().with_context(|| format!("node.json: http {inside}"))?);
            self.http = format!("http://{}", proxy.address());
        }
        self.id = text("node")?;
        Ok(())
    }

    /// Sends SIGKILL to the process that this node started and to no other. Returns when it is gone.
    ///
    /// # Errors
    /// When it had ended by itself.
    pub(crate) fn kill(&mut self) -> anyhow::Result<()> {
        let mut child = self.child.take().with_context(|| format!("{} does not run", self.name))?;
        let ended = child.try_wait()?;
        child.kill()?;
        child.wait()?;
        match ended {
            Some(status) => bail!("{} had ended by itself ({status}), see {}", self.name, self.log.display()),
            None => Ok(()),
        }
    }

    pub(crate) fn terminate(&self) {
        self.signal(libc::SIGTERM);
    }

    /// Sends SIGSTOP: the process stands still, and its connections stay open.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
    }

    /// Sends SIGCONT, after [`Self::pause`].
    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
    }

    fn signal(&self, signal: i32) {
        if let Some(pid) = self.child.as_ref().and_then(|c| i32::try_from(c.id()).ok()) {
            // SAFETY: kill has no memory effects; the pid is of a child that was not waited for yet.
            unsafe { libc::kill(pid, signal) };
        }
    }

    /// Waits for the end after [`Self::terminate`].
    pub(crate) async fn ended(&mut self) -> anyhow::Result<()> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        let what = format!("{} ends after SIGTERM", self.name);
        let ended = until(&what, STOP_LIMIT, async || match child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("it runs".into()),
            Err(e) => Err(e.to_string()),
        })
        .await;
        if ended.is_err() {
            let _ = child.kill();
            let _ = child.wait();
        }
        let status = ended?;
        ensure!(status.success(), "{} ended with {status}, see {}", self.name, self.log.display());
        Ok(())
    }

    /// The status of a process that ended without being asked to.
    pub(crate) fn unexpected_exit(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        Some(format!("{} ended by itself ({status}), see {}", self.name, self.log.display()))
    }

    pub(crate) fn destroy(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a request to any route and returns status and body; a body that is no JSON becomes a string.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn call(
        &self,
        method: Method,
        route: &str,
        key: Option<&str>,
        body: impl Into<reqwest::Body>,
    ) -> anyhow::Result<(StatusCode, Value)> {
        let mut request = self.client.request(method, format!("{}{route}", self.http));
        request = request.header("content-type", "application/json").body(body);
        if let Some(key) = key {
            request = request.bearer_auth(key);
        }
        let response = request.send().await.with_context(|| format!("{} {route}", self.name))?;
        let status = response.status();
        let bytes = response.bytes().await?;
        let body = serde_json::from_slice(&bytes)
            .unwrap_or_else(|_not_json| Value::String(String::from_utf8_lossy(&bytes).into_owned()));
        Ok((status, body))
    }

    /// The operator's token.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn admin_token(&self) -> anyhow::Result<String> {
        let path = self.data.join("admin.token");
        Ok(std::fs::read_to_string(&path).with_context(|| path.display().to_string())?.trim().to_owned())
    }

    /// GET of an admin route under `/starling/v1`.
    ///
    /// # Errors
    /// When the node does not answer or refuses.
    pub async fn admin(&self, route: &str) -> anyhow::Result<Value> {
        let token = self.admin_token()?;
        let (status, body) = self.call(Method::GET, &format!("/starling/v1{route}"), Some(&token), "").await?;
        ensure!(status.is_success(), "{} {route}: {status}: {body}", self.name);
        Ok(body)
    }

    /// Runs a command of the command line on this node's folder.
    ///
    /// # Errors
    /// When it cannot be started or does not end.
    pub async fn cli(&self, arguments: &[&str]) -> anyhow::Result<CliOutput> {
        let data = self.data.display().to_string();
        starling_in(self.space.as_ref().map(|(s, _)| s), &[&["--data", &data], arguments].concat()).await
    }

    /// [`Self::cli`] with `--json`, parsed.
    ///
    /// # Errors
    /// When the command fails or prints no JSON.
    pub async fn cli_json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let output = self.cli(&[arguments, &["--json"]].concat()).await?;
        output.json().with_context(|| format!("starling {} --json", arguments.join(" ")))
    }
}
