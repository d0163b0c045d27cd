//! Calls: one request and one answer on a substream, which then serves the next call.
//!
//! Opening a substream costs a negotiation and several task switches, so the caller keeps it in the peer's pool.
//! Calls on one substream follow each other; calls at the same time use several, so none waits for another.

use crate::codec::{Duplex, Inbox, call_header};
use crate::links::{Hold, Lane, Link, Opened};
use crate::probes;
use crate::shared::{Command, Shared};
use crate::substreams::Kind;
use crate::upload::{Message, Upload};
use crate::window::Window;
use bytes::Bytes;
use libp2p::Stream;
use libp2p::swarm::ConnectionId;
use starling_protocol::NodeId;
use starling_protocol::codec::decode;
use starling_protocol::wire::{BlobCall, CALL_LEN_BYTES_MAX, Service};
use starling_transport::{CallError, InboundError, distance};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Length and service or status.
const HEADER_LEN: usize = 5;
/// The serving side closes a call stream that was idle for this long.
pub(crate) const SERVER_IDLE: Duration = Duration::from_secs(120);
/// Limit for a whole request to arrive, and for its answer to leave: 4 MiB at 70 KiB/s.
const REQUEST_LIMIT: Duration = Duration::from_secs(60);
/// Limit for an answer that waits for its turn on a paced uplink. Its caller's deadline usually ends it long before.
const QUEUED_ANSWER_LIMIT: Duration = Duration::from_secs(600);
/// Longest reason of a refusal.
const REASON_LEN_BYTES_MAX: usize = 4 << 10;
/// Points for one malformed request; see `score.rs`.
const MALFORMED_POINTS: f64 = 5.0;

/// Empty calls that the mesh answers itself. Their number stands in the place of a service.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(crate) enum Signal {
    /// Asks the peer to dial this node's TCP port now, because this node dials the peer's at the same moment.
    Punch = 253,
    /// Says that its connection is for bulk data.
    Bulk = 254,
    /// Measures the round trip.
    Probe = 255,
}

/// First byte of an answer.
const OK: u8 = 0;
const MALFORMED: u8 = 1;
const UNAVAILABLE: u8 = 2;

/// A substream for calls that this node makes.
pub(crate) struct CallStream {
    pub(crate) connection: ConnectionId,
    io: Arc<Duplex>,
    inbox: Inbox,
    /// Shows that the connection is used.
    _line: Hold,
}

impl CallStream {
    /// An idle stream of the lane, or a new one.
    async fn get(shared: &Arc<Shared>, link: &Arc<Link>, lane: Lane) -> Result<Self, CallError> {
        let idle = link.take_idle(lane, Instant::now());
        open_spare(shared, link);
        match idle {
            Some(stream) => Ok(stream),
            None => shared.open(link, Kind::Call, lane).await.map(Self::new),
        }
    }

    fn new(Opened { connection, stream, line }: Opened) -> Self {
        Self { connection, io: Arc::new(Duplex::new(stream, &line)), inbox: Inbox::default(), _line: line }
    }

    /// Sends a request, and returns the status and body of its answer. The stream then goes back to the pool.
    async fn ask(
        mut self,
        shared: &Arc<Shared>,
        link: &Arc<Link>,
        message: Message,
        kind: u8,
        body: &[u8],
    ) -> Result<(u8, Bytes), CallError> {
        let window = probes::window(shared, link, message);
        let answered = self.exchange(&shared.upload, window.as_ref(), message, kind, body).await;
        let (status, answer) = answered.map_err(|e| CallError::Failed { peer: link.node, reason: e.to_string() })?;
        // A peer that cannot read a request ends the stream behind the refusal. A stream with unread bytes belongs to a
        // peer that sends more than was asked for. Neither is kept for the next call.
        if status != MALFORMED && self.inbox.is_empty() {
            link.put_idle(Instant::now(), self);
        }
        Ok((status, answer))
    }

    async fn exchange(
        &mut self,
        upload: &Upload,
        window: Option<&Arc<Window>>,
        message: Message,
        kind: u8,
        body: &[u8],
    ) -> io::Result<(u8, Bytes)> {
        self.io.write_in_turn(upload, window, message, &call_header(body.len(), kind), body).await?;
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
pub(crate) async fn call(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    service: Service,
    body: &[u8],
) -> Result<Bytes, CallError> {
    // The semaphore is never closed, so this cannot fail.
    let _permit = link.calls(service).acquire().await;
    let (lane, message) = (Lane::of(service), Message::new(service, body.len(), false));
    let stream = CallStream::get(shared, link, lane).await?;
    let connection = stream.connection;
    let answered = tokio::select! {
        biased;
        answered = stream.ask(shared, link, message, service as u8, body) => Some(answered?),
        // Under loss, the chunks that were asked for on the main connection would hold up all others for half a minute.
        () = link.until_bulk_replaces(connection), if asks_for_chunk(service, body) => None,
    };
    let (status, answer) = match answered {
        Some(answered) => answered,
        None => CallStream::get(shared, link, lane).await?.ask(shared, link, message, service as u8, body).await?,
    };
    outcome(link.node, status, answer)
}

fn asks_for_chunk(service: Service, body: &[u8]) -> bool {
    service == Service::Blobs && matches!(decode("blob call", body, body.len()), Ok(BlobCall::Get(_)))
}

/// Sends `signal`. Returns the connection that it took, and its round trip without the opening of a stream.
pub(crate) async fn signal(
    shared: &Arc<Shared>,
    link: &Arc<Link>,
    signal: Signal,
) -> Result<(ConnectionId, Duration), CallError> {
    let lane = match signal {
        Signal::Bulk => Lane::Bulk,
        Signal::Punch | Signal::Probe => Lane::Main,
    };
    let stream = CallStream::get(shared, link, lane).await?;
    let (connection, sent) = (stream.connection, Instant::now());
    stream.ask(shared, link, Message::Control, signal as u8, &[]).await?;
    Ok((connection, sent.elapsed()))
}

/// Keeps an idle stream ready for a distant peer, so that a vote or a heartbeat does not take a second round trip.
fn open_spare(shared: &Arc<Shared>, link: &Arc<Link>) {
    let is_distant = !distance::delay(link.round_trip()).is_zero();
    if !is_distant || link.has_idle() || link.is_opening_spare.swap(true, Ordering::Relaxed) {
        return;
    }
    let link = Arc::clone(link);
    shared.spawn(async move {
        if let Ok(opened) = link.open(Kind::Call, Lane::Main).await {
            link.put_idle(Instant::now(), CallStream::new(opened));
        }
        link.is_opening_spare.store(false, Ordering::Relaxed);
    });
}

fn outcome(peer: NodeId, status: u8, answer: Bytes) -> Result<Bytes, CallError> {
    let text = |b: &[u8]| String::from_utf8_lossy(&b[..b.len().min(REASON_LEN_BYTES_MAX)]).into_owned();
    match status {
        OK => Ok(answer),
        MALFORMED | UNAVAILABLE => Err(CallError::Failed { peer, reason: text(&answer) }),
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

async fn serve_all(shared: &Arc<Shared>, peer: NodeId, connection: ConnectionId, io: &Duplex) -> io::Result<()> {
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
        if len == 0 && kind >= Signal::Punch as u8 {
            if kind == Signal::Bulk as u8 {
                shared.link_to_serve(peer).set_bulk(connection);
            } else if kind == Signal::Punch as u8 {
                shared.try_command(Command::Punch { node: peer });
            }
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
            _ if known.is_none() => Err(InboundError::Malformed(format!("there is no service {kind}"))),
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
                let window = probes::window(shared, &link, message);
                let sent = io.write_in_turn(&shared.upload, window.as_ref(), message, &header, &body);
                let limit =
                    if shared.upload.is_limited() || window.is_some() { QUEUED_ANSWER_LIMIT } else { REQUEST_LIMIT };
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
