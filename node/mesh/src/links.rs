//! The connections to one peer, and its idle call streams.

use crate::calls::CallStream;
use crate::config::Limits;
use crate::reach::Reach;
use crate::substreams::{Kind, OpenError, OpenRequest};
use crate::upload::Message;
use crate::window::Window;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, Stream};
use parking_lot::{Mutex, MutexGuard};
use starling_protocol::NodeId;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, Service};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// A call stream that was idle for this long is closed. Well below [`crate::calls::SERVER_IDLE`], so that no call takes
/// a stream that the peer is closing.
pub(crate) const CLIENT_IDLE: Duration = Duration::from_secs(30);

/// This many peers share the memory of inbound calls, if each uses as much as it can get.
const PEERS_AT_ONCE: usize = 8;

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
    pub(crate) is_relayed: bool,
    /// Of a relayed connection.
    pub(crate) window: Option<Arc<Window>>,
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
}

impl State {
    /// The connection for new streams: the newest, as the ones before it may lead to a process that was killed. QUIC
    /// notices that only after its idle timeout, and a restarted peer would be unreachable for so long. A relayed one
    /// serves only while there is no other.
    fn best(&self) -> Option<&Connection> {
        self.connections.iter().rev().min_by_key(|line| line.is_relayed)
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
    pub(crate) fn add_connection(&self, line: Connection) {
        let old = {
            let mut state = self.lock();
            let id = line.id;
            state.connections.push(line);
            if state.best().is_some_and(|best| best.id == id) { std::mem::take(&mut state.idle) } else { Vec::new() }
        };
        drop(old); // outside the lock
    }

    /// Ends all connections: what waits for the peer fails now.
    pub(crate) fn end(&self) {
        self.lock().connections.iter().for_each(Connection::end);
    }

    /// Forgets a connection and its idle streams; returns whether none is left.
    pub(crate) fn remove_connection(&self, id: ConnectionId) -> bool {
        let mut state = self.lock();
        state.connections.iter().filter(|line| line.id == id).for_each(Connection::end);
        state.connections.retain(|line| line.id != id);
        state.idle.retain(|(_, s)| s.connection != id);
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

    /// The window that `message` keeps to on a connection.
    pub(crate) fn window(&self, id: ConnectionId, message: Message) -> Option<Arc<Window>> {
        if message.is_long() { self.with_line(id, |line| line.window.clone())? } else { None }
    }

    pub(crate) fn set_crosses_nat(&self, id: ConnectionId, crosses_nat: bool) {
        if let Some(line) = self.lock().connections.iter_mut().find(|line| line.id == id) {
            line.crosses_nat = crosses_nat;
        }
    }

    /// Whether new streams go straight to another network.
    pub(crate) fn leads_outside(&self) -> bool {
        self.with_best(|line| !line.is_relayed && Reach::of(&line.remote) == Reach::Outside).unwrap_or(false)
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

    /// The call stream used last, if one is idle.
    pub(crate) fn take_idle(&self, now: Instant) -> Option<CallStream> {
        let (since, stream) = self.lock().idle.pop()?;
        // The last one is the youngest: if it is too old, all are, and the sweep will take them.
        (now.duration_since(since) < CLIENT_IDLE).then_some(stream)
    }

    /// Keeps a stream for the next call after its call has ended.
    pub(crate) fn put_idle(&self, now: Instant, stream: CallStream) {
        let mut state = self.lock();
        if state.best().is_some_and(|best| best.id == stream.connection) {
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

    /// Opens a substream on the best connection.
    pub(crate) async fn open(&self, kind: Kind) -> Result<Opened, OpenError> {
        let best = self.with_best(|line| (line.id, line.opens.clone(), Arc::clone(&line.called)));
        let (connection, opens, line) = best.ok_or(OpenError::Closed)?;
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
