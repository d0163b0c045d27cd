//! The images of a step.

use crate::words::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What the trainer did with the images of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StepImages {
    /// Distinct images in the samples.
    pub distinct: u64,
    /// Passes through the vision tower. Images of the step before need none.
    pub encoded: u64,
    /// Samples that did not train because of an image.
    pub left_out: u64,
    /// What was wrong with the last such image.
    pub cause: Option<String>,
}

impl StepImages {
    /// A clause on the samples that were left out, if any were.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        Some(format!("{} left out because of {}", count(self.left_out, "sample"), self.cause.as_ref()?))
    }
}
