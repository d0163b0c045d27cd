//! Agreement: one Raft group (openraft) per model, on what its log says.
//!
//! [`Groups`] is the entry. A group's leader is the model's optimizer leader, its term the fencing token. Nothing
//! but a committed entry is authority: an isolated leader goes on calling itself one, so [`LeaderView::is_self`]
//! asks for a quorum that answered a short while ago, and a proposal is fenced by the term in which it was made.
//!
//! ```text
//! propose ─▶ raft ─▶ log_store (synced) ─▶ network ─▶ quorum ─▶ state_machine ─▶ ModelState::apply ─▶ feed
//! ```
//!
//! See `docs/internals/consensus.md`.

mod autopilot;
mod awake;
mod branches;
mod config;
mod consumed;
mod disk;
mod distance;
mod errors;
mod gate;
mod group;
mod groups;
mod handover;
mod log_store;
mod meeting;
mod messages;
mod network;
mod outages;
mod pilot;
mod propose;
mod quiet;
mod repeats;
mod resign;
mod roster;
mod state_machine;
mod succession;
mod summary;
mod supervise;
mod survey;
mod type_config;
mod upgrade;
mod upkeep;
mod view;

pub use config::GroupConfig;
pub use disk::{stored_member_count, stored_states};
pub use errors::{CreateError, GroupError, JoinError, MemberError, ProposeError, ReadError, ReopenError};
pub(crate) use gate::GROUPS_PER_INVITER_MAX;
pub use groups::Groups;
pub use messages::RaftFrame;
pub(crate) use succession::{Occasion, StepCosts, clearly_better};
pub use type_config::{LogPayload, Seat, TypeConfig};
pub use upgrade::{UPGRADE_ROWS, upgrade};
pub use view::LeaderView;
