//! What a completion does when its server is lost or silent, and while it has no server.

use super::frames::Loss;
use super::state::Which;
use super::{Generation, GenerationError};
use crate::client::Inner;
use crate::client::attempt::Attempt;
use crate::client::images::VISION_ENGINE;
use starling_protocol::NodeId;
use starling_protocol::volunteers::Fault;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The pause before a server that failed this completion is asked again. It is also the interval of the search while
/// there is no server, since a server that loads the model changes only its record and not the set of live nodes.
const RETRY: Duration = Duration::from_millis(250);
/// The pause grows by [`RETRY`] after so many failures of a server. Hundreds of completions may wait for a full server,
/// and each request carries its whole prompt.
const FAILURES_PER_LONGER_PAUSE: u32 = 8;
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// How servers have failed one completion.
#[derive(Default)]
pub(super) struct Losses {
    failures: BTreeMap<NodeId, u32>,
    /// Why the last attempt was lost, and when.
    last: Option<(String, Instant)>,
}

impl Losses {
    pub(super) fn failures_of(&self, server: NodeId) -> u32 {
        self.failures.get(&server).copied().unwrap_or(0)
    }

    pub(super) fn note_failure(&mut self, server: NodeId) {
        *self.failures.entry(server).or_default() += 1;
    }

    fn must_pause_before(&self, server: NodeId, now: Instant) -> bool {
        let pause = (RETRY * self.failures_of(server).div_ceil(FAILURES_PER_LONGER_PAUSE)).min(PAUSE_MAX);
        self.last.as_ref().is_some_and(|(_, lost_at)| *lost_at + pause > now)
    }
}

impl Generation {
    /// Gives up an attempt.
    pub(super) fn lose(&mut self, which: Which, Loss { why, fault }: Loss) {
        let Some(attempt) = self.state.remove_attempt(which) else { return };
        let model = &self.request.model;
        let server = attempt.server.short();
        tracing::info!(%model, %server, tokens = self.output.len(), %why, "a completion lost its server");
        self.note_failure(&attempt, fault);
        self.losses.last = Some((why, Instant::now()));
        self.inner.count(&self.request.model, |counts| counts.servers_lost += 1);
    }

    /// Counts a failure against the server of a removed attempt, and deals with its unsigned tokens. A volunteer is also
    /// reported to the leader if it was dishonest, or had begun.
    pub(super) fn note_failure(&mut self, attempt: &Attempt, fault: Option<Fault>) {
        self.losses.note_failure(attempt.server);
        let is_spoiled = !self.settle_unsigned(attempt, fault);
        if attempt.as_volunteer.is_some() && (attempt.has_begun || fault.is_some()) {
            self.inner.leases.note_moved(self.request.episode);
            self.inner.report_volunteer(&self.request, attempt.server, fault.unwrap_or(Fault::Stream), is_spoiled);
        }
    }

    /// Cancels the primary attempt, because the hedge has answered first.
    pub(super) fn fail_over_to_hedge(&mut self) {
        let Some(silent) = self.state.remove_attempt(Which::Primary) else { return };
        let to = self.state[Which::Primary].server.short();
        tracing::info!(from = %silent.server.short(), %to, "a completion failed over to another server");
        self.stats.note_silence(silent.server, !silent.has_begun, silent.quiet_since.elapsed());
        self.inner.count(&self.request.model, |counts| counts.hedges_won += 1);
        if silent.has_begun || !silent.stream.is_held() {
            self.note_failure(&silent, None);
        }
    }

    /// Gives up attempts at servers that left the mesh or whose connection closed. No frame can come from there, and
    /// the transport may take its idle timeout (10 s with QUIC) to say so.
    pub(super) fn drop_unreachable_servers(&mut self) {
        // The hedge comes first, since it would become the primary attempt if that were removed before.
        for which in [Which::Hedge, Which::Primary] {
            if let Some(why) = self.state.attempt(which).and_then(|attempt| self.why_unreachable(attempt)) {
                self.lose(which, Loss::new(why));
            }
        }
    }

    fn why_unreachable(&self, attempt: &Attempt) -> Option<String> {
        let core = &self.inner.core;
        let server = attempt.server;
        if server == core.node() {
            None
        } else if !core.membership().is_live(server) {
            Some(format!("{} left the mesh", server.short()))
        } else if attempt.is_open() && !core.transport().is_connected(server) {
            Some(format!("the connection to {} closed", server.short()))
        } else {
            None
        }
    }

    /// Lets every server's silence begin now, because the caller has not been reading until now.
    pub(super) fn restart_deadlines(&mut self) {
        let now = Instant::now();
        self.progress_at = now;
        for which in [Which::Primary, Which::Hedge] {
            if let Some(attempt) = self.state.attempt_mut(which) {
                attempt.hedge_at += now - attempt.quiet_since;
                attempt.quiet_since = now;
            }
        }
    }

    /// The time at which [`Generation::on_deadline`] is due, unless a frame comes before.
    pub(super) fn next_deadline(&self) -> Instant {
        let fails_at = self.progress_at + self.inner.config.silence_max;
        let hedges_at = self.state.attempts().map(|attempt| attempt.hedge_at);
        self.state.receipt_deadline().unwrap_or_else(|| hedges_at.fold(fails_at, Instant::min))
    }

    /// A server has been silent for too long. Another one is asked too, if there is one.
    pub(super) fn on_deadline(&mut self) -> Result<(), GenerationError> {
        if self.state.receipt_deadline().is_some() {
            self.lose(Which::Primary, Loss::new("no receipt came after the stop".into()));
            return Ok(());
        }
        let now = Instant::now();
        let waited = now - self.progress_at;
        let silent = self.state[Which::Primary].server;
        if waited >= self.inner.config.silence_max {
            return Err(GenerationError::Silent { model: self.request.model.clone(), server: silent, waited });
        }
        let is_hedge_silent = self.state.attempt(Which::Hedge).is_some_and(|hedge| hedge.hedge_at <= now);
        // Each further hedge waits twice as long, so that busy servers do not get more and more requests.
        for which in [Which::Primary, Which::Hedge] {
            if let Some(attempt) = self.state.attempt_mut(which).filter(|attempt| attempt.hedge_at <= now) {
                attempt.hedge_at = now + (now - attempt.quiet_since);
            }
        }
        let Some(target) = self.choose_server() else { return Ok(()) };
        // Another server would sample on after the stop token.
        if self.finish_reason().is_some() {
            if waited >= self.state[Which::Primary].receipt_limit() {
                self.lose(Which::Primary, Loss::new("no receipt came after the last token".into()));
            }
            return Ok(());
        }
        if self.would_redraw(&self.state[Which::Primary]) {
            self.lose(Which::Primary, Loss::new(format!("{} was silent for {waited:?}", silent.short())));
            return Ok(());
        }
        if let Some(hedge) = self.state.attempt(Which::Hedge) {
            // A hedge that is silent too makes room, but only for a server that has not failed yet.
            if !is_hedge_silent || self.losses.failures_of(target.server) > 0 {
                return Ok(());
            }
            let why = format!("{} was silent too", hedge.server.short());
            self.lose(Which::Hedge, Loss::new(why));
        }
        let model = &self.request.model;
        tracing::info!(%model, silent = %silent.short(), also = %target.server.short(), ?waited, "a silent server is hedged");
        self.inner.count(model, |counts| counts.hedges += 1);
        self.open_attempt(target);
        Ok(())
    }

    /// Opens an attempt at the best server as soon as there is one.
    pub(super) async fn seek_server(&mut self) -> Result<(), GenerationError> {
        loop {
            if self.inner.core.models().is_dropped(&self.request.model) {
                return Err(GenerationError::Dropped(self.request.model.clone()));
            }
            let now = Instant::now();
            let why = match self.choose_server() {
                Some(target) if !self.losses.must_pause_before(target.server, now) => {
                    self.open_attempt(target);
                    return Ok(());
                }
                Some(_) => self.describe_wait(true),
                None => {
                    self.inner.ask_to_load(&self.request.model, &mut self.load_calls);
                    self.describe_wait(false)
                }
            };
            let model = &self.request.model;
            let config = &self.inner.config;
            let waited = now - self.progress_at;
            let wait_max = if self.inner.is_restarting(model) { config.silence_max } else { config.server_wait };
            if waited >= wait_max {
                return Err(GenerationError::NoServer { model: model.clone(), waited, why });
            }
            if self.shown_wait.as_ref().is_none_or(|shown| shown.why != why) {
                self.shown_wait = Some(ShownWait::new(self.inner.clone(), why));
            }
            tokio::select! {
                biased;
                Ok(()) = self.members.changed() => {}
                () = sleep_until(now + RETRY) => {}
            }
        }
    }

    /// What the completion waits for. It `has_server` if it only pauses before it asks that server again.
    fn describe_wait(&self, has_server: bool) -> String {
        let model = &self.request.model;
        let missing = if !self.request.images.is_empty() {
            format!("a server of model {model} that takes images: {VISION_ENGINE}")
        } else if self.inner.core.models().servers_of(model).is_empty() {
            format!("a server of model {model}: no live one has it loaded{}", self.inner.describe_unserved(model))
        } else {
            format!(
                "a server of model {model}: those that have it loaded have no invitation, and get only training episodes of agents in a sandbox or with --trust-strangers"
            )
        };
        match &self.losses.last {
            Some((loss, _)) if has_server => format!("a server of model {model} that takes it: {loss}"),
            Some((loss, _)) => format!("{missing}; the last one was lost: {loss}"),
            None => missing,
        }
    }
}

/// Shows the wait of a completion in the node's status, for as long as it lives.
pub(super) struct ShownWait {
    inner: Arc<Inner>,
    why: String,
}

impl ShownWait {
    fn new(inner: Arc<Inner>, why: String) -> Self {
        let waiting = *inner.waits.lock().entry(why.clone()).and_modify(|count| *count += 1).or_insert(1);
        // Hundreds of requests may wait for the same reason, so the log has it once and the status counts them.
        if waiting == 1 {
            tracing::warn!("a completion waits for {why}");
        }
        Self { inner, why }
    }
}

impl Drop for ShownWait {
    fn drop(&mut self) {
        let mut waits = self.inner.waits.lock();
        if let Some(count) = waits.get_mut(&self.why) {
            *count -= 1;
            if *count == 0 {
                waits.remove(&self.why);
            }
        }
    }
}
