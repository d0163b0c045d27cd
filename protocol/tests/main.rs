//! The rules of the protocol, through its public interface.
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]

mod advice;
mod callers;
mod layouts;
mod ledger;
mod runs;
mod script_jobs;
mod trust;
mod weights;
