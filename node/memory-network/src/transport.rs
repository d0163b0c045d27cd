//! One node's end of the network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use starling_core::permits::Permits;
use starling_protocol::NodeId;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, GOSSIP_LEN_BYTES_MAX, Service, Topic};
use starling_transport::distance::allowance;
use starling_transport::{CALLS_PER_PEER, CallError, FrameStream, InboundError, SharedTransport, Transport};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::links::{Delivery, Running};
use super::observe::MessageKind;
use super::queue::Task;
use super::stream::pipe;
use super::{MemoryNetwork, Process, Reply, Slot};

/// One node's end of a [`MemoryNetwork`].
#[derive(Debug)]
pub struct MemoryTransport {
    network: Arc<MemoryNetwork>,
    node: NodeId,
    slot: Slot,
    /// By the run of the peer's process, and by whether the calls are control calls.
    calls: Permits<(u64, bool), CALLS_PER_PEER>,
}

/// The outcome of a dial.
enum Dial {
    Open(Arc<Process>),
    /// The peer answers after this time.
    Handshake(Duration),
    /// No process listens there; known after this time.
    Refused(Duration),
    /// One end wants no connection; known after this time.
    ShutOut(Duration),
    Silent,
}

/// A call that waits for its answer; given up when dropped.
struct Waiting {
    network: Arc<MemoryNetwork>,
    id: u64,
    answer: oneshot::Receiver<Reply>,
    _running: Running,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.network.0.lock().calls_open.remove(&self.id);
    }
}

impl MemoryTransport {
    pub(crate) fn new(network: Arc<MemoryNetwork>, node: NodeId, slot: Slot) -> Self {
        Self { network, node, slot, calls: Permits::default() }
    }
    /// The same transport as the trait object that the node's services take.
    #[must_use]
    pub fn shared(self: &Arc<Self>) -> SharedTransport {
        self.clone()
    }
    #[must_use]
    pub fn network(&self) -> &Arc<MemoryNetwork> {
        &self.network
    }

    fn dial(&self, peer: Slot) -> Dial {
        let mut world = self.network.0.lock();
        if world.is_connected(self.slot, peer) {
            return match &world.node(peer).process {
                Some(process) => Dial::Open(process.clone()),
                None => Dial::Refused(Duration::ZERO),
            };
        }
        if world.is_cut(self.slot, peer) || world.is_cut(peer, self.slot) {
            return Dial::Silent;
        }
        let round_trip = world.latency(self.slot, peer) + world.latency(peer, self.slot);
        if world.is_shut_out(self.slot, peer) {
            return Dial::ShutOut(round_trip);
        }
        match world.node(peer).process {
            Some(_) => Dial::Handshake(round_trip),
            None => Dial::Refused(round_trip),
        }
    }

    /// Opens a connection, which takes a round trip, or says why there is none.
    async fn reach(&self, id: NodeId, peer: Slot, limit: Duration) -> Result<Arc<Process>, CallError> {
        let deadline = Instant::now() + limit;
        match self.dial(peer) {
            Dial::Open(process) => return Ok(process),
            Dial::Refused(after) => {
                sleep(after.min(limit)).await;
                return Err(CallError::NotConnected { peer: id, reason: "nobody listens there".into() });
            }
            Dial::ShutOut(after) => {
                sleep(after.min(limit)).await;
                return Err(CallError::NotConnected { peer: id, reason: "an owner shut one of the two out".into() });
            }
            Dial::Handshake(round_trip) if round_trip < limit => {
                sleep(round_trip).await;
                self.network.open(self.slot, peer);
                // A node that only calls, and has no process of its own, keeps no connection.
                let world = self.network.0.lock();
                let cut = world.is_cut(self.slot, peer) || world.is_cut(peer, self.slot);
                if !cut && !world.have_room(self.slot, peer) {
                    return Err(CallError::NotConnected { peer: id, reason: "all connections are in use".into() });
                }
                if let (Some(process), false) = (&world.node(peer).process, cut) {
                    return Ok(process.clone());
                }
            }
            Dial::Handshake(_) | Dial::Silent => {}
        }
        sleep_until(deadline).await;
        Err(CallError::NotConnected { peer: id, reason: format!("no answer to the dial within {limit:?}") })
    }

    /// Sends a request to `process`, which runs at `to`; once more if the link doubles it.
    fn request(&self, to: Slot, process: &Process, service: Service, body: Bytes) -> Waiting {
        let (tx, answer) = oneshot::channel();
        let mut world = self.network.0.lock();
        world.calls += 1;
        let (id, from, run) = (world.calls, self.slot, process.run);
        world.calls_open.insert(id, tx);
        let copies = if world.duplicates(from, to) { 2 } else { 1 };
        for _ in 0..copies {
            if let Some(at) = world.send(from, to, MessageKind::Call(service), body.len(), Delivery::Datagram) {
                world.queue.push(at, Task::Call { id, from, to, run, service, body: body.clone() });
            }
        }
        Waiting { network: self.network.clone(), id, answer, _running: world.begin(from, to) }
    }

    fn peer(&self, peer: NodeId) -> Slot {
        self.network.0.lock().slot(peer)
    }

    fn own_process(&self) -> Result<Arc<Process>, CallError> {
        self.network.0.lock().node(self.slot).process.clone().ok_or(CallError::Closed)
    }
}

#[async_trait]
impl Transport for MemoryTransport {
    fn local(&self) -> NodeId {
        self.node
    }
    fn addresses(&self) -> Vec<String> {
        vec![format!("/memory/{}", self.node.short())]
    }
    fn round_trip(&self, peer: NodeId) -> Duration {
        let mut world = self.network.0.lock();
        let slot = world.slot(peer);
        if world.is_connected(self.slot, slot) { world.longest_round_trip(self.slot, slot) } else { Duration::ZERO }
    }
    fn connected(&self) -> Vec<NodeId> {
        self.network.0.lock().neighbours(self.slot)
    }
    fn connections_max(&self) -> usize {
        self.network.0.lock().config.connections_max
    }
    fn is_connected(&self, peer: NodeId) -> bool {
        let mut world = self.network.0.lock();
        let slot = world.slot(peer);
        world.is_connected(self.slot, slot)
    }
    fn connected_after(&self, node: NodeId) -> Option<NodeId> {
        let mut world = self.network.0.lock();
        let slot = world.slot(node);
        let next = world.node(self.slot).access.connections.peers_from(slot).next()?;
        Some(world.node(next).id)
    }
    fn keep(&self, peers: Vec<NodeId>) {
        let mut world = self.network.0.lock();
        let kept = peers.into_iter().map(|peer| world.slot(peer)).collect();
        world.node_mut(self.slot).access.kept = kept;
    }
    fn shut_out(&self, peers: BTreeSet<NodeId>) {
        let connected: Vec<_> = {
            let mut world = self.network.0.lock();
            let shut_out: BTreeSet<_> = peers.into_iter().map(|peer| world.slot(peer)).collect();
            let connected = shut_out.iter().copied().filter(|peer| world.is_connected(self.slot, *peer)).collect();
            world.node_mut(self.slot).access.shut_out = shut_out;
            connected
        };
        connected.into_iter().for_each(|peer| self.network.close(self.slot, peer));
    }
    fn dial_ahead(&self, peer: NodeId) {
        let mut world = self.network.0.lock();
        let (from, to) = (self.slot, world.slot(peer));
        if from == to || world.is_connected(from, to) || world.is_cut(from, to) || world.is_cut(to, from) {
            return;
        }
        let round_trip = world.latency(from, to) + world.latency(to, from);
        world.queue.push(Instant::now() + round_trip, Task::Connect { from, to });
    }
    fn add_addresses(&self, _peer: NodeId, _addresses: &[String]) {}

    async fn call(&self, peer: NodeId, service: Service, body: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        if body.len() > CALL_LEN_BYTES_MAX {
            return Err(CallError::TooLong { got: body.len(), max: CALL_LEN_BYTES_MAX });
        }
        self.network.start_delivery();
        let deadline = Instant::now() + limit;
        let silence = CallError::Timeout { peer, after: limit };
        let refused = |e: InboundError| e.at_caller(peer);
        if peer == self.node {
            let process = self.own_process()?;
            return match timeout(limit, process.inbound.on_call(peer, service, body)).await {
                Ok(reply) => reply.map_err(refused),
                Err(_elapsed) => Err(silence),
            };
        }
        let slot = self.peer(peer);
        let process = self.reach(peer, slot, limit).await?;
        let deadline = deadline + allowance(self.round_trip(peer));
        // The caller's future holds the permit, so code that stops polling its calls stalls here.
        let Ok(_permit) = timeout_at(deadline, self.calls.take((process.run, service.is_control()))).await else {
            return Err(silence);
        };
        let mut waiting = self.request(slot, &process, service, body);
        drop(process);
        // The sender waits in the network until the answer comes or `waiting` is dropped.
        match timeout_at(deadline, &mut waiting.answer).await {
            Ok(Ok(reply)) => reply.map_err(refused),
            Ok(Err(_)) | Err(_) => Err(silence),
        }
    }

    async fn open_generate(&self, peer: NodeId, limit: Duration) -> Result<FrameStream, CallError> {
        self.network.start_delivery();
        let slot = self.peer(peer);
        let process = if slot == self.slot { self.own_process()? } else { self.reach(peer, slot, limit).await? };
        let (from, run, kind) = (self.slot, process.run, MessageKind::Stream);
        let (mine, at) = {
            let mut world = self.network.0.lock();
            let mine = world.node(from).process.as_ref().map(|p| p.run);
            (mine, world.send(from, slot, kind, 0, Delivery::Reliable))
        };
        let Some(at) = at else {
            sleep(limit).await;
            return Err(CallError::Timeout { peer, after: limit });
        };
        let (there, their_end) = pipe(&self.network, (from, self.node), (slot, peer), mine);
        let (back, my_end) = pipe(&self.network, (slot, peer), (from, self.node), Some(run));
        let stream = FrameStream { send: Box::new(back), recv: Box::new(their_end) };
        self.network.0.lock().queue.push(at, Task::Stream { from, to: slot, run, stream });
        Ok(FrameStream { send: Box::new(there), recv: Box::new(my_end) })
    }

    fn publish(&self, topic: Topic, body: Vec<u8>) {
        if body.len() > GOSSIP_LEN_BYTES_MAX {
            tracing::warn!(topic = topic.name(), len = body.len(), "gossip message too long, dropped");
            return;
        }
        self.network.0.lock().publish(self.slot, &topic, body.into());
    }
    fn subscribe(&self, topic: Topic) {
        self.network.0.lock().subscribe(self.slot, &topic);
    }
}
