//! Errors of calls that move rollouts and blobs between nodes.

use crate::runtime::Stopped;
use starling_protocol::NodeId;
use starling_protocol::codec::DecodeError;
use starling_transport::CallError;
use std::fmt;

/// A peer did not store, send or list rollouts or chunks. It may have stored them all the same; asking it again, or
/// asking another peer, is harmless.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// The call got no reply.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The reply cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The peer refused.
    #[error("{peer_text}")]
    Refused { peer_text: String },
    /// The reply belongs to another kind of call, which is the peer's fault.
    #[error("an answer to another question")]
    UnexpectedReply,
    /// The peer left a rollout out of those that it stored.
    #[error("it did not verify there")]
    NotStored,
    /// The peer lacks an image, or does not give it to this node.
    #[error("no node that was asked has it")]
    NoImage,
    /// The peer stopped replying and fetching while the transfer was under way.
    #[error("it gives no sign of life")]
    Silent,
    /// The transfer goes on, and another peer is asked too.
    #[error("it takes far longer than usual")]
    Slow,
    /// This node is shutting down.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The peers that did not take a copy, each with its error, in the order in which they were asked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailedTransfers(pub Vec<(NodeId, TransferError)>);

impl fmt::Display for FailedTransfers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(peer, error)| write!(f, "[{}: {error}] ", peer.short()))
    }
}
