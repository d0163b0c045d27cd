//! Notices the end of Python scripts: it gives their episodes back, and ends their node after the last one.
//!
//! A script locks a file in the data directory, and leases episodes under that file's name (`python/starling/_leases.py`).
//! Unlike a heartbeat, the lock also lasts while a reward function holds the interpreter for minutes.
//! `python/starling/_scripts.py` describes the locks by which scripts share a node.

use anyhow::{Context, bail};
use starling_gateway::Gateway;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DIRECTORY: &str = "python-workers";
const CHECK_EVERY: Duration = Duration::from_secs(2);
const SCRIPTS_DIRECTORY: &str = "python-scripts";
const GATE: &str = "python-scripts.lock";
const NODE_MARK: &str = "python-node.lock";
/// The last script waits for the node's end.
const COUNT_EVERY: Duration = Duration::from_millis(100);
/// A script holds the mark for a moment when it tests it.
const MARK_TRIES: u32 = 20;

/// Tells scripts that their node runs on `data`, until this process has ended.
pub(crate) async fn mark_node(data: &Path) -> anyhow::Result<()> {
    let path = data.join(NODE_MARK);
    let file = File::options().append(true).read(true).create(true).open(&path);
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    for _ in 0..MARK_TRIES {
        match file.try_lock() {
            Ok(()) => {
                std::mem::forget(file);
                return Ok(());
            }
            Err(TryLockError::WouldBlock) => tokio::time::sleep(COUNT_EVERY).await,
            Err(TryLockError::Error(error)) => return Err(error).context(format!("cannot lock {}", path.display())),
        }
    }
    bail!("a script has already started a node on {}", data.display())
}

/// Returns when no script uses `data`. The gate then stays locked, so a new script waits for this process's end.
pub(crate) async fn all_ended(data: PathBuf) {
    loop {
        tokio::time::sleep(COUNT_EVERY).await;
        let data = data.clone();
        if tokio::task::spawn_blocking(move || close_gate_if_unused(&data)).await.unwrap_or(false) {
            return tracing::info!("the last script that used this node has ended");
        }
    }
}

fn close_gate_if_unused(data: &Path) -> bool {
    let gate = match open_for_locking(&data.join(GATE)) {
        Ok(gate) => gate,
        // No script can reach a node whose data directory was deleted.
        Err(error) => return error.kind() == ErrorKind::NotFound,
    };
    if gate.try_lock().is_err() {
        return false;
    }
    let is_free = |entry: fs::DirEntry| open_for_locking(&entry.path()).is_ok_and(|file| file.try_lock().is_ok());
    let is_unused = match fs::read_dir(data.join(SCRIPTS_DIRECTORY)) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(is_free)),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    if is_unused {
        std::mem::forget(gate);
    }
    is_unused
}

/// On NFS, an exclusive lock needs a file that is open for writing.
fn open_for_locking(path: &Path) -> std::io::Result<File> {
    File::options().write(true).open(path)
}

/// Watches the scripts of the data directory `data`, and never returns.
pub(crate) async fn watch(gateway: Gateway, data: PathBuf) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let directory = data.join(DIRECTORY);
        for worker in tokio::task::spawn_blocking(move || remove_unlocked(&directory)).await.unwrap_or_default() {
            let episodes = gateway.abort_worker(&worker, "its Python process has died").await;
            if episodes > 0 {
                tracing::warn!(episodes, "a Python script has died, so its episodes are run again");
            }
        }
    }
}

/// Deletes the files whose scripts have ended, and returns their names.
fn remove_unlocked(directory: &Path) -> Vec<String> {
    // A script writes to its file only once it has the lock.
    let has_ended = |file: File| file.metadata().is_ok_and(|metadata| metadata.len() > 0) && file.try_lock().is_ok();
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if open_for_locking(&entry.path()).is_ok_and(has_ended) {
            let _tried_again_later = fs::remove_file(entry.path());
            names.extend(entry.file_name().into_string());
        }
    }
    names
}
