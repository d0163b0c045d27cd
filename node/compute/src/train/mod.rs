//! The training step that all trainers share: its order, its losses and its checks.

pub mod adamw;
pub mod batch;
mod checks;
pub mod driver;
pub mod loss;
pub(crate) mod options;
pub mod parts;
pub(crate) mod report;
pub mod shared;
mod update_size;
