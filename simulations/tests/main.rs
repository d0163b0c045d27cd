//! Scenarios of the simulator.

mod home_machines;
mod leadership;
mod library;
mod pool;
mod regressions;
mod speed_up;
mod strangers;
