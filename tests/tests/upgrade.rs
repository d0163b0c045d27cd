//! The store of a former release, rewritten in today's form while its process is killed again and again.

use anyhow::ensure;
use starling_bootstrap::identity::Ed25519Verifier;
use starling_core::consensus::{stored_states, upgrade};
use starling_storage::acknowledged::all_acknowledged;
use starling_storage::{RocksOptions, RocksStore, SharedStore, fsck, steps};
use starling_tests::released::{put_rows, release};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

fn open(folder: &Path) -> anyhow::Result<SharedStore> {
    Ok(Arc::new(RocksStore::open(folder, &RocksOptions::default())?))
}

/// What the store's values mean, whatever their form.
fn contents(folder: &Path) -> anyhow::Result<(Vec<String>, Vec<u64>, usize)> {
    let store = open(folder)?;
    let states = stored_states(&store)?.into_iter().map(|(model, state)| format!("{model}: {state:?}")).collect();
    let versions = steps::all_steps(&*store)?.iter().map(|(_, row)| row.step.version.0).collect();
    ensure!(!fsck(&*store, &[])?.is_broken(), "the store is intact");
    Ok((states, versions, all_acknowledged(&*store)?.len()))
}

/// Run by the test below in a process of its own.
#[test]
#[ignore = "it kills its process"]
fn an_upgrade_that_is_killed_after_its_first_write() -> anyhow::Result<()> {
    let folder = std::env::var("UPGRADED")?;
    upgrade(&open(Path::new(&folder))?, &Ed25519Verifier, 1, |_, _| {
        // SAFETY: no memory is involved.
        unsafe { libc::raise(libc::SIGKILL) };
    })?;
    Ok(())
}

#[test]
fn an_upgrade_that_is_killed_after_each_of_its_writes_loses_nothing_and_goes_on() -> anyhow::Result<()> {
    let (untouched, folder) = (tempfile::tempdir()?, tempfile::tempdir()?);
    for store in [&untouched, &folder] {
        put_rows(&release(), store.path(), |_, _| true)?;
    }
    let whole = contents(untouched.path())?;
    // Each try goes on where the one before was killed, until the last has nothing left to do.
    let mut killed = 0;
    loop {
        let run = ["upgrade::an_upgrade_that_is_killed_after_its_first_write", "--exact", "--ignored"];
        let ended = Command::new(std::env::current_exe()?).args(run).env("UPGRADED", folder.path()).output()?;
        ensure!(contents(folder.path())? == whole, "after {killed} kills");
        if ended.status.success() {
            break;
        }
        ensure!(ended.status.signal() == Some(libc::SIGKILL), "{}", String::from_utf8_lossy(&ended.stdout));
        killed += 1;
    }
    ensure!(killed >= 20, "only {killed} kills");
    ensure!(upgrade(&open(folder.path())?, &Ed25519Verifier, 64, |_, _| {})? == 0, "nothing is left");
    Ok(())
}
