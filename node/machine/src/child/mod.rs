//! Child processes that end, with all that they start, when the node does: process groups on Unix, job objects on Windows.

mod channel;
#[cfg(unix)]
mod guard;
#[cfg_attr(not(target_os = "linux"), path = "no_namespaces.rs")]
mod namespaces;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod sys;

pub use channel::Channel;
pub use namespaces::{SandboxGate, enter_cgroup};
pub use sys::{ErrorPipe, ExitWatch, Guard, describe};

use crate::processes::{ProcessTable, Usage};
use parking_lot::Mutex;
use std::io;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

/// The size of tokio's blocking pool. On Windows each of up to 1024 agents takes two of its threads for its pipes.
pub const BLOCKING_THREADS: usize = if cfg!(windows) { 512 + 2 * 1024 } else { 512 };
/// How often a child is checked where the system sends no event.
const POLL: Duration = Duration::from_millis(10);

/// Standard input, output and error of a child.
pub type Pipes = (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>);

/// The bytes in a child's standard input that it has not read; `None` where the system does not tell the writer.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux tells the writer"))]
#[must_use]
pub fn unread_bytes(input: &tokio::process::ChildStdin) -> Option<usize> {
    cfg_select! {
        target_os = "linux" => {
            let mut unread: libc::c_int = 0;
            // SAFETY: the descriptor is open, and FIONREAD writes one `c_int`.
            let status = unsafe { libc::ioctl(std::os::fd::AsRawFd::as_raw_fd(input), libc::FIONREAD, &raw mut unread) };
            usize::try_from(unread).ok().filter(|_| status == 0)
        }
        _ => None,
    }
}

/// Limits of each process. They need [`Capability::FileLimits`](crate::Capability::FileLimits).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileLimits {
    pub len_bytes: Option<u64>,
    pub open: Option<u64>,
}

/// A program whose processes are killed when this value is dropped, and when the node dies.
#[derive(Debug)]
pub struct GuardedChild {
    child: Child,
    tree: ProcessTree,
    reaped: Option<ExitStatus>,
}

impl GuardedChild {
    /// Starts a program that runs for long, such as an engine, and returns it with the pipes that the command asked for.
    ///
    /// # Errors
    /// As [`Command::spawn`].
    pub fn spawn(command: &mut Command) -> io::Result<(Self, Pipes)> {
        sys::spawn(command, &Guard::start(), None).map(Self::new)
    }

    /// Starts an agent: it has no terminal, and on Linux it is the first to go when memory runs out and ends with the
    /// calling thread. A guard serves one call at a time.
    ///
    /// # Errors
    /// As [`Command::spawn`], and if this system has no such limits.
    pub fn spawn_confined(command: &mut Command, guard: &Guard, limits: FileLimits) -> io::Result<(Self, Pipes)> {
        sys::spawn(command, guard, Some(limits)).map(Self::new)
    }

    fn new((mut child, tree): (Child, sys::Tree)) -> (Self, Pipes) {
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        (Self { child, tree: ProcessTree(Arc::new(Mutex::new(Some(tree)))), reaped: None }, pipes)
    }

    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    #[must_use]
    pub fn tree(&self) -> &ProcessTree {
        &self.tree
    }

    /// How the program ended, if it has. It is not reaped, so that the number of its group stays taken.
    #[must_use]
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.reaped.or_else(|| sys::exit_status(&self.child))
    }

    /// Call it within a runtime.
    ///
    /// # Errors
    /// The system's error.
    pub fn exit_watch(&self) -> io::Result<ExitWatch> {
        ExitWatch::new(&self.child)
    }

    /// Kills all processes and reaps the first one. Returns soon.
    ///
    /// # Errors
    /// As [`Child::wait`].
    pub fn finish(&mut self) -> io::Result<ExitStatus> {
        self.tree.kill();
        // Once the leader is reaped, another group may get its number.
        drop(self.tree.0.lock().take());
        Ok(*self.reaped.insert(self.child.wait()?))
    }
}

impl Drop for GuardedChild {
    fn drop(&mut self) {
        if let Err(err) = self.finish() {
            tracing::warn!(%err, pid = self.id(), "a child process could not be reaped");
        }
    }
}

/// The processes of a [`GuardedChild`], for other threads. It is empty once the child is finished.
#[derive(Clone, Debug)]
pub struct ProcessTree(Arc<Mutex<Option<sys::Tree>>>);

impl ProcessTree {
    pub fn kill(&self) {
        self.kill_after(|| {});
    }

    /// Calls `note` and kills the processes, unless the child is finished.
    pub fn kill_after(&self, note: impl FnOnce()) {
        if let Some(tree) = &*self.0.lock() {
            note();
            tree.kill();
        }
    }

    /// Sends SIGTERM, with `spares_root` only to the processes below the first. Windows has no such signal, and kills.
    pub fn terminate(&self, spares_root: bool) {
        if let Some(tree) = &*self.0.lock() {
            tree.terminate(spares_root);
        }
    }

    #[must_use]
    pub fn usage(&self, table: &ProcessTable) -> Usage {
        // Reading takes milliseconds, for which `finish` must not wait.
        let root = self.0.lock().as_ref().map(sys::Tree::root);
        root.map(|root| sys::usage(&root, table)).unwrap_or_default()
    }
}
