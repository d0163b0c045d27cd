//! Errors of the engine: one enum per operation, each variant with the field, what was expected, and what came.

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

/// A device is missing or does not answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeviceError {
    /// The text names no device. The caller's fault.
    #[error("expected auto, cpu, cuda, vulkan, cuda:NUMBER or vulkan:NUMBER, got `{got}`")]
    Unknown { got: String },
    /// This build has no CUDA, and a CUDA device was asked for.
    #[error("this program was built without CUDA; `cargo build --release --features cuda` builds it with")]
    NoCuda,
    /// The machine does not have this device.
    #[error("{kind} device {ordinal}: expected one below {count}, the number of devices that the drivers find")]
    Absent {
        /// `CUDA` or `Vulkan`.
        kind: &'static str,
        ordinal: usize,
        count: usize,
    },
    /// A GPU does not open, or computes wrongly.
    #[error("the GPU is not used: {0}")]
    Gpu(#[from] GpuError),
    /// The driver does not describe the device.
    #[error("the CUDA driver does not respond: {what}")]
    Driver { what: String },
    /// Threads could not be started.
    #[error("worker threads could not be started: {what}")]
    Threads { what: String },
    /// A tensor operation failed on the device.
    #[error("tensor operation failed")]
    Tensor(#[from] candle_core::Error),
}

/// A GPU cannot do what was asked, or does nothing any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GpuError {
    /// The GPU has no room. Nothing was allocated.
    #[error("the GPU's memory is full: {} MiB more were asked for", .asked_bytes.div_ceil(1 << 20))]
    OutOfMemory { asked_bytes: u64 },
    /// The driver has no buffers of this length.
    #[error("the GPU's driver has buffers of up to {limit_bytes} bytes, and {asked_bytes} were asked for")]
    TooLong { asked_bytes: u64, limit_bytes: u64 },
    /// The driver gave the device up, or another program ended it.
    #[error("the GPU was lost: {what}")]
    Lost { what: String },
    /// The driver refused a command.
    #[error("the GPU's driver refused a command: {what}")]
    Refused { what: String },
    /// An operator's operand is too short: the engine's own mistake.
    #[error("operator {operator}, `{operand}`: expected {expected} words, got {got}")]
    Operand { operator: &'static str, operand: &'static str, expected: usize, got: usize },
    /// Weights are not what they should be on their way to the GPU: the engine's own mistake.
    #[error("the GPU got no weights: {what}")]
    Weights { what: String },
    /// The self-test found another result than the processor's.
    #[error("it computes wrongly: operator {operator}: {what}")]
    Wrong { operator: String, what: String },
}

impl GpuError {
    /// Whether the GPU works and has too little room.
    #[must_use]
    pub fn lacks_room(&self) -> bool {
        matches!(self, Self::OutOfMemory { .. } | Self::TooLong { .. })
    }
}

impl From<candle_core::Error> for GpuError {
    fn from(e: candle_core::Error) -> Self {
        Self::Weights { what: e.to_string() }
    }
}

/// Generating or scoring failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The waiting queue is full. Retry later or elsewhere; nothing was queued.
    #[error("waiting queue: expected fewer than {limit} requests, got {waiting}")]
    Busy { waiting: usize, limit: usize },
    /// The request has no prompt token. The caller's fault.
    #[error("field `prompt`: expected at least one token, got none")]
    EmptyPrompt,
    /// A token id is outside the vocabulary. The caller's fault.
    #[error("field `{field}`: expected ids below {vocab_size}, got {got} at index {index}")]
    TokenOutOfRange {
        /// `prompt` or `tokens`.
        field: &'static str,
        index: usize,
        got: u32,
        vocab_size: usize,
    },
    /// The prompt leaves no room for one new token. The caller's fault.
    #[error("field `{field}`: expected at most {limit} tokens, got {got}")]
    TooLong {
        /// `prompt` or `tokens`.
        field: &'static str,
        got: usize,
        limit: usize,
    },
    /// The sequence is within the model's context, and longer than this GPU's memory holds. Retry elsewhere.
    #[error(
        "this server's GPU has capacity for sequences of {limit} tokens; longer ones need a larger GPU or --device cpu"
    )]
    NoRoom { limit: usize },
    /// A sampling or engine option is out of range. The caller's fault.
    #[error("field `{field}`: expected {expected}, got {got}")]
    InvalidOption { field: &'static str, expected: &'static str, got: String },
    /// The model produced NaN or infinite logits: its weights are broken. The sequence ends; the engine goes on.
    #[error("logits of policy version {policy_version}: expected finite values, got NaN or infinity")]
    NonFiniteLogits { policy_version: u64 },
    /// A grammar does not compile, is too large, or cannot go on. The caller's fault.
    #[error("{reason}")]
    Grammar {
        /// In llguidance's words.
        reason: String,
    },
    /// The engine has ended, or ended while this sequence ran.
    #[error("the inference engine has stopped")]
    Stopped,
    /// The engine's own invariant broke during a forward pass; the affected sequences were dropped.
    #[error("the forward pass failed: {what}")]
    Internal { what: String },
    /// Threads could not be started.
    #[error("worker threads could not be started: {what}")]
    Threads { what: String },
    /// The weights do not fit the configuration.
    #[error("weights were refused")]
    Weights(#[from] CheckpointError),
    /// The GPU failed. It is not used any more: a new engine computes on the processor.
    #[error(transparent)]
    Gpu(#[from] GpuError),
    /// A tensor operation failed on the device.
    #[error("tensor operation failed")]
    Tensor(#[from] candle_core::Error),
}

impl EngineError {
    /// Whether another engine may take a request that this one refused.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Busy { .. } | Self::Stopped | Self::NoRoom { .. })
    }
}

/// A training call failed. Weights and optimizer state are as before the call, unless the trainer is `Lost`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TrainError {
    /// A field of a sample is invalid. The caller's fault.
    #[error("sample {sample}, field `{field}`: expected {expected}, got {got}")]
    Sample {
        /// Index in the batch.
        sample: usize,
        field: &'static str,
        expected: String,
        got: String,
    },
    /// No token of the batch trains. The caller's fault.
    #[error("batch of {samples} samples: expected at least one trained token, got none")]
    NothingToTrain { samples: usize },
    /// An option is out of range. The caller's fault.
    #[error("trainer option `{field}`: expected {expected}, got {got}")]
    InvalidOption { field: &'static str, expected: &'static str, got: String },
    /// The algorithm's parts do not go together. The caller's fault.
    #[error(transparent)]
    Algorithm(#[from] starling_protocol::job::JobError),
    /// The loss, a log-probability or a gradient is NaN or infinite.
    #[error("{what}: expected a finite value, got {got}")]
    NonFinite {
        /// `loss`, `gradient norm`, …
        what: &'static str,
        got: f64,
    },
    /// The flag of [`Trainer::stop_when`](crate::Trainer::stop_when) was set.
    #[error("the step was stopped")]
    Stopped,
    /// An external trainer has ended, hangs, lacks memory or is half updated. That is not the batch's fault: start a
    /// new trainer from the committed version, and give it the same batch.
    #[error("the trainer was lost: {why}")]
    Lost { why: String },
    /// An external trainer cannot train this model in this way, however often it is started.
    #[error("the model cannot be trained: {why}")]
    Unsupported { why: String },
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
    /// Threads could not be started.
    #[error("worker threads could not be started: {what}")]
    Threads { what: String },
    /// The device does not compute.
    #[error("the device does not compute")]
    Device(#[from] DeviceError),
    /// The GPU failed during a step. The processor computes it again, so no caller sees this.
    #[error(transparent)]
    Gpu(#[from] GpuError),
    /// Optimizer state is not a safetensors file.
    #[error("not a valid safetensors file")]
    Safetensors(#[from] safetensors::SafeTensorError),
    /// The weights do not fit the configuration.
    #[error("weights were refused")]
    Weights(#[from] CheckpointError),
    /// A tensor operation failed on the device.
    #[error("tensor operation failed")]
    Tensor(#[from] candle_core::Error),
}
