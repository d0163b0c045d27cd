//! Peers that are Python programs of `tests/peers`: they print `ready`, then answer each line with a line.

use anyhow::{Context, bail};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// Limit for an answer: vLLM's first start on a GPU, which compiles kernels.
const LIMIT: Duration = Duration::from_mins(30);

/// The running program; dropping it ends the program.
pub(super) struct Script {
    name: &'static str,
    child: Child,
    ask: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl Script {
    /// Starts `source`, called `name`, with a Python that has its imports.
    ///
    /// # Errors
    /// When it does not start.
    pub(super) async fn start(
        python: &Path,
        name: &'static str,
        source: &str,
        arguments: &[String],
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(python);
        command.args(["-c", source]).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("cannot start {}", python.display()))?;
        let ask = child.stdin.take().context("its standard input is a pipe")?;
        let stdout = BufReader::new(child.stdout.take().context("its standard output is a pipe")?).lines();
        let mut this = Self { name, child, ask, stdout };
        match this.line().await?.as_str() {
            "ready" => Ok(this),
            other => bail!("{name} said {other:?}, expected \"ready\""),
        }
    }

    /// # Errors
    /// When the program ended.
    pub(super) fn pid(&self) -> anyhow::Result<u32> {
        self.child.id().with_context(|| format!("{} ended", self.name))
    }

    /// The program's answer to a line.
    ///
    /// # Errors
    /// When the program ended.
    pub(super) async fn ask(&mut self, line: &str) -> anyhow::Result<String> {
        self.ask.write_all(format!("{line}\n").as_bytes()).await.with_context(|| format!("{} ended", self.name))?;
        self.line().await
    }

    async fn line(&mut self) -> anyhow::Result<String> {
        let line = tokio::time::timeout(LIMIT, self.stdout.next_line()).await;
        line.with_context(|| format!("{} said nothing for {LIMIT:?}", self.name))??
            .with_context(|| format!("{} ended; its reason stands above", self.name))
    }
}
