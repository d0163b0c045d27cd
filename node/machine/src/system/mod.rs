//! Facts about the machine: its load, its default gateway, its file systems.

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "portable.rs")]
mod sys;

pub use sys::*;
