//! What the frames of a server mean for a completion, and the checks that they must pass.

use super::state::Which;
use super::{Generation, GenerationError};
use crate::client::attempt::AttemptEvent;
use crate::client::volunteers::{Unusable, check_frames};
use starling_protocol::PolicyVersion;
use starling_protocol::completion::CompletionEvent;
use starling_protocol::rollout::{FinishReason, Receipt, Sampled};
use starling_protocol::sampling::is_tempered;
use starling_protocol::volunteers::Fault;
use starling_protocol::wire::{Delay, GenerateFrame, TokenFrame};
use tokio::time::Instant;

/// A server names its own numeric class, and a long name would make the episode too large to seal.
const CLASS_LEN_BYTES_MAX: usize = 512;

/// Why an attempt is given up.
pub(super) struct Loss {
    pub(super) why: String,
    /// Set if the server sent what no honest server does.
    pub(super) fault: Option<Fault>,
}

impl Loss {
    pub(super) fn new(why: String) -> Self {
        Self { why, fault: None }
    }

    fn by_fault(fault: Fault, why: String) -> Self {
        Self { why, fault: Some(fault) }
    }
}

impl Generation {
    /// Handles an event of one attempt, and returns the event for the caller that follows from it, if any.
    pub(super) fn on_event(
        &mut self,
        which: Which,
        event: AttemptEvent,
    ) -> Result<Option<CompletionEvent>, GenerationError> {
        let attempt = &mut self.state[which];
        let server = attempt.server;
        // Only the primary server's refusal fails the completion. A hedge may meet a server that cannot take a request
        // which the primary one can, and a volunteer could refuse every request.
        let is_refusal_final = which == Which::Primary && attempt.as_volunteer.is_none();
        let frame = match event {
            AttemptEvent::Frame(frame) => frame,
            AttemptEvent::Opened(sender) => {
                attempt.set_opened(sender);
                // A server that has failed this completion must send a frame before it counts as good again.
                if self.losses.failures_of(server) == 0 {
                    self.shown_wait = None;
                }
                return Ok(None);
            }
            AttemptEvent::Lost(why) => {
                self.lose(which, Loss::new(why));
                return Ok(None);
            }
        };
        let is_stopping = self.state.kept_tokens().is_some();
        let handled = match frame {
            // The server sent these before it heard of the stop, which it will answer with its end.
            GenerateFrame::Tokens(_) | GenerateFrame::Progress(_) | GenerateFrame::Interrupted(_) if is_stopping => {
                Ok(None)
            }
            GenerateFrame::Tokens(frames) => self.on_tokens(which, frames),
            GenerateFrame::Progress(Delay::SharedDevice) => {
                self.stats.note_shared_device(server, self.inner.newest_version(&self.request));
                self.avoid_training_server();
                Ok(None)
            }
            GenerateFrame::Progress(delay) => return self.on_progress(which, delay).map(Some),
            GenerateFrame::End { finish, tokens, receipt } => self.on_end(which, finish, tokens as usize, receipt),
            GenerateFrame::Interrupted(receipt) => self.on_interrupted(which, receipt).map(|()| None),
            GenerateFrame::Failed { retryable: false, reason } if is_refusal_final => {
                return Err(GenerationError::Refused(reason));
            }
            GenerateFrame::GrammarRefused(reason) if is_refusal_final => {
                // The tokens so far may have left the grammar, and no step will check them now.
                if let Some(volunteer) = self.output.first_volunteer() {
                    self.inner.report_volunteer(&self.request, volunteer, Fault::Stream, true);
                }
                return Err(GenerationError::Grammar(reason));
            }
            GenerateFrame::ImageRefused(reason) if is_refusal_final => return Err(GenerationError::Image(reason)),
            GenerateFrame::Failed { reason, .. }
            | GenerateFrame::GrammarRefused(reason)
            | GenerateFrame::ImageRefused(reason) => Err(Loss::new(format!("{}: {reason}", server.short()))),
        };
        Ok(handled.unwrap_or_else(|loss| {
            self.lose(which, loss);
            None
        }))
    }

    /// A server that reports progress is not silent, for as long as its reports are believed.
    fn on_progress(&mut self, which: Which, delay: Delay) -> Result<CompletionEvent, GenerationError> {
        let now = Instant::now();
        let context_len = self.request.prompt.len() + self.output.len();
        let attempt = &mut self.state[which];
        let server = attempt.server;
        if !self.progress_limit.believes(delay, context_len) {
            let waited = self.progress_limit.waited();
            return Err(GenerationError::Overdue { model: self.request.model.clone(), server, waited });
        }
        self.progress_at = now;
        self.shown_wait = None;
        self.move_timer.note_server_heard();
        let is_held = matches!(delay, Delay::Training | Delay::Loading);
        if is_held {
            attempt.stream.hold(delay);
        } else {
            attempt.stream.resume();
        }
        let prefilling_since = attempt.prefilling_since.unwrap_or(attempt.quiet_since);
        attempt.prefilling_since = matches!(delay, Delay::Prefill { .. }).then_some(prefilling_since);
        // A server that trains or loads may take minutes, so it is hedged as if it were silent. A completion that can
        // move does that instead, which keeps its tokens.
        let will_move = self.request.can_move && (attempt.has_begun || delay == Delay::Training);
        let is_worth_waiting = !is_held || will_move || attempt.is_costly_to_lose();
        if attempt.progress_limit.believes(delay, context_len) && is_worth_waiting {
            self.stats.note_silence(server, true, now - attempt.quiet_since);
            attempt.heard(now, self.stats.silence_max(server, true));
            // The primary server is back, and a hedge that is no further would only compute the same prompt again.
            let computed = attempt.progress_limit.computed();
            let hedge = self.state.attempt(Which::Hedge);
            if which == Which::Primary && hedge.is_some_and(|hedge| hedge.progress_limit.computed() <= computed) {
                drop(self.state.remove_attempt(Which::Hedge));
            }
        }
        Ok(CompletionEvent::Progress(delay))
    }

    fn on_tokens(&mut self, which: Which, frames: Vec<TokenFrame>) -> Result<Option<CompletionEvent>, Loss> {
        let Some(first) = frames.first() else { return Ok(None) };
        let model_version = self.inner.newest_version(&self.request);
        self.check_tokens(which, &frames, model_version)?;
        self.continue_with(which);
        let attempt = &mut self.state[Which::Primary];
        self.stats.note_tokens(attempt.server, frames.len(), first.version, model_version);
        attempt.stream.resume();
        self.move_timer.note_server_heard();
        self.output.push(&frames, attempt.as_volunteer.is_some().then_some(attempt.server));
        Ok(Some(CompletionEvent::Tokens(frames)))
    }

    fn check_tokens(&mut self, which: Which, frames: &[TokenFrame], model_version: PolicyVersion) -> Result<(), Loss> {
        let attempt = &mut self.state[which];
        let server = attempt.server.short();
        let too_old =
            |version: PolicyVersion| Loss::new(format!("{server} serves version {version}, which is too old"));
        // A rollout with such a token could not be sealed, and no healthy server sends one.
        if let Some(frame) = frames.iter().find(|frame| !frame.logprob.is_finite() || frame.logprob > 1e-3) {
            let why = format!("{server} gave token {} the logprob {}, expected at most 0", frame.id, frame.logprob);
            return Err(Loss::by_fault(Fault::Token, why));
        }
        if self.output.len() + frames.len() > self.request.max_tokens as usize {
            let why = format!("{server} sent more than the {} tokens asked for", self.request.max_tokens);
            return Err(Loss::by_fault(Fault::Token, why));
        }
        // A server must wait for the version, but a volunteer may not.
        if let Some(frame) = frames.iter().find(|frame| frame.version.steps() < self.request.oldest_version.steps()) {
            attempt.stream.hold(Delay::Loading);
            return Err(too_old(frame.version));
        }
        let Some(volunteers) = &attempt.as_volunteer else { return Ok(()) };
        check_frames((volunteers, model_version), &self.request, self.output.last(), frames).map_err(|unusable| {
            match unusable {
                Unusable::Stale(version) => too_old(version),
                Unusable::Fault(fault) => Loss::by_fault(fault, format!("{server}: {fault}")),
            }
        })
    }

    /// The server has ended its attempt, with a receipt for `signed_len` tokens.
    fn on_end(
        &mut self,
        which: Which,
        finish: FinishReason,
        signed_len: usize,
        receipt: Receipt,
    ) -> Result<Option<CompletionEvent>, Loss> {
        let attempt = &self.state[which];
        let server = attempt.server.short();
        let kept_tokens = self.state.kept_tokens();
        let len = kept_tokens.unwrap_or(self.output.len());
        let expected_len = len - attempt.first_token;
        if kept_tokens.is_some() && signed_len > expected_len {
            // The completion had ended by itself before the server heard of the stop. Another end will follow.
            return Ok(None);
        }
        if signed_len != expected_len {
            let why = format!("{server}'s end covers {signed_len} tokens, expected {expected_len}");
            return Err(Loss::by_fault(Fault::Receipt, why));
        }
        // The check of a volunteer's tokens cannot see where it chose to end, so its own reason is not believed.
        let finish = if attempt.as_volunteer.is_some() { self.finish_reason() } else { Some(finish) };
        let finish = finish.ok_or_else(|| Loss::new(format!("{server} ended the completion before its stop token")))?;
        self.accept_receipt(which, len, receipt)?;
        // With another reason than the stop, the completion had ended by itself before its server heard of the move.
        if self.state.is_stopping_to_move() && finish == FinishReason::Stop {
            drop(self.state.remove_attempt(Which::Primary));
            return Ok(None);
        }
        Ok(Some(self.end_event(finish)))
    }

    /// The server pauses. It has signed for its tokens, so they still train, and its leaving is not reported as a fault.
    fn on_interrupted(&mut self, which: Which, receipt: Receipt) -> Result<(), Loss> {
        let server = self.state[which].server;
        if !self.can_move() || !self.state[which].has_begun {
            return Err(Loss::new(format!("{} is paused", server.short())));
        }
        self.accept_receipt(which, self.output.len(), receipt)?;
        drop(self.state.remove_attempt(Which::Primary));
        self.losses.note_failure(server);
        Ok(())
    }

    /// Verifies and keeps the attempt's receipt for its tokens among the first `len`.
    fn accept_receipt(&mut self, which: Which, len: usize, receipt: Receipt) -> Result<(), Loss> {
        let server = self.state[which].server;
        let tokens = self.state[which].first_token..len;
        let signed_start = receipt.masked.as_ref().map(|masked| masked.start);
        // Without these logprobs the tokens would train under another distribution than they were drawn from.
        let has_logprobs = signed_start == self.request.grammar_position(tokens.start)
            && receipt.tempered.is_some() == is_tempered(self.request.temperature);
        let covers =
            |sampled: &Sampled<'_>| receipt.covers(&**self.inner.core.verifier(), self.request.episode, sampled);
        let is_valid = receipt.signature.signer == server
            && receipt.vouched_for.is_none()
            && has_logprobs
            && receipt.draw.numeric_class.len() <= CLASS_LEN_BYTES_MAX
            && receipt.draw == self.request.draw(receipt.draw.numeric_class.clone())
            && self.output.with_sampled(&self.request, tokens.clone(), covers);
        if !is_valid {
            tracing::warn!(server = %server.short(), "a server's receipt does not verify");
            return Err(Loss::by_fault(Fault::Receipt, format!("{}'s receipt does not verify", server.short())));
        }
        self.continue_with(which);
        self.output.add_receipt(tokens, receipt);
        Ok(())
    }

    /// The attempt has sent tokens or a receipt, so it goes on as the only one.
    fn continue_with(&mut self, which: Which) {
        match which {
            Which::Primary => drop(self.state.remove_attempt(Which::Hedge)),
            Which::Hedge => self.fail_over_to_hedge(),
        }
        let now = Instant::now();
        let episode = self.request.episode;
        let attempt = &mut self.state[Which::Primary];
        self.stats.note_silence(attempt.server, !attempt.has_begun, now - attempt.quiet_since);
        if !attempt.has_begun {
            let is_prompt_new =
                self.inner.leases.get(episode).is_some_and(|lease| lease.server != Some(attempt.server));
            if is_prompt_new && !attempt.stream.is_held() {
                let context_len = self.request.prompt.len() + attempt.first_token;
                self.stats.note_prefill(attempt.server, now - attempt.opened_at, context_len);
            }
            self.inner.leases.note_server(episode, attempt.server, attempt.as_volunteer.is_some());
        }
        attempt.has_begun = true;
        attempt.prefilling_since = None;
        attempt.progress_limit.renew();
        attempt.heard(now, self.stats.silence_max(attempt.server, false));
        self.progress_limit.renew();
        self.progress_at = now;
        self.shown_wait = None;
    }
}
