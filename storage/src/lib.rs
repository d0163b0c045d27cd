//! A node's data on disk, behind one trait with two implementations.
//!
//! [`Store`] is bytes in column families ([`Family`]) with atomic batches and two promises of
//! durability ([`Durability`]). [`RocksStore`] keeps them in RocksDB; [`MemoryStore`] is its twin for the
//! simulator and can lose what was not synced. Both pass the contract suite in `tests/contract`.
//!
//! The modules above the trait give the bytes a meaning and check it on the way in and out:
//!
//! | module | keeps | key |
//! |---|---|---|
//! | [`blobs`] | chunks of small files and task sets | blake3 of the bytes |
//! | [`files`] | weights and other large values, as files beside the database | blake3 of the bytes |
//! | [`optimizer_states`] | the optimizer states that a log has named | model, version |
//! | [`named`] | the files and chunks that models' states have named | hash |
//! | [`rollouts`] | sealed envelopes, indexed by job | blake3 of the envelope |
//! | [`strangers`] | the same for strangers' episodes, each with a share | |
//! | [`history`] | old rollouts, which a quota governs | time, job, rollout |
//! | [`expiring`] | the rollouts of users' calls, by the time of their deletion | time, job, rollout |
//! | [`recordings`] | a gateway's calls and their ratings, in a store of their own | the call's id |
//! | [`images`] | the references of rollouts to their images, which are blobs | image, job, rollout |
//! | [`consumed`] | the step that consumed each rollout | rollout id |
//! | [`acknowledged`] | rollouts that this gateway acknowledged | rollout id |
//! | [`mod@store_id`] | the id of the store | |
//! | [`quarantine`] | corrupt values | family, key |
//! | [`steps`] | committed steps, for audits | model, version |
//! | [`raft_log`] | log and metadata of a Raft group | model, index |
//! | [`mod@audit`] | nothing; compares the stores of many nodes | |
//! | [`mod@fsck`] | nothing; reads all of one store and mends it | |
//! | [`salvage`] | nothing; recovers a store whose write-ahead log is damaged | |
//! | [`delta`] | nothing; new weights from old ones | |
//!
//! All functions block: call them from a blocking thread. None keeps state of its own, so a store may be
//! shared freely; a write that returned with [`Durability::Synced`] is there after any crash.
#![warn(missing_docs)]

pub mod acknowledged;
pub mod audit;
pub mod blobs;
pub mod by_use;
pub mod consumed;
pub mod delta;
mod disk;
pub mod error;
pub mod expiring;
mod file_dir;
pub mod files;
pub mod fsck;
pub mod given_up;
pub mod history;
pub mod images;
mod layer;
mod mapped;
pub mod memory;
pub mod named;
pub mod optimizer_states;
pub mod quarantine;
pub mod raft_log;
pub mod recordings;
pub mod rocks;
pub mod rollouts;
pub mod salvage;
pub mod schema;
pub mod settled;
mod sparse;
pub mod stat;
pub mod steps;
pub mod store;
pub mod store_id;
pub mod strangers;
pub mod unreclaimed;
mod wal;

pub use acknowledged::Acknowledged;
pub use audit::{AuditReport, audit};
pub use error::StoreError;
pub use fsck::{Finding, FsckReport, fsck};
pub use memory::MemoryStore;
pub use raft_log::{RaftLog, RaftMeta};
pub use rocks::{RocksOptions, RocksStore};
pub use starling_protocol::files::FileBytes;
pub use store::{Batch, Durability, Family, FileOp, KeyValue, Op, SharedStore, Store};
