//! Hours of a holder's life in a minute: its store's memory, files and disk space as steps come and go.
//!
//! `cargo run --release -p starling-storage --example long_life [hours]`
#![expect(clippy::print_stdout, reason = "a program for people")]

use starling_fixtures::{example_step, noise};
use starling_protocol::{Hash, JobId, ModelName, PolicyVersion, RolloutId, Term};
use starling_storage::blobs::{delete_blobs, get_blob, list_blobs, put_new_blobs};
use starling_storage::consumed::mark_consumed;
use starling_storage::raft_log::RaftLog;
use starling_storage::rollouts::{delete_rollouts, page, put_rollouts};
use starling_storage::steps::put_step;
use starling_storage::{Batch, Durability, RocksOptions, RocksStore, SharedStore, Store, StoreError};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

/// A step every 12 s.
const STEPS_PER_HOUR: u64 = 300;
/// Rollouts of a step that this holder keeps.
const ROLLOUTS: u64 = 16;
const ROLLOUT_BYTES: usize = 1500;
/// Rollouts are deleted after ten minutes, chunks after an hour.
const ROLLOUTS_KEPT: usize = 50;
const CHUNKS_KEPT: usize = 300;
const JOB: JobId = JobId([1; 16]);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let hours: u64 = std::env::args().nth(1).map_or(Ok(3), |h| h.parse())?;
    let dir = tempfile::tempdir()?;
    let store: SharedStore = Arc::new(RocksStore::open(dir.path(), &RocksOptions::default())?);
    let model = ModelName::new("m")?;
    let log = RaftLog::new(store.clone(), model.clone());
    let (mut rollouts, mut chunks) = (VecDeque::new(), VecDeque::new());
    let mut unreclaimed = 0;
    println!("minutes  resident MiB  heap MiB  open files  blob files  tables  MiB on disk");
    for step in 1..=hours * STEPS_PER_HOUR {
        let mut ids = Vec::new();
        for i in 0..ROLLOUTS {
            let bytes = noise(step << 8 | i, ROLLOUT_BYTES);
            let id = RolloutId::of(&bytes);
            ids.push(id);
            elsewhere(&store, move |s| put_rollouts(s, &[(id, &bytes, JOB)], Durability::Synced).map(drop))?;
        }
        // Weights, their delta, and with each fourth step the optimizer's state.
        let count = if step % 4 == 0 { 12 } else { 6 };
        if step % 2 == 0 {
            let new: Vec<(Hash, Vec<u8>)> = (0..count)
                .map(|i| noise(step << 16 | i, if i % 4 == 3 { 600_000 } else { 1 << 20 }))
                .map(|bytes| (Hash::of(&bytes), bytes))
                .collect();
            chunks.push_back(new.iter().map(|(h, b)| (*h, b.len())).collect::<Vec<_>>());
            for part in new.chunks(2) {
                let part = part.to_vec();
                elsewhere(&store, move |s| put_new_blobs(s, &part, Durability::Buffered))?;
            }
            store.write(Batch::new(), Durability::Synced)?;
            for (hash, _) in chunks.back().into_iter().flatten() {
                let hash = *hash;
                elsewhere(&store, move |s| get_blob(s, hash).map(drop))?;
            }
        } else {
            chunks.push_back(Vec::new());
        }
        log.append(&[(step, noise(step, 2500))], Durability::Synced)?;
        let mut batch = Batch::new();
        put_step(&mut batch, &model, &example_step(step, ids.clone()), Term(1));
        mark_consumed(&mut batch, ids.iter().copied(), PolicyVersion(step));
        store.write(batch, Durability::Buffered)?;
        rollouts.push_back(ids.into_iter().map(|id| (JOB, id)).collect::<Vec<_>>());
        if rollouts.len() > ROLLOUTS_KEPT {
            delete_rollouts(&store, &rollouts.pop_front().unwrap_or_default())?;
        }
        if chunks.len() > CHUNKS_KEPT {
            let old = chunks.pop_front().unwrap_or_default();
            unreclaimed += old.iter().map(|(_, len)| len).sum::<usize>();
            delete_blobs(&store, old.into_iter().map(|(h, _)| h))?;
        }
        if unreclaimed >= 256 << 20 && unreclaimed as u64 > store.size_bytes()? / 4 {
            unreclaimed = 0;
            store.reclaim()?;
            println!("reclaimed");
        }
        elsewhere(&store, |s| page(s, None, 2048).map(drop))?;
        elsewhere(&store, |s| list_blobs(s, None, 4096).map(drop))?;
        if step % (STEPS_PER_HOUR / 6) == 0 {
            report(step * 60 / STEPS_PER_HOUR, &store, dir.path())?;
        }
    }
    Ok(())
}

/// Runs the work on another thread, as a node does.
fn elsewhere(
    store: &SharedStore,
    what: impl FnOnce(&SharedStore) -> Result<(), StoreError> + Send,
) -> Result<(), StoreError> {
    std::thread::scope(|s| s.spawn(|| what(store)).join().unwrap_or_else(|cause| std::panic::resume_unwind(cause)))
}

fn report(minutes: u64, store: &dyn Store, dir: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mib = |name: &str| {
        let line = status.lines().find_map(|l| l.strip_prefix(name));
        line.and_then(|l| l.split_whitespace().nth(1)).and_then(|n| n.parse::<u64>().ok()).unwrap_or(0) >> 10
    };
    let files = |ending: &str| -> std::io::Result<usize> {
        let names = std::fs::read_dir(dir)?.filter_map(|e| e.ok().map(|e| e.path()));
        Ok(names.filter(|p| p.extension().is_some_and(|e| e == ending)).count())
    };
    let open = std::fs::read_dir("/proc/self/fd")?.count();
    let (blobs, tables, disk) = (files("blob")?, files("sst")?, store.size_bytes()? >> 20);
    println!("{minutes:7}  {:12}  {:8}  {open:10}  {blobs:10}  {tables:6}  {disk:11}", mib("VmRSS"), mib("RssAnon"));
    Ok(())
}
