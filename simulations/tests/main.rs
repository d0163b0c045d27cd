//! Scenarios of the simulator.

mod leadership;
mod library;
mod strangers;
