//! The files of models, adapters and optimizer state: read, checked, converted and written tensor by tensor.

pub mod bf16;
pub mod companions;
mod config;
pub mod convert;
mod error;
pub mod examples;
pub mod folder;
mod gguf;
pub mod gguf_export;
mod import;
pub mod int4;
pub mod lora;
pub mod optimizer_state;
pub mod processor;
mod shape;
pub mod tensor_files;
#[cfg(test)]
mod testing;

pub use config::{Architecture, Llama3Scaling, LlamaConfig, UnknownArchitecture};
pub use convert::{Conversion, Precision, declared_dtype};
pub use error::CheckpointError;
pub use gguf::stored_name as gguf_tensor_name;
pub use import::{Import, QuantizationError};
pub use shape::ModelShape;
