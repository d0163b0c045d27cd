//! Scenarios of the simulator.

mod leadership;
mod library;
mod regressions;
mod strangers;
