//! The network as the node's logic sees it. libp2p implements it in `starling-mesh`; tests and the simulator implement
//! it in memory.

pub mod connections;
pub mod distance;

use async_trait::async_trait;
use bytes::Bytes;
use starling_protocol::NodeId;
use starling_protocol::codec::DecodeError;
use starling_protocol::wire::{Service, Topic, Unreached};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The calls that may be in flight to one peer: so many [control calls](Service::is_control), and as many others.
pub const CALLS_PER_PEER: usize = 64;

/// A call got no answer. None of these says whether the peer acted on the request, except `NotConnected` and
/// `TooLong`, where it did not.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No connection and none could be made; the text names the addresses tried and why each failed.
    #[error("cannot reach {peer}: {reason}")]
    NotConnected { peer: NodeId, reason: String },
    /// No answer in time.
    #[error("{peer} gave no answer within {after:?}")]
    Timeout { peer: NodeId, after: Duration },
    /// The connection broke, or the peer refused the call.
    #[error("call to {peer} failed: {reason}")]
    Failed { peer: NodeId, reason: String },
    /// The message is longer than a call may be.
    #[error("message of {got} bytes, at most {max} are allowed")]
    TooLong {
        /// Length in bytes.
        got: usize,
        /// Limit in bytes.
        max: usize,
    },
    /// This node is shutting down.
    #[error("the node is shutting down")]
    Closed,
}

/// One direction-pair of framed messages to a peer, e.g. one generation. Dropping either half ends it for the peer.
pub struct FrameStream {
    /// Frames to the peer.
    pub send: Box<dyn FrameSend>,
    /// Frames from the peer.
    pub recv: Box<dyn FrameRecv>,
}

impl std::fmt::Debug for FrameStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FrameStream")
    }
}

/// Sending half. Not cancel-safe: a dropped `send` may leave half a frame, so drop the stream then.
#[async_trait]
pub trait FrameSend: Send {
    /// Sends one frame; waits while the peer is slow.
    async fn send(&mut self, frame: Bytes) -> Result<(), CallError>;
}

/// Receiving half. `recv` is cancel-safe.
#[async_trait]
pub trait FrameRecv: Send {
    /// The next frame; `None` when the peer closed the stream in order.
    async fn recv(&mut self) -> Result<Option<Bytes>, CallError>;
}

/// The judgement on a peer's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Valid: pass it on.
    Accept,
    /// Useless (old, known): do not pass it on, no harm to the sender's score.
    Ignore,
    /// Wrong: do not pass it on, and lower the sender's score.
    Reject,
}

/// The node's logic, as the network sees it. Called from many tasks at once.
#[async_trait]
pub trait Inbound: Send + Sync + 'static {
    /// Answers a call. `Err` is sent back as the peer's refusal ([`CallError::Failed`]) and lowers its score when
    /// the request was malformed.
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError>;
    /// Whether the answer to `request` has weights of a new step, for which the mesh waits: where the uplink is narrow,
    /// they go before other copies.
    fn is_of_new_step(&self, _service: Service, _request: &[u8]) -> bool {
        false
    }
    /// Serves a generation stream until it ends.
    async fn on_generate(&self, from: NodeId, stream: FrameStream);
    /// Judges and takes a gossip message of its author `from`, whoever passed it on. Must return at once.
    fn on_gossip(&self, from: NodeId, topic: &Topic, body: &[u8]) -> Verdict;
    /// A connection to `peer` opened (`true`) or the last one closed.
    fn on_connection(&self, peer: NodeId, connected: bool);
}

/// A call was not served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InboundError {
    /// The caller's fault: malformed. Lowers its score.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// This node cannot serve it now.
    #[error("{0}")]
    Unavailable(String),
}

impl From<DecodeError> for InboundError {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl InboundError {
    /// The error as the caller `peer` asked sees it.
    #[must_use]
    pub fn at_caller(self, peer: NodeId) -> CallError {
        CallError::Failed { peer, reason: self.to_string() }
    }
}

/// The network, as the node's logic sees it.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    fn local(&self) -> NodeId;
    /// Addresses at which this node can be dialled, as multiaddr text with its peer id.
    fn addresses(&self) -> Vec<String>;
    /// Those of the addresses that the operator set up to be reached by everybody, without the peer id.
    fn public_addresses(&self) -> Vec<String> {
        Vec::new()
    }
    /// The measured round trip to `peer`, with the queues on the way. It is zero without a connection.
    fn round_trip(&self, peer: NodeId) -> Duration;
    /// Peers with an open connection, ascending.
    fn connected(&self) -> Vec<NodeId>;
    /// Number of peers that this node may be connected to at once.
    fn connections_max(&self) -> usize;
    /// Whether there is an open connection to `peer`.
    fn is_connected(&self, peer: NodeId) -> bool {
        self.connected().binary_search(&peer).is_ok()
    }
    /// The connected peer that comes next after `node` in a fixed order, in which the first follows the last: a cheap
    /// way from any node to some connected one.
    fn connected_after(&self, node: NodeId) -> Option<NodeId>;
    /// Keeps connections to `peers`, and no longer to those named before, when others must be closed to make room. It
    /// dials nobody.
    fn keep(&self, peers: Vec<NodeId>);
    /// Closes connections to and from `peers` and opens none from now on; those named before may connect again.
    fn shut_out(&self, peers: BTreeSet<NodeId>);
    /// Connects to `peer` if there is no connection, for a call that is soon to come. Does not wait.
    fn dial_ahead(&self, peer: NodeId);
    /// Remembers addresses at which `peer` may be dialled (multiaddr text); used when a call finds no connection.
    fn add_addresses(&self, peer: NodeId, addresses: &[String]);
    /// Addresses that could not be dialled since the last connection with their node. A network in memory has none.
    fn unreached(&self) -> Vec<Unreached> {
        Vec::new()
    }
    /// Calls `peer` and waits for its answer, dialling first when need be. Calls to the local node are answered
    /// without the network. A distant peer gets [more time](distance::allowance) than `limit`. Cancel-safe: a dropped call may or may not have been served.
    async fn call(&self, peer: NodeId, service: Service, body: Bytes, limit: Duration) -> Result<Bytes, CallError>;
    /// Opens a generation stream to `peer`. Its `limit` grows like that of a call.
    async fn open_generate(&self, peer: NodeId, limit: Duration) -> Result<FrameStream, CallError>;
    /// Publishes on a topic, subscribed to or not. Fire and forget; never blocks.
    fn publish(&self, topic: Topic, body: Vec<u8>);
    /// Subscribes to a topic; again is harmless.
    fn subscribe(&self, topic: Topic);
}

/// A shared transport.
pub type SharedTransport = Arc<dyn Transport>;
