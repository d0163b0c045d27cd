//! Kills process groups when the node dies without having had the time to do so.
//!
//! `PR_SET_PDEATHSIG` reaches only the direct child, and `sh -c` or `uv run` put the real program one level below. So
//! each runner keeps one small shell that reads from a pipe which groups are alive. When the node is gone, for whatever
//! reason, the pipe ends and the shell kills the remaining groups.

use parking_lot::Mutex;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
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

/// The writing end; clones share it.
#[derive(Clone, Debug)]
pub struct Guard {
    pipe: Arc<Mutex<Option<ChildStdin>>>,
    /// Set when a message could not be written; it is logged once.
    failed: Arc<AtomicBool>,
}

/// The shell itself; dropping it closes the pipe and waits for the shell's end.
#[derive(Debug)]
pub struct GuardProcess {
    guard: Guard,
    child: Option<Child>,
}

impl GuardProcess {
    /// Starts the shell. Without one (no `sh`), programs still get `PR_SET_PDEATHSIG`; this is logged.
    pub fn start() -> Self {
        let started = Self::spawn();
        if let Err(err) = &started {
            tracing::warn!(%err, "no guard process: an agent's own children may outlive a node that is killed with -9");
        }
        let (child, pipe) = started.map_or((None, None), |(child, pipe)| (Some(child), Some(pipe)));
        Self { guard: Guard { pipe: Arc::new(Mutex::new(pipe)), failed: Arc::default() }, child }
    }

    fn spawn() -> io::Result<(Child, ChildStdin)> {
        let mut child = Command::new("/bin/sh")
            .args(["-c", SCRIPT])
            .env_clear()
            .current_dir("/")
            .process_group(0) // a Ctrl-C at the node's terminal must not reach it
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let pipe = child.stdin.take().ok_or_else(|| io::Error::other("no pipe to the guard process"))?;
        // If the guard is stopped, a blocking write would block the runner; with this flag the guard only loses
        // messages.
        // SAFETY: `fcntl` on a descriptor that `pipe` owns, with integer arguments.
        let set = unsafe { libc::fcntl(pipe.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) };
        if set == -1 { Err(io::Error::last_os_error()) } else { Ok((child, pipe)) }
    }

    pub fn guard(&self) -> Guard {
        self.guard.clone()
    }
}

impl Drop for GuardProcess {
    fn drop(&mut self) {
        drop(self.guard.pipe.lock().take());
        if let Some(mut child) = self.child.take() {
            // The shell has only a short loop left, so this wait is short, too. An error means that it is gone already.
            let _gone = child.wait();
        }
    }
}

impl Guard {
    /// The descriptor for a child that is about to become the program: see [`announce`].
    pub fn descriptor(&self) -> Option<RawFd> {
        self.pipe.lock().as_ref().map(AsRawFd::as_raw_fd)
    }

    /// The child that announced itself did not become a program.
    pub fn forget_announced(&self) {
        self.tell("x\n");
    }

    /// The group is alive: kill it if the node dies.
    pub fn add(&self, group: libc::pid_t) {
        self.tell(&format!("+ {group}\n"));
    }

    /// The group is gone. Call it before the leader is reaped, while the number cannot belong to anybody else.
    pub fn remove(&self, group: libc::pid_t) {
        self.tell(&format!("- {group}\n"));
    }

    fn tell(&self, message: &str) {
        let mut pipe = self.pipe.lock();
        // Shorter than PIPE_BUF: written whole or not at all. After a failure the descriptor stays open, because a
        // child that is being started may be about to use its number.
        if let Some(Err(err)) = pipe.as_mut().map(|pipe| pipe.write_all(message.as_bytes()))
            && !self.failed.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(%err, "the guard process is gone: an agent's own children may outlive a killed node");
        }
    }
}

/// A program that runs for long, such as an engine, in a process group of its own. The group is killed when this value
/// is dropped, and when the node dies.
#[derive(Debug)]
pub struct GuardedChild {
    child: Child,
    guard: GuardProcess,
}

impl GuardedChild {
    /// Starts `command`, and returns it with the pipes that the command asked for.
    ///
    /// # Errors
    /// As [`Command::spawn`].
    pub fn spawn(command: &mut Command) -> io::Result<(Self, Pipes)> {
        let guard = GuardProcess::start();
        let descriptor = guard.guard.descriptor();
        // SAFETY: `announce` is async-signal-safe.
        unsafe {
            command.process_group(0).pre_exec(move || {
                descriptor.into_iter().for_each(announce);
                Ok(())
            })
        };
        let mut child = command.spawn().inspect_err(|_| guard.guard.forget_announced())?;
        guard.guard.add(child.id().cast_signed());
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        Ok((Self { child, guard }, pipes))
    }

    /// The id of the process and of its group.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// How the program ended, if it has. It is not reaped, so that the number of its group stays taken.
    #[must_use]
    pub fn exit_status(&self) -> Option<ExitStatus> {
        // SAFETY: zeros are a valid `siginfo_t`, which `waitid` fills for a child; the pointer is valid during the call.
        let (pid, code, status) = unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            libc::waitid(libc::P_PID, self.id(), &raw mut info, libc::WEXITED | libc::WNOHANG | libc::WNOWAIT);
            (info.si_pid(), info.si_code, info.si_status())
        };
        (pid != 0).then(|| ExitStatus::from_raw(if code == libc::CLD_EXITED { status << 8 } else { status }))
    }

    /// Kills the program and all processes of its group.
    pub fn kill(&self) {
        // SAFETY: `killpg` takes numbers, and the group's leader is not reaped before this value is dropped.
        unsafe { libc::killpg(self.id().cast_signed(), libc::SIGKILL) };
    }
}

/// Standard input, output and error of a child.
type Pipes = (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>);

impl Drop for GuardedChild {
    fn drop(&mut self) {
        self.kill();
        self.guard.guard.remove(self.id().cast_signed());
        let _gone = self.child.wait();
    }
}

/// Tells the guard of the calling process, which leads a new group. Between the fork and the first word of the runner
/// the program may have started children, and the node may die: so the child speaks for itself before there is a
/// program.
///
/// Async-signal-safe: it allocates nothing and calls only getpid, write and signal.
pub fn announce(guard: RawFd) {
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
