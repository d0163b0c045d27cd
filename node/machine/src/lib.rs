//! What the operating system gives this process: memory and open files within their limits, threads and child processes.

#[cfg(not(unix))]
compile_error!("starling-machine reads unix's limits");

mod control_groups;
pub mod guard;
mod memory;
mod open_files;
mod process;
pub mod threads;

pub use memory::{Memory, memory};
pub use open_files::{open_files, raise_open_files};
pub use process::{Process, own_program};
