//! The connections to one peer, and its idle call streams.

use crate::bulk::BulkDial;
use crate::calls::CallStream;
use crate::config::Limits;
use crate::latency::Latency;
use crate::reach::{Reach, is_tcp};
use crate::substreams::{Kind, OpenError, OpenRequest};
use crate::window::Window;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, Stream};
use parking_lot::{Mutex, MutexGuard};
use starling_protocol::NodeId;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, Service};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// A call stream that was idle for this long is closed. Well below [`crate::calls::SERVER_IDLE`], so that no call takes
/// a stream that the peer is closing.
pub(crate) const CLIENT_IDLE: Duration = Duration::from_secs(30);

/// This many peers share the memory of inbound calls, if each uses as much as it can get.
const PEERS_AT_ONCE: usize = 8;

/// A peer with a private address is paced from this round trip on, since a VPN may lead to it.
const PACED_FROM: Duration = Duration::from_millis(5);

/// All connections to one peer. Created with the first, dropped after the last.
pub(crate) struct Link {
    pub(crate) node: NodeId,
    /// Bounds the calls in flight to the peer, in two parts: heartbeats never wait behind chunks.
    control: Semaphore,
    bulk: Semaphore,
    /// Bounds the peer's requests that are served at a time, in KiB: with a few long ones it must not take all of
    /// [`Shared::call_memory`](crate::shared::Shared::call_memory), for which the heartbeats of all peers wait.
    served_control: Semaphore,
    served_bulk: Semaphore,
    /// Bounds the generation streams open to the peer.
    pub(crate) streams: Arc<Semaphore>,
    /// Whether a probe outside of a window is under way, and whether a spare stream is being opened.
    pub(crate) is_measuring: AtomicBool,
    pub(crate) is_opening_spare: AtomicBool,
    /// Whether this node is asking the peer to punch a hole for a bulk connection.
    pub(crate) is_punching: AtomicBool,
    bulk_added: Notify,
    state: Mutex<State>,
}

/// Held by each stream of a connection: clones show that it is used, and the token tells when it is over. Without it a
/// task that reads would wait for its whole limit: yamux 0.14 wakes nobody when this side closes a connection.
pub(crate) type Hold = Arc<CancellationToken>;

/// One connection to a peer.
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    pub(crate) opens: mpsc::Sender<OpenRequest>,
    pub(crate) since: Instant,
    /// The address at the other end; of a relayed connection, that at the relay.
    pub(crate) remote: Multiaddr,
    /// Where the peer is. It may be farther away than `remote` suggests, see [`Link::note_dialled_at`].
    pub(crate) reach: Reach,
    pub(crate) is_relayed: bool,
    /// Whether it is for weights and rollouts only, see `bulk.rs`.
    pub(crate) is_bulk: bool,
    pub(crate) is_dialled: bool,
    /// Whether the other end is a router in front of the peer. Identify tells that.
    pub(crate) crosses_nat: bool,
    /// Each stream that the peer opened holds a clone.
    pub(crate) served: Hold,
    /// Each stream that this node opened holds a clone.
    pub(crate) called: Hold,
}

impl Connection {
    /// Whether no call or generation uses it.
    fn is_idle(&self) -> bool {
        // One clone is here, and one with the connection's handler.
        Arc::strong_count(&self.served) <= 2 && Arc::strong_count(&self.called) <= 1
    }

    /// Ends what waits for the peer's bytes on this connection.
    fn end(&self) {
        self.served.cancel();
        self.called.cancel();
    }
}

/// A stream that was opened to a peer.
pub(crate) struct Opened {
    pub(crate) connection: ConnectionId,
    pub(crate) stream: Stream,
    /// Held for as long as the stream is used.
    pub(crate) line: Hold,
}

#[derive(Default)]
struct State {
    connections: Vec<Connection>,
    /// Idle call streams, the last used at the end, so that the pool shrinks to the number that is needed.
    idle: Vec<(Instant, CallStream)>,
    /// Whether identify has shown that the peer is of this mesh.
    confirmed: bool,
    /// These two describe the path of the best connection.
    latency: Latency,
    window: Option<Arc<Window>>,
    /// This node's newest dial of a bulk connection of each [`BulkDial`], and its time.
    bulk_dials: [Option<(ConnectionId, Instant)>; 2],
}

impl State {
    /// The connection for new streams. A relayed one serves only while there is no other, and QUIC goes before TCP,
    /// where one lost packet holds up all streams. Among equals it is the newest, as the ones before it may lead to a
    /// process that was killed.
    fn best(&self) -> Option<&Connection> {
        self.connections.iter().rev().min_by_key(|line| (line.is_relayed, line.is_bulk, is_tcp(&line.remote)))
    }

    fn for_lane(&self, lane: Lane) -> Option<&Connection> {
        self.connections.iter().rfind(|line| line.is_bulk && lane == Lane::Bulk).or_else(|| self.best())
    }

    /// Changes the connections. Returns the idle streams that no call would take any more, to be closed outside the lock.
    fn change(&mut self, change: impl FnOnce(&mut Vec<Connection>)) -> Vec<(Instant, CallStream)> {
        let was_relayed = self.best().map(|line| line.is_relayed);
        change(&mut self.connections);
        if self.best().map(|line| line.is_relayed) != was_relayed {
            (self.latency, self.window) = (Latency::default(), None);
        }
        let (used, unused) =
            std::mem::take(&mut self.idle).into_iter().partition(|(_, it)| self.is_used(it.connection));
        self.idle = used;
        unused
    }

    fn is_used(&self, id: ConnectionId) -> bool {
        [Lane::Main, Lane::Bulk].into_iter().any(|lane| self.for_lane(lane).is_some_and(|line| line.id == id))
    }
}

/// The connection that a stream should use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Main,
    /// The bulk connection, or the main one if there is none.
    Bulk,
}

impl Lane {
    pub(crate) fn of(service: Service) -> Self {
        if matches!(service, Service::Blobs | Service::Rollouts | Service::Parts) { Self::Bulk } else { Self::Main }
    }
}

impl Link {
    pub(crate) fn new(node: NodeId, limits: &Limits) -> Self {
        let (control, bulk) = limits.call_memory_kib();
        let served = |pool: usize| Semaphore::new((pool / PEERS_AT_ONCE).max(CALL_LEN_BYTES_MAX.div_ceil(1 << 10)));
        Self {
            served_control: served(control),
            served_bulk: served(bulk),
            node,
            control: Semaphore::new(limits.calls_per_peer),
            bulk: Semaphore::new(limits.calls_per_peer),
            streams: Arc::new(Semaphore::new(limits.streams_per_peer)),
            is_measuring: AtomicBool::new(false),
            is_opening_spare: AtomicBool::new(false),
            is_punching: AtomicBool::new(false),
            bulk_added: Notify::new(),
            state: Mutex::default(),
        }
    }

    /// The semaphore for calls of a service.
    pub(crate) fn calls(&self, service: Service) -> &Semaphore {
        if service.is_control() { &self.control } else { &self.bulk }
    }

    /// The semaphore for the peer's own requests to a service.
    pub(crate) fn served_memory(&self, service: Service) -> &Semaphore {
        if service.is_control() { &self.served_control } else { &self.served_bulk }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.lock().confirmed
    }

    pub(crate) fn confirm(&self) {
        self.lock().confirmed = true;
    }

    /// Adds a connection. If new streams use it from now on, idle ones of other connections are closed.
    pub(crate) fn add_connection(&self, mut line: Connection) {
        line.is_bulk = self.is_bulk_dial(line.id);
        let _unused = self.lock().change(|all| all.push(line));
        self.bulk_added.notify_waiters();
    }

    /// Notes that the peer has dialled a connection for bulk data. Its only direct connection remains the main one.
    pub(crate) fn set_bulk(&self, id: ConnectionId) {
        let _unused = self.lock().change(|all| {
            let has_main = all.iter().any(|line| line.id != id && !line.is_bulk && !line.is_relayed);
            all.iter_mut().filter(|line| line.id == id && !line.is_relayed).for_each(|line| line.is_bulk = has_main);
        });
        self.bulk_added.notify_waiters();
    }

    /// Returns once there is a bulk connection, unless `connection` is one itself.
    pub(crate) async fn until_bulk_replaces(&self, connection: ConnectionId) {
        loop {
            let added = self.bulk_added.notified();
            if self.has_bulk() && !self.lock().connections.iter().any(|line| line.id == connection && line.is_bulk) {
                return;
            }
            added.await;
        }
    }

    pub(crate) fn has_bulk(&self) -> bool {
        self.lock().connections.iter().any(|line| line.is_bulk)
    }

    pub(crate) fn is_bulk_dial(&self, id: ConnectionId) -> bool {
        self.lock().bulk_dials.iter().flatten().any(|(dial, _)| *dial == id)
    }

    pub(crate) fn last_bulk_dial(&self, kind: BulkDial) -> Option<Instant> {
        self.lock().bulk_dials[kind as usize].map(|(_, at)| at)
    }

    pub(crate) fn set_bulk_dial(&self, kind: BulkDial, id: ConnectionId, now: Instant) {
        self.lock().bulk_dials[kind as usize] = Some((id, now));
    }

    /// Bulk connections that are left without a direct main one.
    pub(crate) fn orphaned_bulk(&self) -> Vec<ConnectionId> {
        let state = self.lock();
        let is_orphaned = state.best().is_some_and(|best| best.is_bulk);
        state.connections.iter().filter(|line| is_orphaned && line.is_bulk).map(|line| line.id).collect()
    }

    /// Takes a round trip that was measured on a connection. Returns whether another should be measured at once.
    pub(crate) fn note_round_trip(&self, id: ConnectionId, round_trip: Duration) -> bool {
        let mut state = self.lock();
        state.best().is_some_and(|best| best.id == id) && state.latency.note(round_trip, tokio::time::Instant::now())
    }

    pub(crate) fn round_trip(&self) -> Duration {
        self.lock().latency.round_trip()
    }

    pub(crate) fn shortest_round_trip(&self) -> Duration {
        self.lock().latency.shortest()
    }

    /// Ends all connections: what waits for the peer fails now.
    pub(crate) fn end(&self) {
        self.lock().connections.iter().for_each(Connection::end);
    }

    /// Forgets a connection and its idle streams; returns whether none is left.
    pub(crate) fn remove_connection(&self, id: ConnectionId) -> bool {
        let mut state = self.lock();
        state.connections.iter().filter(|line| line.id == id).for_each(Connection::end);
        state.change(|all| all.retain(|line| line.id != id));
        state.connections.is_empty()
    }

    /// Calls `look` with the connection that new streams use.
    pub(crate) fn with_best<T>(&self, look: impl FnOnce(&Connection) -> T) -> Option<T> {
        self.lock().best().map(look)
    }

    /// Calls `look` with one connection.
    pub(crate) fn with_line<T>(&self, id: ConnectionId, look: impl FnOnce(&Connection) -> T) -> Option<T> {
        self.lock().connections.iter().find(|line| line.id == id).map(look)
    }

    /// The window for long messages, which `new` makes when it is first needed. Within a local network there is none.
    pub(crate) fn window(&self, new: impl FnOnce() -> Window) -> Option<Arc<Window>> {
        let mut state = self.lock();
        let best = state.best()?;
        let is_paced = best.is_relayed
            || match best.reach {
                Reach::Machine => false,
                Reach::Network => state.latency.shortest() >= PACED_FROM,
                Reach::Outside => true,
            };
        is_paced.then(|| Arc::clone(state.window.get_or_insert_with(|| Arc::new(new()))))
    }

    /// Takes the address at which the peer says it has dialled a connection. Whoever comes through a TCP tunnel, such as
    /// `ssh -R`, seems to be on this machine, and only that address tells otherwise.
    pub(crate) fn note_dialled_at(&self, id: ConnectionId, address: &Multiaddr) {
        let mut state = self.lock();
        if let Some(line) = state.connections.iter_mut().find(|line| line.id == id)
            && line.reach == Reach::Machine
            && !line.is_dialled
            && !line.is_relayed
        {
            line.reach = Reach::of(address);
        }
    }

    pub(crate) fn set_crosses_nat(&self, id: ConnectionId, crosses_nat: bool) {
        if let Some(line) = self.lock().connections.iter_mut().find(|line| line.id == id) {
            line.crosses_nat = crosses_nat;
        }
    }

    /// Whether new streams go straight to another network.
    pub(crate) fn leads_outside(&self) -> bool {
        self.with_best(|line| !line.is_relayed && line.reach == Reach::Outside).unwrap_or(false)
    }

    /// Whether one of the connections leads through a relay.
    pub(crate) fn has_relayed(&self) -> bool {
        self.lock().connections.iter().any(|line| line.is_relayed)
    }

    /// Relayed connections that a direct one has replaced for at least `after`, and that nobody uses any more.
    pub(crate) fn replaced(&self, after: Duration, now: Instant) -> Vec<ConnectionId> {
        let state = self.lock();
        let is_old = |line: &Connection| !line.is_relayed && now.saturating_duration_since(line.since) >= after;
        if !state.connections.iter().any(is_old) {
            return Vec::new();
        }
        state.connections.iter().filter(|line| line.is_relayed && line.is_idle()).map(|line| line.id).collect()
    }

    /// The lane's call stream that was used last, if one is idle.
    pub(crate) fn take_idle(&self, lane: Lane, now: Instant) -> Option<CallStream> {
        let (since, stream) = {
            let mut state = self.lock();
            let id = state.for_lane(lane)?.id;
            let at = state.idle.iter().rposition(|(_, stream)| stream.connection == id)?;
            state.idle.remove(at)
        };
        // The last one is the youngest: if it is too old, all are, and the sweep will take them.
        (now.duration_since(since) < CLIENT_IDLE).then_some(stream)
    }

    /// Whether the main connection has an idle call stream.
    pub(crate) fn has_idle(&self) -> bool {
        let state = self.lock();
        state.best().is_some_and(|best| state.idle.iter().any(|(_, stream)| stream.connection == best.id))
    }

    /// Keeps a stream for the next call after its call has ended.
    pub(crate) fn put_idle(&self, now: Instant, stream: CallStream) {
        let mut state = self.lock();
        if state.is_used(stream.connection) {
            state.idle.push((now, stream));
        }
    }

    /// Closes the streams that no call has used for a while.
    pub(crate) fn sweep(&self, now: Instant) {
        let old: Vec<_> = {
            let mut state = self.lock();
            let keep = state.idle.partition_point(|(since, _)| now.duration_since(*since) >= CLIENT_IDLE);
            state.idle.drain(..keep).collect()
        };
        drop(old); // outside the lock
    }

    /// Opens a substream on the lane's connection.
    pub(crate) async fn open(&self, kind: Kind, lane: Lane) -> Result<Opened, OpenError> {
        let chosen = self.lock().for_lane(lane).map(|line| (line.id, line.opens.clone(), Arc::clone(&line.called)));
        let (connection, opens, line) = chosen.ok_or(OpenError::Closed)?;
        let stream = open_by(&opens, kind).await?;
        Ok(Opened { connection, stream, line })
    }

    /// Opens a substream on a certain connection.
    pub(crate) async fn open_on(&self, connection: ConnectionId, kind: Kind) -> Result<Stream, OpenError> {
        // Bound to a name, so that the lock is released before the wait.
        let opens = self.lock().connections.iter().find(|line| line.id == connection).map(|line| line.opens.clone());
        open_by(&opens.ok_or(OpenError::Closed)?, kind).await
    }
}

async fn open_by(opens: &mpsc::Sender<OpenRequest>, kind: Kind) -> Result<Stream, OpenError> {
    let (reply, answer) = oneshot::channel();
    opens.send(OpenRequest { kind, reply }).await.map_err(|_closed| OpenError::Closed)?;
    answer.await.map_err(|_closed| OpenError::Closed)?
}
