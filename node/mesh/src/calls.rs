//! Calls: one request and one answer on a substream, which then serves the next call.
//!
//! Opening a substream costs a negotiation and several task switches, so the caller keeps it in the peer's pool.
//! Calls on one substream follow each other; calls at the same time use several, so none waits for another.

use crate::codec::{Duplex, Inbox, call_header};
use crate::links::{Hold, Link, Opened};
use crate::shared::Shared;
use crate::substreams::Kind;
use crate::upload::{Message, Upload};
use crate::window::Window;
use bytes::Bytes;
use futures::FutureExt;
use libp2p::Stream;
use libp2p::swarm::ConnectionId;
use starling_protocol::NodeId;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, Service};
use starling_transport::{CallError, InboundError};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Length and service or status.
const HEADER_LEN: usize = 5;
/// The serving side closes a call stream that was idle for this long.
pub(crate) const SERVER_IDLE: Duration = Duration::from_secs(120);
/// Limit for a whole request to arrive, and for its answer to leave: 4 MiB at 70 KiB/s.
const REQUEST_LIMIT: Duration = Duration::from_secs(60);
/// Limit for an answer that waits for its turn on a limited uplink. Its caller's deadline usually ends it long before.
const QUEUED_ANSWER_LIMIT: Duration = Duration::from_secs(600);
/// Longest reason of a refusal.
const REASON_LEN_BYTES_MAX: usize = 4 << 10;
/// Points for one malformed request; see `score.rs`.
const MALFORMED_POINTS: f64 = 5.0;

/// In the place of a service: an empty call that the mesh answers itself, see `window.rs`.
const PROBE: u8 = u8::MAX;

/// First byte of an answer.
const OK: u8 = 0;
const MALFORMED: u8 = 1;
const UNAVAILABLE: u8 = 2;
const UNKNOWN: u8 = 3;

/// A substream for calls that this node makes.
pub(crate) struct CallStream {
    pub(crate) connection: ConnectionId,
    io: Arc<Duplex>,
    inbox: Inbox,
    /// Shows that the connection is used.
    _line: Hold,
}

impl CallStream {
    async fn exchange(
        &mut self,
        upload: &Upload,
        link: &Link,
        message: Message,
        kind: u8,
        body: &[u8],
    ) -> io::Result<(u8, Bytes)> {
        let window = link.window(self.connection, message);
        self.io.write_in_turn(upload, window.as_deref(), message, &call_header(body.len(), kind), body).await?;
        if !self.inbox.fill(&self.io, HEADER_LEN).await? {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer ended the stream without a response"));
        }
        let (len, status) = (self.inbox.peek_len(), self.inbox.peek_kind());
        if len > CALL_LEN_BYTES_MAX {
            let text = format!("the response has {len} bytes, at most {CALL_LEN_BYTES_MAX} are allowed");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        self.inbox.fill(&self.io, HEADER_LEN + len).await?;
        Ok((status, self.inbox.take(HEADER_LEN, len)))
    }
}

impl Drop for CallStream {
    fn drop(&mut self) {
        self.io.close_later();
    }
}

/// One call over a connection. Dropping this ends the substream; the peer may still act on the request, except for
/// scores.
pub(crate) async fn call(shared: &Shared, link: &Link, service: Service, body: &[u8]) -> Result<Bytes, CallError> {
    // The semaphore is never closed, so this cannot fail.
    let _permit = link.calls(service).acquire().await;
    let (status, answer) = ask(shared, link, Message::new(service, body.len(), false), service as u8, body).await?;
    outcome(link.node, status, answer)
}

/// The window of a new relayed connection to `peer`. Once there is a direct one the probes take that, and hold up nothing.
pub(crate) fn window(shared: &Arc<Shared>, peer: NodeId) -> Arc<Window> {
    let shared = Arc::downgrade(shared);
    Arc::new(Window::new(Box::new(move || {
        let shared = shared.upgrade();
        async move {
            let Some(shared) = shared else { return false };
            let Some(link) = shared.link(peer) else { return false };
            ask(&shared, &link, Message::Control, PROBE, &[]).await.is_ok()
        }
        .boxed()
    })))
}

/// Sends a request on a stream of the pool, and returns the status and body of its answer.
async fn ask(shared: &Shared, link: &Link, message: Message, kind: u8, body: &[u8]) -> Result<(u8, Bytes), CallError> {
    let mut stream = match link.take_idle(Instant::now()) {
        Some(stream) => stream,
        None => {
            let Opened { connection, stream, line } = shared.open(link, Kind::Call).await?;
            CallStream { connection, io: Arc::new(Duplex::new(stream, &line)), inbox: Inbox::default(), _line: line }
        }
    };
    let answered = stream.exchange(&shared.upload, link, message, kind, body).await;
    let (status, answer) = answered.map_err(|e| CallError::Failed { peer: link.node, reason: e.to_string() })?;
    // A peer that cannot read a request ends the stream behind the refusal. A stream with unread bytes belongs to a
    // peer that sends more than was asked for. Neither is kept for the next call.
    if status != MALFORMED && stream.inbox.is_empty() {
        link.put_idle(Instant::now(), stream);
    }
    Ok((status, answer))
}

fn outcome(peer: NodeId, status: u8, answer: Bytes) -> Result<Bytes, CallError> {
    let text = |b: &[u8]| String::from_utf8_lossy(&b[..b.len().min(REASON_LEN_BYTES_MAX)]).into_owned();
    match status {
        OK => Ok(answer),
        MALFORMED | UNAVAILABLE => Err(CallError::Failed { peer, reason: text(&answer) }),
        UNKNOWN => Err(CallError::Unknown { peer, reason: text(&answer) }),
        other => Err(CallError::Failed { peer, reason: format!("the response has the unknown status {other}") }),
    }
}

/// A call of this node to itself: the same rules, no network.
pub(crate) async fn call_local(shared: &Shared, service: Service, body: Bytes) -> Result<Bytes, CallError> {
    let answer = match shared.logic() {
        Ok(logic) => logic.on_call(shared.local, service, body).await,
        Err(e) => Err(e),
    };
    answer.map_err(|e| e.at_caller(shared.local))
}

/// Serves the calls that come on one substream, one after the other.
pub(crate) async fn serve(shared: Arc<Shared>, peer: NodeId, connection: ConnectionId, stream: Stream, line: Hold) {
    let io = Arc::new(Duplex::new(stream, &line));
    if let Err(error) = serve_all(&shared, peer, connection, &io).await {
        tracing::trace!(peer = %peer.short(), %error, "a call stream ended");
    }
    io.close_later();
}

async fn serve_all(shared: &Shared, peer: NodeId, connection: ConnectionId, io: &Duplex) -> io::Result<()> {
    let mut inbox = Inbox::default();
    loop {
        match timeout(SERVER_IDLE, inbox.fill(io, HEADER_LEN)).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) | Err(_) => return Ok(()), // closed in order, or idle
            Ok(Err(e)) => return Err(e),
        }
        let (len, kind) = (inbox.peek_len(), inbox.peek_kind());
        if len > CALL_LEN_BYTES_MAX {
            let why = format!("request of {len} bytes, at most {CALL_LEN_BYTES_MAX} are allowed");
            return refuse(shared, peer, io, why).await;
        }
        if (len, kind) == (0, PROBE) {
            inbox.take(HEADER_LEN, 0);
            io.write(&call_header(0, OK), &[]).await?;
            continue;
        }
        let known = Service::from_byte(kind);
        let service = known.unwrap_or(Service::Leader);
        let _in_use = shared.in_use(peer);
        // The permit is held until the answer is out: it bounds the memory for the requests of one peer, and of all
        // together.
        let kib = u32::try_from(len.div_ceil(1 << 10)).unwrap_or(u32::MAX);
        let link = shared.link_to_serve(peer);
        let _share = link.served_memory(service).acquire_many(kib).await.map_err(io::Error::other)?;
        let _memory = shared.call_memory(service).acquire_many(kib).await.map_err(io::Error::other)?;
        let whole = timeout(REQUEST_LIMIT, inbox.fill(io, HEADER_LEN + len)).await;
        whole.map_err(|_elapsed| io::Error::from(io::ErrorKind::TimedOut))??;
        let body = inbox.take(HEADER_LEN, len);
        let request = body.clone();
        let answer = match shared.logic() {
            _ if known.is_none() => Err(InboundError::Unknown(format!("it does not know service {kind}"))),
            // Scores and parts take long and are of use to their caller only: the work ends when the caller hangs up.
            Ok(logic) if matches!(service, Service::Scoring | Service::Parts) => tokio::select! {
                biased;
                answer = logic.on_call(peer, service, body) => answer,
                Ok(false) | Err(_) = inbox.fill(io, HEADER_LEN) => return Ok(()),
            },
            Ok(logic) => logic.on_call(peer, service, body).await,
            Err(e) => Err(e),
        };
        match answer {
            Ok(body) if body.len() <= CALL_LEN_BYTES_MAX => {
                let header = call_header(body.len(), OK);
                // A peer that does not read its answer does not keep the memory.
                let is_new = || shared.logic().is_ok_and(|logic| logic.is_of_new_step(service, &request));
                let of_new_step = shared.upload.is_limited() && is_new();
                let message = Message::new(service, body.len(), of_new_step);
                let window = link.window(connection, message);
                let sent = io.write_in_turn(&shared.upload, window.as_deref(), message, &header, &body);
                let limit = if shared.upload.is_limited() { QUEUED_ANSWER_LIMIT } else { REQUEST_LIMIT };
                let sent = tokio::select! {
                    biased;
                    sent = timeout(limit, sent) => sent,
                    // Over TCP, a write to a caller that has hung up does not fail: it blocks once the window is full.
                    Ok(false) | Err(_) = inbox.fill(io, HEADER_LEN) => return Ok(()),
                };
                sent.map_err(|_elapsed| io::Error::from(io::ErrorKind::TimedOut))??;
                if link.leads_outside() {
                    shared.uplink.count(body.len());
                }
            }
            Ok(body) => {
                let why =
                    format!("the response would have {} bytes, at most {CALL_LEN_BYTES_MAX} are allowed", body.len());
                tracing::error!(peer = %peer.short(), ?service, "{why}");
                reply_reason(io, UNAVAILABLE, &why).await?;
            }
            Err(e @ InboundError::Malformed(_)) => {
                shared.penalise(peer, MALFORMED_POINTS, e.to_string());
                reply_reason(io, MALFORMED, &e.to_string()).await?;
            }
            Err(e @ InboundError::Unavailable(_)) => reply_reason(io, UNAVAILABLE, &e.to_string()).await?,
            Err(e @ InboundError::Unknown(_)) => reply_reason(io, UNKNOWN, &e.to_string()).await?,
        }
    }
}

/// Answers a request that breaks the protocol, and gives the stream up.
async fn refuse(shared: &Shared, peer: NodeId, io: &Duplex, why: String) -> io::Result<()> {
    let text = InboundError::Malformed(why).to_string();
    shared.penalise(peer, MALFORMED_POINTS, text.clone());
    reply_reason(io, MALFORMED, &text).await
}

async fn reply_reason(io: &Duplex, status: u8, text: &str) -> io::Result<()> {
    let bytes = &text.as_bytes()[..text.len().min(REASON_LEN_BYTES_MAX)];
    io.write(&call_header(bytes.len(), status), bytes).await
}
