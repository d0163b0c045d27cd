//! Turns the failed Raft calls to a member, several a second, into the beginning and the end of an outage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_protocol::NodeId;
use tokio::time::Instant;

/// A busy line loses single heartbeats, which is no outage.
const OUTAGE_AFTER: Duration = Duration::from_secs(5);

/// The members whose last call failed. A group's connections share it, as openraft opens several to each member.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outages(Arc<Mutex<BTreeMap<NodeId, Failing>>>);

#[derive(Debug)]
struct Failing {
    since: Instant,
    is_reported: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Began,
    Ended,
}

impl Outages {
    /// Notes the outcome of a call.
    pub(crate) fn note(&self, member: NodeId, has_responded: bool, now: Instant) -> Option<Change> {
        let mut members = self.0.lock();
        if has_responded {
            return members.remove(&member)?.is_reported.then_some(Change::Ended);
        }
        let failing = members.entry(member).or_insert(Failing { since: now, is_reported: false });
        let begins = !failing.is_reported && now - failing.since >= OUTAGE_AFTER;
        failing.is_reported |= begins;
        begins.then_some(Change::Began)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outage_is_reported_once_and_a_short_loss_never() {
        let (outages, start) = (Outages::default(), Instant::now());
        let change_at = |second| {
            let has_responded = !matches!(second, 2..4 | 10..500 | 600..700);
            Some((second, outages.note(NodeId([1; 32]), has_responded, start + Duration::from_secs(second))?))
        };
        let changes: Vec<_> = (0..800).filter_map(change_at).collect();
        assert_eq!(changes, [(15, Change::Began), (500, Change::Ended), (605, Change::Began), (700, Change::Ended)]);
    }
}
