//! The precision in which a server holds weights for inference.

use crate::EngineError;

/// The format in which an engine holds matrices and embeddings; norms and biases are f32 in each.
///
/// With bf16 and Q8_0 a device may also round activations, keys and values, as the engine's numeric class tells.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WeightFormat {
    /// Weights as they were trained: scorer and trainer reproduce the sampled log-probabilities.
    #[default]
    F32,
    /// bf16, half the memory. Weights that bf16 does not hold are rounded, and the trainer, which knows the unrounded
    /// ones, finds another log-probability than the sampled one.
    Bf16,
    /// ggml's Q8_0, 9 bits a weight: blocks of 32 along a row, each of 8-bit integers and a scale rounded to f16. The
    /// trainer finds other log-probabilities here, too.
    Q8_0,
}

impl std::fmt::Display for WeightFormat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::F32 => "f32",
            Self::Bf16 => "bf16",
            Self::Q8_0 => "q8_0",
        })
    }
}

impl std::str::FromStr for WeightFormat {
    type Err = EngineError;

    fn from_str(s: &str) -> Result<Self, EngineError> {
        match s {
            "f32" => Ok(Self::F32),
            "bf16" => Ok(Self::Bf16),
            "q8_0" => Ok(Self::Q8_0),
            _ => Err(EngineError::InvalidOption {
                field: "weight_format",
                expected: "bf16, f32 or q8_0",
                got: s.to_owned(),
            }),
        }
    }
}
