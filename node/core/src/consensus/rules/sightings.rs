//! Turns the coming and going of nodes into "steadily alive" and "gone for good".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_protocol::NodeId;

/// How long each node has been alive or dead. Kept by one leader for one term: a new leader waits the full times again,
/// which errs on the side of no change.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sightings {
    /// Whether the node is alive, and since when.
    seen: BTreeMap<NodeId, (bool, Duration)>,
}

impl Sightings {
    /// Notes at `now` (on any clock that does not go back) which nodes of `known` are alive, and forgets all others.
    pub(crate) fn note(&mut self, now: Duration, known: &BTreeSet<NodeId>, live: &BTreeSet<NodeId>) {
        self.seen.retain(|node, _| known.contains(node));
        for node in known {
            let alive = live.contains(node);
            let entry = self.seen.entry(*node).or_insert((alive, now));
            if entry.0 != alive {
                *entry = (alive, now);
            }
        }
    }
    fn which(&self, now: Duration, alive: bool, for_at_least: Duration) -> BTreeSet<NodeId> {
        let lasting = |(a, since): &(bool, Duration)| *a == alive && now.saturating_sub(*since) >= for_at_least;
        self.seen.iter().filter(|(_, s)| lasting(s)).map(|(n, _)| *n).collect()
    }
    /// Nodes that have been alive without a break for `time`.
    pub(crate) fn steady(&self, now: Duration, time: Duration) -> BTreeSet<NodeId> {
        self.which(now, true, time)
    }
    /// Nodes that have been dead without a break for `time`.
    pub(crate) fn gone(&self, now: Duration, time: Duration) -> BTreeSet<NodeId> {
        self.which(now, false, time)
    }
}
