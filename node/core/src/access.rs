//! Who may do what.
//!
//! | module | answers |
//! |---|---|
//! | [`authorization`] | which level each node has for each model, by the rosters that this node knows |
//! | [`invited`] | which nodes count as invited, also by the invitations that they show, and whose replicas count |
//! | [`permissions`] | which permission each request of a peer needs, and whether the peer has it |
//! | [`members`] | how this node gets its own level, and how it invites and bans others |

pub mod authorization;
pub mod invited;
pub mod members;
pub mod permissions;
