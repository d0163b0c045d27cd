//! Programs that write tasks, and their error messages.

use super::Spool;
use anyhow::{Context, bail};
use futures::future::{Either, select};
use starling_machine::programs;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout, timeout_at};

/// A program's standard error is held back for this time: if the program fails at once, the error quotes it, and it
/// need not be read twice. Later output is progress, and is shown as it comes.
const QUIET: Duration = Duration::from_secs(2);
/// Limit for reading standard error after the end: a child that the program left running may keep it open for ever.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// Bytes of standard error that are kept.
const KEPT_LEN_BYTES: usize = 8 << 10;
/// Lines that an error quotes: the end of a traceback.
const QUOTED_LINES: usize = 8;
const QUOTED_LINE_LEN: usize = 300;

/// Standard output of `command`, run in `base`.
pub(super) async fn output(command: &[String], base: &Path) -> anyhow::Result<File> {
    let [program, arguments @ ..] = command else { bail!("expected a program") };
    let mut started = tokio::process::Command::new(programs::resolve(
        program,
        &std::env::current_dir().unwrap_or_default().join(base),
    ));
    started.envs(programs::UTF8_ENVIRONMENT.iter().copied());
    started.args(arguments).current_dir(base).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = started.kill_on_drop(true).spawn().with_context(|| format!("cannot start {program}"))?;
    let (mut stdout, stderr) = running.stdout.take().zip(running.stderr.take()).context("expected two pipes")?;
    let mut message = StderrTail::default();
    let ended = pin!(async {
        let (mut written, mut part) = (Spool::new()?, vec![0; 1 << 16]);
        while let len @ 1.. = stdout.read(&mut part).await? {
            written.write(&part[..len])?;
        }
        Ok::<_, anyhow::Error>((written.finish()?, running.wait().await?))
    });
    let (written, status) = match select(ended, pin!(message.listen(stderr))).await {
        Either::Left((ended, listening)) => {
            drop(timeout(LAST_WORDS, listening).await);
            ended?
        }
        Either::Right(((), ended)) => ended.await?,
    };
    if status.success() {
        message.show();
        return Ok(written);
    }
    match quoted(&message.end) {
        quoted if quoted.is_empty() => bail!("the program ended with {status}"),
        quoted => bail!("the program ended with {status}:\n{quoted}"),
    }
}

/// A program's standard error.
#[derive(Debug, Default)]
struct StderrTail {
    end: Vec<u8>,
    is_shown: bool,
}

impl StderrTail {
    async fn listen(&mut self, mut stderr: impl AsyncRead + Unpin) {
        let quiet_until = Instant::now() + QUIET;
        let mut chunk = [0; 1 << 12];
        loop {
            let read = if self.is_shown {
                stderr.read(&mut chunk).await
            } else if let Ok(read) = timeout_at(quiet_until, stderr.read(&mut chunk)).await {
                read
            } else {
                self.show();
                continue;
            };
            let Ok(len @ 1..) = read else { return };
            self.end.extend_from_slice(&chunk[..len]);
            self.end.drain(..self.end.len().saturating_sub(KEPT_LEN_BYTES));
            if self.is_shown {
                print(&chunk[..len]);
            }
        }
    }

    /// Shows the output that was held back, and all that follows.
    fn show(&mut self) {
        if !std::mem::replace(&mut self.is_shown, true) {
            print(&self.end);
        }
    }
}

fn print(message: &[u8]) {
    // A caller that closed standard error does not want the output.
    let _closed = std::io::stderr().write_all(message);
}

/// The last lines, without control characters for a terminal's cursor or colours.
fn quoted(message: &[u8]) -> String {
    let text = String::from_utf8_lossy(message);
    let plain = |line: &str| line.chars().filter(|c| !c.is_control()).take(QUOTED_LINE_LEN).collect::<String>();
    let lines: Vec<String> = text.split(['\n', '\r']).map(plain).filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(QUOTED_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run(script: &str) -> anyhow::Result<Vec<u8>> {
        let written = output(&["sh", "-c", script].map(str::to_owned), Path::new(".")).await?;
        Ok(std::io::read_to_string(written)?.into_bytes())
    }

    #[tokio::test]
    async fn a_program_that_fails_is_quoted() {
        let script =
            "for i in $(seq 5000); do echo line $i >&2; done; printf '\\033[31mNo module\\a\\n\\n' >&2; exit 1";
        let error = run(script).await.unwrap_err().to_string();
        let lines: Vec<&str> = error.lines().collect();
        assert_eq!(lines[0], "the program ended with exit status: 1:");
        assert_eq!((lines.len(), lines[7], lines[8]), (1 + QUOTED_LINES, "line 5000", "[31mNo module"));
        assert_eq!(run("exit 3").await.unwrap_err().to_string(), "the program ended with exit status: 3");
        let missing = format!("{:#}", output(&["no-such-program".into()], Path::new(".")).await.unwrap_err());
        assert!(missing.starts_with("cannot start no-such-program: "), "{missing}");
    }

    #[tokio::test]
    async fn what_it_leaves_running_keeps_nobody() {
        assert_eq!(run("echo '{}'; sleep 30 >/dev/null &").await.unwrap(), b"{}\n");
    }

    #[tokio::test]
    async fn what_is_said_late_is_shown_at_once_and_quoted_too() {
        let mut message = StderrTail::default();
        let (mut program, stderr) = tokio::io::duplex(64);
        tokio::time::pause();
        let speaking = async {
            tokio::io::AsyncWriteExt::write_all(&mut program, b"first\n").await.unwrap();
            tokio::time::sleep(2 * QUIET).await;
            tokio::io::AsyncWriteExt::write_all(&mut program, b"second\n").await.unwrap();
            drop(program);
        };
        tokio::join!(message.listen(stderr), speaking);
        assert!(message.is_shown);
        assert_eq!(quoted(&message.end), "first\nsecond");
    }
}
