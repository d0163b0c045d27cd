//! Reads RocksDB's write-ahead logs, to tell a torn last write from damage with intact writes behind it.
//!
//! None of RocksDB's recovery modes does that: they refuse both, or open without a word after both. A write behind the
//! damage may be a vote, without which this node could vote twice (I1).
//!
//! A log consists of blocks, and a write of one fragment in each block that it touches. A fragment has a checksum, a
//! length and a kind before its bytes. This holds for logs that are neither compressed nor recycled.

use crate::error::StoreError;
use starling_machine::files::retrying;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const BLOCK_LEN_BYTES: usize = 32 << 10;
const HEADER_LEN_BYTES: usize = 7;
/// A batch without rows, with which RocksDB begins a new log after a recovery.
const EMPTY_WRITE_LEN_BYTES: usize = 12;
/// RocksDB rotates a checksum and adds this before it stores it.
const CHECKSUM_SUMMAND: u32 = 0xa282_ead8;

/// The first place in a store's logs at which no whole write follows.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(crate) log: PathBuf,
    /// Length of the whole writes at its beginning.
    pub(crate) intact_bytes: u64,
    pub(crate) later_logs: Vec<PathBuf>,
    /// Bytes from there on, in all logs.
    pub(crate) lost_bytes: u64,
    /// Writes that begin intact behind the damage. Without any, the last write is torn.
    pub(crate) writes_behind: usize,
}

impl Damage {
    /// Shortens the logs to the writes before the damage. The damaged one comes last, so that the same place is found
    /// again after an interruption.
    pub(crate) fn cut_off(&self) -> Result<(), StoreError> {
        for (log, len_bytes) in self.later_logs.iter().map(|log| (log, 0)).chain([(&self.log, self.intact_bytes)]) {
            let file = retrying(log, || File::options().write(true).open(log));
            let cut = file.and_then(|file| file.set_len(len_bytes).and_then(|()| file.sync_all()));
            cut.map_err(StoreError::io("shorten", log))?;
        }
        Ok(())
    }
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (name, at) = (self.log.file_name().unwrap_or_default().display(), self.intact_bytes);
        let behind = starling_protocol::words::count(self.writes_behind, "intact write");
        write!(f, "{name} has no whole write at byte {at}, and {behind} behind it")
    }
}

/// The logs of the store in `directory`, oldest first, each with its number.
pub(crate) fn logs(directory: &Path) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let numbered =
        |entry: &fs::DirEntry| Some((entry.file_name().to_str()?.strip_suffix(".log")?.parse().ok()?, entry.path()));
    let mut logs: Vec<_> = entries.map_err(StoreError::io("list", directory))?.iter().filter_map(numbered).collect();
    logs.sort_unstable();
    Ok(logs)
}

/// Reads all logs of the store in `directory`, one at a time: at most [`crate::RocksOptions::wal_bytes_max`] and a batch.
pub(crate) fn find_damage(directory: &Path) -> Result<Option<Damage>, StoreError> {
    let mut found: Option<Damage> = None;
    for (_, log) in logs(directory)? {
        let bytes = match fs::read(&log) {
            // A running node has flushed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            read => read.map_err(StoreError::io("read", &log))?,
        };
        if let Some(damage) = &mut found {
            damage.lost_bytes += bytes.len() as u64;
            damage.writes_behind += writes_from(&bytes, 0);
            damage.later_logs.push(log);
            continue;
        }
        let (intact, broken_at) = whole_writes(&bytes);
        found = (intact < bytes.len()).then(|| Damage {
            log,
            intact_bytes: intact as u64,
            later_logs: Vec::new(),
            lost_bytes: (bytes.len() - intact) as u64,
            writes_behind: writes_from(&bytes, broken_at),
        });
    }
    Ok(found)
}

struct Fragment {
    begins_write: bool,
    ends_write: bool,
    /// With its header.
    len_bytes: usize,
}

/// The fragment at the offset `at`, if an intact one is there.
fn fragment(log: &[u8], at: usize) -> Option<Fragment> {
    let &[c0, c1, c2, c3, l0, l1, kind] = log.get(at..)?.first_chunk::<HEADER_LEN_BYTES>()?;
    let (begins_write, ends_write) = match kind {
        1 => (true, true),
        2 => (true, false),
        3 => (false, false),
        4 => (false, true),
        _ => return None,
    };
    let len_bytes = HEADER_LEN_BYTES + usize::from(u16::from_le_bytes([l0, l1]));
    // The checksum covers the kind too.
    let checked = log.get(at + HEADER_LEN_BYTES - 1..at + len_bytes).filter(|_| len_bytes <= BLOCK_LEN_BYTES)?;
    let checksum = crc32c::crc32c(checked).rotate_right(15).wrapping_add(CHECKSUM_SUMMAND);
    (checksum.to_le_bytes() == [c0, c1, c2, c3]).then_some(Fragment { begins_write, ends_write, len_bytes })
}

/// The length of the whole writes at the beginning of `log`, and the offset of the first fragment that is wrong.
fn whole_writes(log: &[u8]) -> (usize, usize) {
    let (mut intact, mut at, mut is_within_write) = (0, 0, false);
    loop {
        let room = BLOCK_LEN_BYTES - at % BLOCK_LEN_BYTES;
        if room < HEADER_LEN_BYTES {
            at += room;
            continue;
        }
        let fits = |next: &Fragment| next.begins_write != is_within_write && next.len_bytes <= room;
        let Some(next) = fragment(log, at).filter(fits) else { return (intact, at) };
        at += next.len_bytes;
        is_within_write = !next.ends_write;
        if next.ends_write {
            intact = at;
        }
    }
}

/// Counts the writes that begin at `at` or later. Damage may have hit a length, so every offset is tried.
fn writes_from(log: &[u8], mut at: usize) -> usize {
    let mut writes = 0;
    while at < log.len() {
        let found = fragment(log, at);
        let is_empty = |it: &Fragment| it.ends_write && it.len_bytes <= HEADER_LEN_BYTES + EMPTY_WRITE_LEN_BYTES;
        writes += usize::from(found.as_ref().is_some_and(|it| it.begins_write && !is_empty(it)));
        at += found.map_or(1, |it| it.len_bytes);
    }
    writes
}
