//! Notices a member whose log has gone back, as happens when its store is restored from a backup or a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_protocol::{NodeId, Term};

/// What each member has acknowledged to this node as its leader. A group's connections share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Acknowledged(Arc<Mutex<BTreeMap<NodeId, Log>>>);

#[derive(Clone, Copy, Debug, Default)]
struct Log {
    /// A later leader may replace entries, so only those of one term are compared.
    term: Term,
    len: u64,
    has_gone_back: bool,
}

impl Acknowledged {
    fn of(&self, member: NodeId, term: Term) -> Log {
        self.0.lock().get(&member).copied().filter(|log| log.term == term).unwrap_or_default()
    }

    pub(super) fn len(&self, member: NodeId, term: Term) -> u64 {
        self.of(member, term).len
    }

    pub(super) fn note_len(&self, member: NodeId, term: Term, len: u64) {
        let mut logs = self.0.lock();
        let log = logs.entry(member).or_default();
        if (term, len) > (log.term, log.len) {
            *log = Log { term, len, has_gone_back: log.has_gone_back && term == log.term };
        }
    }

    pub(super) fn note_gone_back(&self, member: NodeId, term: Term) {
        self.0.lock().insert(member, Log { term, len: 0, has_gone_back: true });
    }

    pub(crate) fn has_gone_back(&self, member: NodeId, term: Term) -> bool {
        self.of(member, term).has_gone_back
    }

    /// Lets `member` begin again with the log that it has.
    pub(crate) fn forget(&self, member: NodeId) {
        self.0.lock().remove(&member);
    }
}
