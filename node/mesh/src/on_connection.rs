//! Connections: dialled, established, identified, lost.

use crate::config::without_peer;
use crate::dial::{Stage, Waiter};
use crate::driver::Driver;
use crate::error::{Failure, plain};
use crate::probes;
use crate::reach::{Reach, is_loopback};
use crate::shared::now_ms;
use libp2p::core::ConnectedPoint;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionError, ConnectionId, DialError};
use libp2p::{Multiaddr, PeerId, TransportError, identify, ping};
use starling_bootstrap::identity::peer_id_of_known;
use starling_bootstrap::{Source, node_id_of, peer_id_of};
use starling_protocol::NodeId;
use starling_protocol::wire::DialFailure;
use std::io;
use std::time::{Duration, Instant};

/// Peers of former connections that are dialled again at one tick.
const REDIALS_PER_TICK: usize = 2;
/// Former peers that are dialled again; with back-off up to 300 s, 64 are a dial every 5 s.
const FORMER_PEERS_MAX: usize = 64;
/// Longest pause before a relay is dialled again by a node that has none.
const RELAY_PAUSE: Duration = Duration::from_secs(5);
/// How long a node of another mesh stays connected, so that it learns why it is refused.
const FOREIGNER_LIMIT: Duration = Duration::from_secs(1);
/// Longest agent text that is kept of a peer.
const AGENT_CHARS_MAX: usize = 64;
/// Pings that must fail in a row before a connection is given up.
const PING_FAILURES_MAX: u32 = 2;

impl Driver {
    /// Connects to `node`, and tells `waiter` the outcome.
    pub(crate) fn connect(&mut self, node: NodeId, waiter: Option<Waiter>) {
        let refuse = |waiter: Option<Waiter>, why: String| drop(waiter.map(|w| w.send(Err(why))));
        if self.shared.link(node).is_some_and(|l| l.is_confirmed()) {
            drop(waiter.map(|w| w.send(Ok(()))));
            return;
        }
        if let Err(e) = peer_id_of(node) {
            return refuse(waiter, e.to_string());
        }
        if let Some((_, why)) = self.foreigners.get(&node).filter(|_| self.shared.link(node).is_some()) {
            return refuse(waiter, why.clone());
        }
        if let Some(why) = self.refusal(node) {
            return refuse(waiter, why.into());
        }
        let now = Instant::now();
        if !self.dials.begin(node, waiter, now) {
            return;
        }
        if self.shared.link(node).is_some() {
            self.set_stage(node, Stage::Identifying(now));
            return;
        }
        self.dial_or_search(node);
    }

    fn dial_or_search(&mut self, node: NodeId) {
        let addresses = self.shared.book().addresses(node);
        if addresses.is_empty() {
            self.search(node);
        } else {
            self.dial(node, addresses);
        }
    }

    fn dial(&mut self, node: NodeId, addresses: Vec<Multiaddr>) {
        let (peer, now) = (peer_id_of_known(node), Instant::now());
        addresses.iter().for_each(|address| self.nat.on_asked(address, now));
        let dialled = addresses.clone();
        // An old connection may still be closing.
        let options = DialOpts::peer_id(peer).addresses(addresses).condition(PeerCondition::Always);
        let from_new_port = self.dials.get_mut(node).is_some_and(|attempt| attempt.from_new_port);
        let options = if from_new_port { options.allocate_new_port() } else { options }.build();
        let id = options.connection_id();
        if let Some(attempt) = self.dials.get_mut(node) {
            attempt.dial = Some(id);
            attempt.tried.extend(dialled.iter().cloned());
            attempt.dialled = dialled;
        }
        match self.swarm.dial(options) {
            Ok(()) => {}
            Err(error) => self.on_dial_error(peer, id, error),
        }
    }

    fn set_stage(&mut self, node: NodeId, stage: Stage) {
        if let Some(attempt) = self.dials.get_mut(node) {
            attempt.stage = stage;
        }
    }

    /// Handles a failed dial, one of the driver's own or of Kademlia.
    pub(crate) fn on_dial_error(&mut self, peer: PeerId, dial: ConnectionId, error: DialError) {
        let Some(node) = node_id_of(&peer).filter(|node| !self.is_bulk_dial(*node, dial)) else { return };
        // One wrong answer ends the whole dial; the other addresses are still worth a try.
        let cut_short = matches!(error, DialError::WrongPeerId { .. } | DialError::LocalPeerId { .. });
        let mut collided = Vec::new();
        for (address, why) in self.explain(error) {
            // Kademlia and hole punching dial, too. Who came through a relay is seen at an address without a host.
            if address.as_ref().is_some_and(|address| without_peer(address).is_empty()) {
                continue;
            }
            address.iter().for_each(|address| self.nat.on_asked(address, Instant::now()));
            collided.extend(address.as_ref().filter(|_| why.is_of_tls_handshake).map(without_peer));
            self.note_failure(node, address, why);
        }
        if self.shared.link(node).is_some() {
            return; // connected otherwise
        }
        let Some(attempt) = self.dials.get_mut(node).filter(|a| a.dial == Some(dial)) else { return };
        // Two nodes that dial each other from their listening ports share one TCP connection (a simultaneous open), on
        // which both speak as TLS clients.
        if !collided.is_empty() && !std::mem::replace(&mut attempt.from_new_port, true) {
            return self.dial(node, collided);
        }
        let rest = attempt.untried(&attempt.dialled);
        if cut_short && !rest.is_empty() && rest.len() < attempt.dialled.len() {
            return self.dial(node, rest);
        }
        match attempt.stage {
            Stage::Dialling => self.search(node),
            Stage::DiallingFound => self.fail(node),
            Stage::Searching | Stage::Identifying(_) => {}
        }
    }

    /// The addresses of a failed dial and their causes.
    fn explain(&self, error: DialError) -> Vec<(Option<Multiaddr>, Failure)> {
        match error {
            DialError::Transport(errors) => errors.into_iter().map(|(a, e)| (Some(a), plain(&e))).collect(),
            DialError::WrongPeerId { obtained, address } => {
                let who = node_id_of(&obtained).map_or_else(|| obtained.to_string(), |n| n.to_string());
                vec![(
                    Some(address),
                    Failure::new(DialFailure::OtherNode, format!("wrong peer id: node {who} responds there")),
                )]
            }
            DialError::LocalPeerId { address } => {
                vec![(Some(address), Failure::new(DialFailure::OtherNode, "wrong peer id: that is this node"))]
            }
            DialError::NoAddresses => Vec::new(),
            DialError::Denied { cause } => {
                let inner = std::error::Error::source(&cause).map_or_else(|| cause.to_string(), ToString::to_string);
                vec![(None, Failure::other(format!("refused by this node: {inner}")))]
            }
            error @ (DialError::Aborted | DialError::DialPeerConditionFalse(_)) => {
                vec![(None, Failure::other(error.to_string()))]
            }
        }
    }

    fn note_failure(&mut self, node: NodeId, address: Option<Multiaddr>, why: Failure) {
        let text = match &address {
            Some(address) => {
                let address = without_peer(address);
                self.shared.book().failed(node, &address);
                address.to_string()
            }
            None => "any address".into(),
        };
        tracing::debug!(peer = %node.short(), address = %text, %why, "a dial failed");
        if let Some(attempt) = self.dials.get_mut(node) {
            attempt.add_failure(text.clone(), why.message.clone());
        }
        self.shared.report(node, text, why);
    }

    /// Dials addresses that came while an attempt at the peer runs: the first one that works may be among them, as a
    /// newcomer has no relay yet when others hear of it.
    pub(crate) fn dial_fresh(&mut self) {
        for node in self.shared.take_fresh() {
            let known = self.shared.book().addresses(node);
            let Some(attempt) = self.dials.get_mut(node).filter(|a| !matches!(a.stage, Stage::Identifying(_))) else {
                continue;
            };
            let fresh: Vec<_> = known.into_iter().filter(|address| !attempt.tried.contains(address)).collect();
            if !fresh.is_empty() && self.shared.link(node).is_none() {
                self.set_stage(node, Stage::Dialling);
                self.dial(node, fresh);
            }
        }
    }

    /// Asks other peers for addresses of `node` that the book does not have.
    fn search(&mut self, node: NodeId) {
        if self.announced_or_linked() {
            self.set_stage(node, Stage::Searching);
            let query = self.swarm.behaviour_mut().kad.get_closest_peers(peer_id_of_known(node));
            self.discovery.searches.insert(query, node);
        } else {
            self.fail(node);
        }
    }

    fn announced_or_linked(&self) -> bool {
        self.swarm.network_info().num_peers() > 0
    }

    /// Handles the addresses of `node` that other peers gave.
    pub(crate) fn on_found(&mut self, node: NodeId, found: Vec<Multiaddr>) {
        if self.dials.get_mut(node).is_none_or(|a| a.stage != Stage::Searching) {
            return;
        }
        if self.shared.link(node).is_some() {
            self.set_stage(node, Stage::Identifying(Instant::now()));
            return;
        }
        self.shared.learn(node, found.iter().cloned(), Source::Kademlia);
        let found: Vec<_> = found.iter().map(without_peer).collect();
        let Some(attempt) = self.dials.get_mut(node) else { return };
        let fresh = attempt.untried(&found);
        if fresh.is_empty() {
            if attempt.failures.is_empty() {
                self.note_failure(node, None, Failure::other("no address is known here or to the peers asked"));
            }
            self.fail(node);
        } else {
            self.set_stage(node, Stage::DiallingFound);
            self.dial(node, fresh);
        }
    }

    /// Ends an attempt for which no address is left.
    fn fail(&mut self, node: NodeId) {
        let has_no_address = self.dials.get_mut(node).is_some_and(|attempt| attempt.failures.is_empty());
        let Some((reason, pause)) = self.dials.fail(node, Instant::now()) else { return };
        let pause = pause.min(self.longest_pause(node));
        if self.dials.take_warning(node, Instant::now()) {
            tracing::warn!(peer = %node, %reason, retry_in = ?pause, "cannot reach a bootstrap node");
        } else {
            tracing::debug!(peer = %node.short(), %reason, "cannot reach a peer");
        }
        if has_no_address {
            self.shared.report(node, "any address".into(), Failure::other(reason));
        }
    }

    pub(crate) fn fail_overdue(&mut self, now: Instant) {
        for (node, cause) in self.dials.overdue(now) {
            self.note_failure(node, None, Failure::other(cause));
            self.fail(node);
            if self.shared.link(node).is_some_and(|l| !l.is_confirmed()) {
                let _ = self.swarm.disconnect_peer_id(peer_id_of_known(node));
            }
        }
    }

    /// Dials bootstrap nodes whose connection is gone, and former peers while there are few connections.
    pub(crate) fn redial(&mut self, now: Instant) {
        let wanted: Vec<NodeId> = self.dials.bootstrap().collect();
        for node in wanted {
            if self.dials.is_due(node, self.longest_pause(node), now) && self.shared.link(node).is_none() {
                self.connect(node, None);
            }
        }
        if self.shared.is_well_connected() {
            return;
        }
        let former = self.shared.book().seen_nodes();
        let due = |n: &NodeId| {
            self.dials.is_due(*n, self.longest_pause(*n), now)
                && self.shared.link(*n).is_none()
                && self.refusal(*n).is_none()
        };
        let due: Vec<_> = former.into_iter().take(FORMER_PEERS_MAX).filter(due).take(REDIALS_PER_TICK).collect();
        for node in due {
            self.connect(node, None);
        }
    }

    /// The longest pause before `node` is dialled again: a short one while others need it to reach this node.
    fn longest_pause(&self, node: NodeId) -> Duration {
        let may_relay = self.dials.is_bootstrap(node) || self.nat.knows_relay(node);
        if may_relay && self.shared.lacks_relay() { RELAY_PAUSE } else { Duration::MAX }
    }

    pub(crate) fn on_established(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        endpoint: &ConnectedPoint,
        failed: Vec<(Multiaddr, TransportError<io::Error>)>,
    ) {
        let Some(node) = node_id_of(&peer) else { return };
        let remote = without_peer(endpoint.get_remote_address());
        tracing::debug!(peer = %node.short(), address = %remote, dialled = endpoint.is_dialer(), "connected");
        self.remotes.insert(connection, remote.clone());
        for (address, _) in failed {
            self.shared.book().failed(node, &without_peer(&address));
        }
        if self.is_bulk_dial(node, connection) {
            self.announce_bulk(node);
        } else if endpoint.is_dialer() {
            self.nat.on_asked(&remote, Instant::now());
            let mut book = self.shared.book();
            book.add(node, remote.clone(), Source::Identify);
            book.seen(node, &remote, now_ms());
        }
        self.set_stage(node, Stage::Identifying(Instant::now()));
        self.make_room(node);
    }

    pub(crate) fn on_closed(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        left: u32,
        cause: Option<ConnectionError>,
    ) {
        self.ping_failures.remove(&connection);
        self.runs.remove(&connection);
        let remote = self.remotes.remove(&connection);
        let Some(node) = node_id_of(&peer) else { return };
        if left > 0 {
            return;
        }
        self.shared.forget_punch(node);
        let cause = cause.map_or_else(|| "closed in order".into(), |e| e.to_string());
        tracing::debug!(peer = %node.short(), %cause, "disconnected");
        if self.announced.remove(&node)
            && let Some(logic) = self.shared.inbound()
        {
            logic.on_connection(node, false);
        }
        self.foreigners.remove(&node);
        self.dials.on_closed(node, Instant::now());
        if self.shared.is_well_connected() {
            self.dials.rest(node, Instant::now());
        }
        let Some(attempt) = self.dials.get_mut(node) else { return };
        // A connection that the attempt did not dial may have led to a former process of a peer that is back.
        if attempt.dial != Some(connection) && !std::mem::replace(&mut attempt.has_restarted, true) {
            attempt.stage = Stage::Dialling;
            return self.dial_or_search(node);
        }
        let why = format!("the connection closed before the peer identified itself: {cause}");
        self.note_failure(node, remote, Failure::other(why));
        self.fail(node);
        self.dials.hurry(node, Instant::now());
    }

    pub(crate) fn on_identify(&mut self, event: identify::Event) {
        match event {
            identify::Event::Received { connection_id, peer_id, info } => {
                let Some(node) = node_id_of(&peer_id) else { return };
                match self.shared.names.objection(&info.protocol_version) {
                    None => self.confirm(node, peer_id, connection_id, &info),
                    Some(why) => self.refuse_foreigner(node, connection_id, why),
                }
            }
            identify::Event::Error { peer_id, error, .. } => {
                tracing::debug!(peer = %peer_id, %error, "identify failed");
            }
            identify::Event::Sent { .. } | identify::Event::Pushed { .. } => {}
        }
    }

    /// Confirms a peer whose identify names this mesh.
    fn confirm(&mut self, node: NodeId, peer: PeerId, connection: ConnectionId, info: &identify::Info) {
        let Some(link) = self.shared.link(node) else { return };
        link.note_dialled_at(connection, &info.observed_addr);
        // A peer's loopback addresses are of no use on another machine.
        let here = self.remotes.get(&connection).is_none_or(|remote| Reach::of_remote(remote) == Reach::Machine)
            && link.with_line(connection, |line| line.reach == Reach::Machine).unwrap_or(true);
        let usable: Vec<_> = info.listen_addrs.iter().filter(|a| here || !is_loopback(a)).cloned().collect();
        for address in &usable {
            self.swarm.behaviour_mut().kad.add_address(&peer, without_peer(address));
        }
        self.shared.learn(node, usable, Source::Identify);
        let is_first = !self.runs.contains_key(&connection);
        self.close_former_lives(node, connection, &info.agent_version);
        // Identify takes one round trip, and the first calls follow before the first ping has returned.
        if let Some(round_trip) = link.with_line(connection, |line| line.since.elapsed()).filter(|_| is_first) {
            probes::note(&self.shared, &link, connection, round_trip);
        }
        if !link.is_confirmed() {
            link.confirm();
            tracing::info!(peer = %node, agent = %info.agent_version, "peer joined");
            // The peer has dialled this node, so its listening address is a guess; but now it counts as a former peer.
            let mut book = self.shared.book();
            let guess = book.addresses(node).into_iter().next();
            guess.inspect(|address| book.seen(node, address, now_ms()));
        }
        self.on_peer_told(node, connection, info);
        self.shared.forget_reports(node);
        self.dials.succeed(node, Instant::now());
        self.announce_connections();
    }

    /// Closes the connections of a peer's earlier run. QUIC cannot tell that a killed process is back (quinn's
    /// endpoints know only connection ids of their own run, so that the new process is silent to the old connection):
    /// the old connections would be given up after 10 s of silence only, and with them the calls that wait on their
    /// streams.
    fn close_former_lives(&mut self, node: NodeId, connection: ConnectionId, agent: &str) {
        let run: String = agent.chars().take(AGENT_CHARS_MAX).collect();
        if self.shared.lives().speaks(node, &run, Instant::now()) {
            tracing::warn!(peer = %node.short(), "two processes run with the identity of this peer and \
                disconnect each other");
        }
        let former = |(c, (n, r)): &(&ConnectionId, &(NodeId, String))| *n == node && **c < connection && *r != run;
        let former: Vec<ConnectionId> = self.runs.iter().filter(former).map(|(c, _)| *c).collect();
        self.runs.insert(connection, (node, run));
        for old in former {
            tracing::debug!(peer = %node.short(), "it was restarted; a connection to its former process is closed");
            self.shared.connection_closed(node, old);
            self.swarm.close_connection(old);
        }
    }

    fn refuse_foreigner(&mut self, node: NodeId, connection: ConnectionId, why: Failure) {
        tracing::debug!(peer = %node.short(), %why, "a stranger");
        let remote = self.remotes.get(&connection).cloned();
        self.note_failure(node, remote, why.clone());
        self.fail(node);
        // The connection stays open for a moment, so that the peer learns the cause as well. Until then no protocol
        // works with it.
        self.foreigners.insert(node, (Instant::now(), why.message));
    }

    /// Closes the connections to nodes of other meshes.
    pub(crate) fn close_foreigners(&mut self, now: Instant) {
        let over = |since: &Instant| now.saturating_duration_since(*since) >= FOREIGNER_LIMIT;
        let gone: Vec<_> = self.foreigners.iter().filter(|(_, (since, _))| over(since)).map(|(n, _)| *n).collect();
        for node in gone {
            self.foreigners.remove(&node);
            let _ = self.swarm.disconnect_peer_id(peer_id_of_known(node));
        }
    }

    /// Closes all connections to `node`, so that calls on their streams fail at once. It may be dialled again.
    pub(crate) fn disconnect(&mut self, node: NodeId, why: &str) {
        let Ok(peer) = peer_id_of(node) else { return };
        if self.swarm.is_connected(&peer) {
            tracing::debug!(peer = %node.short(), %why, "its connections are closed");
            self.shared.end_link(node);
            let _ = self.swarm.disconnect_peer_id(peer);
        }
    }

    /// Forgets `node`, which left the mesh. Kademlia forgets it too, which would dial it for each search.
    pub(crate) fn let_go(&mut self, node: NodeId) {
        let Ok(peer) = peer_id_of(node) else { return };
        self.dials.let_go(node, Instant::now());
        self.shared.book().left(node);
        self.swarm.behaviour_mut().kad.remove_peer(&peer);
        self.shared.forget_reports(node);
    }

    /// Reports new connections to the node's services.
    pub(crate) fn announce_connections(&mut self) {
        let Some(logic) = self.shared.inbound() else { return };
        for link in self.shared.links() {
            if link.is_confirmed() && self.announced.insert(link.node) {
                logic.on_connection(link.node, true);
            }
        }
    }

    pub(crate) fn on_ping(&mut self, event: &ping::Event) {
        match &event.result {
            Ok(round_trip) => {
                self.ping_failures.remove(&event.connection);
                if let Some(link) = node_id_of(&event.peer).and_then(|node| self.shared.link(node)) {
                    probes::note(&self.shared, &link, event.connection, *round_trip);
                }
            }
            Err(ping::Failure::Unsupported) => {}
            Err(ping::Failure::Timeout | ping::Failure::Other { .. }) => {
                let failures = self.ping_failures.entry(event.connection).or_default();
                *failures += 1;
                if *failures >= PING_FAILURES_MAX {
                    tracing::debug!(peer = %event.peer, "no response to pings; the connection is closed");
                    node_id_of(&event.peer).inspect(|node| self.shared.connection_closed(*node, event.connection));
                    self.swarm.close_connection(event.connection);
                }
            }
        }
    }
}
