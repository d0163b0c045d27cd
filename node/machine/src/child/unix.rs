//! Children as process groups.

pub use super::guard::Guard;

use super::guard::announce;
use super::{FileLimits, POLL};
use crate::processes::{ProcessTable, Usage};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStderr, Command, ExitStatus};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe;

pub(super) fn spawn(command: &mut Command, guard: &Guard, limits: Option<FileLimits>) -> io::Result<(Child, Tree)> {
    let (parent, descriptor) = (std::process::id().cast_signed(), guard.descriptor());
    // SAFETY: between fork and exec the closure calls only system calls that are async-signal-safe, and allocates
    // nothing: an error code becomes an `io::Error` without memory.
    unsafe {
        command.pre_exec(move || {
            // A new session is a process group without a terminal to type into.
            succeeded(if limits.is_some() { libc::setsid() } else { libc::setpgid(0, 0) })?;
            descriptor.into_iter().for_each(announce);
            let Some(FileLimits { len_bytes, open }) = limits else { return Ok(()) };
            die_with(parent)?;
            go_first_when_memory_ends();
            let limits = [(libc::RLIMIT_FSIZE, len_bytes), (libc::RLIMIT_NOFILE, open), (libc::RLIMIT_CORE, Some(0))];
            limits.iter().try_for_each(|(resource, max)| max.map_or(Ok(()), |max| limit(*resource, max)))
        })
    };
    let child = command.spawn().inspect_err(|_| guard.forget_announced())?;
    guard.add(child.id());
    let tree = Tree { group: child.id(), guard: guard.clone() };
    Ok((child, tree))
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

pub(super) fn succeeded(result: libc::c_int) -> io::Result<()> {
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

/// A process group whose leader is not reaped yet, so that its number cannot belong to another one.
#[derive(Debug)]
pub(super) struct Tree {
    group: u32,
    guard: Guard,
}

impl Tree {
    pub(super) fn root(&self) -> u32 {
        self.group
    }

    /// A fork in progress fails when its process has this signal, so no process escapes.
    pub(super) fn kill(&self) {
        signal(-self.group.cast_signed(), libc::SIGKILL);
    }

    pub(super) fn terminate(&self, spares_root: bool) {
        if !spares_root {
            return signal(-self.group.cast_signed(), libc::SIGTERM);
        }
        let below = ProcessTable::default().tree(self.group).into_iter().filter(|pid| *pid != self.group);
        below.for_each(|pid| signal(pid.cast_signed(), libc::SIGTERM));
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.guard.remove(self.group);
    }
}

fn signal(target: libc::pid_t, signal: libc::c_int) {
    // SAFETY: `kill` takes integers. It fails only when no such process is left.
    unsafe { libc::kill(target, signal) };
}

pub(super) fn usage(root: &u32, table: &ProcessTable) -> Usage {
    table.usage(*root)
}

pub(super) fn exit_status(child: &Child) -> Option<ExitStatus> {
    peek_status(child.id()).ok().flatten()
}

fn peek_status(pid: u32) -> io::Result<Option<ExitStatus>> {
    // SAFETY: zeros are a valid `siginfo_t`, which `waitid` fills for a child; the pointer is valid during the call.
    let (pid, code, status) = unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        succeeded(libc::waitid(libc::P_PID, pid, &raw mut info, libc::WEXITED | libc::WNOHANG | libc::WNOWAIT))?;
        (info.si_pid(), info.si_code, info.si_status())
    };
    Ok((pid != 0).then(|| ExitStatus::from_raw(if code == libc::CLD_EXITED { status << 8 } else { status })))
}

/// How a program ended, in words.
#[must_use]
pub fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(libc::SIGKILL)) => "signal 9 (SIGKILL)".into(),
        (None, Some(libc::SIGSEGV)) => "signal 11 (SIGSEGV)".into(),
        (None, Some(libc::SIGTERM)) => "signal 15 (SIGTERM)".into(),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => format!("{status}"),
    }
}

/// Notices the end of a child without reaping it.
#[derive(Debug)]
pub struct ExitWatch {
    pid: u32,
    pidfd: Option<AsyncFd<OwnedFd>>,
}

impl ExitWatch {
    pub(super) fn new(child: &Child) -> io::Result<Self> {
        // SAFETY: the `AsyncFd` owns the open descriptor until it is dropped, and an `OwnedFd` never changes its
        // number.
        let watch = |fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }.ok();
        Ok(Self { pid: child.id(), pidfd: pidfd(child.id()).and_then(watch) })
    }

    /// Returns when the child has ended. Cancel-safe.
    pub async fn ended(&self) {
        if let Some(fd) = &self.pidfd
            && fd.readable().await.is_ok()
        {
            return; // without clearing the readiness: an ended process stays ended
        }
        while !self.has_ended() {
            tokio::time::sleep(POLL).await;
        }
    }

    #[must_use]
    pub fn has_ended(&self) -> bool {
        !matches!(peek_status(self.pid), Ok(None))
    }
}

#[cfg(target_os = "linux")]
fn pidfd(pid: u32) -> Option<OwnedFd> {
    // SAFETY: a system call with integer arguments; it returns a new descriptor (close-on-exec) or -1.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, libc::PIDFD_NONBLOCK) };
    let fd = libc::c_int::try_from(fd).ok().filter(|fd| *fd >= 0)?;
    // SAFETY: the descriptor is open and has no other owner.
    Some(unsafe { std::os::fd::FromRawFd::from_raw_fd(fd) })
}

#[cfg(not(target_os = "linux"))]
fn pidfd(_pid: u32) -> Option<OwnedFd> {
    None
}

/// A child's standard error, whose reads fail with `WouldBlock` instead of waiting.
#[derive(Debug)]
pub struct ErrorPipe(AsyncFd<File>);

impl ErrorPipe {
    /// Call it within a runtime.
    ///
    /// # Errors
    /// The system's error.
    pub fn new(pipe: ChildStderr) -> io::Result<Self> {
        let file = File::from(pipe::Receiver::from_owned_fd(pipe.into())?.into_nonblocking_fd()?);
        // SAFETY: the `AsyncFd` owns the open file until it is dropped, and a `File` never changes its descriptor.
        Ok(Self(unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?))
    }

    /// Calls `read` whenever there may be data, until it returns something other than `WouldBlock`.
    ///
    /// # Errors
    /// Those of `read`.
    pub async fn when_readable<T>(&self, mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        self.0.async_io(Interest::READABLE, |_| read()).await
    }
}

impl Read for &ErrorPipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.get_ref().read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child::GuardedChild;

    #[tokio::test]
    async fn an_exit_is_seen_with_and_without_a_pidfd() {
        for with_pidfd in [true, false] {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", "read line; exit 3"]).stdin(std::process::Stdio::piped());
            let (mut child, pipes) = GuardedChild::spawn(&mut command).unwrap();
            let mut watch = child.exit_watch().unwrap();
            if !with_pidfd {
                watch.pidfd = None;
            }
            assert!(!watch.has_ended());
            drop(pipes);
            watch.ended().await;
            assert_eq!(describe(child.finish().unwrap()), "exit code 3");
        }
    }
}
