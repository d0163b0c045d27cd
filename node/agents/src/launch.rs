//! Starts agent programs, all from one thread.

use crate::cause::AbortCause;
use crate::config::{ConfigError, RunnerConfig};
use crate::limits::{Limits, Watch};
use crate::loopback_proxy::{first_process, listen_inside};
use crate::process::{Group, Process, Started};
use crate::sandbox::{Arguments, ModelApi, Network, SCRATCH, SECRETS};
use crate::scratch;
use starling_machine::guard::{Guard, GuardProcess, announce};
use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// Variables of the node's environment that every program gets.
const PASSED_ENV: [&str; 6] = ["PATH", "HOME", "LANG", "LC_ALL", "TZ", "USER"];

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
            let guard = GuardProcess::start();
            for Request { recipe, env, reply } in inbox {
                let started = recipe.launch(&env, guard.guard());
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
        let working_dir = config.working_dir.canonicalize()?;
        // A program that has no folder in its name is looked up in PATH.
        let program = match config.command[0].contains('/') {
            true => working_dir.join(&config.command[0]),
            false => config.command[0].clone().into(),
        };
        let passed = PASSED_ENV.into_iter().chain(config.pass_env.iter().map(String::as_str));
        let mut env: Vec<_> = passed.filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?))).collect();
        let boundary = config.sandbox.as_ref().map(|sandbox| {
            let model = sandbox.model.filter(|_| sandbox.network == Network::Model);
            // The user's own home is not in the sandbox.
            env.push(("HOME".into(), SCRATCH.into()));
            Ok(Boundary { arguments: sandbox.arguments(config, &working_dir)?, model })
        });
        env.extend(config.env.clone());
        Ok(Self {
            program,
            args: config.command[1..].to_vec(),
            env,
            working_dir,
            scratch_dir: config.scratch_dir.canonicalize()?,
            limits: config.limits.clone(),
            secrets: config.secrets.clone(),
            boundary: boundary.transpose().map_err(invalid)?,
            watch,
        })
    }

    fn launch(&self, env: &[(&'static str, String)], guard: Guard) -> io::Result<Started> {
        let scratch = scratch::make(&self.scratch_dir)?;
        let mut threshold = None;
        let mut command = match &self.boundary {
            None => Command::new(&self.program),
            Some(boundary) => {
                let mut command = boundary.arguments.command(scratch.path());
                if let Some(model) = boundary.model {
                    command.args(threshold.insert(Threshold::new(model)?).arguments());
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
            .envs(self.env.iter().map(|(k, v)| (k, v)))
            .envs(["TMPDIR", "STARLING_SCRATCH"].map(|name| (name, &scratch_seen)))
            .envs(self.boundary.is_some().then_some(("STARLING_SANDBOX", "1")))
            .envs(env.iter().map(|(k, v)| (k, v)))
            .current_dir(&self.working_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if !self.secrets.is_empty() {
            command.env("STARLING_SECRETS", secrets_seen);
        }
        let limits = [
            (libc::RLIMIT_FSIZE, self.limits.file_len_bytes),
            (libc::RLIMIT_NOFILE, self.limits.open_files),
            (libc::RLIMIT_CORE, Some(0)),
        ];
        // SAFETY: `getpid` has no preconditions.
        let parent = unsafe { libc::getpid() };
        let descriptor = guard.descriptor();
        let inherited = threshold.as_ref().map_or([-1; 2], Threshold::inherited);
        // SAFETY: between fork and exec the closure calls only system calls that are async-signal-safe, and allocates
        // nothing: an error code becomes an `io::Error` without memory.
        unsafe {
            command.pre_exec(move || {
                // The program gets a process group of its own, which can be killed as a whole, and no terminal to type
                // into.
                succeeded(libc::setsid())?;
                die_with(parent)?;
                if let Some(descriptor) = descriptor {
                    announce(descriptor);
                }
                for descriptor in inherited.into_iter().filter(|fd| *fd != -1) {
                    succeeded(libc::fcntl(descriptor, libc::F_SETFD, 0))?;
                }
                go_first_when_memory_ends();
                limits.iter().try_for_each(|(resource, max)| max.map_or(Ok(()), |max| limit(*resource, max)))
            })
        };
        let child = command.spawn().map_err(|err| {
            guard.forget_announced();
            let program = if self.boundary.is_some() { Path::new("bwrap") } else { &self.program };
            explain(err, program, &self.working_dir)
        })?;
        let group = Group::new(child, guard, self.boundary.is_some()).watched_by(&self.watch, scratch.path());
        let proxy = match threshold.map(Threshold::cross).transpose() {
            Ok(proxy) => proxy,
            Err(err) => return Err(io::Error::other(format!("{err}: {}", group.last_words()))),
        };
        Ok(Started { group, scratch, proxy })
    }

    /// Without a sandbox secrets are links in the scratch folder, so that a program finds them the same way.
    fn link_secrets(&self, scratch: &Path) -> io::Result<PathBuf> {
        let folder = scratch.join(".secrets");
        if !self.secrets.is_empty() {
            std::fs::create_dir(&folder)?;
        }
        for (name, file) in &self.secrets {
            std::os::unix::fs::symlink(file.canonicalize()?, folder.join(name))?;
        }
        Ok(folder)
    }
}

/// Holds a ready sandbox back until its door is open.
struct Threshold {
    model: ModelApi,
    /// The pipe for bubblewrap's report, with bubblewrap's end.
    info: (PipeReader, PipeWriter),
    /// The pipe that bubblewrap waits for, with this side's end.
    block: (PipeReader, PipeWriter),
}

impl Threshold {
    fn new(model: ModelApi) -> io::Result<Self> {
        Ok(Self { model, info: io::pipe()?, block: io::pipe()? })
    }

    /// The descriptors that bubblewrap gets.
    fn inherited(&self) -> [RawFd; 2] {
        [self.info.1.as_raw_fd(), self.block.0.as_raw_fd()]
    }

    fn arguments(&self) -> [String; 4] {
        let [info, block] = self.inherited().map(|fd| fd.to_string());
        ["--info-fd".into(), info, "--block-fd".into(), block]
    }

    /// Opens the door after bubblewrap's start, then lets the program begin.
    fn cross(self) -> io::Result<(TcpListener, SocketAddr)> {
        let Self { model, info: (reported, telling), block: (waiting, go) } = self;
        drop((telling, waiting));
        let inside = listen_inside(first_process(reported)?, model.named.port())?;
        drop(go);
        Ok((inside, model.answers))
    }
}

/// Makes the kernel kill an agent before the node when the machine runs out of memory. Async-signal-safe.
fn go_first_when_memory_ends() {
    // SAFETY: plain system calls on literals. If the file does not exist, only this preference is lost.
    unsafe {
        let file = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
        libc::write(file, c"1000".as_ptr().cast(), 4);
        libc::close(file);
    }
}

fn succeeded(result: libc::c_int) -> io::Result<()> {
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(target_os = "linux")]
fn die_with(parent: libc::pid_t) -> io::Result<()> {
    // SAFETY: plain system calls with integer arguments.
    let (set, now) = unsafe { (libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL), libc::getppid()) };
    match (set, now == parent) {
        (-1, _) => Err(io::Error::last_os_error()),
        // The node died before the signal was registered.
        (_, false) => Err(io::Error::from_raw_os_error(libc::ESRCH)),
        (_, true) => Ok(()),
    }
}

#[cfg(not(target_os = "linux"))]
#[expect(clippy::unnecessary_wraps, reason = "the same signature as on Linux")]
fn die_with(_parent: libc::pid_t) -> io::Result<()> {
    Ok(()) // the guard process does it alone
}

#[cfg(target_os = "linux")]
type Resource = libc::__rlimit_resource_t;
#[cfg(not(target_os = "linux"))]
type Resource = libc::c_int;

/// Sets a limit, or leaves a lower one that is there already: only root could lift it.
fn limit(resource: Resource, max: u64) -> io::Result<()> {
    let mut value = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `value` lives across the calls.
    unsafe {
        succeeded(libc::getrlimit(resource, &raw mut value))?;
        let max = max.min(value.rlim_max);
        value = libc::rlimit { rlim_cur: max, rlim_max: max };
        succeeded(libc::setrlimit(resource, &raw const value))
    }
}

fn explain(err: io::Error, program: &Path, working_dir: &Path) -> io::Error {
    let hint = match err.kind() {
        io::ErrorKind::NotFound if program.is_absolute() => "no such program, or its interpreter is missing",
        io::ErrorKind::NotFound => "no such program in PATH; write ./NAME for one in the working directory",
        io::ErrorKind::PermissionDenied => "not executable for this user; is the x bit set?",
        _ => return err,
    };
    io::Error::new(err.kind(), format!("{err} ({hint}; working directory {})", working_dir.display()))
}
