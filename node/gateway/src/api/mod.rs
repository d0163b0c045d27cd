//! The model APIs, a folder each: `request.rs` parses into [`crate::request::Request`] and refuses by name what is not
//! honoured, `response.rs` and `stream.rs` render the answer.
//!
//! ```text
//! body ─▶ <api>/request.rs ─▶ Request ─▶ Calls (call.rs) ─▶ Answer (answer.rs) ─▶ <api>/response.rs or stream.rs
//! ```

pub mod agentjet;
pub(crate) mod anthropic;
pub(crate) mod content;
pub(crate) mod error;
pub(crate) mod fields;
pub(crate) mod ignored_fields;
pub(crate) mod images;
pub(crate) mod openai_chat;
pub(crate) mod openai_completions;
pub(crate) mod openai_responses;
pub(crate) mod openai_shared;
pub(crate) mod sse;
pub(crate) mod template_variables;

pub(crate) use error::ApiError;
pub(crate) use ignored_fields::IgnoredFields;

use crate::call::{Caller, refuse_closed};
use crate::gateway::Gateway;
use axum::http::{HeaderMap, StatusCode};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A call's permits among the calls that are answered at a time: those of its key, and those of all callers.
#[derive(Debug)]
pub(crate) struct CallPermit {
    _of_key: Option<OwnedSemaphorePermit>,
    _of_all: OwnedSemaphorePermit,
}

impl CallPermit {
    /// The place of a call that the service itself makes.
    pub(crate) fn own(gateway: &Gateway) -> Result<Self, ApiError> {
        Ok(Self { _of_key: None, _of_all: place(gateway, &gateway.0.in_flight)? })
    }
}

/// Finds the caller of a request, and a place for it. Refuses calls of episodes that are over.
pub(crate) fn admit(gateway: &Gateway, headers: &HeaderMap) -> Result<(Caller, CallPermit), ApiError> {
    let caller = gateway.caller(headers)?;
    if let Caller::Episode(episode, _) = &caller {
        refuse_closed(episode, &episode.state().stage)?;
        if !gateway.has_all_leases(episode) {
            // The node's next `reap` closes the episode; until then no more is sampled for it.
            let message = format!("the lease of episode {} was lost; it is given to another", episode.id());
            return Err(ApiError::new(StatusCode::CONFLICT, "lease_lost", message));
        }
    }
    let of_key = gateway.key_use(headers).map(|key| key.call()).transpose()?;
    Ok((caller, CallPermit { _of_key: of_key, _of_all: place(gateway, &gateway.0.in_flight)? }))
}

/// Takes one of the permits of `all`; each may keep a body of the usual length in memory.
pub(crate) fn place(gateway: &Gateway, all: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ApiError> {
    places(gateway, all, 1)
}

/// Takes several permits for one call.
pub(crate) fn places(gateway: &Gateway, all: &Arc<Semaphore>, n: usize) -> Result<OwnedSemaphorePermit, ApiError> {
    let n = u32::try_from(n).unwrap_or(u32::MAX);
    Arc::clone(all).try_acquire_many_owned(n).map_err(|_full| {
        let max = gateway.0.config.in_flight_max;
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too_many_calls", format!("{max} calls are in progress already"))
    })
}

/// An id that nobody guesses: `prefix` and 128 random bits.
pub(crate) fn new_id(prefix: &str) -> String {
    format!("{prefix}{:032x}", rand::random::<u128>())
}
