//! How a group's times follow the measured round trips between its members.

use std::time::Duration;

use starling_protocol::NodeId;
use starling_transport::distance::delay;

use super::group::Group;
use super::groups::Groups;

impl Groups {
    /// Whether `node`'s replies come in time for it to vote.
    pub(super) fn is_near_enough(&self, node: NodeId) -> bool {
        self.transport.round_trip(node) <= self.config.round_trip_max()
    }

    /// The part of the round trip to `node` that the configured times do not allow for.
    pub(super) fn delay_to(&self, node: NodeId) -> Duration {
        delay(self.transport.round_trip(node).min(self.config.round_trip_max()))
    }

    /// The longest delay to a voter.
    pub(super) fn delay_of_voters(&self, group: &Group) -> Duration {
        group.metrics().membership_config.voter_ids().map(|voter| self.delay_to(voter)).max().unwrap_or_default()
    }

    /// How long a leader counts after the sending of a heartbeat that a quorum acknowledged, or on a follower after its
    /// arrival. openraft sends the next heartbeat only after the reply, so an acknowledgement is two round trips old
    /// when the next one comes.
    pub(super) fn lease(&self, group: &Group) -> Duration {
        let delay = match group.metrics().current_leader.filter(|leader| *leader != self.node) {
            Some(leader) => self.delay_to(leader),
            None => self.delay_of_voters(group),
        };
        self.config.election_timeout_max + 2 * delay
    }

    /// Why this node cannot lead, if no quorum is near enough.
    pub(super) fn why_too_distant(&self, group: &Group) -> Option<String> {
        let voters: Vec<NodeId> = group.metrics().membership_config.voter_ids().collect();
        let distant: Vec<NodeId> = voters.iter().copied().filter(|voter| !self.is_near_enough(*voter)).collect();
        if distant.is_empty() || 2 * distant.len() < voters.len() {
            return None;
        }
        // Whole seconds would hide the margin, and finer figures would change the reason all the time.
        let measured =
            |node: &NodeId| format!("{:.1} s to {}", self.transport.round_trip(*node).as_secs_f64(), node.short());
        let measured: Vec<String> = distant.iter().map(measured).collect();
        Some(format!(
            "a round trip takes {}, and a leader needs replies within {:?}; give all servers a longer --election-timeout",
            measured.join(" and "),
            self.config.round_trip_max()
        ))
    }
}
