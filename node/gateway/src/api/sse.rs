//! Server-sent events, written as the body is read. When the reader goes away the body is dropped, the calls with it.

use super::ApiError;
use crate::call::{Calls, Progress};
use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Writes one API's events. It remembers by itself which part of the answers it has sent.
pub(crate) trait Renderer: Send + 'static {
    /// Writes the events before the first token.
    fn begin(&mut self, calls: &Calls, out: &mut Vec<u8>);
    /// Writes the new parts of the answers.
    fn more(&mut self, calls: &mut Calls, out: &mut Vec<u8>);
    /// Writes the last events: all answers are complete and recorded.
    fn finish(&mut self, calls: &mut Calls, out: &mut Vec<u8>);
    /// Writes the failure of the calls, whose status was sent already.
    fn fail(&mut self, calls: &Calls, error: &ApiError, out: &mut Vec<u8>);
    /// Writes a sign of life after a silence, so that proxies and clients do not give up.
    fn heartbeat(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(b": waiting for the engine\n\n");
    }
}

/// Whether a stream has come to its end; the response carries it.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamEnd(Arc<AtomicBool>);

impl StreamEnd {
    /// Whether all answers are complete and recorded, and the last event is written. Never true for calls that failed.
    pub(crate) fn is_complete(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// The calls as a stream of events, with a sign of life after each `heartbeat` of silence.
pub(crate) fn stream(calls: Calls, renderer: impl Renderer, heartbeat: Duration) -> Response {
    let end = StreamEnd::default();
    let out = Vec::with_capacity(512);
    let stopped = calls.list[0].inner.stopped.subscribe();
    let state = EventStream { calls, stopped, renderer, heartbeat, out, begun: false, over: false, end: end.clone() };
    let events = futures::stream::unfold(state, |mut state| async move {
        let bytes = state.next().await?;
        Some((Ok::<_, Infallible>(bytes), state))
    });
    let mut response = Body::from_stream(events).into_response();
    response.extensions_mut().insert(end);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // nginx would otherwise hold events back until its buffer is full.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

struct EventStream<R> {
    calls: Calls,
    stopped: watch::Receiver<bool>,
    renderer: R,
    heartbeat: Duration,
    out: Vec<u8>,
    begun: bool,
    over: bool,
    end: StreamEnd,
}

impl<R: Renderer> EventStream<R> {
    async fn next(&mut self) -> Option<Bytes> {
        if !self.begun {
            self.begun = true;
            self.renderer.begin(&self.calls, &mut self.out);
        }
        // Only sent events count: tokens may come that are not shown, such as thoughts.
        let mut due = Instant::now() + self.heartbeat;
        while self.out.is_empty() && !self.over {
            let stops = || ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "engine_unavailable", "the node is stopping");
            let advanced = tokio::select! {
                biased;
                Ok(_) = self.stopped.wait_for(|stopped| *stopped) => Ok(Err(stops())),
                advanced = tokio::time::timeout_at(due, self.calls.advance()) => advanced,
            };
            match advanced {
                Err(_silent) => {
                    self.renderer.heartbeat(&mut self.out);
                    due += self.heartbeat;
                }
                Ok(Ok(progress)) => {
                    self.renderer.more(&mut self.calls, &mut self.out);
                    if progress == Progress::Done {
                        self.renderer.finish(&mut self.calls, &mut self.out);
                        self.over = true;
                        self.end.0.store(true, Ordering::Release);
                    }
                }
                Ok(Err(e)) => {
                    self.renderer.fail(&self.calls, &e, &mut self.out);
                    self.over = true;
                }
            }
        }
        (!self.out.is_empty()).then(|| Bytes::from(std::mem::replace(&mut self.out, Vec::with_capacity(512))))
    }
}

/// An event without a name.
pub(crate) fn data(out: &mut Vec<u8>, body: &impl serde::Serialize) {
    out.extend_from_slice(b"data: ");
    // Writing into memory cannot fail for types with a JSON form.
    let _ = serde_json::to_writer(&mut *out, body);
    out.extend_from_slice(b"\n\n");
}

/// An event with a name.
pub(crate) fn event(out: &mut Vec<u8>, name: &str, body: &impl serde::Serialize) {
    out.extend_from_slice(b"event: ");
    out.extend_from_slice(name.as_bytes());
    out.push(b'\n');
    data(out, body);
}
