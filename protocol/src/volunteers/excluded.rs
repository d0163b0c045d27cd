//! The calls of training episodes that volunteers may not take, by reason.

use super::TEMPERATURE_MIN;
use crate::penalties::Penalties;
use crate::wire::Generate;
use crate::words::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Why volunteers may not take a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Exclusion {
    /// The agent runs outside a sandbox, on a node without `--trust-strangers`.
    NoSandbox,
    /// The episode may be part of an episode of another job, which takes no volunteers.
    OtherJob,
    /// The temperature is below 0.5.
    LowTemperature,
    /// The call sets `top_p`, `top_k` or `min_p`.
    Truncation,
    /// The call sets a penalty or a logit bias.
    Penalty,
    /// The call has an image, and no volunteer's engine takes images.
    Images,
}

impl Exclusion {
    /// Why the trainer could not repeat the draws of a request; `None` if it can. Truncation depends on the last bits of
    /// a device's logits, and a receipt does not cover penalties and biases.
    #[must_use]
    pub fn of_sampling(request: &Generate) -> Option<Self> {
        if !(TEMPERATURE_MIN..).contains(&request.temperature) {
            Some(Self::LowTemperature)
        } else if request.top_p < 1.0 || request.top_k != 0 || request.min_p > 0.0 {
            Some(Self::Truncation)
        } else if request.penalties != Penalties::default() || !request.logit_bias.is_empty() {
            Some(Self::Penalty)
        } else {
            None
        }
    }

    /// The words that follow a number of calls.
    fn describe(self) -> &'static str {
        match self {
            Self::NoSandbox => "from agents with neither a sandbox nor --trust-strangers",
            Self::OtherJob => "in episodes shared with a job that takes no volunteers",
            Self::LowTemperature => "with a temperature below 0.5",
            Self::Truncation => "with top_p, top_k or min_p",
            Self::Penalty => "with a penalty or a logit bias",
            Self::Images => "with images, which no volunteer's engine takes",
        }
    }
}

/// The number of calls in training episodes that volunteers were not allowed to take, for each reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct ExcludedCalls(#[schemars(with = "BTreeMap<String, u64>")] pub BTreeMap<Exclusion, u64>);

impl ExcludedCalls {
    /// Counts further calls.
    pub fn add(&mut self, reason: Exclusion, calls: u64) {
        let sum = self.0.entry(reason).or_default();
        *sum = sum.saturating_add(calls);
    }

    /// A sentence for the status; `None` if no call was excluded.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let clause = |(reason, calls): (&Exclusion, &u64)| format!("{} {}", count(*calls, "call"), reason.describe());
        let clauses: Vec<String> = self.0.iter().map(clause).collect();
        (!clauses.is_empty()).then(|| format!("volunteers could not take {}", clauses.join(", and ")))
    }
}
