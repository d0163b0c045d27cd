//! Grammars of running sequences, whose masks are made while the engine computes.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::Duration;

use starling_compute::{Constraint, EngineError};

use starling_compute::draw::{Draw, Sampler};

/// Time that the loop waits for a mask when it has nothing else to do, before it looks for new requests.
const MASK_WAIT: Duration = Duration::from_millis(1);

/// The token that a step drew for a sequence.
pub(crate) struct Drawn {
    pub(crate) draw: Draw,
    /// See [`Constraint::forces`].
    pub(crate) forced: bool,
}

/// A sequence's grammar, with the state of its mask.
pub(crate) enum Grammar {
    /// No grammar: any token may follow.
    Free,
    /// The mask is there.
    Known(Box<Constraint>),
    /// A thread for masks makes the mask.
    Away(Receiver<Box<Constraint>>),
    /// The thread that made the mask is gone.
    Lost,
}

impl Grammar {
    /// The grammar's state at the start of the answer.
    pub(crate) fn new(constraint: Option<Constraint>) -> Self {
        constraint.map_or(Self::Free, |c| Self::Known(Box::new(c)))
    }

    /// Whether a token can be drawn now. Takes the mask if it is finished.
    pub(crate) fn is_ready(&mut self) -> bool {
        if let Self::Away(mask) = self {
            *self = match mask.try_recv() {
                Ok(constraint) => Self::Known(constraint),
                Err(TryRecvError::Empty) => return false,
                Err(TryRecvError::Disconnected) => Self::Lost,
            };
        }
        true
    }

    /// Waits up to [`MASK_WAIT`] for the mask.
    pub(crate) fn wait(&mut self) {
        if let Self::Away(mask) = self {
            match mask.recv_timeout(MASK_WAIT) {
                Ok(constraint) => *self = Self::Known(constraint),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => *self = Self::Lost,
            }
        }
    }

    /// Draws one of the allowed tokens.
    pub(crate) fn draw(
        &self,
        sampler: &mut Sampler,
        logits: &[f32],
        policy_version: u64,
    ) -> Result<Drawn, EngineError> {
        let constraint = match self {
            Self::Free => None,
            Self::Known(constraint) => Some(constraint),
            Self::Away(_) | Self::Lost => {
                return Err(EngineError::Internal { what: "a grammar's mask was lost".into() });
            }
        };
        let allowed = constraint.map(|c| c.next()).transpose()?;
        let draw = sampler.draw(logits, allowed).ok_or(EngineError::NonFiniteLogits { policy_version })?;
        let forced = constraint.is_some_and(|c| c.forces(draw.id));
        Ok(Drawn { draw, forced })
    }

    /// Starts making the mask for the place behind `token`.
    pub(crate) fn advance(&mut self, token: u32) {
        *self = match std::mem::replace(self, Self::Free) {
            Self::Known(constraint) => Self::Away(constraint.advance_aside(token)),
            other => other,
        };
    }
}
