//! The start and the end of a node, and the resources of its process.

pub mod allocator;
pub mod clocks;

mod joining;
pub(crate) mod open_files;

mod peers;
pub mod run;
mod shutdown;
mod systemd;
