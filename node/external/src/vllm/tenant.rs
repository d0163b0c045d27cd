//! One model in a vLLM: which weights its requests may use now, and whether it is still served.

use super::SamplerError;
use super::server::{Route, Server};
use starling_compute::EngineError;
use starling_protocol::wire::Delay;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Requests that may fail in a row before the model counts as broken. One alone may be the request's fault.
const ERRORS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) enum State {
    Serving {
        route: Arc<Route>,
        version: u64,
    },
    /// Requests wait, and hear why.
    Held(Delay),
}

#[derive(Debug)]
pub(super) struct Tenant {
    pub(super) server: Arc<Server>,
    pub(super) state: watch::Sender<State>,
    /// Cancelled when it leaves or vLLM ends. The tokens of its routes are its children.
    pub(super) stopped: CancellationToken,
    /// Set once it has left, with the cause if it has failed alone.
    left: OnceLock<Option<String>>,
    errors: AtomicUsize,
}

impl Tenant {
    pub(super) fn new(server: Arc<Server>) -> Self {
        server.tenants.fetch_add(1, Relaxed);
        Self {
            state: watch::Sender::new(State::Held(Delay::Loading)),
            stopped: server.stopped.child_token(),
            left: OnceLock::new(),
            errors: AtomicUsize::new(0),
            server,
        }
    }

    /// Whether vLLM serves another model too.
    pub(super) fn has_neighbours(&self) -> bool {
        self.server.tenants.load(Relaxed) > usize::from(self.left.get().is_none())
    }

    /// Ends its requests. The loader unloads its adapters at the next change.
    pub(super) fn leave(&self, cause: Option<String>) {
        if self.left.set(cause).is_ok() {
            self.server.tenants.fetch_sub(1, Relaxed);
        }
        self.stopped.cancel();
    }

    /// Ends it for this cause, and vLLM with it unless that serves another model. Returns the error to show.
    pub(super) fn fail(&self, cause: impl ToString) -> SamplerError {
        if !self.has_neighbours() {
            return self.server.fail(cause);
        }
        self.leave(Some(cause.to_string()));
        SamplerError::Failed(self.failure().unwrap_or_else(|| cause.to_string()))
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.server.failure().or_else(|| self.left.get()?.clone())
    }

    /// Waits until requests may run.
    pub(super) async fn route(&self) -> Result<(Arc<Route>, u64), EngineError> {
        let mut states = self.state.subscribe();
        while !self.stopped.is_cancelled() {
            if let State::Serving { route, version } = &*states.borrow_and_update()
                && !route.closed.is_cancelled()
            {
                return Ok((route.clone(), *version));
            }
            self.stopped.run_until_cancelled(states.changed()).await;
        }
        Err(EngineError::Stopped)
    }

    /// Notes that a request got tokens or scores.
    pub(super) fn heard(&self) {
        self.server.heard();
        self.errors.store(0, Relaxed);
    }

    /// Notes that vLLM broke a request off, and returns the error with which it continues elsewhere.
    pub(super) fn lost(&self, error: &SamplerError) -> EngineError {
        tracing::warn!(%error, "vLLM did not finish a request");
        if self.errors.fetch_add(1, Relaxed) + 1 >= ERRORS_MAX {
            self.fail(format_args!("{ERRORS_MAX} requests in a row failed, the last because {error}"));
        }
        EngineError::Stopped
    }
}
