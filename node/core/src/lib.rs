//! The node's logic above the wire: membership, Raft groups, rollouts, weights, the optimizer leader's loop.
//!
//! It sees the network as a [`starling_transport::Transport`], the disk as a `starling_storage::Store`, and time as
//! tokio's clock, so that the same code runs in a node and in the simulator.

pub mod access;
mod assignment;
pub mod blobs;
pub mod client;
pub mod consensus;
mod constraints;
mod creation;
mod credit;
mod deadlines;
pub mod disk_health;
mod dispatch;
mod episode_list;
mod evaluations;
pub mod feedback;
mod history;
pub mod hosting;
pub mod leader;
pub mod maintenance;
pub mod membership;
mod missed;
mod model_status;
pub mod models;
pub mod node;
pub mod pause;
pub mod permits;
mod published;
mod questions;
pub mod rollouts;
pub mod runtime;
mod services;
mod slow_peers;
mod stopping;
mod task;
pub mod task_sets;
mod transfer_error;
pub mod watch;

pub use dispatch::Dispatch;
pub use history::Recency;
pub use model_status::{StatusError, recent_jobs};
pub use node::{CoreConfig, NodeCore};
pub use questions::QuestionError;
pub use transfer_error::{FailedTransfers, TransferError};
