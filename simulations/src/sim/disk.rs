//! A node's disk: memory that loses what was not synced, fills up, fails, and flips bits.

use super::recorder::Recorder;
use crate::event::{Event, NodeIx};
use starling_protocol::codec::stored::decode;
use starling_protocol::{Lineage, PolicyVersion, RolloutId};
use starling_storage::FileOp;
use starling_storage::schema::{hash_at_end, split_numbered_key, split_raft_meta_key};
use starling_storage::steps::{self, StoredStep};
use starling_storage::{Batch, Durability, Family, MemoryStore, Op, Store, StoreError, blobs, passes_on, rollouts};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

/// Longest lineage: a branch has at most 255 branches before it, with a version each.
const LINEAGE_LEN_BYTES_MAX: usize = 4 << 10;

/// A node's disk, which outlives the node's processes.
pub(crate) struct SimDisk {
    node: NodeIx,
    inner: MemoryStore,
    recorder: Recorder,
    fails: AtomicBool,
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimDisk({})", self.node.0)
    }
}

impl SimDisk {
    pub(crate) fn new(node: NodeIx, recorder: Recorder) -> Self {
        Self { node, inner: MemoryStore::new(), recorder, fails: AtomicBool::new(false) }
    }
    /// The machine loses power: writes after the last sync are gone.
    pub(crate) fn lose_power(&self) {
        self.inner.crash();
    }
    /// The machine loses power while it writes: `draw` chooses how many of the unsynced writes have reached the disk.
    pub(crate) fn tear(&self, draw: impl FnOnce(usize) -> usize) {
        self.inner.crash_keeping(draw(self.inner.unsynced_writes() + 1));
    }
    /// A copy of what is durable now.
    pub(crate) fn snapshot(&self) -> Self {
        Self { inner: self.inner.snapshot(), ..Self::new(self.node, self.recorder.clone()) }
    }
    /// Tells the checkers which rollouts the disk has, as they take those of a crashed one for lost.
    pub(crate) fn record_rollouts(&self) {
        let rows = self.inner.scan(Family::Rollouts, &[], None, usize::MAX).unwrap_or_default();
        let is_intact = |id: &RolloutId| matches!(rollouts::get_rollout(&self.inner, *id), Ok(Some(_)));
        for rollout in rows.iter().filter_map(|(key, _)| hash_at_end(key)).filter(is_intact) {
            self.recorder.record(Event::Stored { node: self.node, rollout });
        }
        self.recorder.record(Event::Synced { node: self.node });
    }
    /// Tells the checkers in which branches a restored disk is.
    pub(crate) fn record_branches(&self) {
        for (key, value) in self.inner.scan(Family::RaftMeta, &[], None, usize::MAX).unwrap_or_default() {
            self.record_branch(&key, &value, None);
        }
    }
    /// Makes bulk writes fail from now on, or succeed again.
    pub(crate) fn set_full(&self, full: bool) {
        self.inner.set_capacity_bytes(full.then_some(0));
    }
    /// Makes all writes fail from now on, or succeed again.
    pub(crate) fn set_failing(&self, fails: bool) {
        self.fails.store(fails, Ordering::Relaxed);
    }
    /// Flips a bit in each of `values` stored rollouts, blobs and files, or only files, chosen by `draw`.
    pub(crate) fn corrupt(&self, values: u32, only_files: bool, mut draw: impl FnMut(usize) -> usize) {
        for _ in 0..values {
            let mut all = Vec::new();
            for family in [Family::Blobs, Family::Rollouts].into_iter().filter(|_| !only_files) {
                let rows = self.inner.scan(family, &[], None, usize::MAX).unwrap_or_default();
                all.extend(rows.into_iter().filter(|(_, v)| !v.is_empty()).map(|(k, v)| (family, k, v)));
            }
            let files = self.inner.list_files().unwrap_or_default();
            if all.is_empty() && files.is_empty() {
                return;
            }
            let chosen = draw(all.len() + files.len());
            if let Some((name, len_bytes)) = chosen.checked_sub(all.len()).map(|file| &files[file]) {
                let offset = draw(usize::try_from(*len_bytes).unwrap_or_default().max(1));
                self.inner.flip_bits(name, offset, 1 << draw(8));
                continue;
            }
            let (family, key, mut value) = all.swap_remove(chosen);
            let byte = draw(value.len());
            value[byte] ^= 1 << draw(8);
            if let (Family::Rollouts, Some(rollout)) = (family, hash_at_end(&key)) {
                self.recorder.record(Event::Rotted { node: self.node, rollout });
            }
            let mut batch = Batch::new();
            batch.put(family, key, value);
            // The flipped bits bypass the node, and are as durable as the value was.
            let _always_fits = self.inner.write(batch, Durability::Synced);
        }
    }
    fn check_works(&self) -> Result<(), StoreError> {
        if !self.fails.load(Ordering::Relaxed) {
            return Ok(());
        }
        let path = format!("disk of node {}", self.node.0).into();
        Err(StoreError::Io { operation: "write", path, source: std::io::Error::other("simulated failure") })
    }

    fn record_writes(&self, ops: &[Op], stored: Option<PolicyVersion>) {
        // Steps come first: their batch marks the rollouts that they consumed, and a checker needs the step before the
        // mark.
        for op in ops {
            if let Op::Put(Family::Models, key, value) = op {
                self.record_step(key, value);
            }
        }
        for op in ops {
            match op {
                Op::Put(Family::Rollouts, key, _) => {
                    if let Some(rollout) = hash_at_end(key) {
                        self.recorder.record(Event::Stored { node: self.node, rollout });
                    }
                }
                Op::Delete(Family::Rollouts, key) => {
                    if let Some(rollout) = hash_at_end(key) {
                        self.recorder.record(Event::Deleted { node: self.node, rollout });
                    }
                }
                Op::Put(Family::Consumed, key, value) => self.record_consumed(key, value),
                Op::Delete(Family::Consumed, key) => {
                    if let Some(rollout) = hash_at_end(key) {
                        self.recorder.record(Event::Unmarked { node: self.node, rollout });
                    }
                }
                Op::Put(Family::RaftMeta, key, value) => self.record_branch(key, value, stored),
                _ => {}
            }
        }
    }

    fn record_step(&self, key: &[u8], value: &[u8]) {
        let (Some((model, _)), Ok(row)) = (split_numbered_key(key), StoredStep::from_row(value)) else { return };
        let StoredStep { step, logged } = row;
        self.recorder.meter(|meter, _| {
            meter.staleness.extend([((step.version.steps(), step.job), step.metrics.staleness_mean)])
        });
        let holders = self.recorder.indices(&step.holders);
        let lacks_weights =
            holders.contains(&self.node) && !blobs::is_held(&self.inner, &step.weights).unwrap_or(false);
        self.recorder.record(Event::Applied {
            node: self.node,
            model,
            parent: step.parent,
            version: step.version,
            term: step.term,
            logged,
            weights: step.weights.hash,
            holders,
            lacks_weights,
            is_restart: step.is_restart(),
            consumed: step.consumed,
            sets: step.sets,
        });
    }

    /// If `op` moves the node to another branch, the newest step whose weights this disk has.
    fn stored_before(&self, op: &Op) -> Option<PolicyVersion> {
        let Op::Put(Family::RaftMeta, key, _) = op else { return None };
        let (model, "lineage") = split_raft_meta_key(key)? else { return None };
        let steps = steps::steps(&self.inner, &model).ok()?;
        Some(steps.iter().rfind(|step| blobs::is_held(&self.inner, &step.weights).unwrap_or(false))?.version)
    }

    fn record_branch(&self, key: &[u8], value: &[u8], stored: Option<PolicyVersion>) {
        let Some((model, "lineage")) = split_raft_meta_key(key) else { return };
        if let Ok(lineage) = decode::<Lineage>("lineage", value, LINEAGE_LEN_BYTES_MAX) {
            self.recorder.record(Event::Entered { node: self.node, model, lineage, stored });
        }
    }

    fn record_consumed(&self, key: &[u8], value: &[u8]) {
        let rollout: Option<RolloutId> = hash_at_end(key);
        let version = value.try_into().map(u64::from_be_bytes).map(PolicyVersion);
        if let (Some(rollout), Ok(version)) = (rollout, version) {
            self.recorder.record(Event::MarkedConsumed { node: self.node, rollout, version });
        }
    }
}

impl Store for SimDisk {
    passes_on!(disk => disk.inner);

    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError> {
        self.check_works()?;
        self.inner.change_file(op)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        self.check_works()?;
        // A node that was updated writes the steps that it has applied once more.
        let is_news = |op: &&Op| match op {
            Op::Put(Family::Models, key, value) => {
                let term = |row: &[u8]| StoredStep::from_row(row).map(|row| row.logged).ok();
                let stored = self.inner.get(Family::Models, key).ok().flatten();
                stored.is_none_or(|stored| term(&stored) != term(value))
            }
            _ => true,
        };
        let ops: Vec<Op> = batch.ops().iter().filter(is_news).cloned().collect();
        let stored = ops.iter().find_map(|op| self.stored_before(op));
        self.inner.write(batch, durability)?;
        self.record_writes(&ops, stored);
        if durability == Durability::Synced {
            self.recorder.record(Event::Synced { node: self.node });
        }
        Ok(())
    }
}
