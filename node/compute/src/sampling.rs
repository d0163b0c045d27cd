//! The settings of a completion's draws.

use serde::{Deserialize, Serialize};
use starling_protocol::penalties::Penalties;

use crate::EngineError;

/// Temperatures below this count as greedy, as the distributions agree within f32: e^(-1e-3/1e-5) = 0 for any visible
/// difference.
pub const GREEDY_BELOW: f32 = 1e-5;

/// Settings of one request's draws.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SamplingParams {
    /// Logits are divided by this; 0 = always the most likely token. Finite and at least 0.
    pub temperature: f32,
    /// Only the most likely tokens whose probabilities add up to this are drawn; in (0, 1], 1 = off.
    pub top_p: f32,
    /// Only this many most likely tokens are drawn; 0 = off.
    pub top_k: u32,
    /// Only tokens with at least this part of the likeliest one's probability are drawn; 0 to 1, 0 = off.
    pub min_p: f32,
    /// Penalties on tokens that the prompt or the answer has already.
    pub penalties: Penalties,
    /// Token ids with what is added to their logits; finite.
    pub logit_bias: Vec<(u32, f32)>,
    /// Seed of the noise: the same seed, prompt and weights give the same tokens.
    pub seed: u64,
    /// Number of tokens at the prompt's end that were drawn under this seed: the noise starts at the position behind them.
    /// So an answer that was cut off continues here with the tokens that it would have got.
    pub drawn: u32,
    /// Most tokens to generate, at least 1.
    pub max_tokens: u32,
    /// Generation ends with the first of these, which is the answer's last token.
    pub stop_token_ids: Vec<u32>,
    /// Number of most likely tokens to report beside each sampled one.
    pub top_logprobs: u8,
    /// Whether the context is computed again when the weights change, so that each token follows from one version alone
    /// and a trainer can repeat its draw. Otherwise the built-in engine keeps the keys and values of the old weights.
    pub recomputes_after_swap: bool,
    /// Requests that wait for room are admitted by this, the lowest first, and then in the order of their arrival.
    pub priority: u32,
}

impl Default for SamplingParams {
    /// Plain sampling: temperature 1, no truncation, up to 128 tokens.
    fn default() -> Self {
        Self {
            temperature: 1.0,
            top_p: 1.0,
            top_k: 0,
            min_p: 0.0,
            penalties: Penalties::default(),
            logit_bias: Vec::new(),
            seed: 0,
            drawn: 0,
            max_tokens: 128,
            stop_token_ids: Vec::new(),
            top_logprobs: 0,
            recomputes_after_swap: false,
            priority: 0,
        }
    }
}

impl SamplingParams {
    /// Whether the likeliest token is always taken.
    #[must_use]
    pub fn is_greedy(&self) -> bool {
        self.temperature < GREEDY_BELOW
    }

    /// Checks ranges.
    ///
    /// # Errors
    /// `InvalidOption` names the field.
    pub fn validate(&self) -> Result<(), EngineError> {
        let wrong = |field, expected, got: String| Err(EngineError::InvalidOption { field, expected, got });
        if !(self.temperature.is_finite() && self.temperature >= 0.0) {
            return wrong("temperature", "a finite value of at least 0", self.temperature.to_string());
        }
        if !(self.top_p > 0.0 && self.top_p <= 1.0) {
            return wrong("top_p", "a value in (0, 1]", self.top_p.to_string());
        }
        if !(0.0..=1.0).contains(&self.min_p) {
            return wrong("min_p", "a value in [0, 1]", self.min_p.to_string());
        }
        let Penalties { presence, frequency, repetition } = self.penalties;
        for (field, value) in [("presence_penalty", presence), ("frequency_penalty", frequency)] {
            if !(-2.0..=2.0).contains(&value) {
                return wrong(field, "a value in [-2, 2]", value.to_string());
            }
        }
        if !(repetition.is_finite() && repetition > 0.0) {
            return wrong("repetition_penalty", "a finite value above 0", repetition.to_string());
        }
        if let Some((id, bias)) = self.logit_bias.iter().find(|(_, bias)| !(-100.0..=100.0).contains(bias)) {
            return wrong("logit_bias", "values in [-100, 100]", format!("{bias} for token {id}"));
        }
        if self.max_tokens == 0 {
            return wrong("max_tokens", "at least 1", "0".into());
        }
        Ok(())
    }
}
