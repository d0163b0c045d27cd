//! The leader's ledger, one claim a test; each module tests one of `src/ledger`.

mod adoption;
mod batches;
mod blocks;
mod claim_work;
mod ends;
mod failures;
mod judging;
mod long_episodes;
mod long_jobs;
mod order;
mod ratings;
mod schedule;
mod sets;
mod stragglers;
pub(crate) mod support;
mod untrusted;
mod whole_groups;
