//! The log-probabilities that a trainer finds for some fixed tokens, by which a sampler checks that it has loaded the
//! same weights.

use safetensors::SafeTensors;
use serde::{Deserialize, Serialize};

/// Tokens of a probe.
const TOKENS: usize = 24;

/// It travels in the metadata of published adapters, or of one file of whole weights, as JSON under [`Probe::KEY`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probe {
    /// The log-probability of each of [`Probe::tokens`] but the first, at temperature 1.
    pub logprobs: Vec<f32>,
}

impl Probe {
    pub const KEY: &str = "probe";

    /// The mean difference, in nats a token, that rounding to 16 bits may cause. The probe's tokens are unlikely ones,
    /// which differ more than drawn ones do.
    pub const TOLERANCE: f32 = 0.3;

    /// The mean difference of the log-probabilities that both have.
    #[must_use]
    pub fn distance(a: &[f32], b: &[f32]) -> f32 {
        a.iter().zip(b).map(|(a, b)| (a - b).abs()).sum::<f32>() / a.len().min(b.len()).max(1) as f32
    }

    /// The same for every model of a vocabulary. They avoid both of its ends, where special tokens are.
    #[must_use]
    pub fn tokens(vocab_size: usize) -> Vec<u32> {
        let (first, span) = (vocab_size / 8, (vocab_size / 2).max(1));
        (1..=TOKENS).filter_map(|i| u32::try_from(first + i * i * 7919 % span).ok()).collect()
    }

    /// The probe in a safetensors file, if it has one.
    #[must_use]
    pub fn of_file(file: &[u8]) -> Option<Self> {
        let (_, header) = SafeTensors::read_metadata(file).ok()?;
        serde_json::from_str(header.metadata().as_ref()?.get(Self::KEY)?).ok()
    }
}
