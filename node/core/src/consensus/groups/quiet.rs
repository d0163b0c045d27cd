//! Wakes quiet groups for commands. `rules/phases.rs` decides when a group goes quiet.

use starling_protocol::{ModelName, NodeId, Term};
use tokio::time::timeout_at;

use super::Groups;
use super::group::Group;
use crate::consensus::rules::state::Event;

/// A node with at most this many groups keeps all of them awake, since their heartbeats cost little.
pub(super) const FEW_GROUPS: usize = 8;

impl Groups {
    /// Whether the group of `model` is quiet on this node.
    #[must_use]
    pub fn is_quiet(&self, model: &ModelName) -> bool {
        self.group(model).is_some_and(|group| group.is_quiet())
    }

    /// Returns once the group of `model` is not quiet. It does not wake the group.
    pub(crate) async fn until_awake(&self, model: &ModelName) {
        if let Some(group) = self.group(model) {
            group.closed.run_until_cancelled(group.quiet.clone().wait_for(|is_quiet| !is_quiet)).await;
        }
    }

    /// The node that this one last voted for, which usually led, and the term of the log's last entry.
    pub(crate) fn last_leader(&self, model: &ModelName) -> Option<(NodeId, Term)> {
        let metrics = self.group(model)?.metrics();
        Some((metrics.vote.leader_id.voted_for, Term(metrics.last_applied?.committed_leader_id().term)))
    }

    /// Notes that a client or a command needs a leader of `model`, and has found none.
    pub fn note_work(&self, model: &ModelName) {
        if let Some(group) = self.group(model) {
            group.notify(Event::LeaderMissed);
        }
    }

    /// Wakes the group for a request of `from` that needs a leader, and gives it a moment to find one.
    pub(crate) async fn wake_for(&self, from: NodeId, model: &ModelName) {
        if let Some(group) = self.group(model).filter(|group| self.is_authorized(group, from)) {
            self.wake_and_await_leader(&group).await;
        }
    }

    pub(super) async fn wake_and_await_leader(&self, group: &Group) {
        group.tell(Event::Command).await;
        let Some(woke_at) = group.read(|state| state.woke_at) else { return };
        let mut view = group.leadership.receiver();
        let deadline = woke_at + self.config.patience() + 4 * self.facts(group).delay_of_voters();
        let _leaderless = timeout_at(deadline, view.wait_for(|view| view.leader.is_some())).await;
    }

    pub(super) fn has_many_groups(&self) -> bool {
        self.groups.lock().len() > FEW_GROUPS
    }
}
