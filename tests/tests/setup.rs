//! `scripts/setup.sh` tells a machine what it lacks before anything is compiled.

use anyhow::{Context, ensure};
use starling_tests::repository;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

const TOOLS: [&str; 13] =
    ["awk", "bash", "cat", "cut", "dirname", "du", "grep", "head", "id", "make", "sed", "sort", "uname"];
/// The programs by which the script learns about the machine, as they answer on a good one with four cores.
const GOOD_MACHINE: [(&str, &str); 10] = [
    ("cargo", "echo cargo 1.100.0"),
    ("c++", "true"),
    ("clang", "true"),
    ("conda", "exit 1"),
    ("python3", "true"),
    ("dnf", "exit 1"),
    ("ldconfig", "echo libclang.so.20"),
    ("df", "echo; echo disk 0 0 50000"),
    ("getconf", "case $1 in PAGE_SIZE) echo 4096 ;; *) echo 2097152 ;; esac"),
    ("nproc", "echo 4"),
];

/// Runs the script where one program is replaced by `script`, or is missing. Returns its success and its output.
fn setup(program: &str, script: Option<&str>) -> anyhow::Result<(bool, String)> {
    setup_with("--demo", &[], program, script)
}

/// As [`setup`], with the script's option and further environment variables.
fn setup_with(
    option: &str,
    variables: &[(&str, &str)],
    program: &str,
    script: Option<&str>,
) -> anyhow::Result<(bool, String)> {
    let directory = tempfile::tempdir()?;
    let path = std::env::var_os("PATH").context("PATH")?;
    for tool in TOOLS {
        let found = std::env::split_paths(&path).map(|of| of.join(tool)).find(|file| file.exists());
        symlink(found.context(tool)?, directory.path().join(tool))?;
    }
    for (name, usual) in GOOD_MACHINE {
        let Some(script) = (if name == program { script } else { Some(usual) }) else { continue };
        let file = directory.path().join(name);
        std::fs::write(&file, format!("#!/bin/sh\n{script}\n"))?;
        std::fs::set_permissions(file, PermissionsExt::from_mode(0o755))?;
    }
    let output = Command::new(repository().join("scripts/setup.sh"))
        .arg(option)
        .env_clear()
        .env("PATH", directory.path())
        .env("CARGO_TARGET_DIR", directory.path().join("not yet/made"))
        .env("ROCKSDB_COMPILE", "1")
        .env("HOME", directory.path())
        .envs(variables.iter().copied())
        .output()?;
    Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

#[test]
fn a_machine_that_lacks_something_is_told_what_helps() -> anyhow::Result<()> {
    for (program, script, expected) in [
        ("cargo", None, "found no cargo. Install rustup"),
        ("cargo", Some("echo cargo 1.85.1"), "found 1.85.1. Run: rustup update"),
        ("c++", None, "Run: sudo dnf install -y gcc-c++"),
        ("df", Some("echo; echo disk 0 0 900"), "found 900 MiB. Free some, or build on another disk: export"),
        ("getconf", Some("case $1 in PAGE_SIZE) echo 4096 ;; *) echo 262144 ;; esac"), "found 1024 MiB. Raise"),
    ] {
        let (has_passed, output) = setup(program, script)?;
        ensure!(!has_passed && output.contains(expected) && output.lines().count() == 1, "{program}: {output}");
    }
    Ok(())
}

#[test]
fn the_tests_need_more_disk_space_than_the_demo() -> anyhow::Result<()> {
    let disk = Some("echo; echo disk 0 0 6000");
    ensure!(setup("df", disk)?.0);
    let (has_passed, output) = setup_with("--test-all", &[], "df", disk)?;
    ensure!(!has_passed && output.contains("expected 12288 MiB of free disk space"), "{output}");
    Ok(())
}

#[test]
fn the_disk_of_the_cache_directory_is_checked_too() -> anyhow::Result<()> {
    let cache = tempfile::Builder::new().suffix("small disk").tempdir()?;
    let variables = [("XDG_CACHE_HOME", cache.path().to_str().context("the directory's name")?)];
    let disks = Some("echo; case $2 in *'small disk') echo disk 0 0 900 ;; *) echo disk 0 0 50000 ;; esac");
    let (has_passed, output) = setup_with("--test-all", &variables, "df", disks)?;
    ensure!(!has_passed && output.contains("found 900 MiB") && output.contains("export XDG_CACHE_HOME="), "{output}");
    std::fs::create_dir_all(cache.path().join("starling/engine-cpu"))?;
    ensure!(!setup_with("--test-all", &variables, "df", disks)?.0, "an interrupted installation still needs its space");
    std::fs::write(cache.path().join("starling/engine-cpu/.requirements"), "")?;
    let (has_passed, output) = setup_with("--test-all", &variables, "df", disks)?;
    ensure!(has_passed, "{output}");
    Ok(())
}

#[test]
fn a_libclang_path_must_lead_to_libclang() -> anyhow::Result<()> {
    let directory = tempfile::Builder::new().prefix("my llvm").tempdir()?;
    let variables = [("LIBCLANG_PATH", directory.path().to_str().context("the directory's name")?)];
    let (has_passed, output) = setup_with("--demo", &variables, "ldconfig", None)?;
    ensure!(!has_passed && output.contains("Run: unset LIBCLANG_PATH"), "{output}");
    std::fs::write(directory.path().join("libclang.so.20"), "")?;
    let (has_passed, output) = setup_with("--demo", &variables, "ldconfig", None)?;
    ensure!(has_passed, "{output}");
    Ok(())
}

#[test]
#[cfg(target_os = "linux")]
fn an_old_compiler_is_refused_before_rocksdb_compiles() -> anyhow::Result<()> {
    let (has_passed, output) = setup_with("--demo", &[("ROCKSDB_COMPILE", "")], "c++", Some("exit 1"))?;
    ensure!(!has_passed && output.contains("Install GCC 11 or newer"), "{output}");
    Ok(())
}

#[test]
fn the_demo_first_says_how_long_it_takes() -> anyhow::Result<()> {
    let (has_passed, output) = setup("nproc", Some("echo 2"))?;
    ensure!(has_passed && output.starts_with("make demo compiles Starling for about "), "{output}");
    ensure!(output.contains("minutes on these 2 cores"), "{output}");
    let (has_passed, output) = setup("nproc", Some("echo 64"))?;
    ensure!(has_passed && output.contains("export CARGO_BUILD_JOBS="), "{output}");
    Ok(())
}
