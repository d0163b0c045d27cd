//! The external engines: the real vLLM and PyTorch on the CPU, and scripted stand-ins for their failures.
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]

mod common;
mod cuda_stub;
mod model_dir;
mod torch;
mod vllm;
