//! The layer around the routes. Before a route it checks the key's limits and reads the body; after it, a refusal gets
//! the value that came.

use super::limits::KeyUse;
use super::permissions::Credential;
use crate::api::{ApiError, anthropic, place, places};
use crate::call::Caller;
use crate::gateway::Gateway;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Most bytes that are read beyond a limit and dropped: most clients look for an answer only once they have sent
/// everything.
const DISCARDED_LEN_BYTES_MAX: usize = 64 << 20;

/// Factor for conversations, which may have images: 32 MiB, where other bodies have 8.
pub(super) const MESSAGES_FACTOR: usize = 4;

/// Passes a request to its route with the whole body in memory. The body of an unknown caller is not read, as the route
/// refuses it.
pub(crate) async fn arrive(State(gateway): State<Gateway>, request: Request, next: Next) -> Response {
    if request.method() != Method::POST || gateway.check_credential(Credential::ApiKey, &request).is_err() {
        return next.run(request).await;
    }
    let (parts, body) = request.into_parts();
    let (path, headers) = (parts.uri.path().to_owned(), parts.headers.clone());
    let is_message = path.contains("/v1/messages");
    let refuse = |error: ApiError| if is_message { anthropic::refuse(error, &headers) } else { error.into_response() };
    let is_conversation = is_message || path.ends_with("/chat/completions") || path.ends_with("/responses");
    // The route needs the body in memory, so the permits last until it is done.
    let (body, _places) = match gateway.receive(&headers, body, if is_conversation { MESSAGES_FACTOR } else { 1 }).await
    {
        Ok(received) => received,
        Err(e) => return refuse(e),
    };
    let mut response = next.run(Request::from_parts(parts, Body::from(body.clone()))).await;
    match response.extensions_mut().remove::<ApiError>() {
        Some(error) if error.lacks_value => refuse(error.with_value(&headers, &body)),
        _ => response,
    }
}

impl Gateway {
    /// The limits for a request: those of an episode's key or of a named one.
    pub(crate) fn key_use(&self, headers: &HeaderMap) -> Option<Arc<KeyUse>> {
        match self.caller(headers) {
            Ok(Caller::Episode(episode, _)) => Some(Arc::clone(&episode.key_use)),
            _ => self.0.keys.get(&self.scope(headers)).cloned(),
        }
    }

    /// Reads the whole body, which may be `factor` times as long as usual. A longer body takes a permit for each usual
    /// length, while it is read and while it is answered, so the permits bound the memory of all bodies.
    async fn receive(
        &self,
        headers: &HeaderMap,
        body: Body,
        factor: usize,
    ) -> Result<(Bytes, Option<OwnedSemaphorePermit>), ApiError> {
        let key = self.key_use(headers);
        let _own_place = key.as_ref().map(|key| key.request()).transpose()?;
        let usual = self.0.config.body_len_bytes_max;
        let most = usual.saturating_mul(factor);
        let most = key.map_or(most, |key| key.limits.body_len_bytes_max.min(most));
        // The route counts the calls that it answers; this body is read before.
        let mut reading = place(self, &self.0.arriving)?;
        let grow = |len: usize| {
            while len > usual.saturating_mul(reading.num_permits()) {
                match place(self, &self.0.arriving) {
                    Ok(more) => reading.merge(more),
                    Err(full) => {
                        // The rest of the body is dropped, so other bodies may have the permits.
                        drop(reading.split(reading.num_permits() - 1));
                        return Err(full);
                    }
                }
            }
            Ok(())
        };
        let body = read(body, most, self.0.config.body_time_max, grow).await?;
        // The route takes the first permit itself.
        let more = reading.num_permits() - 1;
        let more = if more == 0 { None } else { Some(places(self, &self.0.in_flight, more)?) };
        Ok((body, more))
    }
}

/// Reads a body of at most `most` bytes within `time`. `grow` gets the length before it is kept, and may refuse it.
async fn read(
    body: Body,
    most: usize,
    time: Duration,
    mut grow: impl FnMut(usize) -> Result<(), ApiError>,
) -> Result<Bytes, ApiError> {
    let too_long = || {
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_long", format!("the body is longer than {most} bytes"))
    };
    let most_read = most.saturating_add(DISCARDED_LEN_BYTES_MAX);
    // A body whose `Content-Length` is too large is refused unread.
    if body.size_hint().lower() > most_read as u64 {
        return Err(too_long());
    }
    let whole = async {
        let (mut whole, mut len, mut pieces) = (Ok(Vec::new()), 0, body.into_data_stream());
        while let Some(piece) = pieces.next().await {
            let unreadable = |e| format!("the body cannot be read: {e}");
            let piece = piece.map_err(|e| ApiError::new(StatusCode::BAD_REQUEST, "invalid_body", unreadable(e)))?;
            len += piece.len();
            if len > most {
                whole = Err(too_long());
                if len > most_read {
                    break;
                }
            } else if let Ok(kept) = &mut whole {
                match grow(len) {
                    Ok(()) => kept.extend_from_slice(&piece),
                    Err(refused) => whole = Err(refused),
                }
            }
        }
        whole.map(Bytes::from)
    };
    tokio::time::timeout(time, whole).await.unwrap_or_else(|_elapsed| {
        let message = format!("the body was not complete after {} s", time.as_secs());
        Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "body_too_slow", message))
    })
}
