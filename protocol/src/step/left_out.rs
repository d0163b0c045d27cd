//! The samples of a batch that did not fit into the trainer's memory.

use crate::words::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Samples that a step did not train on, as each needs more memory than the trainer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftOutSamples {
    /// Number of the samples.
    pub samples: u64,
    /// Tokens of the longest one.
    pub longest_tokens: u64,
    /// Tokens of the longest sample that would have fitted.
    pub fitting_tokens: u64,
    /// Memory that the activations of the longest one need, in bytes.
    pub needed_bytes: u64,
    /// Memory that the trainer has for activations, in bytes.
    pub available_bytes: u64,
}

/// The count, both numbers and what helps, as a clause.
impl std::fmt::Display for LeftOutSamples {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} left out for lack of memory: {} tokens need {} MiB, and the trainer has {} MiB, enough for {}; \
             shorten the episodes, lower --cache-memory or train on a larger machine",
            count(self.samples, "sample"),
            self.longest_tokens,
            self.needed_bytes.div_ceil(1 << 20),
            self.available_bytes >> 20,
            self.fitting_tokens
        )
    }
}
