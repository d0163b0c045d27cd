//! Inference and training against independent references.
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]

mod algorithms;
mod architectures;
mod common;
mod goldens;
mod learning;
mod lora;
mod smollm2;
mod temperature;
