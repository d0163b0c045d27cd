//! The `starling` command line.

pub mod cli;
pub mod commands;
pub mod demo;
mod report;
