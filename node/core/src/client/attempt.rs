//! One attempt of a completion: its stream at one server.

use super::progress::ProgressLimit;
use super::server_stats::{OpenStream, ServerStats};
use crate::task::Task;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use starling_protocol::NodeId;
use starling_protocol::codec::{decode, encode};
use starling_protocol::volunteers::Volunteers;
use starling_protocol::wire::{FRAME_LEN_BYTES_MAX, GenerateControl, GenerateFrame};
use starling_transport::{CallError, FrameRecv, FrameSend, SharedTransport};
use std::time::Duration;
use tokio::time::Instant;

/// Limit of opening a stream.
const OPEN_LIMIT: Duration = Duration::from_secs(5);

/// Longer than a home connection stalls, and than the loss of a node takes to be known.
const VOLUNTEER_SILENCE: Duration = Duration::from_secs(15);
/// A server that owes only a receipt is waited for no longer than this, since the agent waits.
const RECEIPT_LIMIT: Duration = Duration::from_secs(2);

/// Events of an attempt.
pub(super) enum AttemptEvent {
    /// The server has the request.
    Opened(Box<dyn FrameSend>),
    Frame(GenerateFrame),
    /// No more frames come, and why.
    Lost(String),
}

/// One stream to a server. Dropping it cancels the generation there.
pub(super) struct Attempt {
    pub(super) server: NodeId,
    /// The number of the completion's tokens that earlier servers sampled. This server has them at the end of its prompt.
    pub(super) first_token: usize,
    /// The list that the server is on, if it is a volunteer whose tokens are checked.
    pub(super) as_volunteer: Option<Volunteers>,
    /// Whether a token has come.
    pub(super) has_begun: bool,
    /// The time since which the server owes a frame.
    pub(super) quiet_since: Instant,
    /// The time at which another server is asked too.
    pub(super) hedge_at: Instant,
    /// For how long its reports of progress put the hedge off.
    pub(super) progress_limit: ProgressLimit,
    pub(super) opened_at: Instant,
    /// When the prefill began, if the last frame reported one. New weights can cause one in the middle of a stream.
    pub(super) prefilling_since: Option<Instant>,
    send: Option<Box<dyn FrameSend>>,
    events: BoxStream<'static, AttemptEvent>,
    pub(super) stream: OpenStream,
}

impl Attempt {
    /// Asks `server` with the encoded request `first`.
    pub(super) fn open(
        transport: SharedTransport,
        stats: &ServerStats,
        server: NodeId,
        first: Bytes,
        first_token: usize,
        progress_limit: ProgressLimit,
    ) -> Self {
        let now = Instant::now();
        Self {
            server,
            first_token,
            as_volunteer: None,
            has_begun: false,
            quiet_since: now,
            hedge_at: now + stats.silence_max(server, true),
            progress_limit,
            opened_at: now,
            prefilling_since: None,
            send: None,
            events: events(transport, server, first),
            stream: stats.count_stream(server),
        }
    }

    /// The next event; cancel-safe. Nothing follows [`AttemptEvent::Lost`].
    pub(super) fn poll_event(&mut self, cx: &mut std::task::Context<'_>) -> std::task::Poll<AttemptEvent> {
        self.events.poll_next_unpin(cx).map(|e| e.unwrap_or_else(|| AttemptEvent::Lost("the stream is over".into())))
    }

    pub(super) fn set_opened(&mut self, send: Box<dyn FrameSend>) {
        self.send = Some(send);
    }

    /// Whether it is a volunteer's with unsigned tokens. Giving it up counts against the volunteer, and may cost the
    /// episode.
    pub(super) fn is_costly_to_lose(&self) -> bool {
        self.has_begun && self.as_volunteer.is_some()
    }

    /// How long its receipt is waited for behind the last token.
    pub(super) fn receipt_limit(&self) -> Duration {
        if self.is_costly_to_lose() { VOLUNTEER_SILENCE } else { RECEIPT_LIMIT }
    }

    /// Notes a sign of life, after which the server may be silent for `usual`, or longer if it is costly to lose.
    pub(super) fn heard(&mut self, now: Instant, usual: Duration) {
        self.quiet_since = now;
        self.hedge_at = now + if self.is_costly_to_lose() { usual.max(VOLUNTEER_SILENCE) } else { usual };
    }

    /// Whether the server has the request.
    pub(super) fn is_open(&self) -> bool {
        self.send.is_some()
    }

    /// Tells the server to stop after its first `keep` tokens. The sending half goes with the future and comes back:
    /// the stream ends for the server when it is dropped. `None` when the stream is not open.
    pub(super) fn stop(&mut self, keep: u32) -> Option<SendingStop> {
        let mut send = self.send.take()?;
        Some(Box::pin(Task::spawn(async move {
            let sent = send.send(encode(&GenerateControl::Stop { keep }).into()).await;
            (send, sent)
        })))
    }
}

/// The sending of a stop, which gives the sending half of the stream back.
pub(super) type SendingStop = BoxFuture<'static, (Box<dyn FrameSend>, Result<(), CallError>)>;

enum Stage {
    Dial(SharedTransport, Bytes),
    Read(Box<dyn FrameRecv>),
    Over,
}

fn events(transport: SharedTransport, server: NodeId, first: Bytes) -> BoxStream<'static, AttemptEvent> {
    let next = move |stage| async move {
        match stage {
            Stage::Dial(transport, first) => {
                // The request waits in the queue of the uplink, and an agent may stop reading its completion meanwhile.
                let opened = async move {
                    let mut stream = transport.open_generate(server, OPEN_LIMIT).await?;
                    stream.send.send(first).await?;
                    Ok::<_, CallError>(stream)
                };
                Some(match Task::spawn(opened).await {
                    Ok(stream) => (AttemptEvent::Opened(stream.send), Stage::Read(stream.recv)),
                    Err(e) => (AttemptEvent::Lost(e.to_string()), Stage::Over),
                })
            }
            Stage::Read(mut recv) => {
                let frame = match recv.recv().await {
                    Ok(Some(bytes)) => decode::<GenerateFrame>("generate frame", &bytes, FRAME_LEN_BYTES_MAX)
                        .map_err(|e| format!("{}: {e}", server.short())),
                    Ok(None) => Err(format!("{} closed the stream", server.short())),
                    Err(e) => Err(e.to_string()),
                };
                Some(match frame {
                    Ok(frame) => (AttemptEvent::Frame(frame), Stage::Read(recv)),
                    Err(why) => (AttemptEvent::Lost(why), Stage::Over),
                })
            }
            Stage::Over => None,
        }
    };
    stream::unfold(Stage::Dial(transport, first), next).boxed()
}
