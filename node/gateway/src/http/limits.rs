//! Limits of single keys. The limit of all callers together is [`crate::GatewayConfig::in_flight_max`].

use crate::api::ApiError;
use axum::http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeyLimits {
    /// Average of requests a second. As many as in a second may come at once.
    pub requests_per_s: NonZeroU32,
    /// Most model calls that are answered at a time.
    pub calls_at_once: NonZeroUsize,
    /// Longest body, unless the route's limit is lower: see [`crate::GatewayConfig::body_len_bytes_max`].
    pub body_len_bytes_max: usize,
}

impl Default for KeyLimits {
    /// Far above the needs of one agent, and far below the node's capacity: a program that runs wild disturbs no other.
    fn default() -> Self {
        Self {
            requests_per_s: const { NonZeroU32::new(200).unwrap() },
            calls_at_once: const { NonZeroUsize::new(64).unwrap() },
            body_len_bytes_max: 32 << 20,
        }
    }
}

/// A key for callers outside an episode, which gives access to the models only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiKey {
    /// Name for people.
    pub name: String,
    pub key: String,
    pub limits: KeyLimits,
}

/// A key's limits, with their use.
#[derive(Debug)]
pub(crate) struct KeyUse {
    pub(crate) limits: KeyLimits,
    pace: Pace,
    arriving: Arc<Semaphore>,
    calls: Arc<Semaphore>,
}

impl KeyUse {
    pub(crate) fn new(limits: KeyLimits) -> Self {
        let places = || Arc::new(Semaphore::new(limits.calls_at_once.get().min(Semaphore::MAX_PERMITS)));
        Self { limits, pace: Pace::default(), arriving: places(), calls: places() }
    }

    /// Counts a request. Returns a permit to read its body.
    pub(crate) fn request(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let per_s = self.limits.requests_per_s;
        self.pace.take(Instant::now(), per_s).map_err(|wait| {
            let message = format!("this key may send {per_s} requests a second; try again in {} ms", wait.as_millis());
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limited", message)
        })?;
        self.place(&self.arriving)
    }

    /// A permit to answer one of the key's calls.
    pub(crate) fn call(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        self.place(&self.calls)
    }

    fn place(&self, places: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ApiError> {
        Arc::clone(places).try_acquire_owned().map_err(|_full| {
            let message = format!("{} calls of this key are in progress already", self.limits.calls_at_once);
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too_many_calls", message)
        })
    }
}

/// The generic cell rate algorithm (ITU-T I.371), as the time at which the next request is due if all come evenly. A
/// request may come up to a second before that.
#[derive(Debug, Default)]
struct Pace(Mutex<Option<Instant>>);

impl Pace {
    /// Lets a request through, or returns the time that it has to wait.
    fn take(&self, now: Instant, per_s: NonZeroU32) -> Result<(), Duration> {
        const BURST: Duration = Duration::from_secs(1);
        let each = BURST / per_s.get();
        let mut due = self.0.lock();
        let next = due.map_or(now, |due| due.max(now)) + each;
        match (next - now).saturating_sub(BURST) {
            Duration::ZERO => {
                *due = Some(next);
                Ok(())
            }
            early => Err(early),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seconds_worth_comes_at_once_and_then_one_by_one() {
        let (pace, start, per_s) = (Pace::default(), Instant::now(), NonZeroU32::new(4).unwrap());
        let at = |ms| pace.take(start + Duration::from_millis(ms), per_s);
        assert_eq!([at(0), at(0), at(0), at(0)], [Ok(()); 4]);
        assert_eq!(at(0), Err(Duration::from_millis(250)));
        assert_eq!(at(100), Err(Duration::from_millis(150)), "a refused one does not count");
        assert_eq!((at(250), at(250)), (Ok(()), Err(Duration::from_millis(250))));
        // After any pause no more than a second's worth may come at once.
        assert_eq!([at(60_000), at(60_000), at(60_000), at(60_000)], [Ok(()); 4]);
        assert!(at(60_000).is_err());
    }
}
