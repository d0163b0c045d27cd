//! Finds the programs under test.

use crate::repository;
use anyhow::{Context, bail};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// `starling`.
///
/// # Errors
/// When it is not built, or older than its sources.
pub fn starling_binary() -> anyhow::Result<PathBuf> {
    // The program is checked once: an edit during a test or soak does not end it.
    static FOUND: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| built("starling").map_err(|e| format!("{e:#}")));
    FOUND.clone().map_err(anyhow::Error::msg)
}

/// The example agent in Rust.
///
/// # Errors
/// When it is not built, or older than its sources.
pub fn agent_binary() -> anyhow::Result<PathBuf> {
    static FOUND: LazyLock<Result<PathBuf, String>> =
        LazyLock::new(|| built("starling-agent-rust").map_err(|e| format!("{e:#}")));
    FOUND.clone().map_err(anyhow::Error::msg)
}

/// The interpreter that has the `openai` package.
///
/// # Errors
/// When the variable is not set: the test must not pass without having run.
pub fn python() -> anyhow::Result<PathBuf> {
    interpreter("STARLING_TEST_PYTHON", "tests/python/requirements.txt")
}

/// The interpreter that has the `anthropic` package.
///
/// # Errors
/// When the variable is not set.
pub fn python_anthropic() -> anyhow::Result<PathBuf> {
    interpreter("STARLING_TEST_PYTHON_ANTHROPIC", "tests/python/requirements-anthropic.txt")
}

/// `path` as one word of an agent's command or of a shell's, since a checkout's path may have spaces.
#[must_use]
pub fn quoted(path: impl AsRef<Path>) -> String {
    format!("'{}'", path.as_ref().display().to_string().replace('\'', r"'\''"))
}

fn interpreter(variable: &str, requirements: &str) -> anyhow::Result<PathBuf> {
    let Some(path) = std::env::var_os(variable).map(PathBuf::from) else {
        bail!(
            "{variable}: expected a Python with {requirements} installed, it is not set (`make test-all` makes one and \
             sets it)"
        );
    };
    if !path.is_file() {
        bail!("{variable}: {} does not exist", path.display());
    }
    Ok(path)
}

fn built(name: &str) -> anyhow::Result<PathBuf> {
    if let Some(folder) = std::env::var_os("STARLING_TEST_BIN") {
        return existing(&PathBuf::from(folder), name);
    }
    // The folder `target/release` of `target/release/deps/<test>` or `target/release/soak`.
    let own = std::env::current_exe().context("cannot find this program's file")?;
    let folder = own.parent().context("a program lies in a folder")?;
    let profile = if folder.ends_with("deps") { folder.parent() } else { Some(folder) };
    let program = existing(profile.context("a test's binary lies in target/<profile>/deps")?, name)?;
    ensure_fresh(&program, &repository())?;
    Ok(program)
}

fn existing(folder: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let path = folder.join(name);
    if !path.is_file() {
        bail!("{} is missing: build it with `make build`, or set STARLING_TEST_BIN to its folder", path.display());
    }
    Ok(path)
}

/// Fails when `program` is older than one of its source files, or was built from another checkout, as happens if
/// several share a target directory. Cargo writes the list of these files beside the program.
fn ensure_fresh(program: &Path, checkout: &Path) -> anyhow::Result<()> {
    // A program that was copied here has no such list.
    let Ok(list) = std::fs::read_to_string(program.with_extension("d")) else { return Ok(()) };
    let built = program.metadata()?.modified()?;
    let sources = sources(&list);
    if let Some(other) = sources.first().filter(|_| !sources.iter().any(|s| s.starts_with(checkout))) {
        bail!("{} was built from another checkout, with {}: run `make build`", program.display(), other.display());
    }
    // A file that was deleted since was named by one that has changed.
    let changed = |source: &&PathBuf| source.metadata().and_then(|m| m.modified()).is_ok_and(|at| at > built);
    if let Some(source) = sources.iter().find(changed) {
        bail!("{} was changed after {} was built: run `make build`", source.display(), program.display());
    }
    Ok(())
}

/// The source files in a line `program: file file`, where blanks within a path are escaped.
fn sources(list: &str) -> Vec<PathBuf> {
    let (_program, files) = list.trim_end().split_once(": ").unwrap_or_default();
    let files = files.replace("\\ ", "\0");
    // Git's HEAD is listed only for `--version`, and a commit must not fail the tests that are running.
    files.split(' ').map(|file| PathBuf::from(file.replace('\0', " "))).filter(|file| !file.ends_with("HEAD")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::time::{Duration, SystemTime};

    #[test]
    fn a_program_that_is_older_than_its_source_is_refused_by_the_sources_name() {
        let folder = tempfile::tempdir().unwrap();
        let checkout = folder.path().join("my checkout");
        fs::create_dir(&checkout).unwrap();
        let now = SystemTime::now();
        let file = |name: &str, seconds| {
            let path = checkout.join(name);
            File::create(&path).unwrap().set_modified(now + Duration::from_secs(seconds)).unwrap();
            path
        };
        let (program, main, data) = (file("starling", 10), file("main.rs", 5), file("data 1.json", 6));
        ensure_fresh(&program, &checkout).expect("a copied program has no list");

        let escaped = |path: &Path| path.display().to_string().replace(' ', "\\ ");
        let gone = checkout.join("gone.rs");
        let later_commit = file("HEAD", 12);
        let list = [&program, &later_commit, &main, &gone, &data].map(|path| escaped(path));
        fs::write(program.with_extension("d"), format!("{}: {}\n", list[0], list[1..].join(" "))).unwrap();
        ensure_fresh(&program, &checkout).expect("it is newer than all that it was made of");

        let other = ensure_fresh(&program, &folder.path().join("other")).unwrap_err().to_string();
        assert!(other.contains("was built from another checkout") && other.contains("main.rs"), "{other}");

        file("data 1.json", 11);
        let stale = ensure_fresh(&program, &checkout).unwrap_err().to_string();
        let expected = format!("{} was changed after {} was built", data.display(), program.display());
        assert_eq!(stale, format!("{expected}: run `make build`"));
    }
}
