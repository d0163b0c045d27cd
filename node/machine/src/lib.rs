//! The platform crate: everything that differs between Linux, macOS and Windows, behind the same functions.
//!
//! What a system cannot do is a [`Capability`] that is absent with a reason. `make verify` keeps platform code out of the
//! other crates.

pub mod allocator;
pub mod autostart;
pub mod awake;
pub mod c_runtime;
mod capability;
pub mod child;
pub mod connection_owner;
mod control_groups;
mod cpu_check;
pub mod engines;
pub mod files;
pub mod gpus;
mod memory;
pub mod names;
mod open_files;
mod process;
pub mod processes;
pub mod programs;
pub mod remedy;
pub mod sensors;
pub mod shutdown;
pub mod sockets;
pub mod system;
pub mod terminal;
pub mod this_process;
pub mod threads;
#[cfg(windows)]
mod win32;

pub use capability::{Absent, Capability, Os};
pub use memory::{Memory, memory};
pub use open_files::{open_files, raise_open_files};
pub use process::Process;
pub use programs::own_program;
