//! What a worker is asked to compute, and what becomes of its logits.

use serde::{Deserialize, Serialize};
use starling_compute::SamplingParams;
use starling_compute::draw::{Draw, Sampler};
use starling_compute::simd::logprob::logprob_entropy;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sizes {
    pub cache_tokens: usize,
    pub pass_tokens: usize,
    pub slots: usize,
}

/// A change of the KV cache. A slot holds one sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    Truncate {
        slot: usize,
        len: usize,
    },
    /// An empty slot shares the first tokens of another.
    Share {
        from: usize,
        to: usize,
        len: usize,
    },
}

/// The next tokens of a slot.
#[derive(Debug, Serialize, Deserialize)]
pub struct Chunk {
    pub slot: usize,
    pub start: usize,
    pub tokens: Vec<u32>,
    /// One for each of its last tokens.
    pub outputs: Vec<Output>,
}

/// What becomes of a row of logits.
#[derive(Debug, Serialize, Deserialize)]
pub enum Output {
    /// `context` is empty unless penalties need it.
    Draw {
        sampling: SamplingParams,
        context: Vec<u32>,
        allowed: Option<Vec<u32>>,
    },
    Score {
        token: u32,
        top: u8,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum PassOutcome {
    /// One for each output; `None` where logits are not finite.
    Computed(Vec<Option<Draw>>),
    /// The edits were made, and nothing was computed.
    CacheFull,
}

impl Output {
    /// `None` if the logits are not finite.
    #[must_use]
    pub fn evaluate(self, logits: &[f32]) -> Option<Draw> {
        match self {
            Self::Draw { sampling, context, allowed } => {
                Sampler::new(sampling, &context).draw_masked(logits, allowed.as_deref())
            }
            Self::Score { token, top } => {
                let logprob = Some(logprob_entropy(logits, token as usize, 1.0).0).filter(|it| it.is_finite())?;
                let top =
                    Sampler::new(SamplingParams { top_logprobs: top, ..SamplingParams::default() }, &[]).top(logits);
                Some(Draw { id: token, logprob, sampling_logprob: logprob, masked_logprob: None, top })
            }
        }
    }
}
