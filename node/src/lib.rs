//! The `starling` command line.

pub mod cli;
pub mod commands;
pub mod demo;
pub mod log_queue;
mod report;
