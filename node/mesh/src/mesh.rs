//! The handle of a running mesh.

use crate::config::{MeshConfig, Names, without_peer};
use crate::driver::Driver;
use crate::error::MeshError;
use crate::external::ExternalFault;
use crate::links::Link;
use crate::reach::{Reach, relay_of};
use crate::relay::{IsInvited, RelayReport};
use crate::shared::{COMMANDS_BOUND, Command, Shared};
use crate::upload::Upload;
use crate::{behaviour, calls, probes, streams};
use async_trait::async_trait;
use bytes::Bytes;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use starling_bootstrap::identity::peer_id_of_known;
use starling_bootstrap::ticket::parse_address;
use starling_bootstrap::{PeerBook, Source};
use starling_protocol::NodeId;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, GOSSIP_LEN_BYTES_MAX, Service, Topic, Unreached};
use starling_transport::distance::allowance;
use starling_transport::{CallError, FrameStream, Inbound, Transport};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

/// Limit for the start of all listeners.
const START_LIMIT: Duration = Duration::from_secs(5);

/// Three attempts at a direct connection are over by then.
const PUNCH_LIMIT: Duration = Duration::from_secs(30);

/// The connection to a peer, as `starling status` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionReport {
    pub peer: NodeId,
    /// The other end's address; of a relayed connection, that at the relay.
    pub address: String,
    pub is_relayed: bool,
    /// The relay, if it is known.
    pub relay: Option<NodeId>,
    /// Whether this node made the connection.
    pub is_dialled: bool,
    /// Whether it is direct, and leads through a router of the peer that forwards no port.
    pub crosses_nat: bool,
    /// Whether the newest attempt to get through both routers worked, or why not; `None` if there was none.
    pub punched: Option<Result<(), String>>,
    pub round_trip: Duration,
}

/// A node's part of the mesh. It ends when the last handle is dropped, or in order with [`Mesh::shutdown`].
pub struct Mesh {
    pub(crate) shared: Arc<Shared>,
    commands: mpsc::Sender<Command>,
    /// [`MeshConfig::external`] and [`MeshConfig::is_public`].
    external: Vec<Multiaddr>,
    is_public: bool,
}

impl std::fmt::Debug for Mesh {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mesh({} at {})", self.shared.local.short(), self.shared.names.mesh)
    }
}

impl Mesh {
    /// Starts listening and dialling; returns once all listeners have an address. Until [`Mesh::serve`], calls from
    /// peers are answered with "the node is starting".
    ///
    /// # Errors
    /// [`MeshError`], naming the address when it cannot be listened on. Nothing keeps running then.
    pub async fn start(config: MeshConfig) -> Result<Arc<Self>, MeshError> {
        let local = config.identity.node_id();
        let (commands, received) = mpsc::channel(COMMANDS_BOUND);
        let mut book = config.cached.clone();
        book.forgive();
        let names = Names::new(config.network);
        // The driver must end when all handles are gone, so its shared state holds no strong sender.
        let shared = Arc::new(Shared::new(
            local,
            names,
            config.limits.clone(),
            Upload::new(config.upload),
            book,
            config.relay,
            commands.downgrade(),
        ));
        for (node, addresses) in &config.bootstrap {
            shared.learn(*node, addresses.iter().cloned(), Source::Config);
        }
        let swarm = behaviour::swarm(&config, &shared)?;
        let (ready, started) = oneshot::channel();
        let driver = Driver::new(swarm, Arc::clone(&shared), &config, received, ready);
        let mesh = Arc::new(Self { shared, commands, external: config.external.clone(), is_public: config.is_public });
        tokio::spawn(driver.run(config));
        match tokio::time::timeout(START_LIMIT, started).await {
            Ok(Ok(Ok(()))) => Ok(mesh),
            Ok(Ok(Err(error))) => Err(error),
            Ok(Err(_)) => Err(MeshError::Stopped),
            Err(_) => Err(MeshError::Setup { what: "listening", reason: format!("no address after {START_LIMIT:?}") }),
        }
    }

    /// Sets the node's services, once. Returns `false`, changing nothing, when there are some or the mesh is closed.
    pub fn serve(&self, logic: Arc<dyn Inbound>) -> bool {
        self.shared.set_inbound(logic)
    }

    /// Tells the relay who is invited; strangers get only a share of it. Until then, everybody is a stranger.
    pub fn set_invited(&self, is_invited: IsInvited) {
        self.shared.relay.set_invited(is_invited);
    }

    /// Dials `peer` at `addresses`, and from then on again whenever its connection is gone.
    ///
    /// # Errors
    /// [`CallError::NotConnected`] with the cause for each address. The peer is then not dialled again.
    pub async fn connect(&self, peer: NodeId, addresses: Vec<Multiaddr>) -> Result<(), CallError> {
        self.shared.learn(peer, addresses, Source::Config);
        // The first attempt may be one that began without these addresses.
        if self.shared.connect(peer).await.is_err() {
            self.shared.connect(peer).await?;
        }
        self.commands.send(Command::AddBootstrap { node: peer }).await.map_err(|_closed| CallError::Closed)
    }

    /// Whether `peer` has proven its identity on a connection, although it may not have named its mesh yet.
    #[must_use]
    pub fn has_answered(&self, peer: NodeId) -> bool {
        self.shared.link(peer).is_some()
    }

    /// A sign that the addresses of [`MeshConfig::external`] do not work.
    #[must_use]
    pub fn external_fault(&self) -> Option<ExternalFault> {
        self.shared.external_fault.lock().clone()
    }

    /// Addresses that could not be dialled, with causes, of peers without a connection.
    #[must_use]
    pub fn reachability(&self) -> Vec<Unreached> {
        self.shared.reports()
    }

    /// Peers whose identity two processes use in turns: each new connection of one ends those of the other.
    #[must_use]
    pub fn doubled(&self) -> Vec<NodeId> {
        self.shared.lives().doubled(std::time::Instant::now())
    }

    /// The peers known now, to be stored for the next start as [`MeshConfig::cached`].
    #[must_use]
    pub fn peers(&self) -> PeerBook {
        self.shared.book().clone()
    }

    /// The score of a connected peer: 0 is neutral, below −80 its gossip is ignored.
    pub async fn score(&self, peer: NodeId) -> Option<f64> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(Command::Score { node: peer, reply }).await.ok()?;
        answer.await.ok()?
    }

    /// Lowers a peer's score for a fault that the node's services found later, e.g. a rollout that does not verify. 100
    /// points at once ban it; one point a second wears off.
    pub fn penalise(&self, peer: NodeId, points: f64, why: impl Into<String>) {
        self.shared.penalise(peer, points, why.into());
    }

    /// [`Transport::addresses`] without the peer id.
    #[must_use]
    pub fn listening(&self) -> Vec<String> {
        self.shared.listen().iter().map(ToString::to_string).collect()
    }

    /// From where this node can be dialled at best.
    #[must_use]
    pub fn reach(&self) -> Reach {
        self.shared.reach()
    }

    /// Whether nodes in other networks cannot reach this one: it has no public address, and no member relays for it.
    #[must_use]
    pub fn lacks_relay(&self) -> bool {
        self.shared.lacks_relay()
    }

    /// What this node relays for others; `None` if it cannot be dialled from outside, or is not to relay.
    #[must_use]
    pub fn relayed(&self) -> Option<RelayReport> {
        self.shared.relay.report()
    }

    /// The bytes that this node has passed on for others since its start. Each was received and sent.
    #[must_use]
    pub fn relayed_bytes(&self) -> u64 {
        self.shared.relay.carried_bytes()
    }

    /// Stops or continues relaying. Members that are reached through this node lose their connection to it, which
    /// makes them look for another relay.
    pub async fn suspend_relay(&self, is_suspended: bool) {
        for member in self.shared.relay.set_suspended(is_suspended) {
            self.disconnect(member, "this node has stopped relaying").await;
        }
    }

    /// The connection to each peer that new calls use.
    #[must_use]
    pub fn lines(&self) -> Vec<ConnectionReport> {
        let links = self.shared.links();
        let confirmed = links.iter().filter(|link| link.is_confirmed());
        let report = |link: &Arc<Link>| {
            let round_trip = link.round_trip();
            link.with_best(|line| ConnectionReport {
                peer: link.node,
                round_trip,
                address: without_peer(&line.remote).to_string(),
                is_relayed: line.is_relayed,
                relay: relay_of(&line.remote).map(|(relay, _)| relay),
                is_dialled: line.is_dialled,
                crosses_nat: line.crosses_nat,
                // Only one side is told that they gave up.
                punched: self.shared.punch(link.node).map(|outcome| outcome.map(drop)).or_else(|| {
                    (line.is_relayed && line.since.elapsed() >= PUNCH_LIMIT).then(|| Err("no attempt worked".into()))
                }),
            })
        };
        confirmed.filter_map(report).collect()
    }

    /// Closes all connections to `peer`, so that waiting calls fail now and not after a timeout: for a peer that
    /// membership gave up. A live peer is dialled again as any former one. `why` is for the log.
    ///
    /// Waits for room among the driver's commands, not for the connections.
    pub async fn disconnect(&self, peer: NodeId, why: impl Into<String>) {
        let _closed = self.commands.send(Command::Disconnect { node: peer, why: why.into() }).await;
    }

    /// Stops looking for `peer`, which left the mesh, and forgets why it could not be reached. It is dialled again when
    /// a caller asks for it, and as any other peer once it was back.
    ///
    /// Waits for room among the driver's commands.
    pub async fn let_go(&self, peer: NodeId) {
        let _closed = self.commands.send(Command::LetGo { node: peer }).await;
    }

    /// Closes all connections in order, ends all serving tasks and drops the node's services. A repeated call is
    /// harmless.
    pub async fn shutdown(&self) {
        let (reply, done) = oneshot::channel();
        if self.commands.send(Command::Shutdown { reply }).await.is_ok() {
            let _ = done.await;
        }
    }

    /// The error when there is no connection after `limit`: the addresses that were tried until then.
    fn still_dialling(&self, peer: NodeId, limit: Duration) -> CallError {
        let known: Vec<String> = self.shared.book().addresses(peer).iter().map(ToString::to_string).collect();
        let mut tried: Vec<String> = Vec::new();
        for report in self.shared.reports().into_iter().filter(|r| r.peer == peer) {
            tried.push(format!("{}: {}", report.address, report.error));
        }
        let pending = known.into_iter().filter(|a| !tried.iter().any(|t| t.starts_with(&format!("{a}: "))));
        tried.extend(pending.map(|a| format!("{a}: no response yet")).collect::<Vec<_>>());
        let what = if tried.is_empty() { "looking for an address".into() } else { tried.join("; ") };
        CallError::NotConnected { peer, reason: format!("no connection within {limit:?}: {what}") }
    }
}

#[async_trait]
impl Transport for Mesh {
    fn local(&self) -> NodeId {
        self.shared.local
    }

    fn addresses(&self) -> Vec<String> {
        let peer = peer_id_of_known(self.shared.local);
        self.shared.listen().into_iter().map(|a| a.with(Protocol::P2p(peer)).to_string()).collect()
    }

    fn public_addresses(&self) -> Vec<String> {
        let external = self.external.iter().filter(|address| Reach::of(address) == Reach::Outside).cloned();
        let own = self.shared.own_public().into_iter().filter(|own| self.is_public && !self.external.contains(own));
        external.chain(own).map(|address| address.to_string()).collect()
    }

    fn round_trip(&self, peer: NodeId) -> Duration {
        self.shared.link(peer).map(|link| link.round_trip()).unwrap_or_default()
    }

    fn connected(&self) -> Vec<NodeId> {
        self.shared.links().iter().filter(|l| l.is_confirmed()).map(|l| l.node).collect()
    }

    fn connections_max(&self) -> usize {
        self.shared.limits.connections
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.shared.link(peer).is_some_and(|l| l.is_confirmed())
    }

    fn connected_after(&self, node: NodeId) -> Option<NodeId> {
        self.shared.confirmed_after(node)
    }

    fn keep(&self, peers: Vec<NodeId>) {
        *self.shared.kept() = peers.into_iter().collect();
    }

    fn shut_out(&self, peers: BTreeSet<NodeId>) {
        *self.shared.shut_out() = peers;
        self.shared.wake.notify_one();
    }

    fn unreached(&self) -> Vec<Unreached> {
        self.reachability()
    }

    fn dial_ahead(&self, peer: NodeId) {
        if peer != self.shared.local && !self.is_connected(peer) {
            // While the driver is busy the call itself has to dial.
            let _busy = self.commands.try_send(Command::Connect { node: peer, reply: oneshot::channel().0 });
        }
    }

    fn add_addresses(&self, peer: NodeId, addresses: &[String]) {
        let parsed = addresses.iter().filter_map(|text| match parse_address(peer, text) {
            Ok(address) => Some(address),
            Err(reason) => {
                tracing::debug!(peer = %peer.short(), address = %text, %reason, "an address is of no use");
                None
            }
        });
        self.shared.learn(peer, parsed, Source::Record);
    }

    async fn call(&self, peer: NodeId, service: Service, body: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        if body.len() > CALL_LEN_BYTES_MAX {
            return Err(CallError::TooLong { got: body.len(), max: CALL_LEN_BYTES_MAX });
        }
        let deadline = Instant::now() + limit;
        if peer == self.shared.local {
            let answer = timeout_at(deadline, calls::call_local(&self.shared, service, body)).await;
            return answer.unwrap_or(Err(CallError::Timeout { peer, after: limit }));
        }
        let link = match timeout_at(deadline, self.shared.connect(peer)).await {
            Ok(link) => link?,
            Err(_elapsed) => return Err(self.still_dialling(peer, limit)),
        };
        let _in_use = self.shared.in_use(peer);
        let shared = Arc::clone(&self.shared);
        let allowance = allowance(link.round_trip());
        let call = async move {
            let answer = timeout_at(deadline + allowance, calls::call(&shared, &link, service, &body)).await;
            answer.unwrap_or_else(|_elapsed| {
                probes::measure(&shared, &link);
                Err(CallError::Timeout { peer, after: limit + allowance })
            })
        };
        if service.is_control() {
            return call.await;
        }
        // The call holds one of the peer's permits and a place in the uplink's queue. In a task of its own, it gives
        // them back even if its caller is busy with something else.
        AbortOnDropHandle::new(tokio::spawn(call)).await.unwrap_or(Err(CallError::Closed))
    }

    async fn open_generate(&self, peer: NodeId, limit: Duration) -> Result<FrameStream, CallError> {
        if peer == self.shared.local {
            return streams::open_local(&self.shared);
        }
        let deadline = Instant::now() + limit;
        let link = match timeout_at(deadline, self.shared.connect(peer)).await {
            Ok(link) => link?,
            Err(_elapsed) => return Err(self.still_dialling(peer, limit)),
        };
        let allowance = allowance(link.round_trip());
        let opened = timeout_at(deadline + allowance, streams::open(&self.shared, &link)).await;
        opened.unwrap_or(Err(CallError::Timeout { peer, after: limit + allowance }))
    }

    fn publish(&self, topic: Topic, body: Vec<u8>) {
        if body.len() > GOSSIP_LEN_BYTES_MAX {
            let (got, max) = (body.len(), GOSSIP_LEN_BYTES_MAX);
            tracing::error!(topic = %topic.name(), got, max, "gossip is too long and was not published");
            return;
        }
        if self.commands.try_send(Command::Publish { topic, body }).is_err() {
            self.shared.count_dropped_publication();
        }
    }

    fn subscribe(&self, topic: Topic) {
        self.shared.want_topic(topic);
    }
}
