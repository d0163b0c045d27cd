//! The driver, the one task that owns the swarm. It waits for the next event or command and handles it; the handlers
//! are in `on_*.rs`.

use crate::behaviour::{Behaviour, BehaviourEvent};
use crate::config::MeshConfig;
use crate::dial::Dials;
use crate::error::{MeshError, plain, plain_io};
use crate::nat::Nat;
use crate::on_discovery::Discovery;
use crate::reach::is_relayed;
use crate::router::RouterPorts;
use crate::score::Scores;
use crate::shared::{Command, Shared};
use futures::StreamExt;
use libp2p::core::transport::ListenerId;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{ConnectionId, SwarmEvent};
use libp2p::{Multiaddr, Swarm};
use starling_bootstrap::node_id_of;
use starling_protocol::NodeId;
use starling_protocol::wire::Topic;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Interval of the checks of timeouts and back-offs.
const TICK: Duration = Duration::from_millis(200);
/// How long closing connections may take at the end.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);

type Ready = oneshot::Sender<Result<(), MeshError>>;

pub(crate) struct Driver {
    pub(crate) swarm: Swarm<Behaviour>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) dials: Dials,
    pub(crate) discovery: Discovery,
    pub(crate) nat: Nat,
    /// `None` if this node is not to ask the router.
    pub(crate) router: Option<RouterPorts>,
    pub(crate) scores: Scores,
    /// Peers that are blocked because an owner shut them out.
    pub(crate) shut_out: BTreeSet<NodeId>,
    /// The address at the other end of each connection.
    pub(crate) remotes: HashMap<ConnectionId, Multiaddr>,
    /// The run of the peer's process on each connection: the agent text of identify, which has the run in it.
    pub(crate) runs: BTreeMap<ConnectionId, (NodeId, String)>,
    /// Pings that failed in a row.
    pub(crate) ping_failures: HashMap<ConnectionId, u32>,
    /// Peers whose connection was reported to the node's services.
    pub(crate) announced: BTreeSet<NodeId>,
    /// Connected nodes of other meshes: the time since when, and the reason for which they are refused.
    pub(crate) foreigners: BTreeMap<NodeId, (Instant, String)>,
    /// Subscribed topics by name.
    pub(crate) topics: BTreeMap<String, Topic>,
    commands: mpsc::Receiver<Command>,
    /// Listeners that have no address yet; `ready` answers the caller that waits for them.
    starting: HashMap<ListenerId, Multiaddr>,
    ready: Option<Ready>,
}

impl Driver {
    pub(crate) fn new(
        swarm: Swarm<Behaviour>,
        shared: Arc<Shared>,
        config: &MeshConfig,
        commands: mpsc::Receiver<Command>,
        ready: Ready,
    ) -> Self {
        let bootstrap = config.bootstrap.iter().map(|(node, _)| *node).filter(|n| *n != shared.local);
        Self {
            swarm,
            dials: Dials::new(bootstrap),
            discovery: Discovery::default(),
            nat: Nat::new(config.wants_nat(), &config.external),
            router: (config.ask_router && config.wants_nat()).then(RouterPorts::default),
            scores: Scores::default(),
            shut_out: BTreeSet::new(),
            remotes: HashMap::new(),
            runs: BTreeMap::new(),
            ping_failures: HashMap::new(),
            announced: BTreeSet::new(),
            foreigners: BTreeMap::new(),
            topics: BTreeMap::new(),
            commands,
            starting: HashMap::new(),
            ready: Some(ready),
            shared,
        }
    }

    /// Listens, then runs until it is told to stop or all handles of the mesh are gone.
    pub(crate) async fn run(mut self, config: MeshConfig) {
        if let Err(error) = self.listen(&config) {
            self.ready.take().map(|r| r.send(Err(error)));
            self.shared.close().await;
            return;
        }
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let done = loop {
            tokio::select! {
                event = self.swarm.select_next_some() => self.on_event(event),
                command = self.commands.recv() => match command {
                    Some(Command::Shutdown { reply }) => break Some(reply),
                    Some(command) => self.on_command(command),
                    None => break None,
                },
                () = self.shared.wake.notified() => self.sync(),
                _ = tick.tick() => self.on_tick(Instant::now()),
            }
        };
        Box::pin(self.close()).await;
        done.map(|reply| reply.send(()));
    }

    fn listen(&mut self, config: &MeshConfig) -> Result<(), MeshError> {
        // All ports are tried before the first is listened on: a caller that repeats the start without the taken one
        // finds the others free.
        config.listen.iter().try_for_each(refuse_taken)?;
        for address in &config.listen {
            let id = self.swarm.listen_on(address.clone()).map_err(|e| MeshError::Listen {
                address: address.clone(),
                reason: plain(&e).message,
                is_in_use: false,
            })?;
            // A machine with IPv6 switched off still lets programs listen on `::`, and never has an address for it.
            if !is_all_of_ipv6(address) || config.listen.iter().all(is_all_of_ipv6) {
                self.starting.insert(id, address.clone());
            }
        }
        for address in &config.external {
            self.swarm.add_external_address(address.clone());
            self.shared.add_external(address);
        }
        self.on_reach_changed();
        self.ready_when_listening();
        Ok(())
    }

    fn ready_when_listening(&mut self) {
        if self.starting.is_empty()
            && let Some(ready) = self.ready.take()
        {
            let _ = ready.send(Ok(()));
        }
    }

    fn on_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::Behaviour(event) => self.on_behaviour(event),
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, concurrent_dial_errors, .. } => {
                self.on_established(peer_id, connection_id, &endpoint, concurrent_dial_errors.unwrap_or_default());
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, num_established, cause, .. } => {
                self.on_closed(peer_id, connection_id, num_established, cause);
            }
            SwarmEvent::OutgoingConnectionError { peer_id: Some(peer), connection_id, error } => {
                self.on_dial_error(peer, connection_id, error);
            }
            SwarmEvent::IncomingConnectionError { send_back_addr, error, .. } => {
                tracing::debug!(from = %send_back_addr, %error, "an incoming connection failed");
            }
            SwarmEvent::NewListenAddr { listener_id, address } => {
                tracing::info!(%address, "listening");
                self.shared.add_listen(&address);
                self.on_reach_changed();
                if let Some(router) = &mut self.router {
                    router.ask_for(&address);
                }
                self.starting.remove(&listener_id);
                self.ready_when_listening();
            }
            SwarmEvent::ExpiredListenAddr { address, .. } => {
                tracing::warn!(%address, "no longer listening");
                self.shared.remove_listen(&address);
                // Others came in by it; an address of the operator or the router is none that this node listens on.
                self.swarm.remove_external_address(&address);
                self.shared.remove_external(&address);
                self.on_reach_changed();
            }
            SwarmEvent::ListenerClosed { listener_id, addresses, reason } => {
                for address in &addresses {
                    self.shared.remove_listen(address);
                }
                let reason = reason.err().map_or_else(|| "closed".into(), |e| plain_io(&e).message);
                if !self.on_place_lost(listener_id, &reason) {
                    tracing::warn!(?addresses, %reason, "a listener ended");
                }
                if let Some(address) = self.starting.remove(&listener_id) {
                    self.ready.take().map(|r| r.send(Err(MeshError::Listen { address, reason, is_in_use: false })));
                }
            }
            SwarmEvent::ListenerError { error, .. } => tracing::warn!(error = %plain_io(&error), "a listener failed"),
            SwarmEvent::ExternalAddrConfirmed { address } => {
                if !is_relayed(&address) {
                    tracing::info!(%address, "reachable from outside");
                }
                self.shared.add_external(&address);
                self.on_reach_changed();
            }
            SwarmEvent::ExternalAddrExpired { address } => {
                self.shared.remove_external(&address);
                self.on_reach_changed();
            }
            _ => {}
        }
    }

    fn on_behaviour(&mut self, event: BehaviourEvent) {
        match event {
            BehaviourEvent::Identify(event) => self.on_identify(event),
            BehaviourEvent::Ping(event) => self.on_ping(&event),
            BehaviourEvent::Kad(event) => self.on_kad(event),
            BehaviourEvent::Gossip(event) => self.on_gossip(event),
            BehaviourEvent::Mdns(event) => self.on_mdns(event),
            BehaviourEvent::RelayClient(event) => self.on_relay_client(&event),
            BehaviourEvent::Dcutr(event) => self.on_punched(event),
            BehaviourEvent::Limits(never) | BehaviourEvent::Blocked(never) | BehaviourEvent::Substreams(never) => {
                match never {}
            }
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Connect { node, reply } => self.connect(node, Some(reply)),
            Command::AddBootstrap { node } => {
                self.dials.add_bootstrap(node);
                if self.shared.link(node).is_some_and(|link| link.leads_outside()) {
                    self.nat.want();
                }
            }
            Command::Punch { node } => self.punch_bulk(node, Instant::now()),
            Command::Publish { topic, body } => {
                self.sync(); // the subscription came before the publication
                self.publish(&topic, body);
            }
            Command::Penalise { node, points, why } => self.penalise(node, points, &why),
            Command::Disconnect { node, why } => self.disconnect(node, &why),
            Command::LetGo { node } => self.let_go(node),
            Command::Score { node, reply } => drop(reply.send(self.score(node))),
            Command::Shutdown { reply } => drop(reply.send(())), // taken by `run`
        }
    }

    /// Takes over changes that come without a command: topics, the node's services, and who is shut out.
    fn sync(&mut self) {
        self.heed_shut_out();
        self.subscribe_wanted();
        self.announce_connections();
    }

    fn on_tick(&mut self, now: Instant) {
        self.sync();
        self.redial(now);
        self.dial_fresh();
        self.fail_overdue(now);
        self.close_foreigners(now);
        self.wear_off_scores(now);
        self.heed_router();
        self.renew_relays(now);
        self.check_external(now);
        self.close_replaced(now);
        self.close_orphaned_bulk();
        self.dial_bulk(now);
        self.shared.relay.heed_uplink(self.shared.uplink.look(now), self.shared.upload.bytes_per_s());
        for link in self.shared.links() {
            link.sweep(now);
        }
    }

    async fn close(mut self) {
        self.dials.clear();
        let given_back = tokio::spawn(self.router.take().unwrap_or_default().give_back());
        let peers: Vec<_> = self.swarm.connected_peers().copied().collect();
        for peer in peers {
            node_id_of(&peer).inspect(|node| self.shared.end_link(*node));
            let _ = self.swarm.disconnect_peer_id(peer);
        }
        // An orderly close tells the peers at once that this node is gone, instead of by a timeout.
        let closed = async {
            while self.swarm.network_info().num_peers() > 0 {
                self.swarm.select_next_some().await;
            }
        };
        if tokio::time::timeout(CLOSE_LIMIT, closed).await.is_err() {
            tracing::debug!("some connections did not close in time");
        }
        let _ended = given_back.await;
        self.shared.close().await;
    }
}

fn is_all_of_ipv6(address: &Multiaddr) -> bool {
    matches!(address.iter().next(), Some(Protocol::Ip6(ip)) if ip.is_unspecified())
}

/// Refuses an address whose port is taken. libp2p shares TCP ports between listeners (`SO_REUSEPORT`), so that a second
/// node on the same port would start and take half of the first one's connections. A plain bind does not share, so it
/// fails.
fn refuse_taken(address: &Multiaddr) -> Result<(), MeshError> {
    let mut parts = address.iter();
    let ip: IpAddr = match parts.next() {
        Some(Protocol::Ip4(ip)) => ip.into(),
        Some(Protocol::Ip6(ip)) => ip.into(),
        _ => return Ok(()),
    };
    let bound = match parts.next() {
        Some(Protocol::Tcp(port)) if port != 0 => TcpListener::bind((ip, port)).map(drop),
        Some(Protocol::Udp(port)) if port != 0 => UdpSocket::bind((ip, port)).map(drop),
        _ => return Ok(()),
    };
    bound.map_err(|e| MeshError::Listen {
        address: address.clone(),
        reason: format!("{e}{}", starling_machine::remedy::for_port(&e)),
        is_in_use: e.kind() == std::io::ErrorKind::AddrInUse,
    })
}
