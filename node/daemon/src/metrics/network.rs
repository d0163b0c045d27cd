//! Bytes and calls between this node and its peers, counted around the transport.

use crate::guest::traffic::{LIMIT_REACHED, TrafficMeter};
use async_trait::async_trait;
use bytes::Bytes;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use starling_protocol::NodeId;
use starling_protocol::wire::{Service, Topic, Unreached};
use starling_transport::{CallError, FrameRecv, FrameSend, FrameStream, Inbound, InboundError, Transport, Verdict};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Messages by what they are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Control,
    Rollouts,
    Weights,
    Generation,
}

const KINDS: [(Kind, &str); 4] = [
    (Kind::Control, "control"),
    (Kind::Rollouts, "rollouts"),
    (Kind::Weights, "weights"),
    (Kind::Generation, "generation"),
];

impl From<Service> for Kind {
    fn from(service: Service) -> Self {
        match service {
            Service::Swim | Service::Raft | Service::Leader | Service::Models => Self::Control,
            Service::Rollouts => Self::Rollouts,
            Service::Blobs | Service::Parts => Self::Weights,
            Service::Scoring => Self::Generation,
        }
    }
}

fn name(service: Service) -> &'static str {
    match service {
        Service::Swim => "membership",
        Service::Raft => "raft",
        Service::Rollouts => "rollouts",
        Service::Blobs => "blobs",
        Service::Leader => "leader",
        Service::Scoring => "scoring",
        Service::Models => "models",
        Service::Parts => "parts",
    }
}

fn outcome<T>(result: &Result<T, CallError>) -> &'static str {
    match result {
        Ok(_) => "answered",
        Err(CallError::NotConnected { .. }) => "not_connected",
        Err(CallError::Timeout { .. }) => "timeout",
        Err(CallError::Failed { .. }) => "failed",
        Err(CallError::TooLong { .. }) => "too_long",
        Err(CallError::Closed) => "closed",
    }
}

type Calls = Family<[(&'static str, &'static str); 2], Histogram, fn() -> Histogram>;

/// What this node sent and received since it started.
#[derive(Debug)]
pub(crate) struct Traffic {
    sent: [AtomicU64; KINDS.len()],
    received: [AtomicU64; KINDS.len()],
    pub(super) calls: Calls,
    meter: Arc<TrafficMeter>,
}

impl Traffic {
    pub(super) fn new(meter: Arc<TrafficMeter>) -> Self {
        let calls: fn() -> Histogram = || Histogram::new([0.001, 0.005, 0.02, 0.1, 0.5, 2.0, 10.0, 60.0]);
        Self {
            sent: Default::default(),
            received: Default::default(),
            calls: Family::new_with_constructor(calls),
            meter,
        }
    }

    /// The small messages that keep a node in the mesh always pass.
    fn refuses(&self, service: Service) -> bool {
        service == Service::Blobs && self.meter.is_exhausted()
    }

    fn add(&self, to: &[AtomicU64; KINDS.len()], kind: Kind, len: usize) {
        self.meter.add(len as u64);
        let counters = KINDS.iter().zip(to).find(|((of, _), _)| *of == kind);
        if let Some((_, counter)) = counters {
            counter.fetch_add(len as u64, Ordering::Relaxed);
        }
    }

    fn sends(&self, kind: Kind, len: usize) {
        self.add(&self.sent, kind, len);
    }

    fn receives(&self, kind: Kind, len: usize) {
        self.add(&self.received, kind, len);
    }

    /// Bytes by direction and kind.
    pub(super) fn bytes(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        let of = |direction, counters: &[AtomicU64; KINDS.len()]| {
            let named = KINDS.iter().zip(counters);
            named.map(|((_, kind), n)| (direction, *kind, n.load(Ordering::Relaxed))).collect::<Vec<_>>()
        };
        of("sent", &self.sent).into_iter().chain(of("received", &self.received))
    }
}

/// A transport, or the logic that it serves, whose messages are counted. Those to this node itself are not.
pub(crate) struct Counted<T> {
    inner: T,
    traffic: Arc<Traffic>,
}

impl<T> Counted<T> {
    pub(crate) fn new(inner: T, traffic: Arc<Traffic>) -> Self {
        Self { inner, traffic }
    }

    fn stream(&self, stream: FrameStream) -> FrameStream {
        let traffic = &self.traffic;
        FrameStream {
            send: Box::new(Counted::new(stream.send, traffic.clone())),
            recv: Box::new(Counted::new(stream.recv, traffic.clone())),
        }
    }
}

#[async_trait]
impl FrameSend for Counted<Box<dyn FrameSend>> {
    async fn send(&mut self, frame: Bytes) -> Result<(), CallError> {
        self.traffic.sends(Kind::Generation, frame.len());
        self.inner.send(frame).await
    }
}

#[async_trait]
impl FrameRecv for Counted<Box<dyn FrameRecv>> {
    async fn recv(&mut self) -> Result<Option<Bytes>, CallError> {
        let frame = self.inner.recv().await?;
        self.traffic.receives(Kind::Generation, frame.as_ref().map_or(0, Bytes::len));
        Ok(frame)
    }
}

#[async_trait]
impl<T: Transport> Transport for Counted<Arc<T>> {
    fn local(&self) -> NodeId {
        self.inner.local()
    }
    fn addresses(&self) -> Vec<String> {
        self.inner.addresses()
    }
    fn public_addresses(&self) -> Vec<String> {
        self.inner.public_addresses()
    }
    fn round_trip(&self, peer: NodeId) -> Duration {
        self.inner.round_trip(peer)
    }
    fn connected(&self) -> Vec<NodeId> {
        self.inner.connected()
    }
    fn connections_max(&self) -> usize {
        self.inner.connections_max()
    }
    fn is_connected(&self, peer: NodeId) -> bool {
        self.inner.is_connected(peer)
    }
    fn connected_after(&self, node: NodeId) -> Option<NodeId> {
        self.inner.connected_after(node)
    }
    fn keep(&self, peers: Vec<NodeId>) {
        self.inner.keep(peers);
    }
    fn shut_out(&self, peers: BTreeSet<NodeId>) {
        self.inner.shut_out(peers);
    }
    fn unreached(&self) -> Vec<Unreached> {
        self.inner.unreached()
    }
    fn dial_ahead(&self, peer: NodeId) {
        self.inner.dial_ahead(peer);
    }
    fn add_addresses(&self, peer: NodeId, addresses: &[String]) {
        self.inner.add_addresses(peer, addresses);
    }
    async fn call(&self, peer: NodeId, service: Service, body: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        if peer == self.local() {
            return self.inner.call(peer, service, body, limit).await;
        }
        if self.traffic.refuses(service) {
            return Err(CallError::Failed { peer, reason: LIMIT_REACHED.into() });
        }
        let (kind, begun) = (Kind::from(service), Instant::now());
        self.traffic.sends(kind, body.len());
        let answer = self.inner.call(peer, service, body, limit).await;
        self.traffic.receives(kind, answer.as_ref().map_or(0, Bytes::len));
        let labels = [("call", name(service)), ("outcome", outcome(&answer))];
        self.traffic.calls.get_or_create(&labels).observe(begun.elapsed().as_secs_f64());
        answer
    }
    async fn open_generate(&self, peer: NodeId, limit: Duration) -> Result<FrameStream, CallError> {
        let begun = Instant::now();
        let opened = self.inner.open_generate(peer, limit).await;
        if peer == self.local() {
            return opened;
        }
        let labels = [("call", "generate"), ("outcome", outcome(&opened))];
        self.traffic.calls.get_or_create(&labels).observe(begun.elapsed().as_secs_f64());
        opened.map(|stream| self.stream(stream))
    }
    fn publish(&self, topic: Topic, body: Vec<u8>) {
        self.traffic.sends(Kind::Control, body.len());
        self.inner.publish(topic, body);
    }
    fn subscribe(&self, topic: Topic) {
        self.inner.subscribe(topic);
    }
}

#[async_trait]
impl<T: Inbound> Inbound for Counted<(T, NodeId)> {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        let (logic, local) = &self.inner;
        if from == *local {
            return logic.on_call(from, service, body).await;
        }
        self.traffic.receives(service.into(), body.len());
        if self.traffic.refuses(service) {
            return Err(InboundError::Unavailable(LIMIT_REACHED.into()));
        }
        let answer = logic.on_call(from, service, body).await;
        self.traffic.sends(service.into(), answer.as_ref().map_or(0, Bytes::len));
        answer
    }
    fn is_of_new_step(&self, service: Service, request: &[u8]) -> bool {
        self.inner.0.is_of_new_step(service, request)
    }
    async fn on_generate(&self, from: NodeId, stream: FrameStream) {
        let (logic, local) = &self.inner;
        logic.on_generate(from, if from == *local { stream } else { self.stream(stream) }).await;
    }
    fn on_gossip(&self, from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        self.traffic.receives(Kind::Control, body.len());
        self.inner.0.on_gossip(from, topic, body)
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.inner.0.on_connection(peer, connected);
    }
}
