//! The states of a completion, and the transitions between them.
//!
//! ```text
//!                  a server is found               a faster server is found
//!        Seeking ─────────────────────▶ Streaming ─────────────────────────▶ Stopping ──▶ Moving
//!           ▲                            │  │  ▲                             (to move)      │
//!           └────────────────────────────┘  │  └────────────────────────────────────────────┘
//!              all its servers are lost     │        an attempt opens at the destination
//!                                           │ the caller stops
//!                                           ▼
//!                                        Stopping ──▶ Stopped
//!                                        (to end)
//! ```
//!
//! `Stopping` waits for the server's receipt, and is skipped if the server has sampled none of the kept tokens. Every
//! state becomes `Finished` when the caller gets the end or an error, and `Seeking` when tokens are drawn again.

use super::placement::Destination;
use crate::client::attempt::{Attempt, AttemptEvent, SendingStop};
use futures::FutureExt;
use std::future::poll_fn;
use std::task::{Context, Poll};
use tokio::time::Instant;

/// One of the two attempts that a completion can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Which {
    Primary,
    Hedge,
}

/// Where a completion stands.
pub(super) enum State {
    /// No server has the request.
    Seeking,
    /// A server samples the tokens. While it is silent for too long, a second server has the request as a hedge, and the
    /// first of them to send a token goes on alone.
    Streaming { primary: Attempt, hedge: Option<Attempt> },
    /// The server was told to stop, and owes the receipt for its tokens.
    Stopping(Stopping),
    /// The completion has left its server after `keep` tokens, and goes on at `destination`.
    Moving { keep: usize, destination: Destination },
    /// The caller has stopped the completion after `keep` tokens, and no further receipt will come.
    Stopped { keep: usize },
    /// The caller has got the end or an error.
    Finished,
}

/// See [`State::Stopping`].
pub(super) struct Stopping {
    attempt: Attempt,
    /// The number of tokens that the completion keeps.
    keep: usize,
    /// The server counts as lost if its receipt has not come by this time.
    deadline: Instant,
    /// The message that tells the server to stop, until it is sent.
    sending: Option<SendingStop>,
    /// Where the completion goes on; `None` if it ends.
    destination: Option<Destination>,
}

/// What the attempts of a completion wait for.
pub(super) enum StateEvent {
    Attempt(Which, AttemptEvent),
    /// The message that tells the server to stop has been sent.
    StopSent,
}

impl State {
    pub(super) fn attempt(&self, which: Which) -> Option<&Attempt> {
        match (self, which) {
            (Self::Streaming { primary, .. }, Which::Primary) => Some(primary),
            (Self::Streaming { hedge, .. }, Which::Hedge) => hedge.as_ref(),
            (Self::Stopping(stopping), Which::Primary) => Some(&stopping.attempt),
            _ => None,
        }
    }

    pub(super) fn attempt_mut(&mut self, which: Which) -> Option<&mut Attempt> {
        match (self, which) {
            (Self::Streaming { primary, .. }, Which::Primary) => Some(primary),
            (Self::Streaming { hedge, .. }, Which::Hedge) => hedge.as_mut(),
            (Self::Stopping(stopping), Which::Primary) => Some(&mut stopping.attempt),
            _ => None,
        }
    }

    /// The primary attempt, and then the hedge.
    pub(super) fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        [Which::Primary, Which::Hedge].into_iter().filter_map(|which| self.attempt(which))
    }

    /// The number of tokens after which the completion was stopped, by its caller or for a move.
    pub(super) fn kept_tokens(&self) -> Option<usize> {
        match self {
            Self::Stopping(Stopping { keep, .. }) | Self::Moving { keep, .. } | Self::Stopped { keep } => Some(*keep),
            Self::Seeking | Self::Streaming { .. } | Self::Finished => None,
        }
    }

    /// The time by which a server that was told to stop must send its receipt.
    pub(super) fn receipt_deadline(&self) -> Option<Instant> {
        if let Self::Stopping(stopping) = self { Some(stopping.deadline) } else { None }
    }

    pub(super) fn is_stopping_to_move(&self) -> bool {
        matches!(self, Self::Stopping(Stopping { destination: Some(_), .. }))
    }

    /// Takes the state out for a transition, which must put the next state in.
    fn take(&mut self) -> Self {
        std::mem::replace(self, Self::Seeking)
    }

    /// Adds the primary attempt, or the hedge if there is a primary one.
    pub(super) fn add_attempt(&mut self, attempt: Attempt) {
        match self {
            Self::Streaming { hedge, .. } => *hedge = Some(attempt),
            _ => *self = Self::Streaming { primary: attempt, hedge: None },
        }
    }

    /// Takes an attempt out. A hedge that remains becomes the primary attempt.
    pub(super) fn remove_attempt(&mut self, which: Which) -> Option<Attempt> {
        let (removed, next) = match (self.take(), which) {
            (Self::Streaming { primary, hedge }, Which::Hedge) => (hedge, Self::Streaming { primary, hedge: None }),
            (Self::Streaming { primary, hedge }, Which::Primary) => {
                (Some(primary), hedge.map_or(Self::Seeking, |hedge| Self::Streaming { primary: hedge, hedge: None }))
            }
            (Self::Stopping(Stopping { attempt, keep, destination, .. }), Which::Primary) => {
                (Some(attempt), Self::after_stop(keep, destination))
            }
            (unchanged, _) => (None, unchanged),
        };
        *self = next;
        removed
    }

    /// Stops the completion for good after `keep` tokens. Returns `false` if it had already stopped after those tokens,
    /// or has ended.
    pub(super) fn stop(&mut self, keep: usize) -> bool {
        match self {
            Self::Seeking | Self::Streaming { .. } => self.begin_stop(keep, None),
            Self::Stopped { .. } | Self::Finished | Self::Stopping(Stopping { destination: None, .. }) => return false,
            // The receipt that a move has asked for serves the caller's stop only if it is for the same tokens.
            Self::Stopping(stopping) if stopping.keep == keep => {
                stopping.destination = None;
                return false;
            }
            Self::Stopping(_) | Self::Moving { .. } => *self = Self::Stopped { keep },
        }
        true
    }

    /// Forgets a stop or a move, because the tokens at which it was decided are drawn again.
    pub(super) fn restart(&mut self) {
        *self = Self::Seeking;
    }

    /// Stops the completion at its server after `keep` tokens, so that it goes on at `destination`.
    pub(super) fn begin_move(&mut self, keep: usize, destination: Destination) {
        self.begin_stop(keep, Some(destination));
    }

    fn begin_stop(&mut self, keep: usize, destination: Option<Destination>) {
        // The tokens so far came from the primary attempt or from earlier ones, so the hedge has nothing to sign.
        drop(self.remove_attempt(Which::Hedge));
        let attempt = self.remove_attempt(Which::Primary).filter(|attempt| keep > attempt.first_token);
        if let Some(mut attempt) = attempt
            && let Some(sending) = attempt.stop(u32::try_from(keep - attempt.first_token).unwrap_or(u32::MAX))
        {
            let deadline = Instant::now() + attempt.receipt_limit();
            *self = Self::Stopping(Stopping { attempt, keep, deadline, sending: Some(sending), destination });
        } else {
            *self = Self::after_stop(keep, destination);
        }
    }

    fn after_stop(keep: usize, destination: Option<Destination>) -> Self {
        destination.map_or(Self::Stopped { keep }, |destination| Self::Moving { keep, destination })
    }

    /// Ends the state `Moving`, and returns where the next attempt is to be opened.
    pub(super) fn take_destination(&mut self) -> Option<Destination> {
        match self.take() {
            Self::Moving { destination, .. } => Some(destination),
            unchanged => {
                *self = unchanged;
                None
            }
        }
    }

    /// The next event of any attempt; those of the primary attempt come first. Cancel-safe.
    pub(super) async fn next_event(&mut self) -> StateEvent {
        poll_fn(|context| self.poll_event(context)).await
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<StateEvent> {
        if let Self::Stopping(stopping) = self
            && let Some(sending) = &mut stopping.sending
            && let Poll::Ready((sender, result)) = sending.poll_unpin(context)
        {
            stopping.sending = None;
            return Poll::Ready(match result {
                Ok(()) => {
                    stopping.attempt.set_opened(sender);
                    StateEvent::StopSent
                }
                Err(error) => StateEvent::Attempt(Which::Primary, AttemptEvent::Lost(error.to_string())),
            });
        }
        for which in [Which::Primary, Which::Hedge] {
            if let Some(Poll::Ready(event)) = self.attempt_mut(which).map(|attempt| attempt.poll_event(context)) {
                return Poll::Ready(StateEvent::Attempt(which, event));
            }
        }
        Poll::Pending
    }
}

/// For the handlers of an attempt's events, which know that the attempt exists.
impl std::ops::Index<Which> for State {
    type Output = Attempt;

    fn index(&self, which: Which) -> &Attempt {
        self.attempt(which).unwrap_or_else(|| unreachable!("the completion has no {which:?} attempt"))
    }
}

impl std::ops::IndexMut<Which> for State {
    fn index_mut(&mut self, which: Which) -> &mut Attempt {
        self.attempt_mut(which).unwrap_or_else(|| unreachable!("the completion has no {which:?} attempt"))
    }
}
