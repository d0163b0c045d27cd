//! Whole nodes over the memory network, in virtual time: servers and leaders as a client sees them.

mod agents;
pub(crate) mod compute;
mod evaluations;
mod failover;
mod leases;
mod moves;
mod namesakes;
mod on_demand;
mod progress;
mod scoring;
mod status;
mod stop;
pub(crate) mod world;
