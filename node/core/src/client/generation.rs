//! An answer that outlives its servers.
//!
//! It runs on one attempt, a stream at one server. When that server is lost (it left the mesh, its connection closed,
//! its stream broke or it failed), the next attempt takes the prompt and all tokens so far, and the answer goes on: its
//! reader sees a pause at most. When the server is only silent for longer than it should be, a second attempt is opened
//! beside the first; whichever brings a token first goes on, the other is cancelled. A server that reports progress
//! is not silent, for as long as [`ProgressLimit`] believes it.
//!
//! A server signs for the tokens that it sampled itself, when it ends the answer. Tokens of lost servers stand before
//! [`Attempt::from`] of the last attempt, without a signature: context, not training. The position of the draw
//! goes along ([`Generate::drawn`]), so a continued answer is the one that the lost server would have
//! given. A [volunteer](super::volunteers) that is lost after its first token costs the episode.

mod placement;

use super::Inner;
use super::attempt::{Attempt, AttemptEvent, Stopping};
use super::images::VISION_ENGINE;
use super::progress::ProgressLimit;
use super::routing::Servers;
use super::volunteers::{Unusable, check_frames};
use crate::watch;
use bytes::Bytes;
use placement::{Destination, REVIEW_MIN, Receipts};
use starling_protocol::answer::CompletionEvent;
use starling_protocol::codec::encode;
use starling_protocol::rollout::{FinishReason, Receipt, Sampled};
use starling_protocol::volunteers::{Fault, Volunteers};
use starling_protocol::wire::{Delay, Generate, GenerateFrame, TokenFrame};
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Pause before a server that failed this answer is asked again, and how often a server is looked for while there is
/// none: a model that a server has loaded changes its record and not the set of live nodes.
const RETRY: Duration = Duration::from_millis(250);

/// A server names its own numeric class, and a long name would make the episode too large to seal.
const CLASS_LEN_BYTES_MAX: usize = 512;

/// The answer failed, at its start or later.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GenerationError {
    /// Nobody announced the model. The caller's fault.
    #[error("model {0} is not on the mesh")]
    NoModel(ModelName),
    /// The request was refused and would be refused again, and why. The caller's fault.
    #[error("{0}")]
    Refused(String),
    /// A server cannot follow the request's grammar, and why. The caller's fault.
    #[error("{0}")]
    Grammar(String),
    /// The mesh or the model cannot take an image, and why. It would be refused again.
    #[error("{0}")]
    Image(String),
    /// No server took the request, for as long as the client waits. The same request may succeed later.
    #[error("no server of model {model} took the request within {waited:?}: {why}")]
    NoServer {
        model: ModelName,
        /// Time since the last token, or the start.
        waited: Duration,
        /// Outcome of the last attempt.
        why: String,
    },
    /// Servers have the request and are silent. The same request may succeed later.
    #[error("model {model}: {server} was silent for {waited:?}")]
    Silent {
        model: ModelName,
        /// The server of the first attempt.
        server: NodeId,
        /// Time since the last token or report of progress, or the start.
        waited: Duration,
    },
    /// Servers report progress, and no token comes. The same request may succeed later.
    #[error("model {model}: {server} reports progress, but has sent no token for {waited:?}")]
    Overdue {
        model: ModelName,
        /// The server that reported last.
        server: NodeId,
        /// Time since the last token, or the start.
        waited: Duration,
    },
}

/// See the module's text.
pub struct Generation {
    inner: Arc<Inner>,
    /// The request as the caller made it.
    request: Generate,
    tokens: Vec<u32>,
    logprobs: Vec<f32>,
    versions: Vec<PolicyVersion>,
    /// The attempt in use, and the hedge beside it.
    attempts: Vec<Attempt>,
    /// Number of failures of each server in this answer.
    failures: BTreeMap<NodeId, u32>,
    /// The last loss of an attempt, and its time.
    last_loss: Option<(String, Instant)>,
    /// Time of the last token or report of progress, or of the start.
    progress_at: Instant,
    /// For how long reports of progress keep the answer from failing.
    patience: ProgressLimit,
    stop: Option<Stop>,
    servers: Servers,
    receipts: Receipts,
    /// Set while the stop is that of a move.
    destination: Option<Destination>,
    /// The earliest time of the next search for a faster server.
    review_at: Instant,
    /// Moves before a first token. Each doubles the time until the next, so that some server finishes the prefill.
    restarts: u32,
    /// Whether the server has just been heard, and so can be asked for a receipt.
    is_responsive: bool,
    /// The position of the first token that a checked volunteer sampled.
    first_unchecked: Option<usize>,
    /// Shown while there is no server.
    wait: Option<Wait>,
    members: watch::Receiver<u64>,
    connections: watch::Receiver<u64>,
    /// Came before the caller asked for it.
    ready: Option<CompletionEvent>,
    /// The caller works on an event: the time until it asks for the next one is nobody's silence.
    with_caller: bool,
    over: bool,
}

struct Stop {
    keep: usize,
    deadline: Instant,
    sending: Option<Stopping>,
}

impl fmt::Debug for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attempts: Vec<_> = self.attempts.iter().map(|l| (l.server.short(), l.from)).collect();
        f.debug_struct("Generation")
            .field("tokens", &self.tokens.len())
            .field("attempts", &attempts)
            .finish_non_exhaustive()
    }
}

impl Generation {
    pub(super) fn new(inner: Arc<Inner>, mut request: Generate) -> Self {
        inner.apply_lease(&mut request);
        let servers = inner.servers.lock().entry(request.model.clone()).or_default().clone();
        let (members, connections) = (inner.core.membership().watch(), inner.core.connections());
        Self {
            patience: ProgressLimit::new(inner.config.progress_max),
            inner,
            request,
            tokens: Vec::new(),
            logprobs: Vec::new(),
            versions: Vec::new(),
            attempts: Vec::with_capacity(2),
            failures: BTreeMap::new(),
            last_loss: None,
            progress_at: Instant::now(),
            stop: None,
            servers,
            receipts: Receipts::default(),
            destination: None,
            review_at: Instant::now(),
            restarts: 0,
            is_responsive: false,
            first_unchecked: None,
            wait: None,
            members,
            connections,
            ready: None,
            with_caller: false,
            over: false,
        }
    }

    /// Waits until a server has the request.
    pub(super) async fn opened(&mut self) -> Result<(), GenerationError> {
        while self.ready.is_none() && !self.attempts.first().is_some_and(Attempt::is_open) {
            self.ready = self.advance().await?;
        }
        Ok(())
    }

    /// The next event; `None` behind the end and behind an error. Cancel-safe.
    ///
    /// # Errors
    /// [`GenerationError`]; the tokens that came before are good.
    pub async fn next(&mut self) -> Option<Result<CompletionEvent, GenerationError>> {
        if self.over {
            return None;
        }
        if std::mem::take(&mut self.with_caller) {
            let now = Instant::now();
            self.progress_at = now;
            for attempt in &mut self.attempts {
                attempt.hedge_at += now - attempt.quiet_since;
                attempt.quiet_since = now;
            }
        }
        let event = loop {
            if let Some(event) = self.ready.take() {
                break Ok(event);
            }
            match self.advance().await {
                Ok(event) => self.ready = event,
                Err(e) => break Err(e),
            }
        };
        // Reports must not move the deadlines of other attempts.
        self.with_caller = matches!(event, Ok(CompletionEvent::Tokens(_)));
        self.over = matches!(event, Ok(CompletionEvent::End { .. }) | Err(_));
        if self.over {
            for attempt in std::mem::take(&mut self.attempts).iter().filter(|_| event.is_err()) {
                self.note_failure(attempt, None);
            }
            if event.is_err() && self.first_unchecked.is_some() {
                self.inner.give_up_unchecked(&self.request);
            }
            self.wait = None;
        }
        Some(event)
    }

    /// Ends the answer after its first `keep` tokens, all of which have been read. One more event comes: the end, with
    /// a receipt for exactly those tokens, or for none if their server is gone. Does nothing behind the end.
    pub fn stop(&mut self, keep: u32) {
        let keep = (keep as usize).min(self.tokens.len());
        // The receipt that a move has asked for serves only if it is for the same tokens.
        if self.destination.take().is_some() && self.stop.take_if(|stop| stop.keep != keep).is_some() {
            self.attempts.clear();
        }
        if self.over || self.stop.is_some() {
            return;
        }
        // The tokens that the caller has read came from the first attempt or from earlier ones.
        self.attempts.truncate(1);
        let sending = match self.attempts.first_mut() {
            Some(attempt) if keep > attempt.from => {
                attempt.stop(u32::try_from(keep - attempt.from).unwrap_or(u32::MAX))
            }
            _ => None,
        };
        if sending.is_none() {
            self.attempts.clear();
        }
        // An end that came ahead of the stop may cover more tokens.
        self.ready = None;
        let deadline = Instant::now() + self.attempts.first().map_or(Duration::ZERO, Attempt::receipt_limit);
        self.stop = Some(Stop { keep, deadline, sending });
    }

    /// Lets one thing happen. Cancel-safe: what is awaited changes nothing before it is there.
    async fn advance(&mut self) -> Result<Option<CompletionEvent>, GenerationError> {
        if std::mem::take(&mut self.is_responsive) {
            self.review_server();
        }
        if self.attempts.is_empty() {
            self.arrive();
        }
        if self.attempts.is_empty() {
            if let Some(finish) = self.complete() {
                return Ok(Some(self.end(finish)));
            }
            self.seek().await?;
            return Ok(None);
        }
        let wake = self.wakes_at();
        let Self { attempts, stop, members, connections, .. } = self;
        let sending = stop.as_mut().and_then(|s| s.sending.as_mut());
        let sent = async {
            match sending {
                Some(s) => s.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            (send, sent) = sent => {
                if let Some(stop) = &mut self.stop {
                    stop.sending = None;
                }
                match (sent, self.attempts.first_mut()) {
                    (Ok(()), Some(attempt)) => attempt.set_opened(send),
                    (Ok(()), None) => {}
                    (Err(e), _) => self.lost(0, e.to_string()),
                }
            }
            (i, event) = next_event(attempts) => return self.on_event(i, event),
            Ok(()) = members.changed() => self.drop_the_dead(),
            Ok(()) = connections.changed() => self.drop_the_dead(),
            () = sleep_until(wake) => self.on_silence()?,
        }
        Ok(None)
    }

    fn on_event(&mut self, i: usize, event: AttemptEvent) -> Result<Option<CompletionEvent>, GenerationError> {
        let is_believed = i == 0 && self.attempts[i].as_volunteer.is_none();
        match event {
            AttemptEvent::Opened(send) => {
                self.attempts[i].set_opened(send);
                // A server that failed this answer before must bring a frame before it counts as good again.
                if !self.failures.contains_key(&self.attempts[i].server) {
                    self.wait = None;
                }
            }
            AttemptEvent::Lost(why) => self.lost(i, why),
            AttemptEvent::Frame(GenerateFrame::Tokens(frames)) => return Ok(self.on_tokens(i, frames)),
            AttemptEvent::Frame(GenerateFrame::Progress(delay)) => return self.on_progress(i, delay),
            AttemptEvent::Frame(GenerateFrame::End { finish, tokens, receipt }) => {
                return Ok(self.on_end(i, finish, tokens, receipt));
            }
            AttemptEvent::Frame(GenerateFrame::Interrupted(receipt)) => self.on_interrupted(i, receipt),
            // The refusal of the first server counts: a hedge may meet a server that cannot take a request which the
            // first one can. A volunteer could refuse every request.
            AttemptEvent::Frame(GenerateFrame::Failed { retryable: false, reason }) if is_believed => {
                return Err(GenerationError::Refused(reason));
            }
            AttemptEvent::Frame(GenerateFrame::GrammarRefused(reason)) if is_believed => {
                return Err(GenerationError::Grammar(reason));
            }
            AttemptEvent::Frame(GenerateFrame::ImageRefused(reason)) if is_believed => {
                return Err(GenerationError::Image(reason));
            }
            AttemptEvent::Frame(
                GenerateFrame::Failed { reason, .. }
                | GenerateFrame::GrammarRefused(reason)
                | GenerateFrame::ImageRefused(reason),
            ) => {
                let why = format!("{}: {reason}", self.attempts[i].server.short());
                self.lost(i, why);
            }
        }
        Ok(None)
    }

    fn on_progress(&mut self, i: usize, delay: Delay) -> Result<Option<CompletionEvent>, GenerationError> {
        if self.stop.is_some() {
            return Ok(None);
        }
        let (now, context_len) = (Instant::now(), self.request.prompt.len() + self.tokens.len());
        let attempt = &mut self.attempts[i];
        let server = attempt.server;
        if !self.patience.believes(delay, context_len) {
            let (model, waited) = (self.request.model.clone(), self.patience.waited());
            return Err(GenerationError::Overdue { model, server, waited });
        }
        self.progress_at = now;
        self.wait = None;
        match delay {
            Delay::Training | Delay::Loading => attempt.stream.hold(delay),
            _ => attempt.stream.resume(),
        }
        (self.is_responsive, attempt.is_prefilling) = (true, matches!(delay, Delay::Prefill { .. }));
        // A server that trains or loads may take minutes, so another one is asked as if this one were silent.
        // A completion that can move does that instead, which keeps its tokens.
        let is_worth_waiting = attempt.is_irreplaceable()
            || self.request.can_move && (attempt.begun || delay == Delay::Training)
            || !matches!(delay, Delay::Training | Delay::Loading);
        if attempt.patience.believes(delay, context_len) && is_worth_waiting {
            self.servers.sample(server, true, now - attempt.quiet_since);
            attempt.heard(now, self.servers.deadline(server, true));
            // The first server is back: a hedge that is no further would only compute the same prompt again.
            let computed = attempt.patience.computed();
            if i == 0 && self.attempts.get(1).is_some_and(|hedge| hedge.patience.computed() <= computed) {
                self.attempts.truncate(1);
            }
        }
        Ok(Some(CompletionEvent::Progress(delay)))
    }

    fn on_tokens(&mut self, i: usize, frames: Vec<TokenFrame>) -> Option<CompletionEvent> {
        if frames.is_empty() || self.stop.is_some() {
            return None; // says nothing, or was sampled before the server heard of the stop
        }
        // A rollout with such a token could not be sealed, and no healthy server sends one.
        let server = self.attempts[i].server.short();
        if let Some(t) = frames.iter().find(|t| !t.logprob.is_finite() || t.logprob > 1e-3) {
            let why = format!("{server} gave token {} the logprob {}, expected at most 0", t.id, t.logprob);
            self.lost_to(i, Some(Fault::Token), why);
            return None;
        }
        if self.tokens.len() + frames.len() > self.request.max_tokens as usize {
            let why = format!("{server} sent more than the {} tokens asked for", self.request.max_tokens);
            self.lost_to(i, Some(Fault::Token), why);
            return None;
        }
        // Servers of release 0.3.0 do not wait for the version.
        if let Some(t) = frames.iter().find(|t| t.version.steps() < self.request.oldest_version.steps()) {
            self.attempts[i].stream.hold(Delay::Loading);
            self.lost(i, format!("{server} serves version {}, which is too old", t.version));
            return None;
        }
        let newest = self.inner.newest_version(&self.request);
        if let Some(list) = &self.attempts[i].as_volunteer {
            let before = self.tokens.last().copied().zip(self.versions.last().copied());
            if let Err(unusable) = check_frames((list, newest), &self.request, before, &frames) {
                match unusable {
                    Unusable::Stale(version) => {
                        self.lost(i, format!("{server} serves version {version}, which is too old"))
                    }
                    Unusable::Fault(fault) => self.lost_to(i, Some(fault), format!("{server}: {fault}")),
                }
                return None;
            }
        }
        self.goes_on(i);
        self.servers.note_tokens(self.attempts[0].server, frames.len(), frames[0].version, newest);
        self.attempts[0].stream.resume();
        self.is_responsive = true;
        if self.attempts[0].as_volunteer.is_some() {
            self.first_unchecked.get_or_insert(self.tokens.len());
        }
        for t in &frames {
            self.tokens.push(t.id);
            self.logprobs.push(t.logprob);
            self.versions.push(t.version);
        }
        Some(CompletionEvent::Tokens(frames))
    }

    fn on_end(&mut self, i: usize, finish: FinishReason, tokens: u32, receipt: Receipt) -> Option<CompletionEvent> {
        let (from, server) = (self.attempts[i].from, self.attempts[i].server);
        let upto = self.stop.as_ref().map_or(self.tokens.len(), |s| s.keep);
        let (covers, want) = (tokens as usize, upto - from);
        if self.stop.is_some() && covers > want {
            return None; // the turn had ended by itself before the server heard of the stop
        }
        if covers != want {
            let why = format!("{}'s end covers {covers} tokens, expected {want}", server.short());
            self.lost_to(i, Some(Fault::Receipt), why);
            return None;
        }
        // Where a completion ends is a choice that the check of its draws would not see.
        let due = self.attempts[i].as_volunteer.as_ref().map_or(Some(finish), |_| self.complete());
        let Some(finish) = due else {
            self.lost(i, format!("{} ended the completion before its stop token", server.short()));
            return None;
        };
        self.take_receipt(i, upto, receipt)?;
        // With another reason, the completion had ended by itself before its server heard of the move.
        if self.destination.is_some() && finish == FinishReason::Stop {
            self.attempts.clear();
            return None;
        }
        Some(self.end(finish))
    }

    /// A server that pauses has signed for its tokens, so its leaving is no fault.
    fn on_interrupted(&mut self, i: usize, receipt: Receipt) {
        let server = self.attempts[i].server;
        if self.stop.is_some() {
            return; // it answers the stop too
        }
        if !self.can_move() || !self.attempts[i].begun {
            self.lost(i, format!("{} is paused", server.short()));
        } else if self.take_receipt(i, self.tokens.len(), receipt).is_some() {
            self.attempts.clear();
            *self.failures.entry(server).or_default() += 1;
        }
    }

    /// Keeps the receipt of attempt `i` for its tokens before `upto`, or gives the attempt up.
    fn take_receipt(&mut self, i: usize, upto: usize, receipt: Receipt) -> Option<()> {
        let (from, server) = (self.attempts[i].from, self.attempts[i].server);
        let prompt: Vec<u32> = self.request.prompt.iter().chain(&self.tokens[..from]).copied().collect();
        let sampled = Sampled {
            model: &self.request.model,
            prompt: &prompt,
            images: &self.request.images,
            tokens: &self.tokens[from..upto],
            logprobs: &self.logprobs[from..upto],
            versions: &self.versions[from..upto],
        };
        let verifies = receipt.signature.signer == server
            && receipt.draw.numeric_class.len() <= CLASS_LEN_BYTES_MAX
            && receipt.draw == self.request.draw(receipt.draw.numeric_class.clone())
            && receipt.covers(&**self.inner.core.verifier(), self.request.episode, &sampled);
        if !verifies {
            tracing::warn!(server = %server.short(), "a server's receipt does not verify");
            self.lost_to(i, Some(Fault::Receipt), format!("{}'s receipt does not verify", server.short()));
            return None;
        }
        self.goes_on(i);
        self.receipts.add(from..upto, receipt);
        Some(())
    }

    fn end(&mut self, finish: FinishReason) -> CompletionEvent {
        let len = self.stop.as_ref().map_or(self.tokens.len(), |s| s.keep);
        let receipt = std::mem::take(&mut self.receipts).finish(len);
        let unreceipted = receipt.as_ref().map_or(len as u64, |r| u64::from(r.unreceipted_len));
        self.inner.count(&self.request.model, |c| c.unreceipted_tokens += unreceipted);
        if self.first_unchecked.is_some_and(|first| (first as u64) < unreceipted) {
            self.inner.give_up_unchecked(&self.request);
        }
        CompletionEvent::End { finish, receipt }
    }

    /// Attempt `i` brought tokens or the end: it goes on, and the other attempt is cancelled.
    fn goes_on(&mut self, i: usize) {
        if self.attempts.len() > 1 {
            let other = self.attempts.remove(1 - i);
            if i == 1 {
                tracing::info!(from = %other.server.short(), to = %self.attempts[0].server.short(), "a completion failed over to another server");
                self.servers.sample(other.server, !other.begun, other.quiet_since.elapsed());
                self.inner.count(&self.request.model, |c| c.hedges_won += 1);
                if other.begun || !other.stream.is_held {
                    self.note_failure(&other, None);
                }
            }
        }
        let now = Instant::now();
        let attempt = &mut self.attempts[0];
        self.servers.sample(attempt.server, !attempt.begun, now - attempt.quiet_since);
        if !attempt.begun {
            if self.inner.leases.get(self.request.episode).is_some_and(|lease| lease.server != Some(attempt.server))
                && !attempt.stream.is_held
            {
                self.servers.note_prefill(
                    attempt.server,
                    now - attempt.opened_at,
                    self.request.prompt.len() + attempt.from,
                );
            }
            self.inner.leases.note_server(self.request.episode, attempt.server, attempt.as_volunteer.is_some());
        }
        (attempt.begun, attempt.is_prefilling) = (true, false);
        attempt.patience.renew();
        self.patience.renew();
        attempt.heard(now, self.servers.deadline(attempt.server, false));
        self.progress_at = now;
        self.wait = None;
    }

    fn lost(&mut self, i: usize, why: String) {
        self.lost_to(i, None, why);
    }

    /// Gives up an attempt, whose server may have sent what no honest one does.
    fn lost_to(&mut self, i: usize, fault: Option<Fault>, why: String) {
        let attempt = self.attempts.remove(i);
        tracing::info!(model = %self.request.model, server = %attempt.server.short(), tokens = self.tokens.len(), %why, "a completion lost its server");
        self.note_failure(&attempt, fault);
        self.last_loss = Some((why, Instant::now()));
        self.inner.count(&self.request.model, |c| c.servers_lost += 1);
    }

    fn note_failure(&mut self, attempt: &Attempt, fault: Option<Fault>) {
        *self.failures.entry(attempt.server).or_default() += 1;
        if attempt.is_irreplaceable() || attempt.as_volunteer.is_some() && fault.is_some() {
            self.inner.report_volunteer(&self.request, attempt.server, fault.unwrap_or(Fault::Stream), attempt.begun);
        }
    }

    /// Gives up attempts at servers that left the mesh or whose connection closed: no frame comes from there any more,
    /// and the transport itself may take its idle timeout (10 s with QUIC) to say so.
    fn drop_the_dead(&mut self) {
        let core = self.inner.core.clone();
        for i in (0..self.attempts.len()).rev() {
            let (server, open) = (self.attempts[i].server, self.attempts[i].is_open());
            if server == core.node() {
                continue;
            }
            if !core.membership().is_live(server) {
                self.lost(i, format!("{} left the mesh", server.short()));
            } else if open && !core.transport().is_connected(server) {
                self.lost(i, format!("the connection to {} closed", server.short()));
            }
        }
    }

    /// The time of the next deadline.
    fn wakes_at(&self) -> Instant {
        match &self.stop {
            Some(stop) => stop.deadline,
            None => {
                let silent = self.progress_at + self.inner.config.silence_max;
                self.attempts.iter().map(|l| l.hedge_at).min().map_or(silent, |at| at.min(silent))
            }
        }
    }

    fn on_silence(&mut self) -> Result<(), GenerationError> {
        let now = Instant::now();
        if self.stop.is_some() {
            self.lost(0, "no receipt came after the stop".into());
            return Ok(());
        }
        let waited = now - self.progress_at;
        if waited >= self.inner.config.silence_max {
            let (model, server) = (self.request.model.clone(), self.attempts[0].server);
            return Err(GenerationError::Silent { model, server, waited });
        }
        let hedge_is_due = self.attempts.get(1).is_some_and(|l| l.hedge_at <= now);
        // Each further hedge waits twice as long: when all servers are busy they get no more requests by it.
        for attempt in self.attempts.iter_mut().filter(|l| l.hedge_at <= now) {
            attempt.hedge_at = now + (now - attempt.quiet_since);
        }
        let busy: Vec<NodeId> = self.attempts.iter().map(|l| l.server).collect();
        let Some((server, list)) = self.choose(&busy) else { return Ok(()) };
        // Another server would go on behind the stop token.
        if self.complete().is_some() {
            if waited >= self.attempts[0].receipt_limit() {
                self.lost(0, "no receipt came after the last token".into());
            }
            return Ok(());
        }
        if let Some(hedge) = self.attempts.get(1) {
            // A hedge that is silent too makes room for a server that was not asked yet.
            if !hedge_is_due || self.failures.contains_key(&server) {
                return Ok(());
            }
            let why = format!("{} was silent too", hedge.server.short());
            self.lost(1, why);
        }
        tracing::info!(model = %self.request.model, silent = %busy[0].short(), also = %server.short(), ?waited, "a silent server is hedged");
        self.inner.count(&self.request.model, |c| c.hedges += 1);
        self.open(server, list);
        Ok(())
    }

    fn open(&mut self, server: NodeId, as_volunteer: Option<Volunteers>) {
        self.inner.core.rollouts().allow_images(self.request.images.iter().map(|span| span.image), server);
        let mut attempt = Attempt::open(
            self.inner.core.transport().clone(),
            &self.servers,
            server,
            self.continued(),
            self.tokens.len(),
            ProgressLimit::new(self.inner.config.progress_hedge),
        );
        attempt.as_volunteer = as_volunteer;
        self.review_at = attempt.opened_at + REVIEW_MIN * (1 << self.restarts.min(12));
        self.attempts.push(attempt);
    }

    /// The request, continued behind the tokens so far.
    fn continued(&self) -> Bytes {
        let done = u32::try_from(self.tokens.len()).unwrap_or(u32::MAX);
        let prompt = self.request.prompt.iter().chain(&self.tokens).copied().collect();
        let (drawn, max_tokens) = (self.request.drawn.saturating_add(done), self.request.max_tokens - done);
        encode(&Generate {
            prompt,
            drawn,
            max_tokens,
            wants_progress: true,
            can_move: self.can_move(),
            ..self.request.clone()
        })
        .into()
    }

    /// The reason why the answer is complete although no server said so: its server was lost after the last token.
    fn complete(&self) -> Option<FinishReason> {
        let last = self.tokens.last();
        if self.stop.is_some() || last.is_some_and(|t| self.request.stop_token_ids.contains(t)) {
            Some(FinishReason::Stop)
        } else if self.tokens.len() >= self.request.max_tokens as usize {
            Some(FinishReason::Length)
        } else {
            None
        }
    }

    /// Opens an attempt at the best server as soon as there is one. One that failed this answer is asked again after a
    /// pause.
    async fn seek(&mut self) -> Result<(), GenerationError> {
        loop {
            let now = Instant::now();
            let model = &self.request.model;
            let (found, list) = self.choose(&[]).unzip();
            let again_at = self.last_loss.as_ref().map(|(_, at)| *at + RETRY);
            let paused = found.is_some_and(|s| self.failures.contains_key(&s)) && again_at.is_some_and(|at| at > now);
            if let Some(server) = found.filter(|_| !paused) {
                self.open(server, list.flatten());
                return Ok(());
            }
            let strangers = !self.inner.core.models().servers_of(model).is_empty();
            let nobody = match strangers {
                _ if !self.request.images.is_empty() => {
                    format!("a server of model {model} that takes images: {VISION_ENGINE}")
                }
                true => format!(
                    "a server of model {model}: those that have it loaded have no invitation, and get only training episodes of agents in a sandbox or with --trust-strangers"
                ),
                false => format!("a server of model {model}: no live one has it loaded"),
            };
            let why = match (&self.last_loss, found) {
                (Some((loss, _)), Some(_)) => format!("a server of model {model} that takes it: {loss}"),
                (Some((loss, _)), None) => format!("{nobody}; the last one was lost: {loss}"),
                (None, _) => nobody,
            };
            let waited = now - self.progress_at;
            let config = &self.inner.config;
            if waited >= if self.inner.is_restarting(model) { config.silence_max } else { config.server_wait } {
                return Err(GenerationError::NoServer { model: model.clone(), waited, why });
            }
            if self.wait.as_ref().is_none_or(|w| w.why != why) {
                self.wait = Some(Wait::new(self.inner.clone(), why));
            }
            tokio::select! {
                biased;
                Ok(()) = self.members.changed() => {}
                () = sleep_until(now + RETRY) => {}
            }
        }
    }
}

/// The next event of whichever attempt has one; the first attempt's come first.
async fn next_event(attempts: &mut [Attempt]) -> (usize, AttemptEvent) {
    poll_fn(|cx| {
        for (i, attempt) in attempts.iter_mut().enumerate() {
            if let Poll::Ready(event) = attempt.poll_event(cx) {
                return Poll::Ready((i, event));
            }
        }
        Poll::Pending
    })
    .await
}

/// Shows the wait of an answer in the status, for as long as it lives.
struct Wait {
    inner: Arc<Inner>,
    why: String,
}

impl Wait {
    fn new(inner: Arc<Inner>, why: String) -> Self {
        let waiting = *inner.waits.lock().entry(why.clone()).and_modify(|n| *n += 1).or_insert(1);
        // Hundreds of requests may wait for the same reason; the status counts them.
        if waiting == 1 {
            tracing::warn!("a completion waits for {why}");
        }
        Self { inner, why }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let mut waits = self.inner.waits.lock();
        if let Some(n) = waits.get_mut(&self.why) {
            *n -= 1;
            if *n == 0 {
                waits.remove(&self.why);
            }
        }
    }
}
