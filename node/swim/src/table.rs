//! The table of nodes: their states and records.
//!
//! One row a node, 24 bytes, and some 45 of id and index in the directory: a table of 10,000 nodes is 0.7 MB without
//! its records. Every change costs the same however many rows there are.

use parking_lot::MutexGuard;
use std::collections::BTreeMap;
use std::sync::Arc;

use starling_protocol::NodeId;
use starling_protocol::record::{NodeRecord, Role, SignedRecord};

use crate::directory::{Directory, Places, mix};
use crate::records::VerifiedRecord;
use crate::state::Version;

/// Most rows, those of dead nodes included: 32,768 × 70 bytes is 2.2 MiB. A further node replaces the one that has been
/// dead for longest.
pub(crate) const ROWS_MAX: usize = 1 << 15;
/// Most bytes of records: 32,768 of the usual 0.3 KiB take 10 MiB, so that only a flood of long ones (up to 8 KiB each)
/// is refused. The decoded records take about as much again.
const RECORDS_BYTES_MAX: usize = 64 << 20;
/// Number of buckets in the comparison of two tables: 2 KiB of hashes; at 10,000 nodes each holds 40 rows.
pub(crate) const BUCKETS: usize = 256;
/// Rows by which the table grows: doubling would waste a third of its memory.
const ROWS_STEP: usize = 512;

/// The state of the node at the row's place in the directory. 24 bytes.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) version: Version,
    pub(crate) known: Option<Arc<VerifiedRecord>>,
    /// Seconds since this node's start when it was found alive or dead; 0 where it was dead before this node knew it.
    since_s: u32,
    /// Number of messages that the row's news still goes into; 0 when it is no news.
    pub(crate) tellings: u8,
    /// Whether this place has a row.
    present: bool,
    /// Whether the node is in the order of probing.
    ordered: bool,
    /// Whether another accuser would not shorten the node's suspicion.
    pub(crate) convicted: bool,
}

impl Row {
    const ABSENT: Self = Self {
        version: Version(0),
        known: None,
        since_s: 0,
        tellings: 0,
        present: false,
        ordered: false,
        convicted: false,
    };
    pub(crate) fn sequence(&self) -> u64 {
        self.known.as_ref().map_or(0, |k| k.record.sequence)
    }
    /// Whether the node's record says that it holds rollouts and weights for others.
    fn holds(&self) -> bool {
        self.known.as_ref().is_some_and(|k| k.record.holds_rollouts())
    }
}

/// Live nodes and records. Records are verified before they come here.
#[derive(Debug)]
pub struct Table {
    directory: Arc<Directory>,
    /// Rows by place.
    rows: Vec<Row>,
    count: usize,
    live: usize,
    /// Number of live nodes without a known record.
    unrecorded: usize,
    buckets: Box<[u64; BUCKETS]>,
    records_bytes: usize,
    /// Live nodes that hold rollouts and weights for others, with their places: they are few, and asked for all the
    /// time.
    providers: BTreeMap<NodeId, usize>,
    /// Number of changes to `providers`.
    provider_changes: u64,
    /// Live nodes, ascending; made on first use after a change.
    live_list: Option<Arc<Vec<NodeId>>>,
}

impl Drop for Table {
    fn drop(&mut self) {
        let used = self.rows.iter().enumerate().filter(|(_, r)| r.present).map(|(at, _)| at);
        self.directory.leave(used);
    }
}

/// Questions of the rest of the node.
impl Table {
    /// Number of live nodes, this one included.
    #[must_use]
    pub fn live(&self) -> usize {
        self.live
    }
    /// Whether `known` would take room from the second half of the records' bytes, which is kept for invited nodes.
    #[must_use]
    pub fn needs_reserved_room(&self, known: &VerifiedRecord) -> bool {
        let old = self.record(known.record.node).map_or(0, |old| old.len_bytes());
        known.len_bytes() > old && self.records_bytes - old + known.len_bytes() > RECORDS_BYTES_MAX / 2
    }
    /// Number of live nodes without a known record.
    #[must_use]
    pub fn unrecorded(&self) -> usize {
        self.unrecorded
    }
    /// Whether `node` counts as alive, as suspects do.
    #[must_use]
    pub fn is_live(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|r| r.version.lives())
    }
    /// Whether `node` took leave: nobody need wait for it.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|r| r.version.has_left())
    }
    /// When `node` went without a word, in seconds since this node's start; `None` where it did not, or not before this
    /// node's eyes.
    #[must_use]
    pub fn lost_at_s(&self, node: NodeId) -> Option<u32> {
        let row = self.get(node).filter(|r| !r.version.lives() && !r.version.has_left())?;
        Some(row.since_s).filter(|since_s| *since_s > 0)
    }
    /// What `node` last said of itself, whether or not it lives.
    #[must_use]
    pub fn record(&self, node: NodeId) -> Option<&Arc<VerifiedRecord>> {
        self.get(node)?.known.as_ref()
    }
    /// All known records, those of dead nodes included.
    pub fn records(&self) -> impl Iterator<Item = &NodeRecord> {
        self.rows().filter_map(|(_, r)| r.known.as_ref().map(|k| &k.record))
    }
    /// Records of live nodes, by node.
    #[must_use]
    pub fn live_records(&self) -> Vec<NodeRecord> {
        let live = self.rows().filter(|(_, r)| r.version.lives());
        let mut records: Vec<_> = live.filter_map(|(_, r)| r.known.as_ref().map(|k| k.record.clone())).collect();
        records.sort_unstable_by_key(|r| r.node);
        records
    }
    /// Records of the live nodes that hold rollouts and weights for others, by node.
    pub fn providers(&self) -> impl Iterator<Item = &NodeRecord> {
        self.providers.values().filter_map(|at| self.rows[*at].known.as_ref().map(|k| &k.record))
    }
    /// Number of changes to [`Table::providers`] so far: while it is the same, the nodes are.
    #[must_use]
    pub fn provider_changes(&self) -> u64 {
        self.provider_changes
    }
    /// Live nodes, ascending.
    pub fn live_list(&mut self) -> Arc<Vec<NodeId>> {
        if let Some(list) = &self.live_list {
            return list.clone();
        }
        let mut list: Vec<_> = {
            let places = self.directory.places();
            self.rows().filter(|(_, r)| r.version.lives()).map(|(at, _)| places.node(at)).collect()
        };
        list.sort_unstable();
        self.live_list.insert(Arc::new(list)).clone()
    }
    /// Live nodes with a role, ascending. Searches all nodes for clients, else only those that hold copies.
    #[must_use]
    pub fn with_role(&self, role: Role) -> Vec<NodeId> {
        if role != Role::Client {
            return self.providers().filter(|r| r.has(role)).map(|r| r.node).collect();
        }
        let mut list: Vec<_> = self
            .rows()
            .filter(|(_, r)| r.version.lives())
            .filter_map(|(_, r)| r.known.as_ref().filter(|k| k.record.has(role)).map(|k| k.record.node))
            .collect();
        list.sort_unstable();
        list
    }
}

impl Table {
    /// A table in which only `node` lives, without its record.
    pub(crate) fn of(node: NodeId, version: Version, directory: Arc<Directory>) -> Self {
        let mut table = Self {
            directory,
            rows: Vec::new(),
            count: 0,
            live: 0,
            unrecorded: 0,
            buckets: Box::new([0; BUCKETS]),
            records_bytes: 0,
            providers: BTreeMap::new(),
            provider_changes: 0,
            live_list: None,
        };
        table.insert(node, version, 0);
        table
    }

    fn has(&self, at: usize) -> bool {
        self.rows.get(at).is_some_and(|r| r.present)
    }
    pub(crate) fn find(&self, node: NodeId) -> Option<usize> {
        let at = self.directory.places().find(&node)?;
        self.has(at).then_some(at)
    }
    /// The places of `many` nodes, in order. Takes one lock, and does not wait for a row before it looks for the next
    /// id.
    pub(crate) fn find_all(&self, nodes: impl Iterator<Item = NodeId>, many: usize) -> Vec<Option<usize>> {
        if self.count + many > ROWS_MAX {
            return vec![None; many]; // a place may be given to another node while these are taken
        }
        let places = self.directory.places();
        nodes.map(|node| places.find(&node).filter(|at| self.has(*at))).collect()
    }
    /// The row at a place that has one.
    pub(crate) fn row(&self, at: usize) -> &Row {
        &self.rows[at]
    }
    /// The row at `at`, unless another node has replaced it.
    pub(crate) fn present(&self, at: usize) -> Option<&Row> {
        self.rows.get(at).filter(|r| r.present)
    }
    pub(crate) fn node(&self, at: usize) -> NodeId {
        self.directory.places().node(at)
    }
    pub(crate) fn places(&self) -> MutexGuard<'_, Places> {
        self.directory.places()
    }
    /// Upper bound of all places.
    pub(crate) fn places_end(&self) -> usize {
        self.rows.len()
    }
    pub(crate) fn row_mut_tellings(&mut self, at: usize) -> &mut u8 {
        &mut self.rows[at].tellings
    }
    pub(crate) fn set_convicted(&mut self, at: usize, convicted: bool) {
        self.rows[at].convicted = convicted;
    }
    /// Sets whether the node is in the order of probing. Returns the former value.
    pub(crate) fn set_ordered(&mut self, at: usize, ordered: bool) -> bool {
        std::mem::replace(&mut self.rows[at].ordered, ordered)
    }
    pub(crate) fn get(&self, node: NodeId) -> Option<&Row> {
        self.find(node).map(|at| &self.rows[at])
    }
    /// Number of rows.
    pub(crate) fn len(&self) -> usize {
        self.count
    }
    /// All rows with their places.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (usize, &Row)> {
        self.rows.iter().enumerate().filter(|(_, r)| r.present)
    }
    /// A random one of the rows that `wanted` chooses. `draw` gets their number and returns an index, so each is as
    /// likely as the others. Visits all rows.
    pub(crate) fn some_row(&self, draw: impl FnOnce(usize) -> usize, wanted: impl Fn(&Row) -> bool) -> Option<NodeId> {
        let chosen = || self.rows().filter(|(_, r)| wanted(r));
        let many = chosen().count();
        let (at, _) = if many == 0 { None } else { chosen().nth(draw(many)) }?;
        Some(self.node(at))
    }
    pub(crate) fn buckets(&self) -> &[u64; BUCKETS] {
        &self.buckets
    }
    /// Hash of the table. Equal tables have equal hashes; unequal ones with probability 2⁻⁶⁴, which the next change
    /// ends.
    pub(crate) fn hash(&self) -> u64 {
        self.buckets.iter().fold(0, |h, b| mix(h ^ b))
    }

    /// Replaces a row's part in the hash of its bucket.
    fn refingerprint(&mut self, at: usize, before: Option<(Version, u64)>, after: Option<(Version, u64)>) {
        let (bucket, print) = self.directory.places().print(at);
        let of = |row: Option<(Version, u64)>| row.map_or(0, |row| fingerprint(print, row));
        let slot = &mut self.buckets[bucket];
        *slot = slot.wrapping_sub(of(before)).wrapping_add(of(after));
    }

    /// Records whether the node at `at` is a live holder.
    fn set_provides(&mut self, at: usize, provides: bool) {
        let node = self.node(at);
        if provides {
            self.providers.insert(node, at);
        } else {
            self.providers.remove(&node);
        }
        self.provider_changes += 1;
    }

    /// Adds a new node. Returns its place, which stays the same; `None` when there is no room.
    pub(crate) fn insert(&mut self, node: NodeId, version: Version, now_s: u32) -> Option<usize> {
        if self.count >= ROWS_MAX {
            let at = self.longest_dead()?;
            self.remove(at);
        }
        let at = self.directory.enter(node);
        if at >= self.rows.len() {
            let len = (at + 1).next_multiple_of(ROWS_STEP);
            self.rows.reserve_exact(len - self.rows.len());
            self.rows.resize(len, Row::ABSENT);
        }
        self.count += 1;
        let since_s = if version.lives() { now_s } else { 0 };
        self.rows[at] = Row { version, since_s, present: true, ..Row::ABSENT };
        self.refingerprint(at, None, Some((version.settled(), 0)));
        if version.lives() {
            self.live += 1;
            self.unrecorded += 1;
            self.live_list = None;
        }
        Some(at)
    }

    fn longest_dead(&self) -> Option<usize> {
        let dead = self.rows().filter(|(_, r)| !r.version.lives());
        dead.min_by_key(|(_, r)| r.since_s).map(|(at, _)| at)
    }

    /// Removes the row of a dead node.
    fn remove(&mut self, at: usize) {
        let row = std::mem::replace(&mut self.rows[at], Row::ABSENT);
        self.refingerprint(at, Some((row.version.settled(), row.sequence())), None);
        self.count -= 1;
        self.records_bytes -= row.known.as_ref().map_or(0, |k| k.len_bytes());
        self.directory.leave(std::iter::once(at));
    }

    /// Sets a row's version. The node's record is read only when the node comes or goes: in a large mesh that memory is
    /// cold.
    pub(crate) fn set_version(&mut self, at: usize, version: Version, now_s: u32) {
        let row = &mut self.rows[at];
        let before = std::mem::replace(&mut row.version, version);
        row.convicted = false;
        if before.settled() == version.settled() {
            return; // a suspicion begins or ends
        }
        let sequence = row.sequence();
        let (lived, lives) = (before.lives(), version.lives());
        if lived != lives {
            row.since_s = now_s.max(1);
            let (recorded, holds) = (row.known.is_some(), row.holds());
            self.live = self.live + usize::from(lives) - usize::from(lived);
            self.live_list = None;
            if !recorded {
                self.unrecorded = self.unrecorded + usize::from(lives) - usize::from(lived);
            }
            if holds {
                self.set_provides(at, lives);
            }
        }
        self.refingerprint(at, Some((before.settled(), sequence)), Some((version.settled(), sequence)));
    }

    /// Takes a verified record. Returns `false` when an equal or newer one is known, or there is no room. A node with a
    /// record and no claim counts as dead, of the lowest incarnation.
    pub(crate) fn take(&mut self, known: Arc<VerifiedRecord>, now_s: u32) -> bool {
        let found = self.find(known.record.node);
        if found.is_some_and(|at| self.rows[at].sequence() >= known.record.sequence) {
            return false;
        }
        let dead = Version::alive(0).dead();
        let Some(at) = found.or_else(|| self.insert(known.record.node, dead, now_s)) else { return false };
        let row = &mut self.rows[at];
        let old = row.known.as_ref().map_or(0, |k| k.len_bytes());
        let bytes = self.records_bytes - old + known.len_bytes();
        if bytes > RECORDS_BYTES_MAX {
            return false;
        }
        self.records_bytes = bytes;
        let (version, lives) = (row.version.settled(), row.version.lives());
        let (sequence, held, holds) = (row.sequence(), row.holds(), known.record.holds_rollouts());
        self.unrecorded -= usize::from(lives && row.known.is_none());
        let now = known.record.sequence;
        row.known = Some(known);
        if lives && held != holds {
            self.set_provides(at, holds);
        }
        self.refingerprint(at, Some((version, sequence)), Some((version, now)));
        true
    }

    /// Signed records of the rows at `places`, as many as fit into one message.
    pub(crate) fn signed(&self, places: impl Iterator<Item = usize>, room_bytes: usize) -> Vec<SignedRecord> {
        let mut left = room_bytes;
        let known = places.filter_map(|at| self.rows[at].known.as_ref());
        known
            .map_while(|known| {
                left = left.checked_sub(known.len_bytes())?;
                Some(known.signed.clone())
            })
            .collect()
    }
}

/// A row's part in the hash of its bucket; `print` stands for its node.
fn fingerprint(print: u64, (version, sequence): (Version, u64)) -> u64 {
    mix(mix(print ^ version.0) ^ sequence)
}
