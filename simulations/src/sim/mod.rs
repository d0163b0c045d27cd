//! A run: every node's logic on a simulated network, disk and clock, on one thread, from one seed.
//!
//! ```text
//! setup ─ models, jobs ─▶ safety phase ─ faults, checkers after every event ─▶ heal ─▶ liveness ─▶ audit of all disks
//! ```

mod agent;
mod checks;
mod clock;
mod compute;
mod disk;
mod faults;
pub(crate) mod gpu;
mod kept;
mod key;
mod liar;
mod member;
mod names;
mod node;
mod observer;
mod ratings;
mod recorder;
mod setup;
mod sharing;
mod watcher;
mod watermark;
mod world;

pub use kept::LeftOut;
pub(crate) use recorder::Recorded;
pub use recorder::Violation;
pub(crate) use setup::{TASKS, model_names, twin_name};
pub use world::Load;
pub(crate) use world::{Ended, World};
