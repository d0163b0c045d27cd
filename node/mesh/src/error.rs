//! Errors at the start, and reports of failed dials.

use libp2p::{Multiaddr, TransportError};
use starling_protocol::wire::DialFailure;
use std::error::Error;
use std::io;

/// The mesh does not start. None of its tasks keeps running.
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    /// An address cannot be listened on. The configuration's fault, or another program has the port.
    #[error("cannot listen on {address}: {reason}")]
    Listen { address: Multiaddr, reason: String, is_in_use: bool },
    /// The transports or protocols cannot be set up.
    #[error("cannot set up {what}: {reason}")]
    Setup { what: &'static str, reason: String },
    /// The driver ended before it was ready.
    #[error("the mesh stopped while it was starting")]
    Stopped,
}

/// A failure of a transport: its kind for programs, and its message for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    pub(crate) kind: DialFailure,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(kind: DialFailure, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::new(DialFailure::Other, message)
    }

    /// Whether TCP connected and the TLS handshake failed. libp2p hides the error's type, so its text has to tell.
    pub(crate) fn is_of_tls_handshake(&self) -> bool {
        self.message == libp2p::tls::UpgradeError::ClientUpgrade(io::ErrorKind::Other.into()).to_string()
    }
}

/// The deepest cause of a dial error, without the names of the layers above it.
pub(crate) fn plain(error: &TransportError<io::Error>) -> Failure {
    match error {
        TransportError::MultiaddrNotSupported(_) => Failure::other("this kind of address is not supported"),
        TransportError::Other(e) => plain_io(e),
    }
}

pub(crate) fn plain_io(error: &io::Error) -> Failure {
    // libp2p wraps errors many layers deep: the innermost one names the cause.
    let mut deepest: &(dyn Error + 'static) = error;
    loop {
        // An io::Error hides the error it was made of from `source`.
        let next = match deepest.downcast_ref::<io::Error>() {
            Some(io) => io.get_ref().map(|e| e as &(dyn Error + 'static)),
            None => deepest.source(),
        };
        match next {
            Some(next) => deepest = next,
            None => break,
        }
    }
    // libp2p's nested `Either` errors forward their text, and hide their types.
    let text = deepest.to_string();
    let lower = text.to_lowercase();
    if lower.contains("timeout") || lower.contains("timed out") {
        Failure::new(DialFailure::Timeout, "timeout: nothing responded")
    } else if lower.contains("connection refused") {
        Failure::new(DialFailure::Refused, "connection refused: nothing listens there")
    } else if lower == "oneshot canceled" {
        // What libp2p's relay client says when its connection closes.
        Failure::other("the relay is gone")
    } else {
        Failure::other(text)
    }
}
