//! A group's part of the store: its log, its applied state, and their migration from former formats.

pub(super) mod consumed;
pub(super) mod disk;
mod history;
pub(super) mod log_store;
mod salvaged;
pub(super) mod state_machine;
mod summary;
pub(super) mod type_config;
pub(super) mod upgrade;
