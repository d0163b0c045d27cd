//! The start, the pauses and the end of a node, and the resources of its process.

pub mod allocator;
pub mod clocks;
pub mod gpu_preemption;
mod joining;
pub(crate) mod open_files;
pub mod pauses;
mod peers;
pub mod run;
mod shutdown;
mod systemd;
