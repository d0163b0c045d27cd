//! What becomes of a lost server's unsigned tokens in a completion that has a volunteer's tokens.
//!
//! Unsigned tokens turn the whole completion before them into context, which the trainer does not check. An episode
//! must not train on unchecked text of a volunteer, so these tokens need a remedy, or the episode is run again.

use super::Generation;
use super::state::State;
use crate::client::attempt::Attempt;
use starling_protocol::rollout::{MOVES_MAX, Receipt};
use starling_protocol::volunteers::Fault;

/// Bounds the time of a completion whose servers keep breaking off.
const REDRAWS_MAX: u32 = 4;

/// How often a completion has dropped its unsigned tokens.
#[derive(Default)]
pub(super) struct Redraws {
    count: u32,
    /// Whether the caller has yet to hear of the last time.
    pub(super) is_unreported: bool,
}

impl Generation {
    fn needs_receipt(&self, attempt: &Attempt) -> bool {
        attempt.has_begun && self.output.first_volunteer().is_some()
    }

    /// Whether the attempt's tokens are drawn again if it is lost. It then gets no hedge, which would go on behind them.
    pub(super) fn would_redraw(&self, attempt: &Attempt) -> bool {
        self.needs_receipt(attempt) && self.request.is_buffered && self.redraws.count < REDRAWS_MAX
    }

    /// Deals with the tokens of an attempt that was removed without a receipt. Returns whether the episode can go on.
    pub(super) fn settle_unsigned(&mut self, attempt: &Attempt, fault: Option<Fault>) -> bool {
        if !self.needs_receipt(attempt) {
            return true;
        }
        if matches!(self.state, State::Finished) {
            return false;
        }
        if self.would_redraw(attempt) {
            self.output.truncate(attempt.first_token);
            self.state.restart();
            self.redraws = Redraws { count: self.redraws.count + 1, is_unreported: true };
            return true;
        }
        // The tokens of a server that was caught lying are not worth the rest of an episode.
        let may_vouch = fault.is_none() && self.output.receipts() < MOVES_MAX;
        if may_vouch {
            self.vouch_for(attempt);
        }
        may_vouch
    }

    fn vouch_for(&mut self, attempt: &Attempt) {
        let span = attempt.first_token..self.state.kept_tokens().unwrap_or(self.output.len());
        let signer = &**self.inner.core.signer();
        let draw = self.request.draw(String::new());
        let receipt = self.output.with_sampled(&self.request, span.clone(), |sampled| {
            Receipt::vouch(signer, attempt.server, self.request.episode, draw, sampled)
        });
        self.output.add_receipt(span, receipt);
    }
}
