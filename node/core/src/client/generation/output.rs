//! The tokens of a completion so far, and the receipts that cover them.

use starling_protocol::PolicyVersion;
use starling_protocol::rollout::{Receipt, Sampled, SignedPart, TurnReceipt};
use starling_protocol::signed::Verifier;
use starling_protocol::wire::{Generate, TokenFrame};
use std::ops::Range;

/// What all attempts of a completion have sampled.
#[derive(Default)]
pub(super) struct Output {
    tokens: Vec<u32>,
    logprobs: Vec<f32>,
    versions: Vec<PolicyVersion>,
    /// The position of the first token of a volunteer whose tokens must be checked.
    first_volunteer_token: Option<usize>,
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
        self.tokens.last().copied().zip(self.versions.last().copied())
    }

    /// The prompt of `request`, followed by the first `len` tokens.
    pub(super) fn context(&self, request: &Generate, len: usize) -> Vec<u32> {
        request.prompt.iter().chain(&self.tokens[..len]).copied().collect()
    }

    pub(super) fn push(&mut self, frames: &[TokenFrame], is_of_volunteer: bool) {
        if is_of_volunteer {
            self.first_volunteer_token.get_or_insert(self.tokens.len());
        }
        for frame in frames {
            self.tokens.push(frame.id);
            self.logprobs.push(frame.logprob);
            self.versions.push(frame.version);
        }
    }

    /// Whether a volunteer sampled one of the first `len` tokens.
    pub(super) fn has_volunteer_tokens_before(&self, len: usize) -> bool {
        self.first_volunteer_token.is_some_and(|first| first < len)
    }

    /// Whether the receipt's signature is valid for these `tokens`, and for all that came before them.
    pub(super) fn is_covered_by(
        &self,
        receipt: &Receipt,
        verifier: &dyn Verifier,
        request: &Generate,
        tokens: Range<usize>,
    ) -> bool {
        let sampled = Sampled {
            model: &request.model,
            prompt: &self.context(request, tokens.start),
            images: &request.images,
            tokens: &self.tokens[tokens.clone()],
            logprobs: &self.logprobs[tokens.clone()],
            versions: &self.versions[tokens],
        };
        receipt.covers(verifier, request.episode, &sampled)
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
