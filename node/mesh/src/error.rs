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
    /// Whether TCP connected and libp2p's TLS handshake failed.
    pub(crate) is_of_tls_handshake: bool,
}

impl Failure {
    pub(crate) fn new(kind: DialFailure, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), is_of_tls_handshake: false }
    }

    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::new(DialFailure::Other, message)
    }

    pub(crate) fn of_tls_handshake(error: &(dyn Error + 'static)) -> Self {
        let message = format!("something answered, but the handshake failed: {}", plain_cause(error));
        Self { is_of_tls_handshake: true, ..Self::other(message) }
    }

    /// This failure of a direct dial, together with that of the same dial through the proxy. Whoever got an answer
    /// directly has learned more than the proxy's refusal can tell.
    pub(crate) fn and_through_proxy(self, proxied: Self) -> Self {
        let was_answered = matches!(self.kind, DialFailure::Refused | DialFailure::Certificate | DialFailure::Tunnel);
        let kind = if was_answered { self.kind } else { proxied.kind };
        let hop = if proxied.kind == DialFailure::Proxy { "" } else { "through the proxy, " };
        Self { kind, message: format!("{hop}{proxied} (without the proxy, {})", self.message), ..self }
    }
}

/// The cause of a dial error.
pub(crate) fn plain(error: &TransportError<io::Error>) -> Failure {
    match error {
        TransportError::MultiaddrNotSupported(_) => Failure::other("this kind of address is not supported"),
        TransportError::Other(e) => plain_io(e),
    }
}

pub(crate) fn plain_io(error: &io::Error) -> Failure {
    plain_cause(error)
}

/// The deepest cause of an error, without the names of the many layers that libp2p wraps around it.
pub(crate) fn plain_cause(error: &(dyn Error + 'static)) -> Failure {
    let mut deepest = error;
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
    if let Some(failure) = deepest.downcast_ref::<Failure>() {
        return failure.clone();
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

/// The status of the HTTP response that starts with `head`, as a number and for a message. The server's own words are
/// left out, since they could echo a password or control a terminal.
pub(crate) fn status_line(head: &[u8]) -> (Option<u16>, String) {
    let code = head.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..5));
    match code.and_then(|code| http::StatusCode::from_bytes(code).ok()) {
        Some(status) => (Some(status.as_u16()), status.to_string()),
        None => (None, "its response is not HTTP".into()),
    }
}
