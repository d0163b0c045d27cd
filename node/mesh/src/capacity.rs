//! Room for connections: which peers stay connected follows from [`starling_transport::connections`].

use crate::driver::Driver;
use crate::shared::Shared;
use starling_bootstrap::node_id_of;
use starling_protocol::NodeId;
use starling_transport::connections::{InUse, Need};
use std::collections::BTreeSet;
use tokio::time::Instant;

impl Shared {
    /// The reason why no connection to `node` may open, if there is one.
    pub(crate) fn why_no_room(&self, node: NodeId) -> Option<String> {
        let most = self.limits.connections;
        let has_room = self.connections().has_room_for(node, most);
        (!has_room).then(|| format!("calls and streams run on all of {most} connections"))
    }

    /// Keeps the connection to `node` until the value is dropped: a call or stream runs on it.
    pub(crate) fn in_use(&self, node: NodeId) -> Option<InUse> {
        self.connections().begin(node, Instant::now())
    }

    /// Whether this node has so many connections that it need not look for more on its own. Peers that are full close
    /// theirs to it now and then, and would have to close others if it came back at once.
    pub(crate) fn is_well_connected(&self) -> bool {
        self.connections().len() >= self.limits.connections / 2
    }
}

impl Driver {
    /// Closes the connections that are needed least, if that to `newest` was one too many.
    pub(crate) fn make_room(&mut self, newest: NodeId) {
        let (now, most) = (Instant::now(), self.shared.limits.connections);
        let mut victims = Vec::new();
        {
            let kept = self.shared.kept();
            let mut gossip: Option<BTreeSet<NodeId>> = None;
            let (dials, nat) = (&self.dials, &self.nat);
            let mesh_peers = || self.swarm.behaviour().gossip.all_mesh_peers().filter_map(node_id_of).collect();
            let mut connections = self.shared.connections();
            let mut need = |node| {
                // Somebody here waits for a peer that is just being dialled, and others reach this node or its members
                // through a relay.
                let relays = nat.has_place_at(node) || self.shared.relay.serves(node);
                if kept.contains(&node) || dials.is_bootstrap(node) || dials.is_dialling(node) || relays {
                    Need::Kept
                } else if gossip.get_or_insert_with(mesh_peers).contains(&node) {
                    Need::Gossip
                } else {
                    Need::None
                }
            };
            while let Some(victim) = connections.close_least(newest, now, most, &mut need) {
                victims.push(victim);
            }
        }
        for victim in victims {
            self.disconnect(victim, "making capacity for another peer");
        }
    }
}
