//! The error of reading and writing model files.

use std::path::PathBuf;

use starling_protocol::text_file::NotText;

use crate::config::UnknownArchitecture;

/// Reading, checking or writing a model's configuration and weights failed. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// A file of the folder could not be read or written. Retry once the cause is gone.
    #[error("{path}: file operation failed")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A file of weights changed or shrank while it was read. Nothing that was read from it may be used.
    #[error("a file of weights changed while it was read")]
    Changed(#[source] std::io::Error),
    /// A file could not be written to its sink.
    #[error("{file}: could not be written")]
    Write {
        file: String,
        #[source]
        source: std::io::Error,
    },
    /// A folder does not hold one whole model in safetensors.
    #[error("{path}: expected {expected}, got {got}")]
    Folder {
        /// The folder, or a file of it.
        path: PathBuf,
        expected: String,
        /// Content of the folder, with a remedy where there is one.
        got: String,
    },
    /// A file of the folder that should be text is none. The file is at fault.
    #[error("{path}: not a text")]
    Text {
        path: PathBuf,
        #[source]
        source: NotText,
    },
    /// A JSON file does not parse. The file is at fault.
    #[error("{file}: not valid JSON")]
    Json {
        file: &'static str,
        #[source]
        source: serde_json::Error,
    },
    /// A configuration field is missing, has the wrong kind, or asks for a feature that this engine does not have.
    #[error("config field `{field}`: expected {expected}, got {got}")]
    Field { field: &'static str, expected: String, got: String },
    /// The model may be stored and exported, and the built-in engine neither serves nor trains it.
    #[error(transparent)]
    Architecture(#[from] UnknownArchitecture),
    /// A tensor that the configuration asks for is absent.
    #[error("tensor `{name}`: expected shape {expected:?}, got none")]
    MissingTensor {
        /// The tensor's Hugging Face name.
        name: String,
        expected: Vec<usize>,
    },
    /// A tensor is present that the configuration does not know.
    #[error("tensor `{name}`: not part of this model")]
    UnexpectedTensor { name: String },
    /// A tensor has another shape than the configuration says.
    #[error("tensor `{name}`: expected shape {expected:?}, got {got:?}")]
    Shape { name: String, expected: Vec<usize>, got: Vec<usize> },
    /// A tensor is stored in a type other than F32, F16 or BF16.
    #[error("tensor `{name}`: expected F32, F16 or BF16, got {got}")]
    Dtype { name: String, got: String },
    /// A tensor of a GGUF is stored in a block format that is not read.
    #[error("tensor `{name}`: expected F32, F16, BF16, Q4_0 to Q8_0 or Q2_K to Q6_K, got {got}")]
    Quantization {
        /// The tensor's name in the file.
        name: String,
        got: String,
    },
    /// A tensor holds NaN or infinity. The file is at fault.
    #[error("tensor `{name}`: expected finite values, got NaN or infinity")]
    NonFinite { name: String },
    /// Optimizer state does not belong to this model.
    #[error("optimizer state `{field}`: expected {expected}, got {got}")]
    OptimizerState {
        /// The tensor or entry.
        field: String,
        expected: String,
        got: String,
    },
    /// Published adapters do not belong to these weights.
    #[error("adapters, `{field}`: expected {expected}, got {got}")]
    Adapters {
        /// The tensor or entry.
        field: String,
        expected: String,
        got: String,
    },
    /// The bytes are not a safetensors file.
    #[error("not a valid safetensors file")]
    Safetensors(#[from] safetensors::SafeTensorError),
    /// A file of a folder is not a safetensors file, or ends too early.
    #[error("{path}: not a valid safetensors file")]
    SafetensorsFile {
        path: PathBuf,
        #[source]
        source: safetensors::SafeTensorError,
    },
    /// A GGUF has tensors in a format that is not read. Another download of the same model may do.
    #[error("{path}: expected tensors in F32, F16, BF16, Q4_0 to Q8_0 or Q2_K to Q6_K, got {got}")]
    GgufFormat { path: PathBuf, got: String },
    /// A file is not a GGUF, or ends too early.
    #[error("{path}: not a valid GGUF file: {reason}")]
    Gguf { path: PathBuf, reason: String },
    /// A key of a GGUF is missing, has the wrong kind, or asks for a feature that this engine does not have.
    #[error("GGUF key `{key}`: expected {expected}, got {got}")]
    Metadata { key: String, expected: String, got: String },
    /// A tensor operation failed on the device, mostly for want of memory.
    #[error("tensor operation failed")]
    Tensor(#[from] candle_core::Error),
}

impl CheckpointError {
    /// Whether the files contradict themselves. A feature that only this engine lacks is no such defect.
    #[must_use]
    pub fn is_defect(&self) -> bool {
        matches!(
            self,
            Self::Json { .. }
                | Self::MissingTensor { .. }
                | Self::Shape { .. }
                | Self::NonFinite { .. }
                | Self::Adapters { .. }
                | Self::Safetensors(_)
                | Self::SafetensorsFile { .. }
        )
    }
}
