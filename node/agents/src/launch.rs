//! Starts agent programs, all from one thread.

use crate::cause::AbortCause;
use crate::config::{ConfigError, RunnerConfig};
use crate::limits::{Limits, Watch};
use crate::loopback_proxy::first_process;
use crate::process::{Group, Process, Started};
use crate::sandbox::{Arguments, ModelApi, Network, PACKAGES, SCRATCH, SECRETS};
use crate::scratch;
use starling_machine::Os;
use starling_machine::child::{FileLimits, Guard, GuardedChild, SandboxGate};
use starling_machine::files::{canonicalize, link_secret};
use starling_machine::programs::{self, BASIC_VARIABLES, TEMPORARY_VARIABLES, UTF8_ENVIRONMENT};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

struct Request {
    recipe: Arc<Recipe>,
    env: Vec<(&'static str, String)>,
    reply: oneshot::Sender<io::Result<Started>>,
}

/// Starts programs on a thread of its own, for two reasons: a fork of a large process takes milliseconds, and
/// `PR_SET_PDEATHSIG` fires when the *thread* that forked ends, which tokio's threads may do at any time.
#[derive(Debug)]
pub(crate) struct Launcher {
    requests: Option<mpsc::SyncSender<Request>>,
    thread: Option<JoinHandle<()>>,
    watch: Watch,
}

impl Launcher {
    /// Starts the thread and the guard process.
    pub(crate) fn start(config: &RunnerConfig) -> io::Result<Self> {
        // Each slot waits for its one request, so the channel never fills.
        let (requests, inbox) = mpsc::sync_channel::<Request>(config.slots);
        let thread = std::thread::Builder::new().name("agent-launcher".into()).spawn(move || {
            let guard = Guard::start();
            for Request { recipe, env, reply } in inbox {
                let started = recipe.launch(&env, &guard);
                // If no slot waits for the program any more, it is dropped and so killed.
                drop(reply.send(started));
            }
        })?;
        Ok(Self { requests: Some(requests), thread: Some(thread), watch: Watch::start(config.limits.clone())? })
    }

    /// The recipe that starts the program of `config`.
    pub(crate) fn recipe(&self, config: &RunnerConfig) -> io::Result<Arc<Recipe>> {
        Recipe::new(config, self.watch.clone()).map(Arc::new)
    }

    /// Starts a program with `env` on top of the clean environment.
    pub(crate) async fn launch(
        &self,
        recipe: &Arc<Recipe>,
        env: Vec<(&'static str, String)>,
    ) -> Result<Process, AbortCause> {
        let failed = |reason: String| AbortCause::Launch { program: recipe.program.display().to_string(), reason };
        let (reply, answer) = oneshot::channel();
        let request = Request { recipe: Arc::clone(recipe), env, reply };
        let sent = self.requests.as_ref().is_some_and(|r| r.try_send(request).is_ok());
        if !sent {
            return Err(failed("the launcher is gone".into()));
        }
        let started = answer.await.map_err(|_gone| failed("the launcher is gone".into()))?;
        started.and_then(Process::from_started).map_err(|err| failed(err.to_string()))
    }

    /// Ends the thread and the guard process, and waits for both.
    pub(crate) async fn stop(mut self) {
        let (requests, thread) = (self.requests.take(), self.thread.take());
        drop(requests);
        if let Some(thread) = thread {
            // A panic of the thread or of the waiting task leaves nothing to clean up here.
            let _ended = tokio::task::spawn_blocking(move || thread.join()).await;
        }
    }
}

/// Command line, environment and limits with which a program is started.
#[derive(Debug)]
pub(crate) struct Recipe {
    program: PathBuf,
    args: Vec<String>,
    env: Vec<(String, String)>,
    working_dir: PathBuf,
    scratch_dir: PathBuf,
    limits: Limits,
    secrets: BTreeMap<String, PathBuf>,
    boundary: Option<Boundary>,
    watch: Watch,
}

/// A sandbox's command line, and the services that the program reaches through its door.
#[derive(Debug)]
struct Boundary {
    arguments: Arguments,
    model: Option<ModelApi>,
}

impl Recipe {
    fn new(config: &RunnerConfig, watch: Watch) -> io::Result<Self> {
        let invalid = |err: ConfigError| io::Error::new(io::ErrorKind::InvalidInput, err);
        config.validate().map_err(invalid)?;
        let working_dir = canonicalize(&config.working_dir)?;
        let program = programs::resolve(&config.command[0], &working_dir);
        let passed = BASIC_VARIABLES.iter().copied().chain(config.pass_env.iter().map(String::as_str));
        let mut env: Vec<_> = passed.filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?))).collect();
        let boundary = config.sandbox.as_ref().map(|sandbox| {
            let model = sandbox.model.filter(|_| sandbox.network == Network::Model);
            // The user's own home is not in the sandbox.
            env.push(("HOME".into(), SCRATCH.into()));
            Ok(Boundary { arguments: sandbox.arguments(config, &working_dir)?, model })
        });
        env.extend(config.env.clone());
        if let Some(packages) = &config.packages {
            let programs = if boundary.is_some() { Path::new(PACKAGES) } else { packages }.join("bin");
            let others = env.iter().rfind(|(name, _)| name == "PATH").map_or("", |(_, paths)| paths);
            let paths = std::env::join_paths([programs].into_iter().chain(std::env::split_paths(others)));
            env.push(("PATH".into(), paths.map_err(io::Error::other)?.to_string_lossy().into_owned()));
        }
        Ok(Self {
            program,
            args: config.command[1..].to_vec(),
            env,
            working_dir,
            scratch_dir: canonicalize(&config.scratch_dir)?,
            limits: config.limits.clone(),
            secrets: config.secrets.clone(),
            boundary: boundary.transpose().map_err(invalid)?,
            watch,
        })
    }

    fn launch(&self, env: &[(&'static str, String)], guard: &Guard) -> io::Result<Started> {
        let scratch = scratch::make(&self.scratch_dir)?;
        let mut gate = None;
        let mut command = match &self.boundary {
            None => Command::new(&self.program),
            Some(boundary) => {
                let mut command = boundary.arguments.command(scratch.path());
                if let Some(model) = boundary.model {
                    gate = Some((SandboxGate::attach(&mut command)?, model));
                }
                command.arg("--").arg(&self.program);
                command
            }
        };
        let (scratch_seen, secrets_seen) = match &self.boundary {
            None => (scratch.path().to_owned(), self.link_secrets(scratch.path())?),
            Some(_) => (SCRATCH.into(), SECRETS.into()),
        };
        command
            .args(&self.args)
            .env_clear()
            .envs(UTF8_ENVIRONMENT.iter().copied())
            .envs(self.env.iter().map(|(k, v)| (k, v)))
            .envs(TEMPORARY_VARIABLES.iter().chain(&["STARLING_SCRATCH"]).map(|name| (name, &scratch_seen)))
            .envs(self.boundary.is_some().then_some(("STARLING_SANDBOX", "1")))
            .envs(env.iter().map(|(k, v)| (k, v)))
            .current_dir(&self.working_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if !self.secrets.is_empty() {
            command.env("STARLING_SECRETS", secrets_seen);
        }
        let limits = FileLimits { len_bytes: self.limits.file_len_bytes, open: self.limits.open_files };
        let (child, pipes) = GuardedChild::spawn_confined(&mut command, guard, limits).map_err(|err| {
            let program = if self.boundary.is_some() { Path::new("bwrap") } else { &self.program };
            explain(err, program, &self.working_dir)
        })?;
        let watched = self.watch.add(child.tree().clone(), scratch.path());
        let group = Group { child, watched, sandboxed: self.boundary.is_some() };
        let proxy = gate
            .map(|(gate, model)| gate.open(model.named.port(), first_process).map(|inside| (inside, model.answers)));
        let proxy = match proxy.transpose() {
            Ok(proxy) => proxy,
            Err(err) => return Err(io::Error::other(format!("{err}: {}", group.last_words(pipes)))),
        };
        Ok(Started { group, pipes, scratch, proxy })
    }

    /// Without a sandbox secrets are links in the scratch folder, so that a program finds them the same way.
    fn link_secrets(&self, scratch: &Path) -> io::Result<PathBuf> {
        let folder = scratch.join(".secrets");
        if !self.secrets.is_empty() {
            std::fs::create_dir(&folder)?;
        }
        for (name, file) in &self.secrets {
            link_secret(file, &folder.join(name))?;
        }
        Ok(folder)
    }
}

fn explain(err: io::Error, program: &Path, working_dir: &Path) -> io::Error {
    let hint = match err.kind() {
        io::ErrorKind::NotFound if program.is_absolute() => "no such program, or its interpreter is missing",
        io::ErrorKind::NotFound => "no such program in PATH; write ./NAME for one in the working directory",
        _ if Os::CURRENT == Os::Windows => "Windows starts no script by its first line, so name its interpreter",
        io::ErrorKind::PermissionDenied => "not executable for this user; is the x bit set?",
        _ => return err,
    };
    io::Error::new(err.kind(), format!("{err} ({hint}; working directory {})", working_dir.display()))
}
