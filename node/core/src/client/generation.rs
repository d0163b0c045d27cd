//! A completion that outlives its servers.
//!
//! A completion runs on an *attempt*, which is a stream to one server. If that server is lost, the next attempt gets
//! the prompt and all tokens so far, and the reader sees at most a pause. The position of the draw goes along
//! ([`Generate::drawn`]), so the next server samples the tokens that the lost one would have sampled.
//!
//! A server signs a receipt for the tokens that it sampled when its attempt ends. The tokens of a lost server have no
//! receipt, so they are context and do not train. Those of a [volunteer](super::volunteers) are drawn again, or the
//! client vouches for them.
//!
//! | module | its part |
//! |---|---|
//! | `state` | the states of a completion, and the transitions between them |
//! | `frames` | what a server's frames mean |
//! | `failover` | lost and silent servers, and the wait for a server |
//! | `placement` | the choice of a server, and moves to a faster one |
//! | `output` | the tokens and receipts so far |
//! | `unsigned` | a lost volunteer's tokens |

mod error;
mod failover;
mod frames;
mod output;
mod placement;
mod state;
mod unsigned;

pub use error::GenerationError;

use super::Inner;
use super::attempt::Attempt;
use super::progress::ProgressLimit;
use super::server_stats::ServerStats;
use super::servers::LoadCalls;
use crate::watch;
use failover::{Losses, ShownWait};
use output::Output;
use placement::{MoveTimer, Target};
use starling_protocol::codec::encode;
use starling_protocol::completion::CompletionEvent;
use starling_protocol::rollout::FinishReason;
use starling_protocol::wire::Generate;
use state::{State, StateEvent, Which};
use std::fmt;
use std::sync::Arc;
use tokio::time::{Instant, sleep_until};
use unsigned::Redraws;

/// One completion, from its request to its last token. Dropping it cancels the completion on its servers.
pub struct Generation {
    inner: Arc<Inner>,
    stats: ServerStats,
    /// The request as the caller made it.
    request: Generate,
    state: State,
    output: Output,
    losses: Losses,
    load_calls: LoadCalls,
    redraws: Redraws,
    move_timer: MoveTimer,
    /// The time of the last token or report of progress, or of the start.
    progress_at: Instant,
    /// For how long reports of progress keep the completion from failing.
    progress_limit: ProgressLimit,
    /// Shown in the status while there is no server.
    shown_wait: Option<ShownWait>,
    members: watch::Receiver<u64>,
    connections: watch::Receiver<u64>,
    /// An event that came before the caller asked for one.
    early_event: Option<CompletionEvent>,
    /// Whether the caller is working on tokens. The time until it asks again does not count as a server's silence.
    is_caller_busy: bool,
}

impl fmt::Debug for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers: Vec<_> = self.state.attempts().map(|attempt| attempt.server.short()).collect();
        f.debug_struct("Generation")
            .field("tokens", &self.output.len())
            .field("servers", &servers)
            .finish_non_exhaustive()
    }
}

impl Generation {
    pub(super) fn new(inner: Arc<Inner>, mut request: Generate) -> Self {
        inner.apply_lease(&mut request);
        inner.count_if_excluded(&request);
        let stats = inner.servers.lock().entry(request.model.clone()).or_default().clone();
        Self {
            stats,
            request,
            state: State::Seeking,
            output: Output::default(),
            losses: Losses::default(),
            load_calls: LoadCalls::default(),
            redraws: Redraws::default(),
            move_timer: MoveTimer::new(Instant::now()),
            progress_at: Instant::now(),
            progress_limit: ProgressLimit::new(inner.config.progress_max),
            shown_wait: None,
            members: inner.core.membership().watch(),
            connections: inner.core.connections(),
            early_event: None,
            is_caller_busy: false,
            inner,
        }
    }

    /// Waits until a server has the request.
    pub(super) async fn opened(&mut self) -> Result<(), GenerationError> {
        while self.early_event.is_none() && !self.state.attempt(Which::Primary).is_some_and(Attempt::is_open) {
            self.early_event = self.advance().await?;
        }
        Ok(())
    }

    /// The next event; `None` after the end and after an error. Cancel-safe.
    ///
    /// # Errors
    /// [`GenerationError`]; the tokens that came before it are good.
    pub async fn next(&mut self) -> Option<Result<CompletionEvent, GenerationError>> {
        if matches!(self.state, State::Finished) {
            return None;
        }
        if std::mem::take(&mut self.is_caller_busy) {
            self.restart_deadlines();
        }
        let event = self.next_event().await;
        match &event {
            Ok(CompletionEvent::Tokens(_) | CompletionEvent::Restart(_)) => self.is_caller_busy = true,
            // A report of progress from one attempt must not restart the deadline of the other.
            Ok(CompletionEvent::Progress(_)) => {}
            Ok(CompletionEvent::End { .. }) => self.finish(),
            Err(_) => self.fail(),
        }
        Some(event)
    }

    /// Ends the completion after its first `keep` tokens, all of which the caller has read. One more event comes: the
    /// end, with a receipt for exactly those tokens, or for none if their server is gone. After the end it does nothing.
    /// A buffered completion may [restart](CompletionEvent::Restart) instead.
    pub fn stop(&mut self, keep: u32) {
        if self.state.stop((keep as usize).min(self.output.len())) {
            // An end that came before the stop may cover more tokens.
            self.early_event = None;
        }
    }

    async fn next_event(&mut self) -> Result<CompletionEvent, GenerationError> {
        loop {
            if let Some(event) = self.early_event.take() {
                return Ok(event);
            }
            self.early_event = self.advance().await?;
        }
    }

    /// Waits until one thing happens, and returns it if it concerns the caller. Cancel-safe, because nothing changes
    /// before an awaited future is ready.
    async fn advance(&mut self) -> Result<Option<CompletionEvent>, GenerationError> {
        if std::mem::take(&mut self.redraws.is_unreported) {
            return Ok(Some(CompletionEvent::Restart(self.output.tokens().to_vec())));
        }
        if self.move_timer.take_server_heard() {
            self.move_if_worthwhile();
        }
        if let Some(destination) = self.state.take_destination() {
            self.arrive(destination);
        }
        if self.state.attempt(Which::Primary).is_none() {
            return match self.finish_reason() {
                Some(finish) => Ok(Some(self.end_event(finish))),
                None => self.seek_server().await.map(|()| None),
            };
        }
        let deadline = self.next_deadline();
        tokio::select! {
            biased;
            event = self.state.next_event() => match event {
                StateEvent::Attempt(which, event) => return self.on_event(which, event),
                StateEvent::StopSent => {}
            },
            Ok(()) = self.members.changed() => self.drop_unreachable_servers(),
            Ok(()) = self.connections.changed() => self.drop_unreachable_servers(),
            () = sleep_until(deadline) => self.on_deadline()?,
        }
        Ok(None)
    }

    /// Opens an attempt at `target`, which continues after the tokens so far. It is the hedge if another attempt runs.
    fn open_attempt(&mut self, target: Target) {
        let core = &self.inner.core;
        core.rollouts().allow_images(self.request.images.iter().map(|span| span.image), target.server);
        self.stats.note_attempt(target.server);
        let sampled = u32::try_from(self.output.len()).unwrap_or(u32::MAX);
        let continued = Generate {
            prompt: self.output.context(&self.request, self.output.len()),
            drawn: self.request.drawn.saturating_add(sampled),
            max_tokens: self.request.max_tokens - sampled,
            can_move: self.can_move(),
            ..self.request.clone()
        };
        let mut attempt = Attempt::open(
            core.transport().clone(),
            &self.stats,
            target.server,
            encode(&continued).into(),
            self.output.len(),
            ProgressLimit::new(self.inner.config.progress_hedge),
        );
        attempt.as_volunteer = target.as_volunteer;
        self.move_timer.note_attempt_opened(attempt.opened_at);
        self.state.add_attempt(attempt);
    }

    /// Why the completion needs no more tokens, whether or not a server has said so; `None` if it does.
    fn finish_reason(&self) -> Option<FinishReason> {
        let has_stop_token = self.output.last().is_some_and(|(token, _)| self.request.stop_token_ids.contains(&token));
        if self.state.kept_tokens().is_some() || has_stop_token {
            Some(FinishReason::Stop)
        } else if self.output.len() >= self.request.max_tokens as usize {
            Some(FinishReason::Length)
        } else {
            None
        }
    }

    /// The last event, with the receipts that cover the completion's end.
    fn end_event(&mut self, finish: FinishReason) -> CompletionEvent {
        let len = self.state.kept_tokens().unwrap_or(self.output.len());
        let receipt = self.output.take_turn_receipt(len);
        let unsigned_len = receipt.as_ref().map_or(len, |receipt| receipt.unreceipted_len as usize);
        self.inner.count(&self.request.model, |counts| counts.unreceipted_tokens += unsigned_len as u64);
        if self.output.has_volunteer_tokens_before(unsigned_len) {
            self.inner.give_up_unchecked(&self.request);
        }
        CompletionEvent::End { finish, receipt }
    }

    fn finish(&mut self) {
        self.state = State::Finished;
        self.shown_wait = None;
    }

    fn fail(&mut self) {
        let last_state = std::mem::replace(&mut self.state, State::Finished);
        for attempt in last_state.attempts() {
            self.note_failure(attempt, None);
        }
        drop(last_state);
        if self.output.has_volunteer_tokens_before(self.output.len()) {
            self.inner.give_up_unchecked(&self.request);
        }
        self.finish();
    }
}
