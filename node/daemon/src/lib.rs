//! A running node: its configuration, start and end, HTTP port, control routes, dashboard and metrics.

pub mod admin;
pub mod config;
mod dashboard;
mod external;
pub mod http;
pub mod lifecycle;
pub mod metrics;
pub mod node;
pub mod serving;
