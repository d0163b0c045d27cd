//! An engine's process, with the last lines that it wrote.

use crate::child::GuardedChild;
use crate::engines::{self, Registration};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::process::{Command, ExitStatus};
use std::sync::Arc;

/// Lines that are kept: enough for the end of a Python traceback. With their length that is 6 KiB.
const LINES_KEPT: usize = 12;
/// A longer line counts as several.
const LINE_LEN_BYTES_MAX: u64 = 512;

/// Our Python code begins a warning for the operator with this. vLLM puts the name of its process before each line.
const WARNING: &str = "starling warns: ";

/// Dropping it kills the engine and all processes that it started.
#[derive(Debug)]
pub struct Process {
    child: GuardedChild,
    _registration: Registration,
    lines: Arc<Mutex<VecDeque<String>>>,
}

impl Process {
    /// Starts `command`, whose standard input the caller has chosen. Its output goes to the node's log under `name`, at
    /// the level `debug` unless it is a warning of our own code.
    ///
    /// # Errors
    /// As [`Command::spawn`].
    pub fn spawn(name: &'static str, command: Command) -> io::Result<Self> {
        Self::spawn_keeping(name, command, |_| false)
    }

    /// [`Process::spawn`], where the last line for which `is_cause` holds stays among the last lines, as the first.
    ///
    /// # Errors
    /// As [`Command::spawn`].
    pub fn spawn_keeping(name: &'static str, mut command: Command, is_cause: fn(&str) -> bool) -> io::Result<Self> {
        let (output, writer) = io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        Self::spawn_logging(name, command, output, is_cause)
    }

    /// [`Process::spawn`] for a command whose standard output the caller has chosen too.
    ///
    /// # Errors
    /// As [`Command::spawn`].
    pub fn spawn_with_output(name: &'static str, mut command: Command) -> io::Result<Self> {
        let (errors, writer) = io::pipe()?;
        command.stderr(writer);
        Self::spawn_logging(name, command, errors, |_| false)
    }

    fn spawn_logging(
        name: &'static str,
        mut command: Command,
        output: PipeReader,
        is_cause: fn(&str) -> bool,
    ) -> io::Result<Self> {
        let (child, registration) = engines::spawn(&mut command)?;
        let lines = Arc::<Mutex<VecDeque<String>>>::default();
        let kept = lines.clone();
        std::thread::Builder::new().name(format!("{name}-output")).spawn(move || {
            let (mut output, mut line) = (BufReader::new(output), Vec::new());
            while output.by_ref().take(LINE_LEN_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|len| len > 0) {
                let text: String = String::from_utf8_lossy(&line).chars().filter(|c| !c.is_control()).collect();
                line.clear();
                if !text.trim().is_empty() {
                    match text.split_once(WARNING) {
                        Some((_, warning)) => tracing::warn!("{name}: {warning}"),
                        None => tracing::debug!("{name}: {text}"),
                    }
                    let mut kept = kept.lock();
                    kept.push_back(text);
                    if kept.len() > LINES_KEPT {
                        let stays = kept.iter().rposition(|line| is_cause(line)) == Some(0);
                        kept.remove(usize::from(stays));
                    }
                }
            }
        })?;
        Ok(Self { child, _registration: registration, lines })
    }

    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// How it ended, if it has.
    #[must_use]
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.child.exit_status()
    }

    /// Whether it has ended by calling `abort`.
    #[must_use]
    pub fn has_aborted(&self) -> bool {
        let Some(status) = self.exit_status() else { return false };
        #[cfg(unix)]
        return std::os::unix::process::ExitStatusExt::signal(&status) == Some(libc::SIGABRT);
        // The C runtime's own code, and that of its fast failure.
        #[cfg(windows)]
        return matches!(status.code().map(i32::cast_unsigned), Some(3 | 0xC000_0409));
    }

    /// Kills it and all processes that it started.
    pub fn kill(&self) {
        self.child.tree().kill();
    }

    /// The end of its output so far.
    #[must_use]
    pub fn last_lines(&self) -> Vec<String> {
        self.lines.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};

    fn until(is_done: impl Fn() -> bool) {
        let end = Instant::now() + Duration::from_secs(30);
        while !is_done() {
            assert!(Instant::now() < end);
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn its_end_and_last_lines_are_known_and_its_children_end_with_it() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "sleep 600 & seq 100 >&2; echo child $!; exit 3"]);
        let process = Process::spawn("test", command).unwrap();
        until(|| process.exit_status().is_some() && process.last_lines().iter().any(|l| l.starts_with("child")));
        let lines = process.last_lines();
        assert_eq!(
            (process.exit_status().unwrap().code(), lines.len(), lines[0].as_str()),
            (Some(3), LINES_KEPT, "90")
        );
        let stat = format!("/proc/{}/stat", lines[LINES_KEPT - 1].trim_start_matches("child "));
        let runs = || std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z "));
        assert!(runs());
        drop(process);
        until(|| !runs());
    }
}
