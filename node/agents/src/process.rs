//! A running program and everything in its process group.

use crate::cause::Stderr;
use crate::limits::{Excess, Watched};
use crate::lines::{LineReader, Tail};
use crate::loopback_proxy::LoopbackProxy;
use crate::scratch;
use parking_lot::Mutex;
use starling_machine::child::{ErrorPipe, ExitWatch, GuardedChild, Pipes, describe};
use starling_protocol::secrets::Secrets;
use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::process::{ChildStdin, ChildStdout};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How long output is read after the group was killed: only a process that left the group can still hold the pipe.
pub(crate) const DRAIN_LIMIT: Duration = Duration::from_secs(1);
/// The capacity of a pipe on Linux.
const PIPE_LEN_BYTES: usize = 64 << 10;

/// A started program with all its processes, which are killed when it is dropped.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) child: GuardedChild,
    pub(crate) watched: Arc<Watched>,
    /// Whether the group's leader is the sandbox, with the program below it.
    pub(crate) sandboxed: bool,
}

impl Group {
    /// Kills the child and returns its standard error: the reason why a sandbox was not made.
    pub(crate) fn last_words(mut self, (.., stderr): Pipes) -> String {
        let killed = self.child.finish();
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
}

/// A started program that tokio does not watch yet.
#[derive(Debug)]
pub(crate) struct Started {
    pub(crate) group: Group,
    pub(crate) pipes: Pipes,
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
    fn drain(&mut self, mut stderr: &ErrorPipe) -> io::Result<bool> {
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
    stderr: Arc<ErrorPipe>,
    /// Reads standard error until it ends.
    stderr_task: Option<JoinHandle<()>>,
    _door: Option<LoopbackProxy>,
    // Fields drop in this order: the group is killed before its folder is removed.
    group: Group,
    scratch: TempDir,
}

impl Process {
    /// The program's scratch folder, as this node sees it.
    pub(crate) fn scratch(&self) -> &std::path::Path {
        self.scratch.path()
    }

    /// Ties a started program to the runtime.
    pub(crate) fn from_started(started: Started) -> io::Result<Self> {
        let Started { group, pipes: (Some(stdin), Some(stdout), Some(stderr)), scratch, proxy } = started else {
            return Err(io::Error::other("a pipe of the program is missing"));
        };
        let (stdin, stdout) = (ChildStdin::from_std(stdin)?, ChildStdout::from_std(stdout)?);
        let stderr = Arc::new(ErrorPipe::new(stderr)?);
        let written = Arc::new(Mutex::new(Written::default()));
        let stderr_task = Some(tokio::spawn(read_tail(Arc::clone(&stderr), Arc::clone(&written))));
        Ok(Self {
            stdin: Some(stdin),
            stdout: LineReader::new(stdout),
            exit: group.child.exit_watch()?,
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
        let status = self.group.child.finish();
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
        // SIGTERM would end a sandbox at once, and the program with it, so it goes to the processes below.
        self.group.child.tree().terminate(self.group.sandboxed);
        if timeout(grace, self.exit.ended()).await.is_err() {
            self.group.child.tree().kill();
            self.exit.ended().await;
        }
        self.finish().await
    }

    /// Whether the program ended with exit code 0; after [`Self::finish`].
    pub(crate) fn succeeded(&self) -> bool {
        self.group.child.exit_status().is_some_and(|status| status.success())
    }

    /// The limit for which the program was killed.
    pub(crate) fn excess(&self) -> Option<Excess> {
        self.group.watched.excess()
    }

    /// The end of standard error, redacted.
    pub(crate) fn stderr_tail(&self, secrets: &Secrets) -> Stderr {
        Stderr(self.read(|w| &w.errors, secrets))
    }

    /// The end of all output, redacted.
    pub(crate) fn output_tail(&self, secrets: &Secrets) -> String {
        self.read(|w| &w.output, secrets)
    }

    fn read(&self, which: fn(&Written) -> &Tail, secrets: &Secrets) -> String {
        let mut written = self.written.lock();
        // A worker's result may overtake the traceback that it wrote before, which is then still in the pipe.
        let _empty_or_closed = written.drain(&self.stderr);
        which(&written).text(secrets)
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

async fn read_tail(stderr: Arc<ErrorPipe>, written: Arc<Mutex<Written>>) {
    while let Ok(true) = stderr.when_readable(|| written.lock().drain(&stderr)).await {
        // A program that floods the pipe must not keep this thread.
        tokio::task::yield_now().await;
    }
}
