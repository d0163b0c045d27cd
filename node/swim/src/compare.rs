//! The comparison of two tables: their hashes first, then those of 256 buckets, then the rows of some that differ. In a
//! mesh where nothing changes a comparison takes two messages of a few bytes, whatever its size.
//!
//! ```text
//! compare ─ hash ─▶ on_compare      ◀─ hashes of all buckets, if the tables differ
//! exchange ─ rows of some buckets that differ ─▶ on_exchange      ◀─ newer rows and records, ids of older records
//! records_of ─ records of those ─▶ taken
//! ```

use std::time::Duration;

use rand::RngExt;
use starling_protocol::NodeId;
use starling_protocol::record::SignedRecord;

use crate::state::Version;
use crate::swim::Swim;
use crate::table::BUCKETS;
use crate::wire::{Compared, Difference, Frame, Rows, Welcome};

/// Most rows in one exchange: 2,000 × 48 bytes is 96 KiB.
const ROWS_MAX: usize = 2_000;
/// Most bytes of records in one message: about 800 usual ones.
const RECORDS_BYTES_MAX: usize = 256 << 10;
/// Nodes named to a joining node when too many join at once.
const NAMED: usize = 8;
/// A table of up to this many nodes (3 KiB) is given to everyone who asks.
const SMALL_TABLE: usize = 64;

impl Swim {
    /// The message that announces this node.
    #[must_use]
    pub fn join(&self) -> Frame {
        let record = self.table.record(self.node).map(|k| k.signed.clone());
        Frame::Join { incarnation: self.incarnation(), record }
    }

    /// Answers a node that joins: with the whole table, unless too many join at once.
    pub fn on_join(&mut self, now: Duration, from: NodeId, incarnation: u64) -> Welcome {
        self.hear_alive(now, from, incarnation);
        if self.table.len() > SMALL_TABLE && !self.admits_join(now) {
            return Welcome::Elsewhere(self.some_live(NAMED, from));
        }
        let records = self.table.signed(self.table.rows().map(|(at, _)| at), RECORDS_BYTES_MAX);
        Welcome::Table { rows: self.rows_where(|_| true), records }
    }

    /// Takes the rows of another node's table.
    pub fn hear_table(&mut self, now: Duration, rows: &Rows) {
        self.hear_rows(now, rows);
    }

    /// Adds this node's own row.
    pub fn introduce(&self, rows: &mut Rows) {
        if let Some(own) = self.table.get(self.node) {
            rows.push(self.node, own.version, own.sequence());
        }
    }

    /// The message that begins a comparison.
    #[must_use]
    pub fn compare(&self) -> Frame {
        Frame::Compare { incarnation: self.incarnation(), hash: self.table.hash() }
    }

    /// Answers the comparison that `from` began.
    pub fn on_compare(&mut self, now: Duration, from: NodeId, incarnation: u64, hash: u64) -> Compared {
        self.hear_alive(now, from, incarnation);
        if self.table.hash() == hash {
            return Compared::Same;
        }
        Compared::Buckets(self.table.buckets().to_vec())
    }

    /// The message with this node's rows in some buckets that differ from `theirs`, starting at a random one.
    pub fn exchange(&mut self, theirs: &[u64]) -> Frame {
        let start = self.rng().random_range(0..BUCKETS);
        let (ours, each) = (self.table.buckets(), self.table.len().div_ceil(BUCKETS));
        let differing = (0..BUCKETS).map(|i| (start + i) % BUCKETS).filter(|b| theirs.get(*b) != Some(&ours[*b]));
        let some = differing.take((ROWS_MAX / each.max(1)).max(1));
        let buckets: Vec<_> = some.filter_map(|b| u8::try_from(b).ok()).collect();
        let asked = mask(&buckets);
        Frame::Exchange { rows: self.rows_where(|bucket| asked[bucket]), buckets }
    }

    /// Answers with the rows and records that are newer here than `theirs`, which are all of the other node's rows in
    /// `buckets`.
    pub fn on_exchange(&mut self, now: Duration, buckets: &[u8], theirs: &Rows) -> Difference {
        // A row of theirs that this node still lacks was refused: the table is full, or the claim is from the future.
        let found = self.hear_rows(now, theirs);
        let mut listed: Vec<Option<(Version, u64)>> = vec![None; self.table.places_end()];
        for ((_, version, sequence), at) in theirs.iter().zip(found) {
            if let Some(at) = at {
                listed[at] = Some((version, sequence));
            }
        }
        let asked = mask(buckets);
        let mut difference = Difference::default();
        let mut newer = Vec::new();
        let places = self.table.places();
        for (at, row) in self.table.rows().filter(|(at, _)| asked[places.bucket(*at)]) {
            let (version, sequence) = (row.version.settled(), row.sequence());
            if listed[at].is_none_or(|(theirs, _)| theirs < version) {
                difference.rows.push(places.node(at), version, sequence);
            }
            let theirs = listed[at].map_or(0, |(_, theirs)| theirs);
            if theirs > sequence {
                difference.wanted.push(places.node(at));
            } else if theirs < sequence {
                newer.push(at);
            }
        }
        drop(places);
        difference.records = self.table.signed(newer.into_iter(), RECORDS_BYTES_MAX);
        difference
    }

    /// Records of `wanted`, as many as fit into one message.
    #[must_use]
    pub fn records_of(&self, wanted: &[NodeId]) -> Vec<SignedRecord> {
        let places = wanted.iter().take(ROWS_MAX).filter_map(|node| self.table.find(*node));
        self.table.signed(places, RECORDS_BYTES_MAX)
    }

    /// The rows of the buckets that `wanted` chooses.
    fn rows_where(&self, wanted: impl Fn(usize) -> bool) -> Rows {
        let places = self.table.places();
        let mut rows = Rows::default();
        for (at, row) in self.table.rows().filter(|(at, _)| wanted(places.bucket(*at))) {
            rows.push(places.node(at), row.version.settled(), row.sequence());
        }
        rows
    }
}

/// The set of `buckets`, as a flag for each bucket.
fn mask(buckets: &[u8]) -> [bool; BUCKETS] {
    let mut asked = [false; BUCKETS];
    buckets.iter().for_each(|b| asked[usize::from(*b)] = true);
    asked
}

#[cfg(test)]
mod tests {
    use starling_fixtures::TestKey;
    use starling_protocol::record::{NodeRecord, Role};
    use starling_protocol::{Hash, Timestamp};

    use super::*;
    use crate::records::verified;

    const NOW: Duration = Duration::from_secs(9);

    fn id(n: u32) -> NodeId {
        NodeId(Hash::of(&n.to_le_bytes()).0)
    }

    fn record(node: NodeId, sequence: u64) -> SignedRecord {
        let record = NodeRecord { sequence, ..starling_fixtures::record(node, Role::Client) };
        SignedRecord::seal(&record, &TestKey(node))
    }

    fn take_all(swim: &mut Swim, records: &[SignedRecord]) {
        for record in records {
            swim.take(NOW, verified(record, &TestKey(id(0))).unwrap());
        }
    }

    /// Compares once, like two nodes over the network. Returns whether the tables differed.
    fn compare(a: &mut Swim, b: &mut Swim) -> bool {
        let Frame::Compare { incarnation, hash } = a.compare() else { unreachable!() };
        let Compared::Buckets(theirs) = b.on_compare(NOW, a.node, incarnation, hash) else { return false };
        let Frame::Exchange { buckets, rows } = a.exchange(&theirs) else { unreachable!() };
        let difference = b.on_exchange(NOW, &buckets, &rows);
        a.hear_table(NOW, &difference.rows);
        take_all(a, &difference.records);
        let wanted = a.records_of(&difference.wanted);
        take_all(b, &wanted);
        true
    }

    #[test]
    fn two_tables_are_equal_after_some_comparisons_whatever_each_lacked() {
        let new = |n| Swim::new(id(n), Timestamp(1_000), Duration::from_secs(2), u64::from(n), usize::MAX, None);
        let (mut a, mut b) = (new(1), new(2));
        a.hear_alive(NOW, id(2), 1_000);
        for n in 3..5_000 {
            let (swim, other) = if n % 3 == 0 { (&mut a, &mut b) } else { (&mut b, &mut a) };
            swim.hear_alive(NOW, id(n), 1_000);
            swim.take(NOW, verified(&record(id(n), 7), &TestKey(id(0))).unwrap());
            if n % 5 == 0 {
                other.hear_alive(NOW, id(n), 1_000);
                other.take(NOW, verified(&record(id(n), 6 + u64::from(n % 2)), &TestKey(id(0))).unwrap());
            }
        }
        let rounds = (1..).take_while(|_| compare(&mut a, &mut b)).count();
        assert!((2..20).contains(&rounds), "{rounds}");
        for swim in [&a, &b] {
            assert_eq!((swim.table.live(), swim.table.unrecorded()), (4_999, 2));
            assert!(swim.table.records().all(|r| r.sequence == 7));
        }
        assert_eq!(a.table.live_records().len(), 4_997);
    }

    #[test]
    fn a_row_that_says_dead_is_doubted_and_not_believed() {
        let new = |n| Swim::new(id(n), Timestamp(1_000), Duration::from_secs(2), u64::from(n), usize::MAX, None);
        let (mut a, mut b) = (new(1), new(2));
        for swim in [&mut a, &mut b] {
            swim.hear_alive(NOW, id(3), 1_000);
        }
        let target = std::iter::from_fn(|| b.next_target()).find(|(node, _)| *node == id(3)).unwrap();
        b.probed(NOW, target.0, target.1, false, 0);
        b.expire(NOW + Duration::from_secs(60), |_| Duration::ZERO);
        assert!(!b.table.is_live(id(3)));
        assert!(compare(&mut a, &mut b));
        assert!(a.table.is_live(id(3)) && a.has_doubts());
        assert_eq!(a.next_target().map(|(node, _)| node), Some(id(3)));
    }
}
