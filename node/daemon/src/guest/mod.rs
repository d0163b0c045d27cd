//! The node as a guest on its machine: when it pauses, whether the machine may sleep, its traffic and its credit.

mod awake;
pub(crate) mod credit;
pub(crate) mod gpu_memory;
mod gpu_preemption;
mod owner_activity;
pub mod pauses;
pub mod preview;
pub mod sensors;
pub mod settings;
pub(crate) mod totals_file;
pub(crate) mod traffic;
pub(crate) mod watch;
