//! Gives `starling --version` its commit. `STARLING_COMMIT` names it for sources without their repository.

use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn head() -> Option<String> {
    // Unpacked sources may lie within another project's repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", file])?;
        // A missing file would count as changed in every build.
        if std::path::Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=STARLING_COMMIT");
    let commit = std::env::var("STARLING_COMMIT").ok().or_else(head);
    println!("cargo::rustc-env=STARLING_COMMIT={}", commit.as_deref().unwrap_or("unknown commit"));
}
