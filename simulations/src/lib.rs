//! Deterministic simulation of whole nodes: one seed, one trace.
//!
//! All of a node's logic above the wire runs unchanged, Raft included: [`starling_core`] on a simulated network,
//! disk and clock, in virtual time, on one thread. Only devices (tokens and weights are hashes that take
//! time) and agent programs are modelled.
//!
//! ```text
//! scenario.toml ─▶ scenario ─ seed ─▶ sim: nodes, faults ─ events ─▶ oracle, invariants, trace ─▶ Outcome ─▶ report
//! ```
//!
//! See `docs/internals/simulation.md`.

pub mod event;
pub mod invariants;
pub mod oracle;
pub mod recovery;
pub mod report;
pub mod run;
pub mod scenario;
mod sim;
pub mod throughput;
pub mod waits;

#[cfg(feature = "planted-bugs")]
pub use run::run_planted;
pub use run::{Outcome, replays, run, run_all};
pub use scenario::Scenario;
pub use sim::{LeftOut, Load, Violation};
