//! Nodes over the memory network and memory stores, mostly in virtual time.
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]
#![allow(clippy::large_futures, reason = "a test runs one node a task; the stack is large enough")]

mod announcements;
mod client;
mod collector;
mod common;
mod consensus;
mod holders;
mod images;
mod late_holders;
mod leadership;
mod long_rollouts;
mod long_tasks;
mod maintenance;
mod membership;
mod mesh;
mod network;
mod permissions;
mod rosters;
mod strangers;
mod transfers;
mod volunteers;
