//! Gives back the episodes of Python scripts that have died.
//!
//! A script locks a file in the data directory, and leases episodes under that file's name (`python/starling/_leases.py`).
//! Unlike a heartbeat, the lock also lasts while a reward function holds the interpreter for minutes.

use starling_gateway::Gateway;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

const DIRECTORY: &str = "python-workers";
const CHECK_EVERY: Duration = Duration::from_secs(2);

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
        // On NFS, an exclusive lock needs a file that is open for writing.
        if File::options().write(true).open(entry.path()).is_ok_and(has_ended) {
            let _tried_again_later = fs::remove_file(entry.path());
            names.extend(entry.file_name().into_string());
        }
    }
    names
}
