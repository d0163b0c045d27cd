//! Real libp2p nodes on loopback.
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]

mod broken;
mod common;
mod crowd;
mod mesh;
mod relay;
mod tunnel;
mod upload;
