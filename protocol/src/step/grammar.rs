//! What a step did with the completions that were sampled under a grammar.

use crate::words::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The completions of a batch that had a grammar. Those that need no gradient, as in groups with equal rewards, are not
/// replayed, and count only in `completions` and `allowed_probability`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StepGrammar {
    /// Number of the completions.
    pub completions: u64,
    /// The probability that the model gave to the allowed tokens before the mask, as a mean over the sampled tokens.
    /// Near 1, the model follows the grammar by itself. It is what the servers signed, and null if none did.
    pub allowed_probability: Option<f64>,
    /// Tokens that the trainer got with their mask.
    pub masked_tokens: u64,
    /// Tokens that the trainer got without their mask, because their server signed no log-probabilities under it.
    pub unmasked_tokens: u64,
    /// Tokens that did not train, because the replay failed.
    pub unchecked_tokens: u64,
    /// Number of different masks.
    pub distinct_masks: u64,
    /// Time of the replay in milliseconds. It is a part of the step's `train_ms`.
    pub replay_ms: u64,
    /// Completions whose grammar the leader could not replay.
    pub failed_replays: u64,
    /// Why the first of those failed.
    pub failure: Option<ReplayFailure>,
}

/// Why the leader could not replay a grammar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum ReplayFailure {
    /// The model's `tokenizer.json` is missing or unreadable.
    #[error("the leader could not read the model's tokenizer.json")]
    Tokenizer,
    /// The grammar does not compile, or exceeds the limits of the parser.
    #[error("the grammar is invalid or too complex")]
    Grammar,
    /// The grammar does not allow a token that no volunteer answers for.
    #[error("the tokens do not match the grammar")]
    Mismatch,
    /// The step's time for replays ran out.
    #[error("the step's time for replays ran out")]
    Time,
    /// The step's memory for masks ran out.
    #[error("the step's memory for masks ran out")]
    Memory,
    /// A cause that only newer releases know.
    #[serde(other)]
    #[error("only newer releases know why")]
    Newer,
}

impl StepGrammar {
    /// A clause on the completions whose grammar could not be replayed, if there were any.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        Some(format!(
            "the grammar of {} was not replayed ({}), so {} did not train",
            count(self.failed_replays, "completion"),
            self.failure?,
            count(self.unchecked_tokens, "token"),
        ))
    }

    /// Each figure with its name, for curves.
    #[must_use]
    pub fn series(&self) -> Vec<(&'static str, f64)> {
        let mut series = vec![
            ("masked_tokens", self.masked_tokens as f64),
            ("unmasked_tokens", self.unmasked_tokens as f64),
            ("unchecked_tokens", self.unchecked_tokens as f64),
            ("failed_replays", self.failed_replays as f64),
            ("replay_ms", self.replay_ms as f64),
        ];
        series.extend(self.allowed_probability.map(|mean| ("allowed_probability", mean)));
        series
    }
}
