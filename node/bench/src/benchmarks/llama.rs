//! llama.cpp behind `tests/peers/llama-cpp/serve.py`, which answers one line with one line.

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use starling_agents::command_words;
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// The running program; dropping it ends the program.
pub(super) struct Llama {
    command: String,
    child: Child,
    ask: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
}

/// Prompts to continue, all at once.
#[derive(Debug, Serialize)]
pub(super) struct Ask<'a> {
    /// Token ids of each prompt.
    pub(super) prompts: &'a [Vec<u32>],
    /// Number of greedy tokens for each prompt.
    pub(super) new: u32,
    /// Whether the program may reuse earlier results.
    pub(super) cache: bool,
}

/// Measurements of an answer; times in seconds.
#[derive(Debug, Deserialize)]
pub(super) struct CompletionTimes {
    /// Time from the first request to the last answer.
    pub(super) seconds: f64,
    /// Time for the prompt, by llama.cpp's own clock.
    pub(super) prompt_seconds: f64,
    /// Time for the new tokens, by the same clock.
    pub(super) decode_seconds: f64,
    /// Processor time of all its threads.
    pub(super) cpu_seconds: f64,
    /// New tokens of all prompts.
    pub(super) tokens: u64,
    /// Peak resident memory.
    pub(super) peak_bytes: u64,
}

impl Llama {
    /// Starts `command` and waits until its model is loaded.
    ///
    /// # Errors
    /// When it does not start, or prints something else.
    pub(super) fn start(command: &str) -> anyhow::Result<Self> {
        let mut words = command_words(command).into_iter();
        let program = words.next().context("--llama-cpp: expected a command, got nothing")?;
        let mut child = Command::new(&program)
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("--llama-cpp: cannot start {program}"))?;
        let ask = child.stdin.take().context("its standard input is a pipe")?;
        let stdout = BufReader::new(child.stdout.take().context("its standard output is a pipe")?).lines();
        let mut this = Self { command: command.to_owned(), child, ask, stdout };
        match this.line()?.as_str() {
            "ready" => Ok(this),
            other => bail!("--llama-cpp {command}: expected \"ready\", got {other:?}"),
        }
    }

    /// Continues the prompts.
    ///
    /// # Errors
    /// When the program ended or printed something else.
    pub(super) fn complete(&mut self, ask: &Ask<'_>) -> anyhow::Result<CompletionTimes> {
        let mut line = serde_json::to_vec(ask)?;
        line.push(b'\n');
        self.ask.write_all(&line).with_context(|| format!("--llama-cpp {}: ended", self.command))?;
        let answer = self.line()?;
        serde_json::from_str(&answer).with_context(|| format!("--llama-cpp {}: said {answer:?}", self.command))
    }

    fn line(&mut self) -> anyhow::Result<String> {
        let line = self.stdout.next().with_context(|| format!("--llama-cpp {}: ended", self.command))?;
        Ok(line?)
    }
}

impl Drop for Llama {
    fn drop(&mut self) {
        // The program may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
