//! The members of the mesh, without network and clock: SWIM, node records, and the comparison of tables.
//!
//! Messages in; messages, events and targets out. Time is an argument, chance a seed; `starling-core` brings the
//! network and a clock. A simulation of 10,000 nodes keeps all 10⁸ rows of their tables: these are its hot loops, and
//! in a crate of their own they are compiled as such.
#![warn(missing_docs)]

mod compare;
mod directory;
mod health;
mod oddities;
mod records;
mod state;
mod subjects;
mod swim;
mod table;
mod wire;

pub use oddities::Apart;
pub use records::{SharedRecords, VerifiedRecord, verified};
pub use state::Version;
pub use swim::{MemberEvent, Swim};
pub use table::Table;
pub use wire::{Accusers, Claims, Compared, Difference, Frame, Message, News, Relayed, Rows, Welcome};
