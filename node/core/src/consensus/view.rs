//! The leader of a group, as far as this node can know.

use std::time::Duration;

use starling_protocol::{NodeId, Term};
use tokio::time::Instant;

/// The leader of a group, as of a moment ago: it may have changed by the time this is read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeaderView {
    /// The leader that this node heard of a short while ago; `None` when it hears none.
    pub leader: Option<NodeId>,
    /// The newest term that this node knows.
    pub term: Term,
    /// Whether this node may act as the leader: it is the leader of `term`, and a quorum answered it within the
    /// election timeout. It becomes false about an election timeout after the quorum was lost, which is before
    /// another leader can have been elected.
    pub is_self: bool,
    /// Time at which a quorum last answered this node as the leader.
    pub quorum_acked_at: Option<Instant>,
    /// The reason why there is no leader, once that has lasted.
    pub wait: Option<String>,
    /// Whether the group has no leader because it needs none. A command wakes it.
    pub is_quiet: bool,
}

impl LeaderView {
    /// Time since a quorum last answered this node as the leader.
    #[must_use]
    pub fn quorum_age(&self) -> Option<Duration> {
        self.quorum_acked_at.map(|at| at.elapsed())
    }
    /// Whether two views are equal, apart from the time of the last answer.
    pub(super) fn eq_ignoring_time(&self, other: &Self) -> bool {
        let timeless = |v: &Self| Self { quorum_acked_at: None, ..v.clone() };
        timeless(self) == timeless(other)
    }
}
