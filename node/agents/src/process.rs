//! A running program and everything in its process group.

use crate::cause::{Stderr, without_secret};
use crate::limits::{Excess, Watch, Watched};
use crate::lines::{LineReader, Tail};
use crate::loopback_proxy::LoopbackProxy;
use crate::scratch;
use crate::tree::ProcessTable;
use parking_lot::Mutex;
use starling_machine::guard::Guard;
use std::fs::File;
use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe;
use tokio::process::{ChildStdin, ChildStdout};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How often the program's end is checked if the kernel has no pidfd.
const EXIT_POLL: Duration = Duration::from_millis(10);
/// How long output is read after the group was killed: only a process that left the group can still hold the pipe.
pub(crate) const DRAIN_LIMIT: Duration = Duration::from_secs(1);
/// The capacity of a pipe on Linux.
const PIPE_LEN_BYTES: usize = 64 << 10;

/// A process group, led by the started program. It is killed as a whole, and reaped on drop.
#[derive(Debug)]
pub(crate) struct Group {
    child: Child,
    id: libc::pid_t,
    guard: Guard,
    watched: Option<Arc<Watched>>,
    /// Whether the group's leader is the sandbox, with the program below it.
    sandboxed: bool,
    reaped: Option<ExitStatus>,
}

impl Group {
    /// Takes over `child`, which leads a process group of its own.
    pub(crate) fn new(child: Child, guard: Guard, sandboxed: bool) -> Self {
        let id = libc::pid_t::try_from(child.id()).unwrap_or_else(|_| unreachable!("process ids are positive i32"));
        guard.add(id);
        Self { child, id, guard, watched: None, sandboxed, reaped: None }
    }

    /// Has `watch` enforce the limits of its processes and of `scratch`.
    pub(crate) fn watched_by(mut self, watch: &Watch, scratch: &Path) -> Self {
        self.watched = Some(watch.add(self.id, scratch));
        self
    }

    /// Kills the child and returns its standard error: the reason why a sandbox was not made.
    pub(crate) fn last_words(mut self) -> String {
        let stderr = self.child.stderr.take();
        let killed = self.finish();
        let mut text = String::new();
        if let Some(stderr) = stderr {
            // An unreadable message counts as none.
            let _read = stderr.take(4096).read_to_string(&mut text);
        }
        if text.trim().is_empty() {
            killed.map_or_else(|err| err.to_string(), describe)
        } else {
            text.trim().to_owned()
        }
    }

    /// Asks the program and its children to end, by SIGTERM.
    fn ask_to_end(&self) {
        if !self.sandboxed {
            return self.signal(libc::SIGTERM);
        }
        // SIGTERM would end the sandbox at once, and the program with it, so it goes to the processes below. The
        // sandbox's first process ignores the signal.
        for pid in ProcessTable::read().tree(self.id).into_iter().filter(|pid| *pid != self.id) {
            // SAFETY: `kill` with integer arguments, of a process that was below ours a moment ago.
            unsafe { libc::kill(pid, libc::SIGTERM) };
        }
    }

    fn signal(&self, signal: libc::c_int) {
        // Until the leader is reaped the number cannot belong to another group.
        if self.reaped.is_none() {
            // SAFETY: `kill` on a process group that is ours, with integer arguments. It fails only when no process
            // is left in the group, and then there is nothing to kill.
            unsafe { libc::kill(-self.id, signal) };
        }
    }

    /// Kills the group and reaps its leader. Returns soon: SIGKILL cannot be refused.
    fn finish(&mut self) -> io::Result<ExitStatus> {
        if let Some(status) = self.reaped {
            return Ok(status);
        }
        self.signal(libc::SIGKILL);
        self.guard.remove(self.id);
        if let Some(watched) = &self.watched {
            watched.release();
        }
        let status = self.child.wait()?;
        self.reaped = Some(status);
        Ok(status)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Err(err) = self.finish() {
            tracing::warn!(%err, pid = self.id, "agent process could not be reaped");
        }
    }
}

/// A started program that tokio does not watch yet.
#[derive(Debug)]
pub(crate) struct Started {
    pub(crate) group: Group,
    pub(crate) scratch: TempDir,
    /// The listener in the sandbox, and the service to which its connections go.
    pub(crate) proxy: Option<(TcpListener, SocketAddr)>,
}

/// The end of a program's output.
#[derive(Debug)]
struct Written {
    /// The end of standard error.
    errors: Tail,
    /// The end of standard output and standard error together, in the order of reading.
    output: Tail,
}

impl Default for Written {
    fn default() -> Self {
        Self { errors: Tail::of(Tail::OF_ERRORS), output: Tail::of(Tail::OF_OUTPUT) }
    }
}

impl Written {
    /// Takes in one pipeful of standard error at most, without blocking. `false` at the end of the stream.
    fn drain(&mut self, mut stderr: &File) -> io::Result<bool> {
        let mut buffer = [0; 4096];
        for _ in 0..PIPE_LEN_BYTES / buffer.len() {
            let len = stderr.read(&mut buffer)?;
            if len == 0 {
                return Ok(false);
            }
            self.errors.push(&buffer[..len]);
            self.output.push(&buffer[..len]);
        }
        Ok(true)
    }
}

/// Records a program's lines while another task borrows the program.
#[derive(Clone, Debug)]
pub(crate) struct Scribe(Arc<Mutex<Written>>);

impl Scribe {
    /// A line of standard output that is no result.
    pub(crate) fn line(&self, line: &str) {
        let mut written = self.0.lock();
        written.output.push(line.as_bytes());
        written.output.push(b"\n");
    }
}

/// A program with its pipes and its scratch folder.
#[derive(Debug)]
pub(crate) struct Process {
    /// Standard input; the task that writes to it takes it.
    pub(crate) stdin: Option<ChildStdin>,
    /// Lines of standard output.
    pub(crate) stdout: LineReader<ChildStdout>,
    /// Notices the program's end.
    pub(crate) exit: ExitWatch,
    written: Arc<Mutex<Written>>,
    stderr: Arc<AsyncFd<File>>,
    /// Reads standard error until it ends.
    stderr_task: Option<JoinHandle<()>>,
    _door: Option<LoopbackProxy>,
    // Fields drop in this order: the group is killed before its folder is removed.
    group: Group,
    scratch: TempDir,
}

impl Process {
    /// Ties a started program to the runtime.
    pub(crate) fn from_started(started: Started) -> io::Result<Self> {
        let Started { mut group, scratch, proxy } = started;
        let missing = || io::Error::other("a pipe of the program is missing");
        let stdin = ChildStdin::from_std(group.child.stdin.take().ok_or_else(missing)?)?;
        let stdout = ChildStdout::from_std(group.child.stdout.take().ok_or_else(missing)?)?;
        let stderr = pipe::Receiver::from_owned_fd(group.child.stderr.take().ok_or_else(missing)?.into())?;
        let stderr = File::from(stderr.into_nonblocking_fd()?);
        // SAFETY: the `AsyncFd` owns the open file until it is dropped, and a `File` never changes its descriptor.
        let stderr = Arc::new(unsafe { AsyncFd::register_with_interest(stderr, Interest::READABLE) }?);
        let written = Arc::new(Mutex::new(Written::default()));
        let stderr_task = Some(tokio::spawn(read_tail(Arc::clone(&stderr), Arc::clone(&written))));
        Ok(Self {
            stdin: Some(stdin),
            stdout: LineReader::new(stdout),
            exit: ExitWatch::new(group.id),
            written,
            stderr,
            stderr_task,
            _door: proxy.map(|(inside, service)| LoopbackProxy::open(inside, service)).transpose()?,
            group,
            scratch,
        })
    }

    /// Kills and reaps the rest of the group after the program has ended. Returns how the program ended.
    pub(crate) async fn finish(&mut self) -> String {
        let status = self.group.finish();
        if let Some(mut task) = self.stderr_task.take() {
            // With the group dead the pipe ends, and so does this task, unless a process that left the group holds the
            // pipe.
            if timeout(DRAIN_LIMIT, &mut task).await.is_err() {
                task.abort();
            }
        }
        status.map_or_else(|err| format!("unknown status ({err})"), describe)
    }

    /// Ends the program: SIGTERM, and after `grace` SIGKILL, to the whole group.
    pub(crate) async fn terminate(&mut self, grace: Duration) -> String {
        self.group.ask_to_end();
        if timeout(grace, self.exit.ended()).await.is_err() {
            self.group.signal(libc::SIGKILL);
            self.exit.ended().await;
        }
        self.finish().await
    }

    /// Whether the program ended with exit code 0; after [`Self::finish`].
    pub(crate) fn succeeded(&self) -> bool {
        self.group.reaped.is_some_and(|status| status.success())
    }

    /// The limit for which the program was killed.
    pub(crate) fn excess(&self) -> Option<Excess> {
        self.group.watched.as_ref()?.excess()
    }

    /// The end of standard error, with `secret` blotted out.
    pub(crate) fn stderr_tail(&self, secret: &str) -> Stderr {
        Stderr(self.read(|w| &w.errors, secret))
    }

    /// The end of all output, with `secret` blotted out.
    pub(crate) fn output_tail(&self, secret: &str) -> String {
        self.read(|w| &w.output, secret)
    }

    fn read(&self, which: fn(&Written) -> &Tail, secret: &str) -> String {
        let mut written = self.written.lock();
        // A worker's result may overtake the traceback that it wrote before, which is then still in the pipe.
        let _empty_or_closed = written.drain(self.stderr.get_ref());
        without_secret(&which(&written).text(), secret)
    }

    pub(crate) fn scribe(&self) -> Scribe {
        Scribe(Arc::clone(&self.written))
    }

    /// Forgets the output so far, so that an episode does not show an earlier one's.
    pub(crate) fn forget_output(&self) {
        *self.written.lock() = Written::default();
    }

    /// Removes the scratch folder, off the runtime: it may hold gigabytes. The program must have ended.
    pub(crate) async fn discard(self) {
        let Self { scratch, group, .. } = self;
        drop(group);
        let removal = tokio::task::spawn_blocking(move || {
            if let Err(err) = scratch::remove(scratch.path()) {
                tracing::warn!(%err, "scratch directory of an agent could not be removed");
            }
        });
        // It fails only when the runtime stops, and then dropping the closure removes the folder.
        let _removed = removal.await;
    }
}

async fn read_tail(stderr: Arc<AsyncFd<File>>, written: Arc<Mutex<Written>>) {
    while let Ok(true) = stderr.async_io(Interest::READABLE, |pipe| written.lock().drain(pipe)).await {
        // A program that floods the pipe must not keep this thread.
        tokio::task::yield_now().await;
    }
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(libc::SIGKILL)) => "signal 9 (SIGKILL)".into(),
        (None, Some(libc::SIGSEGV)) => "signal 11 (SIGSEGV)".into(),
        (None, Some(libc::SIGTERM)) => "signal 15 (SIGTERM)".into(),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => format!("{status}"),
    }
}

/// Notices the end of a child without reaping it: until then the child's number, and so its group's, stays taken.
#[derive(Debug)]
pub(crate) struct ExitWatch {
    pid: libc::pid_t,
    pidfd: Option<AsyncFd<OwnedFd>>,
}

impl ExitWatch {
    fn new(pid: libc::pid_t) -> Self {
        // SAFETY: the `AsyncFd` owns the open descriptor until it is dropped, and an `OwnedFd` never changes its
        // number.
        let watch = |fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }.ok();
        Self { pid, pidfd: pidfd(pid).and_then(watch) }
    }

    /// Returns when the child has ended. Cancel-safe.
    pub(crate) async fn ended(&self) {
        if let Some(fd) = &self.pidfd
            && fd.readable().await.is_ok()
        {
            return; // without clearing the readiness: an ended process stays ended
        }
        while !self.has_ended() {
            tokio::time::sleep(EXIT_POLL).await;
        }
    }

    /// Whether the child has ended by now.
    pub(crate) fn has_ended(&self) -> bool {
        // SAFETY: an all-zero `siginfo_t` is a valid value of this plain C struct.
        let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
        let id = libc::id_t::try_from(self.pid).unwrap_or_else(|_| unreachable!("process ids are positive"));
        let flags = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
        // SAFETY: `info` lives across the call; the child is ours and stays unreaped.
        let failed = unsafe { libc::waitid(libc::P_PID, id, &raw mut info, flags) } == -1;
        // SAFETY: `waitid` filled the struct in or left it zero.
        failed || unsafe { info.si_pid() } != 0
    }
}

#[cfg(target_os = "linux")]
fn pidfd(pid: libc::pid_t) -> Option<OwnedFd> {
    // SAFETY: a system call with integer arguments; it returns a new descriptor (close-on-exec) or -1.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, libc::PIDFD_NONBLOCK) };
    let fd = libc::c_int::try_from(fd).ok().filter(|fd| *fd >= 0)?;
    // SAFETY: the descriptor is open and has no other owner.
    Some(unsafe { OwnedFd::from_raw_fd(fd) })
}

#[cfg(not(target_os = "linux"))]
fn pidfd(_pid: libc::pid_t) -> Option<OwnedFd> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_machine::guard::{GuardProcess, announce};
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    #[tokio::test]
    async fn an_exit_is_seen_with_and_without_a_pidfd() {
        let guard = GuardProcess::start();
        for with_pidfd in [true, false] {
            let child = Command::new("/bin/sh").args(["-c", "sleep 0.1; exit 3"]).process_group(0).spawn().unwrap();
            let mut group = Group::new(child, guard.guard(), false);
            let mut watch = ExitWatch::new(group.id);
            if !with_pidfd {
                watch.pidfd = None;
            }
            assert!(!watch.has_ended());
            timeout(Duration::from_secs(10), watch.ended()).await.unwrap();
            assert_eq!(describe(group.finish().unwrap()), "exit code 3");
        }
    }

    #[test]
    fn a_guard_kills_what_is_left_when_its_pipe_ends() {
        let spawn = || Command::new("/bin/sleep").arg("60").process_group(0).spawn().unwrap();
        let guard = GuardProcess::start();
        let pid = |child: &Child| libc::pid_t::try_from(child.id()).unwrap();
        let (mut gone, mut kept, mut left) = (spawn(), spawn(), spawn());
        for child in [&gone, &kept, &left] {
            guard.guard().add(pid(child));
        }
        guard.guard().remove(pid(&kept));
        gone.kill().unwrap();
        let descriptor = guard.guard().descriptor().unwrap();
        let mut command = Command::new("/bin/sleep");
        // SAFETY: `announce` is async-signal-safe.
        unsafe {
            command.pre_exec(move || {
                announce(descriptor);
                Ok(())
            })
        };
        let mut starting = command.arg("60").process_group(0).spawn().unwrap();
        drop(guard);
        assert_eq!(describe(left.wait().unwrap()), "signal 9 (SIGKILL)");
        assert_eq!(describe(starting.wait().unwrap()), "signal 9 (SIGKILL)");
        assert!(kept.try_wait().unwrap().is_none(), "a removed group must not be killed");
        kept.kill().unwrap();
        kept.wait().unwrap();
        gone.wait().unwrap();
    }
}
