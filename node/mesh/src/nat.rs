//! A node behind a router: how it notices, the relays through which others reach it, and the direct connections that
//! replace relayed ones.

use crate::config::without_peer;
use crate::driver::Driver;
use crate::external::ExternalAddresses;
use crate::links::{Connection, Link};
use crate::reach::{Reach, ip_of, is_relayed, is_tunnelled};
use crate::router::{Change, RouterPorts};
use libp2p::core::transport::ListenerId;
use libp2p::kad::Mode;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::ConnectionId;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::{Multiaddr, dcutr, identify, relay};
use starling_bootstrap::identity::peer_id_of_known;
use starling_bootstrap::node_id_of;
use starling_protocol::NodeId;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Relays through which a node is reached: one may go away.
const RELAYS_MAX: usize = 2;
/// How long a relay that refused or did not answer is left alone.
const REFUSED_FOR: Duration = Duration::from_secs(5);
/// A relay that has not answered by then gets company.
const RESERVE_LIMIT: Duration = Duration::from_secs(5);
/// Ages at which a reservation is not being renewed, see [`Reservation::may_end`]. Renewal comes after 18 hours or more,
/// depending on the two clocks.
const UNTOUCHED: Range<Duration> = Duration::from_secs(2)..Duration::from_hours(17);
/// A node says that it lacks a relay after this time: it takes a moment to hear from its peers who relays.
const LACK_AFTER: Duration = Duration::from_secs(3);
/// A connected peer is not dialled at its own addresses more often than this.
const STRAIGHT_PAUSE: Duration = Duration::from_secs(60);
/// A relayed connection that a direct one has replaced stays so long, as the peer's last calls may still use it.
const REPLACED_AFTER: Duration = Duration::from_secs(5);
/// Firewalls let in answers from where a packet was sent to, for about so long.
const ANSWERS_FOR: Duration = Duration::from_secs(300);
/// Addresses that are remembered for that: some dials a second.
const ASKED_MAX: usize = 4096;

/// The driver's state for routers and relays.
#[derive(Debug, Default)]
pub(crate) struct Nat {
    /// Whether this node is to be reached from other networks.
    is_wanted: bool,
    /// Addresses that the operator or the router names, and through which no member has come in yet. A firewall on this
    /// machine or at the provider may still be in the way.
    unproven: BTreeSet<Multiaddr>,
    external: ExternalAddresses,
    /// Members that relay, each with the address that others are told.
    relays: BTreeMap<NodeId, Multiaddr>,
    /// Listeners at relays.
    places: HashMap<ListenerId, Reservation>,
    refused: BTreeMap<NodeId, Instant>,
    /// The last time that each peer was dialled straight.
    straight: BTreeMap<NodeId, Instant>,
    /// Whether there are members in other networks.
    has_met_outside: bool,
    /// The time since which this node has no relay, and whether that was logged.
    lacking: Option<(Instant, bool)>,
    mode: Option<Mode>,
    /// The last time at which this node sent something to an address.
    asked: HashMap<IpAddr, Instant>,
}

/// A place at a relay, where others find this node.
#[derive(Debug)]
struct Reservation {
    relay: NodeId,
    since: Instant,
    /// The last time that the relay agreed.
    given: Option<Instant>,
}

impl Reservation {
    /// Whether the relay may still agree, or has.
    fn counts(&self, now: Instant) -> bool {
        self.given.is_some() || now.saturating_duration_since(self.since) < RESERVE_LIMIT
    }

    /// Whether it may be given back. libp2p's client panics if the relay agrees to what was given back meanwhile
    /// (libp2p-relay 0.22, `priv_client.rs`), so it must not be asked for or renewed at that time.
    fn may_end(&self, now: Instant) -> bool {
        self.given.is_some_and(|at| UNTOUCHED.contains(&now.saturating_duration_since(at)))
    }
}

impl Nat {
    pub(crate) fn new(is_wanted: bool, external: &[Multiaddr]) -> Self {
        let external = ExternalAddresses::new(external);
        Self { is_wanted, unproven: external.addresses().iter().cloned().collect(), external, ..Self::default() }
    }

    /// Makes a node that started on loopback look for relays.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Notes that this node dials `address`.
    pub(crate) fn on_asked(&mut self, address: &Multiaddr, now: Instant) {
        let Some(ip) = ip_of(address).filter(|_| !is_relayed(address)) else { return };
        if self.asked.len() >= ASKED_MAX {
            self.asked.retain(|_, at| now.saturating_duration_since(*at) < ANSWERS_FOR);
        }
        self.asked.insert(ip, now);
    }

    /// Whether a packet from `address` may be an answer, which every firewall lets in.
    fn may_answer(&self, address: &Multiaddr, now: Instant) -> bool {
        let asked = ip_of(address).and_then(|ip| self.asked.get(&ip));
        asked.is_some_and(|at| now.saturating_duration_since(*at) < ANSWERS_FOR)
    }

    /// How many relays a node with these `external` addresses needs.
    fn relays_needed(&self, external: &[Multiaddr]) -> usize {
        if !self.is_wanted || external.iter().any(|address| !self.unproven.contains(address)) {
            0
        } else if external.is_empty() {
            RELAYS_MAX
        } else {
            1
        }
    }

    /// Whether a connection from `from` to this node's address `dialled` shows that others can dial it, too. It does
    /// not if this node sent something there before, as firewalls let replies in.
    fn is_proof(&self, from: &Multiaddr, dialled: &Multiaddr, now: Instant) -> bool {
        let is_unasked = is_tunnelled(from) || !self.may_answer(from, now);
        Reach::of_remote(from) == Reach::Outside && Reach::of(dialled) == Reach::Outside && is_unasked
    }

    /// Whether others reach this node through `relay`, or soon will.
    pub(crate) fn has_place_at(&self, relay: NodeId) -> bool {
        self.places.values().any(|place| place.relay == relay)
    }

    /// Whether `node` offered to relay when it was last connected.
    pub(crate) fn knows_relay(&self, node: NodeId) -> bool {
        self.relays.contains_key(&node)
    }

    /// Whether this node has dialled the relay before, at an address that it still lists. A later connection that proves
    /// nothing takes nothing of that.
    fn is_proven(&self, relay: NodeId, listed: &[Multiaddr]) -> bool {
        self.relays.get(&relay).is_some_and(|address| listed.contains(address))
    }

    fn is_free(&self, relay: NodeId, now: Instant) -> bool {
        !self.has_place_at(relay)
            && self.refused.get(&relay).is_none_or(|at| now.saturating_duration_since(*at) >= REFUSED_FOR)
    }
}

/// Whether a peer is seen at a public IP address that is not among those that it lists as its own.
fn is_translated(seen: &Multiaddr, listed: &[Multiaddr]) -> bool {
    Reach::of(seen) == Reach::Outside && ip_of(seen).is_some_and(|ip| !listed.iter().any(|a| ip_of(a) == Some(ip)))
}

impl Driver {
    /// Learns from a peer of this mesh whether it relays, and whether it came in from outside.
    pub(crate) fn on_peer_told(&mut self, node: NodeId, connection: ConnectionId, info: &identify::Info) {
        // A bulk connection may have been punched, and so says nothing about who can be dialled.
        let Some(link) = self.shared.link(node).filter(|link| !link.is_bulk_dial(connection)) else { return };
        let line = |line: &Connection| (line.remote.clone(), line.is_dialled, line.is_relayed);
        let Some((remote, is_dialled, is_through_relay)) = link.with_line(connection, line) else { return };
        let observed = without_peer(&info.observed_addr);
        if is_through_relay {
            if !is_dialled {
                self.nat.external.on_came_through_relay(Instant::now());
            }
            return self.dial_straight(node, info);
        }
        if !is_dialled {
            self.nat.external.on_dialled_at(&observed);
        } else if self.shared.relay.is_invited(node) && self.nat.external.on_seen_at(&observed) {
            self.nat.unproven.extend(self.nat.external.addresses().iter().cloned());
        }
        // Others must reach the relay as well. This node did, unless the relay came to it or both met half-way.
        let is_open = (is_dialled || Reach::of_remote(&remote) < Reach::Outside)
            && self.shared.punch(node) != Some(Ok(connection));
        let offers = info.protocols.contains(&relay::HOP_PROTOCOL_NAME);
        // That this node reaches the relay at an address proves more than that the relay lists it: it lists those of its
        // containers and its local network, too.
        let dialled = is_dialled.then(|| without_peer(&remote));
        let listed: Vec<_> = info.listen_addrs.iter().filter(|a| !is_relayed(a)).map(without_peer).collect();
        link.set_crosses_nat(connection, is_translated(&remote, &listed));
        if !offers {
            self.nat.relays.remove(&node);
        } else if is_open {
            // Of several that reach as far, the first.
            let farther = |best: Multiaddr, next| if Reach::of(&next) > Reach::of(&best) { next } else { best };
            let address = dialled.into_iter().chain(listed).reduce(farther);
            address.map(|address| self.nat.relays.insert(node, address));
        } else if !self.nat.is_proven(node, &listed) {
            self.nat.relays.remove(&node);
            if self.relays_needed() > 0 {
                self.dial_straight(node, info);
            }
        }
        // While there is a relayed connection, a direct one may have come through a hole in the firewall.
        if !is_dialled && !link.has_relayed() {
            self.on_came_in(&remote, &observed);
        }
    }

    /// Dials a peer at the public addresses that it has itself: one that came through a relay, or may be one. The dial
    /// leaves from a new port, for which no firewall has a hole yet, so that it shows whether others can dial the peer.
    fn dial_straight(&mut self, node: NodeId, info: &identify::Info) {
        let is_public = |a: &&Multiaddr| !is_relayed(a) && Reach::of(a) == Reach::Outside;
        let public: Vec<Multiaddr> = info.listen_addrs.iter().filter(is_public).map(without_peer).collect();
        let now = Instant::now();
        let is_new = self.nat.straight.get(&node).is_none_or(|at| now.saturating_duration_since(*at) >= STRAIGHT_PAUSE);
        if public.is_empty() || !is_new {
            return;
        }
        self.nat.straight.retain(|_, at| now.saturating_duration_since(*at) < STRAIGHT_PAUSE);
        self.nat.straight.insert(node, now);
        public.iter().for_each(|address| self.nat.on_asked(address, now));
        let options = DialOpts::peer_id(peer_id_of_known(node)).addresses(public).condition(PeerCondition::Always);
        if let Err(error) = self.swarm.dial(options.allocate_new_port().build()) {
            tracing::debug!(peer = %node.short(), %error, "cannot dial a peer straight");
        }
    }

    /// Notes that a member has dialled an address of this machine, or one that its router forwards.
    fn on_came_in(&mut self, from: &Multiaddr, dialled: &Multiaddr) {
        if !self.nat.is_wanted || !self.nat.is_proof(from, dialled, Instant::now()) {
            return;
        }
        if self.nat.unproven.remove(dialled) {
            tracing::info!(address = %dialled, %from, "reached at an external address");
        } else if self.shared.listens_on(dialled) && !self.shared.external().contains(dialled) {
            tracing::info!(address = %dialled, %from, "reached from outside");
            self.swarm.add_external_address(dialled.clone());
            self.shared.add_external(dialled);
            self.on_reach_changed();
        }
    }

    /// Offers to relay, or stops it, as this node can or cannot be dialled from outside.
    pub(crate) fn on_reach_changed(&mut self) {
        let is_open = !self.shared.external().is_empty() || self.nat.is_wanted && !self.shared.offered().is_empty();
        if self.shared.relay.set_open(is_open) {
            let peers: Vec<_> = self.swarm.connected_peers().copied().collect();
            self.swarm.behaviour_mut().identify.push(peers);
        }
        self.set_search_mode();
    }

    /// Others' searches must not end at a node that cannot be dialled.
    fn set_search_mode(&mut self) {
        let is_hidden = self.shared.external().is_empty() && self.nat.places.values().any(|p| p.given.is_some());
        let mode = if is_hidden { Mode::Client } else { Mode::Server };
        if self.nat.mode.replace(mode) != Some(mode) {
            self.swarm.behaviour_mut().kad.set_mode(Some(mode));
        }
    }

    pub(crate) fn on_relay_client(&mut self, event: &relay::client::Event) {
        let relay::client::Event::ReservationReqAccepted { relay_peer_id, .. } = event else { return };
        let relay = node_id_of(relay_peer_id);
        if let Some(place) = self.nat.places.values_mut().find(|place| Some(place.relay) == relay) {
            if place.given.replace(Instant::now()).is_none() {
                tracing::info!(relay = %place.relay.short(), "others reach this node through a relay");
            }
            self.set_search_mode();
        }
    }

    /// Returns whether the listener was one at a relay.
    pub(crate) fn on_place_lost(&mut self, id: ListenerId, reason: &str) -> bool {
        let Some(place) = self.nat.places.remove(&id) else { return false };
        tracing::info!(relay = %place.relay.short(), %reason, "a relay is gone");
        self.nat.refused.insert(place.relay, Instant::now());
        self.set_search_mode();
        true
    }

    /// Tells others the address that leads through the router's port.
    pub(crate) fn heed_router(&mut self) {
        for change in self.router.as_mut().map(RouterPorts::changes).unwrap_or_default() {
            match change {
                Change::Given(address) => {
                    tracing::info!(%address, "the router forwards a port");
                    self.swarm.add_external_address(address.clone());
                    self.shared.add_external(&address);
                    self.nat.unproven.insert(address);
                }
                Change::Taken(address) => {
                    tracing::info!(%address, "the router no longer forwards a port");
                    self.swarm.remove_external_address(&address);
                    self.shared.remove_external(&address);
                    self.nat.unproven.remove(&address);
                }
                Change::Useless(address) => {
                    tracing::info!(%address, "the router forwards a port, but has no public address itself");
                }
            }
            self.on_reach_changed();
        }
    }

    /// Tells the status and the log when the addresses of `--external` seem not to work.
    pub(crate) fn check_external(&self, now: Instant) {
        let fault = self.nat.external.fault(now);
        let before = std::mem::replace(&mut *self.shared.external_fault.lock(), fault.clone());
        if let Some(fault) = fault.filter(|fault| before.as_ref() != Some(fault)) {
            tracing::warn!("{fault}");
        }
    }

    fn relays_needed(&self) -> usize {
        self.nat.relays_needed(&self.shared.external())
    }

    /// Finds relays for a node that may not be dialled, so that others can reach it and then try a direct connection.
    pub(crate) fn renew_relays(&mut self, now: Instant) {
        let needed = self.relays_needed();
        if needed < RELAYS_MAX {
            let mut given: Vec<_> = self.nat.places.iter().filter(|(_, place)| place.given.is_some()).collect();
            given.sort_by_key(|(_, place)| place.relay);
            for (id, _) in given.into_iter().skip(needed).filter(|(_, place)| place.may_end(now)) {
                self.swarm.remove_listener(*id);
            }
        }
        if needed == 0 {
            return self.note_lack(false, now);
        }
        let is_near = |node: &NodeId| {
            let link = self.shared.link(*node).filter(|link| link.is_confirmed());
            link.and_then(|link| link.with_best(|line| !line.is_relayed)).unwrap_or(false)
        };
        let mut free: Vec<NodeId> = self.nat.relays.keys().copied().collect();
        free.retain(|node| self.nat.is_free(*node, now) && is_near(node));
        // Each node has another order, so that relays share the work.
        let local = self.shared.local;
        free.sort_by_key(|node| std::array::from_fn::<u8, 8, _>(|i| node.0[i] ^ local.0[i]));
        let places = self.nat.places.values().filter(|place| place.counts(now)).count();
        if places + free.len() < needed {
            self.meet_relay(now);
        }
        for node in free.into_iter().take(needed.saturating_sub(places)) {
            let Some(address) = self.nat.relays.get(&node).cloned() else { continue };
            let at = address.with(Protocol::P2p(peer_id_of_known(node))).with(Protocol::P2pCircuit);
            match self.swarm.listen_on(at) {
                Ok(id) => drop(self.nat.places.insert(id, Reservation { relay: node, since: now, given: None })),
                Err(error) => {
                    tracing::warn!(relay = %node.short(), %error, "cannot listen at a relay");
                    self.nat.refused.insert(node, now);
                }
            }
        }
        if !self.nat.has_met_outside {
            let is_outside = |link: &Arc<Link>| link.is_confirmed() && link.leads_outside();
            self.nat.has_met_outside = self.shared.links().iter().any(is_outside);
        }
        let has_way_in = needed < RELAYS_MAX || self.nat.places.values().any(|place| place.given.is_some());
        self.note_lack(self.nat.has_met_outside && !has_way_in, now);
    }

    /// Connects to a member with a public address that nobody here had to call yet: it may relay.
    fn meet_relay(&mut self, now: Instant) {
        let is_public = |address: &Multiaddr| !is_relayed(address) && Reach::of(address) == Reach::Outside;
        let next = {
            let book = self.shared.book();
            let mut public = book.nodes().filter(|node| book.addresses(*node).iter().any(is_public));
            public.find(|node| {
                self.shared.link(*node).is_none()
                    && self.dials.is_due(*node, Duration::MAX, now)
                    && self.refusal(*node).is_none()
            })
        };
        if let Some(node) = next {
            self.connect(node, None);
        }
    }

    fn note_lack(&mut self, lacks: bool, now: Instant) {
        if !lacks {
            self.nat.lacking = None;
        }
        let (since, is_logged) = self.nat.lacking.unwrap_or((now, false));
        let is_sure = lacks && now.saturating_duration_since(since) >= LACK_AFTER;
        if lacks {
            self.nat.lacking = Some((since, is_sure));
        }
        if is_sure && !is_logged {
            tracing::warn!(
                "nodes in other networks cannot reach this one: no router forwards a port, and no member relays"
            );
        }
        self.shared.set_lacks_relay(is_sure);
    }

    /// Closes relayed connections that direct ones have replaced.
    pub(crate) fn close_replaced(&mut self, now: Instant) {
        for link in self.shared.links() {
            for connection in link.replaced(REPLACED_AFTER, now) {
                tracing::debug!(peer = %link.node.short(), "a direct connection has replaced the relayed one");
                self.swarm.close_connection(connection);
            }
        }
    }

    pub(crate) fn on_punched(&mut self, event: dcutr::Event) {
        let Some(node) = node_id_of(&event.remote_peer_id) else { return };
        match event.result {
            Ok(connection) => {
                tracing::info!(peer = %node.short(), "a direct connection leads through both routers");
                self.shared.note_punch(node, Ok(connection));
            }
            Err(error) => {
                tracing::info!(peer = %node.short(), %error, "no direct connection; the relay stays");
                self.shared.note_punch(node, Err(error.to_string()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_no_proof_that_others_can_dial_this_node() {
        let (mut nat, now) = (Nat::default(), Instant::now());
        let [peer, other] = ["/ip4/203.0.113.7/tcp/1", "/ip4/203.0.113.8/tcp/1"].map(|a| a.parse().unwrap());
        nat.on_asked(&peer, now);
        assert!(nat.may_answer(&"/ip4/203.0.113.7/udp/9/quic-v1".parse().unwrap(), now));
        assert!(!nat.may_answer(&other, now));
        assert!(!nat.may_answer(&peer, now + ANSWERS_FOR), "the firewall has forgotten it");
    }

    #[test]
    fn a_routers_port_replaces_the_last_relay_only_once_it_is_proven() {
        let mut nat = Nat::new(true, &[]);
        let mapped: [Multiaddr; 1] = ["/ip4/1.2.3.4/udp/4001/quic-v1".parse().unwrap()];
        nat.unproven.extend(mapped.clone());
        assert_eq!((nat.relays_needed(&[]), nat.relays_needed(&mapped)), (2, 1));
        nat.unproven.clear();
        assert_eq!(nat.relays_needed(&mapped), 0);
    }

    #[test]
    fn an_external_address_needs_a_proof_which_may_come_through_a_tunnel() {
        let [external, tunnel, local]: [Multiaddr; 3] =
            ["/dns/a.example/tcp/443/tls/ws", "/ip4/127.0.0.1/tcp/9/ws", "/ip4/127.0.0.1/tcp/9"]
                .map(|a| a.parse().unwrap());
        let (mut nat, now) = (Nat::new(true, std::slice::from_ref(&external)), Instant::now());
        nat.on_asked(&local, now);
        assert_eq!(nat.relays_needed(std::slice::from_ref(&external)), 1);
        assert!(nat.is_proof(&tunnel, &external, now) && !nat.is_proof(&local, &external, now));
    }

    #[test]
    fn a_reservation_is_not_given_back_while_it_may_be_renewed() {
        let now = Instant::now();
        let reservation = Reservation { relay: NodeId([1; 32]), since: now, given: Some(now) };
        let may_end = |minutes| reservation.may_end(now + Duration::from_mins(minutes));
        assert_eq!([0, 18 * 60, 36 * 60].map(may_end), [false; 3]);
        assert_eq!([1, 45, 3 * 60].map(may_end), [true; 3]);
    }

    #[test]
    fn a_peer_that_is_seen_at_its_own_address_has_no_nat() {
        let [public, other_port, private, name]: [Multiaddr; 4] =
            ["/ip4/1.2.3.4/tcp/1", "/ip4/1.2.3.4/tcp/2", "/ip4/192.168.1.2/tcp/1", "/dns4/example.org/tcp/1"]
                .map(|a| a.parse().unwrap());
        let home = [private.clone()];
        assert!(is_translated(&public, &home));
        assert!(!is_translated(&private, &home) && !is_translated(&name, &home));
        assert!(!is_translated(&other_port, &[private, public]));
    }

    #[test]
    fn a_relay_is_proven_while_it_lists_the_address_at_which_it_was_dialled() {
        let [dialled, other]: [Multiaddr; 2] =
            ["/ip4/203.0.113.7/tcp/1", "/ip4/203.0.113.8/tcp/1"].map(|a| a.parse().unwrap());
        let (mut nat, relay) = (Nat::default(), NodeId([1; 32]));
        assert!(!nat.is_proven(relay, std::slice::from_ref(&dialled)));
        nat.relays.insert(relay, dialled.clone());
        assert!(nat.is_proven(relay, &[other.clone(), dialled]) && !nat.is_proven(relay, &[other]));
    }
}
