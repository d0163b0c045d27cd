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
//! Each directory depends only on those to its right: `groups` → `rules` → `rpc` → `log`. `rules/phases.rs` says what a
//! group does in each phase, and `docs/internals/consensus.md` explains the design.

mod config;
mod errors;
mod groups;
mod log;
mod rpc;
mod rules;
mod view;

pub use config::GroupConfig;
pub use errors::{CreateError, GroupError, JoinError, MemberError, ProposeError, ReadError, ReopenError};
pub(crate) use groups::GROUPS_PER_INVITER_MAX;
pub use groups::Groups;
pub use log::disk::{stored_member_count, stored_states};
pub use log::type_config::{LogPayload, Seat, TypeConfig};
pub use log::upgrade::{UPGRADE_ROWS, upgrade};
pub use rpc::messages::RaftFrame;
pub use rules::facts::majority;
pub(crate) use rules::succession::{Occasion, StepCosts, clearly_better};
pub use view::LeaderView;
