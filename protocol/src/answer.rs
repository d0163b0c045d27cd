//! What an answer brings, from whichever server.

use crate::rollout::{FinishReason, TurnReceipt};
use crate::wire::{Delay, TokenFrame};

/// An event of an answer.
#[derive(Clone, Debug, PartialEq)]
pub enum CompletionEvent {
    /// Tokens in the order of sampling.
    Tokens(Vec<TokenFrame>),
    /// A server works on the answer, and has no token yet.
    Progress(Delay),
    /// The answer is complete; nothing follows.
    End {
        /// Why the answer ended.
        finish: FinishReason,
        /// Receipts of the servers: tokens that none covers are recorded, and not trained on.
        receipt: Option<TurnReceipt>,
    },
}
