//! The HTTP APIs over a null engine, and real tokenizers.
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]

mod gateway;
mod real_tokenizers;
