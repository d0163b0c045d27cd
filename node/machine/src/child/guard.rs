//! Kills process groups when the node dies without having had the time to do so.
//!
//! `PR_SET_PDEATHSIG` reaches only the direct child, and `sh -c` or `uv run` put the real program one level below. So
//! each runner keeps one small shell that reads from a pipe which groups are alive. When the node is gone, for whatever
//! reason, the pipe ends and the shell kills the remaining groups.

use std::io::{self, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// `? GROUP` comes from a child before it becomes the program, `+ GROUP` from the runner when it has, `x` when it could
/// not; `- GROUP` when the group is gone. At the end of input the script kills the remaining groups. There is one
/// launch at a time.
const SCRIPT: &str = r#"
trap '' TERM INT HUP QUIT
live=' ' starting=
while read -r op group; do
  case $op in
    '?') starting=$group ;;
    x) starting= ;;
    +) live="$live$group " starting= ;;
    -) case $live in *" $group "*) live="${live%%" $group "*} ${live#*" $group "}" ;; esac ;;
  esac
done
for group in $live $starting; do kill -KILL "-$group"; done
"#;

/// Kills the programs that were started with it when the node dies. Clones share one shell.
#[derive(Clone, Debug)]
pub struct Guard(Option<Arc<Shell>>);

/// Dropping it closes the pipe and waits for the shell's end.
#[derive(Debug)]
struct Shell {
    child: Child,
    /// Set when a message could not be written; it is logged once.
    failed: AtomicBool,
}

impl Shell {
    fn spawn() -> io::Result<Self> {
        let child = Command::new("/bin/sh")
            .args(["-c", SCRIPT])
            .env_clear()
            .current_dir("/")
            .process_group(0) // a Ctrl-C at the node's terminal must not reach it
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let pipe = child.stdin.as_ref().ok_or_else(|| io::Error::other("no pipe to the guard process"))?;
        // If the guard is stopped, a blocking write would block the runner; with this flag the guard only loses
        // messages.
        // SAFETY: `fcntl` on a descriptor that `pipe` owns, with integer arguments.
        let set = unsafe { libc::fcntl(pipe.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) };
        if set == -1 { Err(io::Error::last_os_error()) } else { Ok(Self { child, failed: AtomicBool::new(false) }) }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // The shell has only a short loop left, so this wait is short, too. An error means that it is gone already.
        let _gone = self.child.wait();
    }
}

impl Guard {
    /// Starts the shell. Without one (no `sh`), agents still get `PR_SET_PDEATHSIG`; this is logged.
    #[must_use]
    pub fn start() -> Self {
        let started = Shell::spawn().inspect_err(|err| {
            tracing::warn!(%err, "no guard process: an agent's own children may outlive a node that is killed with -9");
        });
        Self(started.ok().map(Arc::new))
    }

    /// The descriptor for a child that is about to become the program: see [`announce`].
    pub(super) fn descriptor(&self) -> Option<RawFd> {
        self.0.as_ref()?.child.stdin.as_ref().map(AsRawFd::as_raw_fd)
    }

    /// The child that announced itself did not become a program.
    pub(super) fn forget_announced(&self) {
        self.tell("x\n");
    }

    /// The group is alive: kill it if the node dies.
    pub(super) fn add(&self, group: u32) {
        self.tell(&format!("+ {group}\n"));
    }

    /// The group is gone. Call it before the leader is reaped, while the number cannot belong to anybody else.
    pub(super) fn remove(&self, group: u32) {
        self.tell(&format!("- {group}\n"));
    }

    fn tell(&self, message: &str) {
        let Some(shell) = &self.0 else { return };
        // Shorter than PIPE_BUF: written whole or not at all. After a failure the descriptor stays open, because a
        // child that is being started may be about to use its number.
        if let Some(Err(err)) = shell.child.stdin.as_ref().map(|mut pipe| pipe.write_all(message.as_bytes()))
            && !shell.failed.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(%err, "the guard process is gone: an agent's own children may outlive a killed node");
        }
    }
}

/// Tells the guard of the calling process, which leads a new group. Between the fork and the first word of the runner
/// the program may have started children, and the node may die: so the child speaks for itself before there is a
/// program.
///
/// Async-signal-safe: it allocates nothing and calls only getpid, write and signal.
pub(super) fn announce(guard: RawFd) {
    // SAFETY: `getpid` has no preconditions.
    let mut pid = unsafe { libc::getpid() }.unsigned_abs();
    // Written from the end: a newline, at most ten digits, a blank and a question mark.
    let mut buffer = [b'\n'; 13];
    let mut at = buffer.len() - 1;
    while pid > 0 {
        at -= 1;
        buffer[at] = b"0123456789"[(pid % 10) as usize];
        pid /= 10;
    }
    (buffer[at - 1], buffer[at - 2]) = (b' ', b'?');
    let message = &buffer[at - 2..];
    // SAFETY: the message lives across the call; the descriptor is open or the call fails. A guard that is gone must
    // not end the child with SIGPIPE, which is back to its default here.
    unsafe {
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
        libc::write(guard, message.as_ptr().cast(), message.len());
        libc::signal(libc::SIGPIPE, libc::SIG_DFL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child::describe;

    #[test]
    fn a_guard_kills_what_is_left_when_its_pipe_ends() {
        let spawn = || Command::new("/bin/sleep").arg("60").process_group(0).spawn().unwrap();
        let guard = Guard::start();
        let pid = Child::id;
        let (mut gone, mut kept, mut left) = (spawn(), spawn(), spawn());
        for child in [&gone, &kept, &left] {
            guard.add(pid(child));
        }
        guard.remove(pid(&kept));
        gone.kill().unwrap();
        let descriptor = guard.descriptor().unwrap();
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
