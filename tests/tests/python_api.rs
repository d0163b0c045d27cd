//! Training from Python: the wheel's package starts its own nodes and runs their episodes.

use anyhow::{Context, ensure};
use starling_tests::{patience, python, repository, starling_binary};
use std::process::Stdio;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);

#[tokio::test]
async fn a_python_script_trains_attaches_and_exports() -> anyhow::Result<()> {
    let program = starling_binary()?;
    let folder = program.parent().context("a program lies in a folder")?;
    let mut tests = tokio::process::Command::new(python()?);
    tests.arg(repository().join("tests/python/training_api.py")).stdin(Stdio::null()).kill_on_drop(true);
    tests.env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH")?));
    let output = tokio::time::timeout(patience(LIMIT), tests.output()).await.context("the tests did not end")??;
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "{out}{err}");
    Ok(())
}
