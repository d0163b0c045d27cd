//! The parts of a ledger. Each type owns one kind of state and keeps it consistent, and none of them knows the
//! [`Ledger`](super::Ledger). Rules that concern several parts are in the modules beside this one.

pub(super) mod adoption;
pub(super) mod agreement;
pub(super) mod clients;
pub(super) mod evaluation;
pub(super) mod failures;
pub(super) mod groups;
pub(super) mod history;
pub(super) mod ids;
pub(super) mod leases;
pub(super) mod mix;
pub(super) mod order;
pub(super) mod pipeline;
pub(super) mod stragglers;
mod table;
pub(super) mod tasks;
pub(super) mod untrusted;
