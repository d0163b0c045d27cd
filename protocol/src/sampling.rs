//! How tokens are sampled, by the settings that a request or its job has.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Sampling settings of a request, or a job's defaults for requests that leave them out.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Sampling {
    /// 0 is greedy; 1 samples from the model's own distribution. Range 0 to 2.
    pub temperature: f32,
    /// Nucleus mass kept, in (0, 1]; 1 keeps all.
    pub top_p: f32,
    /// Number of most likely tokens kept; 0 keeps all.
    pub top_k: u32,
    /// Most tokens in one turn.
    pub max_tokens: u32,
}

impl Default for Sampling {
    fn default() -> Self {
        Self { temperature: 1.0, top_p: 1.0, top_k: 0, max_tokens: 256 }
    }
}

/// Completions below this temperature count as greedy in training. The gradient grows with the inverse of the
/// temperature, so the few near ties in such a completion would outweigh the rest of its batch.
pub const GREEDY_BELOW: f32 = 0.01;

/// Whether the loss divides the logits of a completion by its sampling temperature. Greedy completions train at
/// temperature 1.
#[must_use]
pub fn is_tempered(temperature: f32) -> bool {
    temperature.is_finite() && !matches!(temperature, ..GREEDY_BELOW | 1.0)
}
