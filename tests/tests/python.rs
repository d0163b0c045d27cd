//! The classes of tests in `tests/python`, which `discover.py` lists and runs with this program's arguments.

use anyhow::Context;
use starling_tests::{python, repository, starling_binary};
use std::process::{Command, ExitCode};

fn main() -> anyhow::Result<ExitCode> {
    // nextest lists all programs' tests before it runs any, also for somebody who has not set up these.
    let mut discover =
        if std::env::args().any(|argument| argument == "--list") { Command::new("python3") } else { tests_python()? };
    let status =
        discover.arg(repository().join("tests/python/discover.py")).args(std::env::args_os().skip(1)).status()?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The Python with the tests' packages, which finds the built program in its `PATH`.
fn tests_python() -> anyhow::Result<Command> {
    let program = starling_binary()?;
    let directory = program.parent().context("a program lies in a directory")?;
    let mut command = Command::new(python()?);
    command.env("PATH", format!("{}:{}", directory.display(), std::env::var("PATH")?));
    Ok(command)
}
