//! Groups over the memory network and memory stores, in virtual time.

mod agreement;
mod branches;
mod chaos;
mod disk;
mod distance;
mod former_stores;
mod long_jobs;
mod meetings;
mod members;
mod restored;
mod roster;
mod salvage;
pub(crate) mod support;
