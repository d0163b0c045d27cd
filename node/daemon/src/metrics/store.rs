//! Synced writes of the store, timed around it, and values that were found corrupt.

use prometheus_client::metrics::family::Family as Metrics;
use prometheus_client::metrics::histogram::Histogram;
use starling_storage::FileOp;
use starling_storage::{Batch, Durability, Family, Op, Store, StoreError, passes_on};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

type Syncs = Metrics<[(&'static str, &'static str); 1], Histogram, fn() -> Histogram>;

/// What was written since the node started.
#[derive(Debug)]
pub(crate) struct Writes {
    /// Time of writes that waited for the disk, by the family that they changed first; `all` for those that only made
    /// earlier ones durable.
    pub(super) syncs: Syncs,
    corrupt: AtomicU64,
}

impl Default for Writes {
    fn default() -> Self {
        let syncs: fn() -> Histogram = || Histogram::new([0.0005, 0.002, 0.01, 0.05, 0.2, 1.0, 5.0]);
        Self { syncs: Metrics::new_with_constructor(syncs), corrupt: AtomicU64::new(0) }
    }
}

impl Writes {
    /// Values that were found corrupt and set aside.
    pub(super) fn corrupt(&self) -> u64 {
        self.corrupt.load(Ordering::Relaxed)
    }

    fn timed<T>(&self, family: &'static str, write: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let written = write();
        self.syncs.get_or_create(&[("family", family)]).observe(begun.elapsed().as_secs_f64());
        written
    }
}

/// A store whose writes are counted.
#[derive(Debug)]
pub(crate) struct Counted<S> {
    inner: S,
    writes: Arc<Writes>,
}

impl<S> Counted<S> {
    pub(crate) fn new(inner: S, writes: Arc<Writes>) -> Self {
        Self { inner, writes }
    }
}

impl<S: Store> Store for Counted<S> {
    passes_on!(counted => counted.inner);

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        let set_aside = batch.ops().iter().filter(|op| matches!(op, Op::Put(Family::Quarantine, ..))).count();
        let family = batch.ops().first().map_or("all", |op| match op {
            Op::Put(family, ..) | Op::Delete(family, _) | Op::DeleteRange(family, ..) => family.name(),
        });
        let written = match durability {
            Durability::Synced => self.writes.timed(family, || self.inner.write(batch, durability)),
            Durability::Buffered => self.inner.write(batch, durability),
        };
        if written.is_ok() {
            self.writes.corrupt.fetch_add(set_aside as u64, Ordering::Relaxed);
        }
        written
    }
    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError> {
        match op {
            FileOp::Rename { .. } => self.writes.timed(Family::Blobs.name(), || self.inner.change_file(op)),
            _ => self.inner.change_file(op),
        }
    }
}
