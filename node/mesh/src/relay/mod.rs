//! A relay for members of the mesh that cannot be dialled.
//!
//! It speaks libp2p's circuit relay, version 2, so that the other side is libp2p's own client. Its own server is not
//! used: it can only end a circuit after a time or a number of bytes, and weights and Raft need one without an end. This
//! one holds all circuits together to a rate instead, and relays for members of its own mesh alone.

mod message;
mod pace;
mod shares;

use crate::links::Hold;
use crate::shared::Shared;
use crate::substreams::Kind;
use futures::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::multiaddr::Protocol;
use libp2p::swarm::ConnectionId;
use libp2p::{PeerId, Stream};
use message::{Hop, HopKind, Peer, Reservation, Status, Stop, StopKind};
use pace::Pace;
use parking_lot::{Mutex, MutexGuard};
use shares::{Ends, has_room_for_circuit, has_room_for_reservation};
use starling_bootstrap::identity::peer_id_of_known;
use starling_bootstrap::node_id_of;
use starling_protocol::NodeId;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::time::timeout;

/// Bytes passed on at a time: 30 ms of the default rate.
const PIECE_LEN_BYTES: usize = 16 << 10;
/// A reservation lasts as long as its connection, but its end has to be named. libp2p's client refuses one that has
/// ended by its own clock, which may be a day ahead; it renews after three quarters of the rest.
const RESERVED_FOR: Duration = Duration::from_hours(48);
/// Limit for each side's part in making a circuit.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);

/// How much a node relays for members of its mesh that cannot be dialled, once it can be dialled itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Relaying {
    /// Nothing.
    Off,
    /// At most a quarter of the fastest that the node has sent so far, and at least [`Relaying::LEAST_BYTES_PER_S`].
    #[default]
    Share,
    /// At most so many bytes a second.
    AtMost(u64),
}

impl Relaying {
    /// Half a MB/s: a fifth of an uplink of 20 Mbit/s.
    pub const LEAST_BYTES_PER_S: u64 = 500_000;

    fn bytes_per_s(self, uplink: u64) -> u64 {
        match self {
            Self::Off => 0,
            Self::Share => (uplink / 4).max(Self::LEAST_BYTES_PER_S),
            Self::AtMost(rate) => rate,
        }
    }
}

/// Tells invited nodes from strangers.
pub type IsInvited = Arc<dyn Fn(NodeId) -> bool + Send + Sync>;

/// What a node relays, as `starling status` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayReport {
    /// Members that are reached through this node, each with the bytes passed on from and to it.
    pub members: Vec<(NodeId, u64)>,
    /// Connections that go through this node now.
    pub circuits: usize,
    pub bytes_per_s_max: u64,
    /// Whether that limit has slowed a transfer within the last minute.
    pub is_at_limit: bool,
}

/// The relay of this node.
pub(crate) struct Relay {
    relaying: Relaying,
    /// Whether this node can be dialled from outside, as far as it knows.
    is_open: AtomicBool,
    is_suspended: watch::Sender<bool>,
    /// The bytes that all circuits have passed on since the start.
    carried_bytes: AtomicU64,
    pace: Pace,
    /// Locked while a circuit or reservation is admitted. `state` is not: the driver takes it under other locks, and
    /// the function takes the node's own.
    is_invited: Mutex<IsInvited>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The connection on which each member that cannot be dialled waits for calls.
    members: BTreeMap<NodeId, (ConnectionId, Arc<AtomicU64>)>,
    circuits: Vec<Ends>,
}

impl Relay {
    pub(crate) fn new(relaying: Relaying) -> Self {
        let pace = Pace::new(relaying.bytes_per_s(0));
        let is_invited = Mutex::<IsInvited>::new(Arc::new(|_| false));
        Self {
            relaying,
            is_open: AtomicBool::new(false),
            is_suspended: watch::Sender::new(false),
            carried_bytes: AtomicU64::new(0),
            pace,
            is_invited,
            state: Mutex::default(),
        }
    }

    pub(crate) fn set_invited(&self, is_invited: IsInvited) {
        *self.is_invited.lock() = is_invited;
    }

    pub(crate) fn is_invited(&self, node: NodeId) -> bool {
        let is_invited = Arc::clone(&self.is_invited.lock());
        is_invited(node)
    }

    /// Notes that `node` waits for calls on `connection`; `false` if there is no room for it.
    fn reserve(&self, node: NodeId, connection: ConnectionId, connections_max: usize) -> bool {
        let is_invited = self.is_invited.lock();
        let holders: Vec<NodeId> = self.lock().members.keys().copied().collect();
        if !has_room_for_reservation(&holders, node, connections_max, &**is_invited) {
            return false;
        }
        // A member that asks again, or anew on another connection, keeps its count.
        self.lock().members.entry(node).or_insert_with(|| (connection, Arc::default())).0 = connection;
        if !holders.contains(&node) {
            tracing::info!(peer = %node.short(), "relays for a member that cannot be dialled");
        }
        true
    }

    /// Whether members may ask this node to relay.
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed) && !*self.is_suspended.borrow()
    }

    /// Stops or continues all relaying. Returns the members that need another relay because of that.
    pub(crate) fn set_suspended(&self, is_suspended: bool) -> Vec<NodeId> {
        self.is_suspended.send_replace(is_suspended);
        self.lock().members.keys().copied().filter(|_| is_suspended).collect()
    }

    pub(crate) fn carried_bytes(&self) -> u64 {
        self.carried_bytes.load(Ordering::Relaxed)
    }

    /// Notes whether this node can be dialled from outside; returns whether that changes what it offers.
    pub(crate) fn set_open(&self, reachable: bool) -> bool {
        let open = reachable && self.relaying != Relaying::Off;
        self.is_open.swap(open, Ordering::Relaxed) != open
    }

    /// Adapts the rate to the fastest that this node has sent, and to what it may send.
    pub(crate) fn heed_uplink(&self, bytes_per_s: u64, most: Option<u64>) {
        let rate = self.relaying.bytes_per_s(bytes_per_s);
        self.pace.set(match (self.relaying, most) {
            (Relaying::Share, Some(most)) => rate.min(most / 4),
            _ => rate,
        });
    }

    /// Whether `node` is reached through this one.
    pub(crate) fn serves(&self, node: NodeId) -> bool {
        self.lock().members.contains_key(&node)
    }

    /// Forgets a member whose connection is gone.
    pub(crate) fn connection_closed(&self, node: NodeId, connection: ConnectionId) {
        let mut state = self.lock();
        if state.members.get(&node).is_some_and(|(c, _)| *c == connection) {
            state.members.remove(&node);
        }
    }

    /// `None` for a node that relays for nobody and offers nothing.
    pub(crate) fn report(&self) -> Option<RelayReport> {
        let state = self.lock();
        let members = state.members.iter().map(|(node, (_, bytes))| (*node, bytes.load(Ordering::Relaxed))).collect();
        let (bytes_per_s_max, is_at_limit) = (self.pace.bytes_per_s(), self.pace.is_at_limit());
        let report = RelayReport { members, circuits: state.circuits.len(), bytes_per_s_max, is_at_limit };
        (self.is_open() || report.circuits > 0).then_some(report)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Counts a circuit while it lasts.
struct Counted<'a>(&'a Relay, Ends);

impl<'a> Counted<'a> {
    fn new(relay: &'a Relay, ends: Ends) -> Option<Self> {
        let is_invited = relay.is_invited.lock();
        let open = relay.lock().circuits.clone();
        has_room_for_circuit(&open, ends, &**is_invited).then(|| {
            relay.lock().circuits.push(ends);
            Self(relay, ends)
        })
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        let circuits = &mut self.0.lock().circuits;
        if let Some(at) = circuits.iter().position(|ends| *ends == self.1) {
            circuits.swap_remove(at);
        }
    }
}

/// Serves one request of `node`: to be reached through this node, or to reach another member. `_live` counts it.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    node: NodeId,
    connection: ConnectionId,
    mut stream: Stream,
    _live: Hold,
) {
    let ended = async {
        let request: Hop = timeout(HANDSHAKE_LIMIT, message::read(&mut stream)).await??;
        let is_member = shared.relay.is_open() && shared.link(node).is_some_and(|link| link.is_confirmed());
        match HopKind::try_from(request.kind) {
            _ if !is_member => refuse(&mut stream, Status::PermissionDenied).await,
            Ok(HopKind::Reserve) => reserve(&shared, node, connection, &mut stream).await,
            Ok(HopKind::Connect) => connect(&shared, node, request.peer, stream).await,
            Ok(HopKind::Status) | Err(_) => refuse(&mut stream, Status::MalformedMessage).await,
        }
    };
    if let Err(error) = ended.await {
        tracing::debug!(peer = %node.short(), %error, "a request to relay ended");
    }
}

async fn answer(stream: &mut Stream, status: Status, reservation: Option<Reservation>) -> io::Result<()> {
    let answer = Hop { kind: HopKind::Status.into(), peer: None, reservation, status: Some(status.into()) };
    timeout(HANDSHAKE_LIMIT, message::write(stream, &answer)).await?
}

async fn refuse(stream: &mut Stream, status: Status) -> io::Result<()> {
    answer(stream, status, None).await?;
    stream.close().await?;
    Err(io::Error::other(format!("refused: {status:?}")))
}

async fn reserve(shared: &Shared, node: NodeId, connection: ConnectionId, stream: &mut Stream) -> io::Result<()> {
    let this = peer_id_of_known(shared.local);
    let addresses = shared.offered().into_iter().map(|a| a.with(Protocol::P2p(this)).to_vec()).collect();
    let expire = SystemTime::now() + RESERVED_FOR;
    let expire = expire.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    if !shared.relay.reserve(node, connection, shared.limits.connections) {
        return refuse(stream, Status::ResourceLimitExceeded).await;
    }
    answer(stream, Status::Ok, Some(Reservation { expire, addresses })).await?;
    stream.close().await
}

async fn connect(shared: &Shared, from: NodeId, to: Option<Peer>, mut caller: Stream) -> io::Result<()> {
    let to = to.and_then(|peer| PeerId::from_bytes(&peer.id).ok()).and_then(|peer| node_id_of(&peer));
    let Some(to) = to else { return refuse(&mut caller, Status::MalformedMessage).await };
    let Some(_circuit) = Counted::new(&shared.relay, Ends { caller: from, called: to }) else {
        return refuse(&mut caller, Status::ResourceLimitExceeded).await;
    };
    let found = shared.relay.lock().members.get(&to).cloned();
    let (Some((connection, carried)), Some(link)) = (found, shared.link(to)) else {
        return refuse(&mut caller, Status::NoReservation).await;
    };
    let called = async {
        let mut stream = link.open_on(connection, Kind::Relayed).await.map_err(io::Error::other)?;
        let peer = Peer { id: peer_id_of_known(from).to_bytes() };
        message::write(&mut stream, &Stop { kind: StopKind::Connect.into(), peer: Some(peer), status: None }).await?;
        let answer: Stop = message::read(&mut stream).await?;
        if answer.status == Some(Status::Ok.into()) {
            Ok(stream)
        } else {
            Err(io::Error::other(format!("the other side refused: {:?}", answer.status)))
        }
    };
    let called = match timeout(HANDSHAKE_LIMIT, called).await.map_err(io::Error::from).flatten() {
        Ok(stream) => stream,
        Err(error) => {
            refuse(&mut caller, Status::ConnectionFailed).await.ok();
            return Err(error);
        }
    };
    answer(&mut caller, Status::Ok, None).await?;
    let of_caller = shared.relay.lock().members.get(&from).map(|(_, bytes)| Arc::clone(bytes)).unwrap_or_default();
    let count = |len: usize| {
        shared.uplink.count(len);
        shared.upload.charge(len);
        let len = u64::try_from(len).unwrap_or(u64::MAX);
        carried.fetch_add(len, Ordering::Relaxed);
        shared.relay.carried_bytes.fetch_add(len, Ordering::Relaxed);
        of_caller.fetch_add(len, Ordering::Relaxed);
    };
    let ((caller_read, caller_write), (called_read, called_write)) = (caller.split(), called.split());
    let there = carry(&shared.relay.pace, caller_read, called_write, count);
    let back = carry(&shared.relay.pace, called_read, caller_write, count);
    let mut suspension = shared.relay.is_suspended.subscribe();
    tokio::select! {
        biased;
        _ = suspension.wait_for(|is_suspended| *is_suspended) => Ok(()),
        ended = futures::future::try_join(there, back) => ended.map(drop),
    }
}

/// Passes bytes on until `from` ends.
async fn carry(
    pace: &Pace,
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: impl Fn(usize),
) -> io::Result<()> {
    let mut piece = vec![0; PIECE_LEN_BYTES];
    loop {
        let len = from.read(&mut piece).await?;
        if len == 0 {
            return to.close().await;
        }
        pace.take(len).await;
        to.write_all(&piece[..len]).await?;
        to.flush().await?;
        count(len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::Lane;
    use crate::{Mesh, MeshConfig};
    use starling_bootstrap::Identity;
    use starling_protocol::Hash;
    use starling_transport::Transport;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_reservation_has_not_ended_by_a_clock_that_is_a_day_ahead() {
        let config = |seed| MeshConfig::new(Identity::from_seed([seed; 32]), Hash::of(b"test"));
        let external = vec!["/ip4/127.0.0.1/tcp/1".parse().unwrap()];
        let relay = Mesh::start(MeshConfig { external, ..config(1) }).await.unwrap();
        let member = Mesh::start(config(2)).await.unwrap();
        member.add_addresses(relay.local(), &relay.addresses());
        let link = member.shared.connect(relay.local()).await.unwrap();
        relay.shared.connect(member.local()).await.unwrap();
        let mut opened = member.shared.open(&link, Kind::Relay, Lane::Main).await.unwrap();
        let request = Hop { kind: HopKind::Reserve.into(), peer: None, reservation: None, status: None };
        message::write(&mut opened.stream, &request).await.unwrap();
        let response: Hop = message::read(&mut opened.stream).await.unwrap();
        let end = UNIX_EPOCH + Duration::from_secs(response.reservation.unwrap().expire);
        let left = end.duration_since(SystemTime::now() + Duration::from_hours(24)).unwrap();
        assert!(left > Duration::from_hours(23), "it would be renewed soon: {left:?}");
    }
}
