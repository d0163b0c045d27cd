//! Joining, and the comparison of tables, over the network; `starling_swim` decides their contents.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use starling_protocol::NodeId;
use starling_protocol::record::SignedRecord;
use starling_swim::{Compared, Difference, Frame, Rows, Welcome};

use super::{Inner, Membership};

/// Members that a busy one may name to this node: as many as this node would name.
const NAMED_MAX: usize = 8;

impl Membership {
    /// Makes these nodes know each other at once, for simulations, as if each had joined and every change had reached
    /// everyone. Costs no message.
    pub fn acquaint(members: &[&Self]) {
        let (mut rows, mut records) = (Rows::default(), Vec::new());
        for member in members {
            let swim = member.inner.swim.lock();
            swim.introduce(&mut rows);
            records.extend(swim.table.record(member.inner.node).cloned());
        }
        for member in members {
            member.inner.hear_table(&rows);
            let (mut swim, now) = (member.inner.swim.lock(), member.inner.elapsed());
            for record in &records {
                swim.take(now, record.clone());
            }
            member.inner.report_holder_changes(&swim);
        }
    }
}

impl Inner {
    /// Announces this node to `peer`, and takes over its table.
    pub(super) async fn join(&self, peer: NodeId, limit: Duration) {
        let frame = self.swim.lock().join();
        match self.request::<Welcome>(peer, &frame, limit).await {
            Some(Welcome::Table { rows, records }) => {
                self.hear_table(&rows);
                self.take_all(peer, &records);
                self.differs.store(true, Ordering::Release);
            }
            Some(Welcome::Elsewhere(peers)) => *self.named.lock() = peers.into_iter().take(NAMED_MAX).collect(),
            None => {}
        }
    }

    pub(super) fn on_join(&self, from: NodeId, incarnation: u64, record: Option<&SignedRecord>) -> Welcome {
        if let Some(record) = record {
            self.take_all(from, std::slice::from_ref(record));
        }
        let mut swim = self.swim.lock();
        let welcome = swim.on_join(self.elapsed(), from, incarnation);
        self.report_events(&mut swim);
        welcome
    }

    /// Exchanges differences of the tables with `peer`.
    pub(super) async fn compare(self: Arc<Self>, peer: NodeId, limit: Duration) {
        let frame = self.swim.lock().compare();
        let Some(Compared::Buckets(theirs)) = self.request::<Compared>(peer, &frame, limit).await else { return };
        self.differs.store(true, Ordering::Release);
        let frame = self.swim.lock().exchange(&theirs);
        let Some(difference) = self.request::<Difference>(peer, &frame, limit).await else { return };
        self.hear_table(&difference.rows);
        self.take_all(peer, &difference.records);
        let wanted = self.swim.lock().records_of(&difference.wanted);
        if !wanted.is_empty() {
            let _nothing: Option<()> = self.request(peer, &Frame::Records(wanted), limit).await;
        }
    }

    pub(super) fn on_compare(&self, from: NodeId, incarnation: u64, hash: u64) -> Compared {
        let mut swim = self.swim.lock();
        let compared = swim.on_compare(self.elapsed(), from, incarnation, hash);
        self.report_events(&mut swim);
        compared
    }

    pub(super) fn on_exchange(&self, buckets: &[u8], rows: &Rows) -> Difference {
        let mut swim = self.swim.lock();
        let difference = swim.on_exchange(self.elapsed(), buckets, rows);
        self.report_events(&mut swim);
        difference
    }

    fn hear_table(&self, rows: &Rows) {
        let mut swim = self.swim.lock();
        swim.hear_table(self.elapsed(), rows);
        self.report_events(&mut swim);
    }
}
