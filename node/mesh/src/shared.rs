//! State that the driver, the callers and the serving tasks share.

use crate::config::{Limits, Names, without_peer};
use crate::duplicate_identity::LivesOfNodes;
use crate::error::Failure;
use crate::external::ExternalFault;
use crate::links::{Lane, Link, Opened};
use crate::reach::{Reach, is_loopback, is_of_device, is_relayed, relay_of};
use crate::relay::{Relay, Relaying};
use crate::substreams::{Kind, OpenError};
use crate::uplink::Uplink;
use crate::upload::Upload;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::ConnectionId;
use parking_lot::{Mutex, MutexGuard};
use starling_bootstrap::peers::ADDRESSES_MAX;
use starling_bootstrap::{PeerBook, Source};
use starling_protocol::wire::{Service, Topic, Unreached};
use starling_protocol::{NodeId, Timestamp};
use starling_transport::connections::Connections;
use starling_transport::{CallError, Inbound, InboundError};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Commands that wait for the driver: a burst of publications (jobs × rollouts) and a dial per peer; 1024 × at most
/// 16 KiB = 16 MiB.
pub(crate) const COMMANDS_BOUND: usize = 1024;
/// Most addresses whose failures are remembered: 64 peers × 16 addresses.
const REPORTS_MAX: usize = 1024;
/// How often a stream that a full peer did not take is tried again, and the pause before each time.
const REOPENS_MAX: usize = 3;
const REOPEN_PAUSE: Duration = Duration::from_millis(50);

/// Commands to the driver.
pub(crate) enum Command {
    /// Connect to a peer; an error has the cause in words.
    Connect {
        node: NodeId,
        reply: oneshot::Sender<Result<(), String>>,
    },
    /// Dial a peer again whenever its connection is gone.
    AddBootstrap {
        node: NodeId,
    },
    /// Dial a bulk connection to a peer that dials this node at the same moment.
    Punch {
        node: NodeId,
    },
    /// Publish on a topic.
    Publish {
        topic: Topic,
        body: Vec<u8>,
    },
    /// A peer misbehaved.
    Penalise {
        node: NodeId,
        points: f64,
        why: String,
    },
    /// Close all connections to a peer.
    Disconnect {
        node: NodeId,
        why: String,
    },
    /// Stop looking for a peer that left the mesh.
    LetGo {
        node: NodeId,
    },
    /// Answer with the peer's score.
    Score {
        node: NodeId,
        reply: oneshot::Sender<Option<f64>>,
    },
    Shutdown {
        reply: oneshot::Sender<()>,
    },
}

pub(crate) struct Shared {
    pub(crate) local: NodeId,
    pub(crate) names: Names,
    pub(crate) limits: Limits,
    pub(crate) upload: Upload,
    /// Weak, so that the driver ends when all handles of the mesh are gone.
    pub(crate) commands: mpsc::WeakSender<Command>,
    /// Memory for inbound calls, in KiB, in two parts: for SWIM and Raft, and for all other services.
    control_memory: Semaphore,
    bulk_memory: Semaphore,
    /// Tells the driver to look at `topics`, `inbound` and `shut_out` again.
    pub(crate) wake: Notify,
    pub(crate) closing: CancellationToken,
    pub(crate) dropped_publications: AtomicU64,
    tasks: TaskTracker,
    inbound: Mutex<Option<Arc<dyn Inbound>>>,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    connections: Mutex<Connections<NodeId>>,
    /// Peers whose connections stay when others are closed to make room.
    kept: Mutex<BTreeSet<NodeId>>,
    /// Peers with which this node wants no connection.
    shut_out: Mutex<BTreeSet<NodeId>>,
    book: Mutex<PeerBook>,
    /// Addresses on which this node listens, those at relays included.
    listen: Mutex<BTreeSet<Multiaddr>>,
    /// Addresses at which others reach this node for certain: given by the operator, or confirmed by a peer or router.
    external: Mutex<BTreeSet<Multiaddr>>,
    reports: Mutex<BTreeMap<(NodeId, String), Unreached>>,
    topics: Mutex<BTreeSet<Topic>>,
    lives: Mutex<LivesOfNodes>,
    pub(crate) relay: Relay,
    /// What this node has sent to other networks.
    pub(crate) uplink: Uplink,
    /// The windows that have strides under way.
    pub(crate) busy_windows: Arc<AtomicUsize>,
    pub(crate) external_fault: Mutex<Option<ExternalFault>>,
    /// Whether nodes in other networks cannot reach this one.
    lacks_relay: AtomicBool,
    /// The outcome of the newest attempt at a direct connection to a peer that is reached through a relay.
    punches: Mutex<BTreeMap<NodeId, Result<ConnectionId, String>>>,
    /// Peers of which new addresses have come.
    fresh: Mutex<BTreeSet<NodeId>>,
}

impl Shared {
    pub(crate) fn new(
        local: NodeId,
        names: Names,
        limits: Limits,
        upload: Upload,
        book: PeerBook,
        relay: Relaying,
        commands: mpsc::WeakSender<Command>,
    ) -> Self {
        let (control_kib, bulk_kib) = limits.call_memory_kib();
        Self {
            local,
            names,
            limits,
            upload,
            commands,
            control_memory: Semaphore::new(control_kib),
            bulk_memory: Semaphore::new(bulk_kib),
            wake: Notify::new(),
            closing: CancellationToken::new(),
            dropped_publications: AtomicU64::new(0),
            tasks: TaskTracker::new(),
            inbound: Mutex::default(),
            links: Mutex::default(),
            connections: Mutex::default(),
            kept: Mutex::default(),
            shut_out: Mutex::default(),
            book: Mutex::new(book),
            listen: Mutex::default(),
            external: Mutex::default(),
            reports: Mutex::default(),
            topics: Mutex::default(),
            lives: Mutex::default(),
            relay: Relay::new(relay),
            uplink: Uplink::default(),
            busy_windows: Arc::default(),
            external_fault: Mutex::default(),
            lacks_relay: AtomicBool::new(false),
            punches: Mutex::default(),
            fresh: Mutex::default(),
        }
    }

    /// Runs `task` until it ends or the mesh closes.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let closing = self.closing.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = closing.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// Ends all serving tasks and drops the node's services.
    pub(crate) async fn close(&self) {
        self.closing.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        let logic = self.inbound.lock().take();
        drop(logic);
        // The function holds a part of the node's services, which hold the mesh.
        self.relay.set_invited(Arc::new(|_| false));
        self.links.lock().clear();
    }

    pub(crate) fn inbound(&self) -> Option<Arc<dyn Inbound>> {
        self.inbound.lock().clone()
    }

    pub(crate) fn logic(&self) -> Result<Arc<dyn Inbound>, InboundError> {
        self.inbound().ok_or_else(|| InboundError::Unavailable("the node is starting".into()))
    }

    /// Sets the node's services; `false` when there are some already.
    pub(crate) fn set_inbound(&self, logic: Arc<dyn Inbound>) -> bool {
        let mut inbound = self.inbound.lock();
        if inbound.is_some() || self.closing.is_cancelled() {
            return false;
        }
        *inbound = Some(logic);
        drop(inbound);
        self.wake.notify_one();
        true
    }

    /// The semaphore for the memory of a service's inbound calls.
    pub(crate) fn call_memory(&self, service: Service) -> &Semaphore {
        if service.is_control() { &self.control_memory } else { &self.bulk_memory }
    }

    // Links.

    pub(crate) fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.links.lock().get(&node).cloned()
    }

    pub(crate) fn link_or_new(&self, node: NodeId) -> Arc<Link> {
        Arc::clone(self.links.lock().entry(node).or_insert_with(|| Arc::new(Link::new(node, &self.limits))))
    }

    /// The link that bounds what `node` may ask. A request may be read after its connection has ended: then the bounds
    /// are its own. They must not be kept, as a link ends with its last connection, and the peer would seem connected for
    /// ever.
    pub(crate) fn link_to_serve(&self, node: NodeId) -> Arc<Link> {
        self.link(node).unwrap_or_else(|| Arc::new(Link::new(node, &self.limits)))
    }

    pub(crate) fn links(&self) -> Vec<Arc<Link>> {
        self.links.lock().values().cloned().collect()
    }

    /// The next peer after `node`, by id, whose link is confirmed.
    pub(crate) fn confirmed_after(&self, node: NodeId) -> Option<NodeId> {
        let links = self.links.lock();
        let mut all = links.range((Bound::Excluded(node), Bound::Unbounded)).chain(links.range(..=node));
        all.find(|(_, link)| link.is_confirmed()).map(|(next, _)| *next)
    }

    pub(crate) fn connection_closed(&self, node: NodeId, connection: ConnectionId) {
        let mut links = self.links.lock();
        if links.get(&node).is_some_and(|link| link.remove_connection(connection)) {
            links.remove(&node);
            self.connections().close(node);
        }
    }

    /// Forgets all connections to `node`, which are being closed: that may take long while the peer is silent, and until
    /// then nobody would dial anew.
    pub(crate) fn end_link(&self, node: NodeId) {
        if let Some(link) = self.links.lock().remove(&node) {
            link.end();
            self.connections().close(node);
        }
    }

    pub(crate) fn connections(&self) -> MutexGuard<'_, Connections<NodeId>> {
        self.connections.lock()
    }

    pub(crate) fn kept(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.kept.lock()
    }

    pub(crate) fn shut_out(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.shut_out.lock()
    }

    /// A connection to `node`, which is dialled if there is none.
    pub(crate) async fn connect(&self, node: NodeId) -> Result<Arc<Link>, CallError> {
        if let Some(link) = self.link(node).filter(|l| l.is_confirmed()) {
            return Ok(link);
        }
        let (reply, answer) = oneshot::channel();
        let commands = self.commands.upgrade().ok_or(CallError::Closed)?;
        commands.send(Command::Connect { node, reply }).await.map_err(|_closed| CallError::Closed)?;
        drop(commands);
        let connected = answer.await.map_err(|_closed| CallError::Closed)?;
        connected.map_err(|reason| CallError::NotConnected { peer: node, reason })?;
        let gone = || CallError::NotConnected { peer: node, reason: "the connection closed at once".into() };
        self.link(node).ok_or_else(gone)
    }

    /// Opens a substream to the peer of `link`. A peer without room may close the connection at that moment. Then it is
    /// dialled again, as it has heard nothing yet of what the stream is for.
    pub(crate) async fn open(&self, link: &Link, kind: Kind, lane: Lane) -> Result<Opened, CallError> {
        let mut opened = link.open(kind, lane).await;
        for _ in 0..REOPENS_MAX {
            if !matches!(opened, Err(OpenError::Closed | OpenError::Io(_))) {
                break;
            }
            tokio::time::sleep(REOPEN_PAUSE).await; // for the driver, to hear of the end
            opened = self.connect(link.node).await?.open(kind, lane).await;
        }
        opened.map_err(|e| CallError::Failed { peer: link.node, reason: e.to_string() })
    }

    /// Lowers a peer's score. Never waits: while the driver is busy a penalty may be lost.
    pub(crate) fn penalise(&self, node: NodeId, points: f64, why: String) {
        self.try_command(Command::Penalise { node, points, why });
    }

    /// Gives the driver a command, unless its queue is full.
    pub(crate) fn try_command(&self, command: Command) {
        if let Some(commands) = self.commands.upgrade() {
            let _ = commands.try_send(command);
        }
    }

    // Addresses.

    pub(crate) fn book(&self) -> MutexGuard<'_, PeerBook> {
        self.book.lock()
    }

    /// Notes addresses at which a peer may be dialled, as far as they make sense from this machine.
    pub(crate) fn learn(&self, node: NodeId, addresses: impl IntoIterator<Item = Multiaddr>, source: Source) {
        if node == self.local {
            return;
        }
        let ours: BTreeSet<Multiaddr> = self.listen.lock().union(&self.external.lock()).cloned().collect();
        // A peer on another machine must not have this node dial the ports of its own.
        let is_elsewhere = source != Source::Config && self.link(node).is_some_and(|link| link.leads_outside());
        let (mut book, mut is_fresh) = (self.book(), false);
        for address in addresses.into_iter().map(|address| without_peer(&address)) {
            if ours.contains(&address) || address.is_empty() || is_elsewhere && is_loopback(&address) {
                continue;
            }
            // A ticket of release 0.5.0 names a relay only in such addresses.
            if let Some((relay, address)) = relay_of(&address).filter(|(relay, _)| *relay != self.local) {
                book.add(relay, address, Source::Kademlia);
            }
            is_fresh |= book.add(node, address, source);
        }
        drop(book);
        if is_fresh {
            self.fresh.lock().insert(node);
        }
    }

    pub(crate) fn add_listen(&self, address: &Multiaddr) {
        self.listen.lock().insert(without_peer(address));
    }

    pub(crate) fn remove_listen(&self, address: &Multiaddr) {
        self.listen.lock().remove(&without_peer(address));
    }

    pub(crate) fn add_external(&self, address: &Multiaddr) {
        self.external.lock().insert(without_peer(address));
    }

    pub(crate) fn remove_external(&self, address: &Multiaddr) {
        self.external.lock().remove(&without_peer(address));
    }

    /// The peers of which new addresses have come since the last call.
    pub(crate) fn take_fresh(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.fresh.lock())
    }

    /// Whether this node listens on `address` itself.
    pub(crate) fn listens_on(&self, address: &Multiaddr) -> bool {
        self.listen.lock().contains(address)
    }

    /// Addresses at which others reach this node without a relay for certain.
    pub(crate) fn external(&self) -> Vec<Multiaddr> {
        self.external.lock().iter().filter(|a| !is_relayed(a)).cloned().collect()
    }

    /// Addresses at which a relay can be dialled: those that are certain, and public ones of this machine itself. A
    /// firewall may be in front of these, but then nobody comes and asks.
    pub(crate) fn offered(&self) -> Vec<Multiaddr> {
        self.own_public().into_iter().chain(self.external()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The public addresses of this machine itself on which this node listens.
    pub(crate) fn own_public(&self) -> Vec<Multiaddr> {
        self.listen.lock().iter().filter(|a| !is_relayed(a) && Reach::of(a) == Reach::Outside).cloned().collect()
    }

    /// Addresses at which this node can be dialled, those that reach farthest first: loopback addresses only when there
    /// are no others.
    pub(crate) fn listen(&self) -> Vec<Multiaddr> {
        let certain = self.external.lock().clone();
        let mut all: Vec<Multiaddr> = self.listen.lock().union(&certain).cloned().collect();
        all.retain(|a| !is_of_device(a));
        all.sort_by_key(|a| (Reverse(Reach::of(a)), !certain.contains(a), is_relayed(a)));
        if all.iter().any(|a| Reach::of(a) > Reach::Machine) {
            all.retain(|a| Reach::of(a) > Reach::Machine);
        }
        // Peers keep no more of them.
        all.truncate(ADDRESSES_MAX);
        all
    }

    /// From where this node can be dialled at best. An IPv6 address counts once somebody has come that way: most home
    /// routers let nobody in by it.
    pub(crate) fn reach(&self) -> Reach {
        let certain = self.external.lock().clone();
        let reach = |a: &Multiaddr| match Reach::of(a) {
            Reach::Outside if matches!(a.iter().next(), Some(Protocol::Ip6(_))) && !certain.contains(a) => {
                Reach::Network
            }
            reach => reach,
        };
        self.listen().iter().map(reach).max().unwrap_or(Reach::Machine)
    }

    pub(crate) fn set_lacks_relay(&self, lacks: bool) {
        self.lacks_relay.store(lacks, Ordering::Relaxed);
    }

    pub(crate) fn lacks_relay(&self) -> bool {
        self.lacks_relay.load(Ordering::Relaxed)
    }

    pub(crate) fn note_punch(&self, node: NodeId, outcome: Result<ConnectionId, String>) {
        self.punches.lock().insert(node, outcome);
    }

    pub(crate) fn forget_punch(&self, node: NodeId) {
        self.punches.lock().remove(&node);
    }

    pub(crate) fn punch(&self, node: NodeId) -> Option<Result<ConnectionId, String>> {
        self.punches.lock().get(&node).cloned()
    }

    // Failed dials.

    /// Notes that `peer` is not reached. One that has been here and named no address listens nowhere: it comes by itself,
    /// and nothing is wrong if it does not.
    pub(crate) fn report(&self, peer: NodeId, address: String, failure: Failure) {
        // Other nodes' routing tables name this node, too.
        if peer == self.local || self.book().addresses(peer).is_empty() && self.lives().has_spoken(peer) {
            return;
        }
        let mut reports = self.reports.lock();
        let at = Timestamp(now_ms());
        let since = reports.get(&(peer, address.clone())).map_or(at, |r| r.since);
        let report = Unreached { peer, address, error: failure.message, at, since, kind: failure.kind };
        reports.insert((peer, report.address.clone()), report);
        if reports.len() > REPORTS_MAX {
            let oldest = reports.values().min_by_key(|r| r.at).map(|r| (r.peer, r.address.clone()));
            oldest.map(|key| reports.remove(&key));
        }
    }

    pub(crate) fn forget_reports(&self, peer: NodeId) {
        self.reports.lock().retain(|(p, _), _| *p != peer);
    }

    pub(crate) fn reports(&self) -> Vec<Unreached> {
        self.reports.lock().values().cloned().collect()
    }

    /// The processes that use each node's identity.
    pub(crate) fn lives(&self) -> MutexGuard<'_, LivesOfNodes> {
        self.lives.lock()
    }

    // Topics.

    pub(crate) fn want_topic(&self, topic: Topic) {
        if self.topics.lock().insert(topic) {
            self.wake.notify_one();
        }
    }

    pub(crate) fn topics(&self) -> BTreeSet<Topic> {
        self.topics.lock().clone()
    }

    pub(crate) fn count_dropped_publication(&self) {
        let n = self.dropped_publications.fetch_add(1, Ordering::Relaxed) + 1;
        if n.is_power_of_two() {
            tracing::warn!(dropped = n, "gossip was not published: the mesh's driver does not keep up");
        }
    }
}

/// Milliseconds since the epoch.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
