//! Values that are being fetched, for the status.

use parking_lot::Mutex;
use starling_protocol::Hash;
use starling_protocol::manifest::CHUNK_LEN_BYTES;
use starling_protocol::manifest::Manifest;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// How far a value is that this node fetches from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetched {
    /// The value.
    pub hash: Hash,
    /// What came of it.
    pub done_bytes: u64,
    /// What did not lie here.
    pub of_bytes: u64,
    /// Time since the first chunk was asked for.
    pub elapsed: Duration,
}

/// A value on its way, for as long as this is not dropped.
#[derive(Debug)]
pub(super) struct Fetching {
    hash: Hash,
    done_bytes: AtomicU64,
    of_bytes: u64,
    since: Instant,
}

impl Fetching {
    /// Notes a chunk that came.
    pub(super) fn came(&self, bytes: usize) {
        self.done_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// All values on their way.
#[derive(Debug, Default)]
pub(super) struct Fetches(Mutex<Vec<Weak<Fetching>>>);

impl Fetches {
    pub(super) fn begin(&self, manifest: &Manifest, missing_chunks: usize) -> Arc<Fetching> {
        let of_bytes = manifest.len_bytes.min(missing_chunks as u64 * CHUNK_LEN_BYTES as u64);
        let (hash, done_bytes, since) = (manifest.hash, AtomicU64::new(0), Instant::now());
        let fetching = Arc::new(Fetching { hash, done_bytes, of_bytes, since });
        let mut all = self.0.lock();
        all.retain(|fetching| fetching.strong_count() > 0);
        all.push(Arc::downgrade(&fetching));
        fetching
    }

    pub(super) fn list(&self) -> Vec<Fetched> {
        let reported = |f: Arc<Fetching>| Fetched {
            hash: f.hash,
            done_bytes: f.done_bytes.load(Ordering::Relaxed).min(f.of_bytes),
            of_bytes: f.of_bytes,
            elapsed: f.since.elapsed(),
        };
        self.0.lock().iter().filter_map(Weak::upgrade).map(reported).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_listed_while_it_is_fetched() {
        let fetches = Fetches::default();
        let manifest = Manifest::of(&vec![7; 4 << 20]);
        let fetching = fetches.begin(&manifest, 2);
        fetching.came(1 << 20);
        let [reported] = fetches.list()[..] else { panic!("one is fetched") };
        assert_eq!((reported.hash, reported.done_bytes, reported.of_bytes), (manifest.hash, 1 << 20, 2 << 20));
        drop(fetching);
        assert_eq!(fetches.list(), []);
    }
}
