//! The tokens of a completion so far, and the receipts that cover them.

use starling_protocol::rollout::{Receipt, Sampled, SignedPart, TurnReceipt};
use starling_protocol::wire::{Generate, TokenFrame};
use starling_protocol::{NodeId, PolicyVersion};
use std::ops::Range;

/// What all attempts of a completion have sampled.
#[derive(Default)]
pub(super) struct Output {
    tokens: Vec<TokenFrame>,
    /// The position of the first token of a volunteer whose tokens must be checked, and that volunteer.
    first_volunteer: Option<(usize, NodeId)>,
    /// The tokens that `signed_parts` cover, one after the other.
    signed: Range<usize>,
    signed_parts: Vec<SignedPart>,
}

impl Output {
    pub(super) fn len(&self) -> usize {
        self.tokens.len()
    }

    /// The last token, and the version that sampled it.
    pub(super) fn last(&self) -> Option<(u32, PolicyVersion)> {
        self.tokens.last().map(|token| (token.id, token.version))
    }

    /// The prompt of `request`, followed by the first `len` tokens.
    pub(super) fn context(&self, request: &Generate, len: usize) -> Vec<u32> {
        request.prompt.iter().copied().chain(self.tokens[..len].iter().map(|token| token.id)).collect()
    }

    pub(super) fn tokens(&self) -> &[TokenFrame] {
        &self.tokens
    }

    pub(super) fn push(&mut self, frames: &[TokenFrame], volunteer: Option<NodeId>) {
        if let Some(volunteer) = volunteer {
            self.first_volunteer.get_or_insert((self.tokens.len(), volunteer));
        }
        self.tokens.extend_from_slice(frames);
    }

    /// Drops the tokens behind the first `len`, which no receipt may cover.
    pub(super) fn truncate(&mut self, len: usize) {
        self.tokens.truncate(len);
        self.first_volunteer.take_if(|(first, _)| *first >= len);
    }

    pub(super) fn first_volunteer(&self) -> Option<NodeId> {
        self.first_volunteer.map(|(_, volunteer)| volunteer)
    }

    /// Whether a volunteer sampled one of the first `len` tokens.
    pub(super) fn has_volunteer_tokens_before(&self, len: usize) -> bool {
        self.first_volunteer.is_some_and(|(first, _)| first < len)
    }

    /// Calls `action` with what a receipt for the tokens in `span` covers.
    pub(super) fn with_sampled<T>(
        &self,
        request: &Generate,
        span: Range<usize>,
        action: impl FnOnce(&Sampled<'_>) -> T,
    ) -> T {
        let prompt = self.context(request, span.start);
        let (tokens, logprobs, versions): (Vec<_>, Vec<_>, Vec<_>) =
            self.tokens[span].iter().map(|token| (token.id, token.logprob, token.version)).collect();
        action(&Sampled {
            model: &request.model,
            prompt: &prompt,
            images: &request.images,
            tokens: &tokens,
            logprobs: &logprobs,
            versions: &versions,
        })
    }

    /// Adds the receipt for `tokens`. If unsigned tokens lie before them, the earlier receipts no longer count.
    pub(super) fn add_receipt(&mut self, tokens: Range<usize>, receipt: Receipt) {
        if self.signed.end != tokens.start {
            self.signed.start = tokens.start;
            self.signed_parts.clear();
        }
        self.signed.end = tokens.end;
        self.signed_parts.push(SignedPart { len: u32::try_from(tokens.len()).unwrap_or(u32::MAX), receipt });
    }

    /// The number of receipts that count. Until the completion ends, each stands for one move.
    pub(super) fn receipts(&self) -> usize {
        self.signed_parts.len()
    }

    /// The receipts of a completion that ends after `len` tokens; `None` if its last token is unsigned.
    pub(super) fn take_turn_receipt(&mut self, len: usize) -> Option<TurnReceipt> {
        let signed = std::mem::take(&mut self.signed);
        let mut earlier = std::mem::take(&mut self.signed_parts);
        let last = earlier.pop().filter(|_| signed.end == len)?;
        Some(TurnReceipt { unreceipted_len: u32::try_from(signed.start).ok()?, receipt: last.receipt, earlier })
    }
}
