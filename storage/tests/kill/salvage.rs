//! Damage in the last writes of a log: the last one is dropped at the start, and an earlier one takes a salvage.

use crate::damage::{copy, newest_log};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_fixtures::noise;
use starling_protocol::{ModelName, StoreId};
use starling_storage::salvage::{mark_key, salvage};
use starling_storage::schema::log_key;
use starling_storage::store_id::store_id;
use starling_storage::{Batch, Durability, Family, RocksOptions, RocksStore, Store, StoreError};
use std::fs;
use std::path::Path;

const OLD: StoreId = StoreId([1; 16]);
const NEW: StoreId = StoreId([2; 16]);
const PAGE_BYTES: usize = 4096;

fn open(dir: &Path) -> Result<RocksStore, StoreError> {
    RocksStore::open(dir, &RocksOptions::default())
}

fn model() -> ModelName {
    ModelName::new("m").unwrap()
}

/// A closed store whose log has a write for each entry, with the offsets between these writes.
fn written(entries: &[Vec<u8>]) -> (tempfile::TempDir, Vec<usize>) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    store_id(&store, OLD).unwrap();
    let end = || usize::try_from(newest_log(dir.path()).1).unwrap();
    let mut offsets = vec![end()];
    for (index, entry) in (0..).zip(entries) {
        let mut batch = Batch::new();
        batch.put(Family::RaftLog, log_key(&model(), index), entry.as_slice());
        store.write(batch, Durability::Synced).unwrap();
        offsets.push(end());
    }
    drop(store);
    (dir, offsets)
}

/// Bytes that zeros always change.
fn entry(seed: u64, len: usize) -> Vec<u8> {
    noise(seed, len).into_iter().map(|byte| byte | 0x80).collect()
}

fn entries_of(store: &RocksStore) -> Vec<Vec<u8>> {
    store.scan(Family::RaftLog, &[], None, usize::MAX).unwrap().into_iter().map(|(_, entry)| entry).collect()
}

/// Changes the newest log, and returns its new bytes.
fn damage(dir: &Path, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let log = newest_log(dir).0;
    let mut bytes = fs::read(&log).unwrap();
    change(&mut bytes);
    fs::write(log, &bytes).unwrap();
    bytes
}

fn assert_refused(dir: &Path, what: &str) {
    for opened in [RocksStore::open_read_only(dir), open(dir)] {
        assert!(matches!(opened, Err(StoreError::DamagedLog { .. })), "{what}: {opened:?}");
    }
}

#[test]
fn a_store_damaged_at_200_places_keeps_all_writes_before_the_damage() {
    // Writes within a page, over several pages, and over several blocks of the log. The last one is each in turn.
    for (seed, last_len) in [(0, 50), (1, 3000), (2, 9000), (3, 70_000)] {
        let lens = [200, 40_000, 30, 5000, 70_000, 600, last_len];
        let entries: Vec<_> = (0..).zip(lens).map(|(i, len)| entry(10 * seed + i, len)).collect();
        let (whole, offsets) = written(&entries);
        let (mut rng, last) = (ChaCha8Rng::seed_from_u64(seed), entries.len() - 1);
        for place in 0..50 {
            let hit = if place % 2 == 0 { last } else { rng.random_range(1..last) };
            let (from, to) = (offsets[hit], offsets[hit + 1]);
            // Every fifth place is in the header.
            let at = rng.random_range(from..if place % 5 == 0 { from + 7 } else { to });
            let what = format!("seed {seed}, place {place}: byte {at} of write {hit}, which is at {from}..{to}");
            let dir = copy(whole.path());
            let damaged = damage(dir.path(), |log| match place / 2 % 4 {
                // A write that is cut at its first byte was never made.
                0 => drop(log.drain(at.max(from + 1)..to)),
                1 => log[at..to].fill(0),
                2 => log[from.max(at / PAGE_BYTES * PAGE_BYTES)..to].fill(0),
                _ => log[at] ^= 1 << rng.random_range(0..8),
            });
            if hit != last {
                let log = newest_log(dir.path()).0;
                assert_refused(dir.path(), &what);
                let report = salvage(dir.path()).unwrap().unwrap();
                assert!(report.contains(&format!("at byte {from}, and {} intact", last - hit)), "{what}: {report}");
                let kept = Path::new(report.split_once("kept in ").unwrap().1);
                assert!(fs::read(kept.join(log.file_name().unwrap())).unwrap() == damaged, "{what}");
            }
            let store = open(dir.path()).unwrap_or_else(|error| panic!("{what}: {error:?}"));
            assert!(entries_of(&store) == entries[..hit], "{what}");
            assert_eq!(store_id(&store, NEW).unwrap(), if hit == last { OLD } else { NEW }, "{what}");
            assert_eq!(store.get(Family::Meta, &mark_key(&model())).unwrap().is_some(), hit != last, "{what}");
        }
    }
}

#[test]
fn a_salvage_that_is_killed_never_leaves_the_old_id_with_a_shortened_log() {
    let entries = [entry(1, 100), entry(2, 100), entry(3, 100)];
    let (whole, offsets) = written(&entries);
    damage(whole.path(), |log| log[offsets[1] + 20] ^= 1);
    // What a kill leaves before and after the log was shortened.
    for len in [offsets[3], offsets[1]] {
        let dir = copy(whole.path());
        fs::write(dir.path().join("SALVAGE"), "the first report").unwrap();
        damage(dir.path(), |log| log.truncate(len));
        assert_refused(dir.path(), "a salvage has begun");
        assert_eq!(salvage(dir.path()).unwrap().as_deref(), Some("the first report"));
        assert_eq!(salvage(dir.path()).unwrap(), None);
        let store = open(dir.path()).unwrap();
        assert_eq!((entries_of(&store), store_id(&store, NEW).unwrap()), (entries[..1].to_vec(), NEW));
    }
}

#[test]
fn a_torn_write_stays_while_the_store_is_read_or_open_elsewhere() {
    let entries = [entry(1, 100), entry(2, 9000)];
    let (dir, _) = written(&entries);
    let torn = damage(dir.path(), |log| log[PAGE_BYTES..].fill(0));
    assert_eq!(entries_of(&RocksStore::open_read_only(dir.path()).unwrap()), entries[..1]);
    assert_eq!(fs::read(newest_log(dir.path()).0).unwrap(), torn);

    let _running = open(dir.path()).unwrap();
    let under_way = damage(dir.path(), |log| log.extend([9; 20]));
    assert!(matches!(salvage(dir.path()), Err(StoreError::Locked { .. })));
    assert_eq!(fs::read(newest_log(dir.path()).0).unwrap(), under_way);
}
