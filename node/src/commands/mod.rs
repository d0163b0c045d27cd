//! The commands of the command line. Those that need a running node use its admin routes.

pub mod agent;
mod agent_watch;
pub mod checkpoint;
pub mod dashboard;
pub mod doctor;
pub mod engine;
pub mod feedback;
pub mod group;
pub mod job;
pub mod member;
pub mod model;
pub mod node;
pub mod rollout;
pub mod rollout_export;
pub mod service;
pub mod shell;
pub mod sim;
pub mod status;
pub mod store;
pub mod top;
