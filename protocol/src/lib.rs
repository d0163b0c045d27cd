//! The sans-IO core of Starling: ids, wire types, state machines and checks.
//!
//! Nothing here opens a socket or a file, reads a clock or draws a random number. Time comes in as
//! [`Timestamp`], randomness as seeds, and what must happen comes out as values. The same code runs
//! in a node, in the simulator and in a property test.
//!
//! The way of an episode through the types, one direction:
//!
//! ```text
//! Task ─▶ Ledger ─▶ Assignment ─▶ TimelineTree ─▶ Rollout ─▶ SealedRollout ─▶ VerifiedRollout
//!        ─▶ RolloutGroup ─▶ TrainingBatch ─▶ StepCommitted
//! ```
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod advantage;
pub mod alarm;
pub mod algorithm;
pub mod assignment;
mod best;
pub mod cause;
pub mod checkpoint;
pub mod codec;
pub mod collection;
pub mod completion;
pub mod consumed;
pub mod control;
pub mod credit;
pub mod deployment;
pub mod difficulty;
pub mod draw;
pub mod episode;
pub mod evaluations;
pub mod feedback;
pub mod field;
pub mod files;
pub mod formula;
pub mod gate;
pub mod ids;
pub mod image;
pub mod job;
mod job_state;
pub mod jobs;
pub mod judge;
pub mod ledger;
pub mod lineage;
pub mod lora;
pub mod manifest;
pub mod meeting;
pub mod mix;
pub mod node_status;
mod not_finite;
pub mod penalties;
pub mod permission;
pub mod pin;
pub mod placement;
pub mod planted;
pub mod promotion;
pub mod record;
pub mod repair;
pub mod resume;
pub mod reward;
pub mod role;
pub mod rollout;
pub mod roster;
pub mod run;
pub mod sampling;
pub mod script;
pub mod secrets;
pub mod set_aside;
pub mod shared_step;
pub mod signed;
mod statistics;
pub mod status;
pub mod steering;
pub mod step;
pub mod task;
pub mod task_line;
pub mod teacher;
pub mod text_file;
pub mod time;
pub mod timeline;
pub mod transcript;
pub mod transfer;
pub mod volunteers;
pub mod wire;
pub mod words;

pub use ids::{
    EpisodeId, EpisodeKey, GrantId, GroupId, Hash, JobId, ModelId, ModelName, NodeId, PolicyVersion, RolloutId,
    StoreId, TaskRef, Term,
};
pub use lineage::{Branch, Lineage};
pub use time::Timestamp;
