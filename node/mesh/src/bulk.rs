//! A second connection to a distant peer, over TCP, for weights and rollouts.
//!
//! libp2p's QUIC uses Cubic, which is slow on a long path that loses packets, whereas the kernel's TCP can use BBR.
//! Heartbeats and a window's probes stay on the main connection, where no lost packet of a chunk holds them up. The side
//! that dialled the main connection dials this one, too.

use crate::calls::{self, Signal};
use crate::config::without_peer;
use crate::driver::Driver;
use crate::links::Link;
use crate::reach::{Reach, is_relayed, is_tcp};
use libp2p::Multiaddr;
use libp2p::swarm::ConnectionId;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use starling_bootstrap::identity::peer_id_of_known;
use starling_protocol::NodeId;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Below this round trip, Cubic recovers from a loss quickly enough.
const DISTANT_FROM: Duration = Duration::from_millis(10);
/// A node dials no further bulk connection while it has so many.
const CONNECTIONS_MAX: usize = 64;
/// The pause between two dials of a bulk connection to one peer.
const DIAL_PAUSE: Duration = Duration::from_mins(1);

impl Driver {
    pub(crate) fn dial_bulk(&mut self, now: Instant) {
        let (served, others): (Vec<_>, Vec<_>) = self.shared.links().into_iter().partition(|link| link.has_bulk());
        let is_due = |link: &Arc<Link>| {
            link.is_confirmed()
                && link.shortest_round_trip() >= DISTANT_FROM
                && link.bulk_dial().is_none_or(|(_, at)| now.saturating_duration_since(at) >= DIAL_PAUSE)
        };
        for link in others.into_iter().filter(is_due).take(CONNECTIONS_MAX.saturating_sub(served.len())) {
            let addresses = self.bulk_addresses(&link);
            let is_reachable = !addresses.is_empty();
            let options = DialOpts::peer_id(peer_id_of_known(link.node)).addresses(addresses);
            // From the listening port, it would have the same four numbers as a main connection over TCP.
            let options = options.condition(PeerCondition::Always).allocate_new_port().build();
            if is_reachable {
                link.set_bulk_dial(options.connection_id(), now);
                let _tried_again_later = self.swarm.dial(options);
            }
        }
    }

    /// The TCP addresses on the host at which this node has dialled the peer.
    fn bulk_addresses(&self, link: &Link) -> Vec<Multiaddr> {
        let dialled = link.with_best(|line| (line.is_dialled && !line.is_relayed).then(|| without_peer(&line.remote)));
        match dialled.flatten().filter(|main| Reach::of(main) > Reach::Machine) {
            None => Vec::new(),
            Some(main) if is_tcp(&main) => vec![main],
            Some(main) => {
                let mut known = self.shared.book().addresses(link.node);
                known.retain(|it| is_tcp(it) && !is_relayed(it) && it.iter().next() == main.iter().next());
                known
            }
        }
    }

    pub(crate) fn is_bulk_dial(&self, node: NodeId, dial: ConnectionId) -> bool {
        self.shared.link(node).and_then(|link| link.bulk_dial()).is_some_and(|(id, _)| id == dial)
    }

    /// Tells the peer what the new connection is for.
    pub(crate) fn announce_bulk(&self, node: NodeId) {
        let Some(link) = self.shared.link(node) else { return };
        let shared = Arc::clone(&self.shared);
        self.shared.spawn(async move { drop(calls::signal(&shared, &link, Signal::Bulk).await) });
    }

    /// Closes bulk connections whose main one has ended. They are most likely dead too, and TCP would take another 20 s
    /// to notice, in which nobody would dial the peer.
    pub(crate) fn close_orphaned_bulk(&mut self) {
        for link in self.shared.links() {
            for connection in link.orphaned_bulk() {
                self.shared.connection_closed(link.node, connection);
                self.swarm.close_connection(connection);
            }
        }
    }
}
