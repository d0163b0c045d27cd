//! Notifications to a program. No part of an event becomes a part of its command line.

use super::settings::URL_VARIABLE;
use super::{Event, POLL_EVERY, Target};
use anyhow::{Context, ensure};
use async_trait::async_trait;
use starling_agents::command_words;
use starling_core::runtime::blocking;
use starling_machine::child::GuardedChild;
use starling_machine::programs::in_path;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};

pub(super) struct Program {
    path: PathBuf,
    arguments: Vec<String>,
}

impl Program {
    pub(super) fn new(command: &str) -> anyhow::Result<Self> {
        let words = command_words(command);
        let (name, arguments) = words.split_first().context("expected a program and its arguments, got nothing")?;
        let found = if name.contains(std::path::is_separator) { None } else { in_path(name) };
        let path = std::path::absolute(found.unwrap_or_else(|| name.into()))?;
        ensure!(path.is_file(), "expected a program, but its first word is neither a file nor in PATH");
        Ok(Self { path, arguments: arguments.to_vec() })
    }

    /// Dropping the future kills the program and all processes that it started.
    async fn run(&self, event: &Event) -> io::Result<ExitStatus> {
        // A message is shorter than a pipe's buffer, so this does not wait for a reader.
        let (input, mut writer) = io::pipe()?;
        writeln!(writer, "{}", event.message)?;
        drop(writer);
        let mut command = Command::new(&self.path);
        // Its output stays out of the log: a program such as curl prints its secret URL when it fails.
        command.args(&self.arguments).stdin(input).stdout(Stdio::null()).stderr(Stdio::null());
        command.env_remove(URL_VARIABLE).env_remove("NOTIFY_SOCKET").envs([
            ("STARLING_EVENT", event.kind.name()),
            ("STARLING_MODEL", event.model.as_str()),
            ("STARLING_JOB", event.job.as_deref().unwrap_or_default()),
            ("STARLING_MESSAGE", &event.message),
        ]);
        let (child, _no_pipes) =
            blocking(move || GuardedChild::spawn(&mut command)).await.map_err(io::Error::other)??;
        loop {
            if let Some(status) = child.exit_status() {
                return Ok(status);
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
}

#[async_trait]
impl Target for Program {
    fn option(&self) -> &'static str {
        "--notify-command"
    }

    async fn deliver(&self, event: &Event) -> Result<(), String> {
        match self.run(event).await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("the program ended with {status}")),
            Err(error) => Err(format!("the program cannot be started: {error}")),
        }
    }
}
