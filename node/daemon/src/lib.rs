//! A running node: its configuration, start and end, HTTP port, control routes, dashboard and metrics.

pub mod admin;
pub mod config;
mod dashboard;
mod error;
pub mod guest;
pub mod http;
pub mod lifecycle;
pub mod metrics;
mod nearest;
pub mod node;
pub mod notify;
mod progress;
mod proposal;
pub mod reach;
pub mod serving;
mod submission;
pub mod waits;
