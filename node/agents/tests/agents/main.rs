//! Tests of the runner with real programs and a host that records every call.
#![expect(clippy::unwrap_used, reason = "in a test a failure is a panic")]

mod abuse;
mod deployed;
mod killed_node;
mod leases;
mod long_tasks;
mod per_episode;
mod support;
mod worker;
