//! Raft's messages between the members of a group.

pub(super) mod acknowledged;
pub(super) mod incoming;
pub(super) mod messages;
pub(super) mod network;
pub(super) mod outages;
