//! The decisions of a group. Nothing here takes a lock, reads a clock or waits.

pub(super) mod autopilot;
pub(super) mod candidates;
pub(super) mod facts;
mod failed_leaders;
pub(super) mod meeting;
pub(super) mod phases;
pub(super) mod sightings;
pub(super) mod situation;
pub(super) mod state;
pub(super) mod succession;
pub(super) mod survey;
