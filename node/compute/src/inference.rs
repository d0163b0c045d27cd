//! The requests that an engine takes, and what it returns.

use starling_protocol::wire::Delay;

use crate::{Constraint, EngineError, SamplingParams};

/// A prompt with the settings of its answer.
#[derive(Clone, Debug, Default)]
pub struct GenerateRequest {
    /// Token ids, at least one, each below the vocabulary's size.
    pub prompt: Vec<u32>,
    /// Settings of the draws.
    pub sampling: SamplingParams,
    /// Grammar of the answer, at its place behind the prompt's last `sampling.drawn` tokens.
    pub constraint: Option<Constraint>,
}

/// One generated token.
#[derive(Clone, Debug, PartialEq)]
pub struct SampledToken {
    pub id: u32,
    /// Natural-log probability under the model's unmodified distribution (temperature 1, nothing truncated).
    pub logprob: f32,
    /// The same at the request's temperature, which the trainer compares with; at temperature 1 if greedy.
    pub sampling_logprob: f32,
    /// The same among the tokens that the grammar allows; `None` without a grammar.
    pub masked_logprob: Option<f32>,
    /// Version of the weights that produced it.
    pub policy_version: u64,
    /// Whether the grammar left no choice of text: see [`Constraint::forces`].
    pub forced: bool,
    /// The most likely tokens with their unmodified log-probabilities, best first; `top_logprobs` of them.
    pub top: Vec<(u32, f32)>,
}

/// Cause of a sequence's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinishReason {
    /// A stop token was drawn; it was emitted as the last token.
    Stop,
    /// `max_tokens`, or the model's longest sequence, was reached.
    Length,
}

/// Receives the tokens of one sequence on the engine's thread; must not block.
pub trait TokenSink: Send {
    /// Takes a token. False = the caller is gone: the sequence is dropped before the next step, without `finish`.
    fn token(&mut self, t: SampledToken) -> bool;
    /// Hears why there is no token yet: a few times a second at most, and only behind a pass, so never from an engine
    /// that is stuck. False = the caller is gone.
    fn progress(&mut self, _delay: Delay) -> bool {
        true
    }
    /// Takes the end of the sequence, as the last call.
    fn finish(self: Box<Self>, r: Result<FinishReason, EngineError>);
}

/// A snapshot of the engine's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InferenceStats {
    /// Sequences that are answered or scored now.
    pub running: usize,
    /// Requests in the queue, and sequences that were set aside for want of memory.
    pub waiting: usize,
    /// Tokens drawn since the start.
    pub generated_tokens: u64,
    /// Prompt tokens computed or scored since the start, and drawn tokens that were computed again after their sequence
    /// had been set aside. Tokens found in the prefix cache do not count.
    pub prompt_tokens: u64,
    /// Prompt tokens that were found in the prefix cache since the start.
    pub cached_tokens: u64,
    /// Thousandths of the memory for keys and values that running sequences have.
    pub cache_used: usize,
    /// Version of the weights in use.
    pub policy_version: u64,
}

/// A sequence whose tokens are scored. Nothing is sampled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScoreRequest {
    /// Token ids, at least one, each below the vocabulary's size; as many as the model has positions.
    pub tokens: Vec<u32>,
    /// Number of most likely tokens to report at each place; 0 counts as 1.
    pub top: u8,
}

/// Log-probabilities of a sequence's tokens, each given those before it, under the unmodified distribution.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TokenScores {
    /// Natural logarithms, one for each token; 0 for the first token, which has no context.
    pub logprobs: Vec<f32>,
    /// The most likely tokens at each place, best first, equally many for each; zeros for the first place.
    pub top: Vec<(u32, f32)>,
    /// The most likely tokens after the last one.
    pub next: Vec<(u32, f32)>,
    /// Version of the weights, one for all tokens.
    pub policy_version: u64,
}

/// Receives the scores of one sequence on the engine's thread; must not block.
pub trait ScoreSink: Send {
    /// False = the caller is gone: the sequence is dropped before the next pass, without `finish`.
    fn is_waiting(&self) -> bool;
    /// Takes the result, as the last call.
    fn finish(self: Box<Self>, r: Result<TokenScores, EngineError>);
}

/// Checks that a request's `field` has 1 to `limit` tokens of the vocabulary.
///
/// # Errors
/// `EmptyPrompt`, `TooLong`, `TokenOutOfRange`.
pub fn check_token_ids(
    vocab_size: usize,
    field: &'static str,
    tokens: &[u32],
    limit: usize,
) -> Result<(), EngineError> {
    if tokens.is_empty() {
        return Err(EngineError::EmptyPrompt);
    }
    if tokens.len() > limit {
        return Err(EngineError::TooLong { field, got: tokens.len(), limit });
    }
    match tokens.iter().enumerate().find(|(_, t)| **t as usize >= vocab_size) {
        Some((index, &got)) => Err(EngineError::TokenOutOfRange { field, index, got, vocab_size }),
        None => Ok(()),
    }
}
