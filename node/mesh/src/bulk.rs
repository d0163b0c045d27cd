//! A second connection to a distant peer, over TCP, for weights and rollouts.
//!
//! libp2p's QUIC uses Cubic, which is slow on a long path that loses packets, whereas the kernel's TCP can use BBR.
//! Heartbeats and a window's probes stay on the main connection, where no lost packet of a chunk holds them up. The side
//! that dialled the main connection dials this one, too. Where that fails, both punch a hole for it.

use crate::calls::{self, Signal};
use crate::config::without_peer;
use crate::driver::Driver;
use crate::links::Link;
use crate::reach::{Reach, ip_of, is_relayed, is_tcp, is_tunnelled};
use crate::shared::Command;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::ConnectionId;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use starling_bootstrap::identity::peer_id_of_known;
use starling_protocol::NodeId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Below this round trip, Cubic recovers from a loss quickly enough.
const DISTANT_FROM: Duration = Duration::from_millis(10);
/// A node dials no further bulk connection while it has so many.
const CONNECTIONS_MAX: usize = 64;
/// The pause between two dials of a bulk connection to one peer.
const DIAL_PAUSE: Duration = Duration::from_mins(1);

/// How a bulk connection is dialled.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BulkDial {
    /// At a TCP port that the peer has open.
    Plain,
    /// By both sides at once from their listening ports, which passes two routers that keep port numbers.
    Punched,
}

fn is_due(link: &Link, kind: BulkDial, pause: Duration, now: Instant) -> bool {
    link.last_bulk_dial(kind).is_none_or(|at| now.saturating_duration_since(at) >= pause)
}

impl Driver {
    pub(crate) fn dial_bulk(&mut self, now: Instant) {
        let (served, others): (Vec<_>, Vec<_>) = self.shared.links().into_iter().partition(|link| link.has_bulk());
        let is_distant = |link: &Arc<Link>| link.is_confirmed() && link.shortest_round_trip() >= DISTANT_FROM;
        for link in others.into_iter().filter(is_distant).take(CONNECTIONS_MAX.saturating_sub(served.len())) {
            if is_due(&link, BulkDial::Plain, DIAL_PAUSE, now) {
                self.dial_plain_bulk(&link, now);
            }
            // A plain dial of either side gets its chance first.
            let patience = Duration::from_secs(1) + 8 * link.shortest_round_trip();
            if self.shared.local < link.node
                && is_due(&link, BulkDial::Punched, DIAL_PAUSE, now)
                && link.with_best(|line| now.saturating_duration_since(line.since) >= patience) == Some(true)
                && self.punch_address(&link).is_some()
            {
                self.ask_to_punch(link);
            }
        }
    }

    fn dial_plain_bulk(&mut self, link: &Link, now: Instant) {
        let addresses = self.bulk_addresses(link);
        if addresses.is_empty() {
            return;
        }
        let options = DialOpts::peer_id(peer_id_of_known(link.node)).addresses(addresses);
        // From the listening port, it would have the same four numbers as a main connection over TCP.
        let options = options.condition(PeerCondition::Always).allocate_new_port().build();
        link.set_bulk_dial(BulkDial::Plain, options.connection_id(), now);
        let _tried_again_later = self.swarm.dial(options);
    }

    /// Has both sides dial at the same moment, so that each router has seen its own node's packet before the other's.
    fn ask_to_punch(&self, link: Arc<Link>) {
        if link.is_punching.swap(true, Ordering::Relaxed) {
            return;
        }
        let shared = Arc::clone(&self.shared);
        self.shared.spawn(async move {
            let attempt = async {
                // The probe leaves an open stream, on which the request takes half a round trip.
                calls::signal(&shared, &link, Signal::Probe).await.ok()?;
                let dial = async {
                    sleep(link.round_trip() / 2).await;
                    shared.try_command(Command::Punch { node: link.node });
                };
                tokio::join!(calls::signal(&shared, &link, Signal::Punch), dial).0.ok()
            };
            if !matches!(timeout(DIAL_PAUSE, attempt).await, Ok(Some(_))) {
                sleep(DIAL_PAUSE).await;
            }
            link.is_punching.store(false, Ordering::Relaxed);
        });
    }

    /// Dials this node's half of a punched connection. A peer cannot make it dial often, or any host but the peer's own.
    pub(crate) fn punch_bulk(&mut self, node: NodeId, now: Instant) {
        let Some(link) = self.shared.link(node).filter(|link| !link.has_bulk()) else { return };
        let is_due = is_due(&link, BulkDial::Punched, DIAL_PAUSE / 2, now);
        let Some(address) = self.punch_address(&link).filter(|_| is_due) else { return };
        self.nat.on_asked(&address, now);
        let options = DialOpts::peer_id(peer_id_of_known(node)).addresses(vec![address]);
        let options = options.condition(PeerCondition::Always);
        // One side has to be the TLS server.
        let options = if self.shared.local < node { options.build() } else { options.override_role().build() };
        link.set_bulk_dial(BulkDial::Punched, options.connection_id(), now);
        let _tried_again_later = self.swarm.dial(options);
    }

    /// The peer's own TCP port at the public host from which its QUIC packets come.
    fn punch_address(&self, link: &Link) -> Option<Multiaddr> {
        let main =
            link.with_best(|line| (!line.is_relayed && !is_tcp(&line.remote)).then(|| line.remote.clone()))??;
        let host = ip_of(&main).filter(|ip| Reach::of_ip(*ip) == Reach::Outside)?;
        let mut known = self.shared.book().addresses(link.node);
        known.retain(|it| is_tcp(it) && !is_relayed(it) && !is_tunnelled(it));
        // A public address may name a forwarded port, which differs from the one that the peer dials from.
        let port = known.iter().min_by_key(|it| Reach::of(it))?.iter().find(|part| matches!(part, Protocol::Tcp(_)))?;
        Some(Multiaddr::from(host).with(port))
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
        self.shared.link(node).is_some_and(|link| link.is_bulk_dial(dial))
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
