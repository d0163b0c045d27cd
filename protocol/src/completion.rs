//! The events of a completion, from whichever server.

use crate::rollout::{FinishReason, TurnReceipt};
use crate::wire::{Delay, TokenFrame};

/// An event of a completion.
#[derive(Clone, Debug, PartialEq)]
pub enum CompletionEvent {
    /// Tokens in the order of sampling.
    Tokens(Vec<TokenFrame>),
    /// These tokens replace all so far, and a stop no longer holds: the others had no receipt, and are drawn again. Only
    /// for a request that [is buffered](crate::wire::Generate::is_buffered).
    Restart(Vec<TokenFrame>),
    /// A server works on the completion, and has no token yet.
    Progress(Delay),
    /// The completion is complete; nothing follows.
    End {
        /// Why the completion ended.
        finish: FinishReason,
        /// Receipts of the servers: tokens that none covers are recorded, and not trained on.
        receipt: Option<TurnReceipt>,
    },
}
