//! A server that stops cleanly gives up its vote if it is one of two voters, so that the other one can go on alone.
//!
//! Larger groups keep their voters: shrinking them with every stop would let the first server to return fork the model.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{ModelName, NodeId};
use tokio::time::{Instant, sleep};

use super::Groups;
use super::group::Group;
use super::quiet::FEW_GROUPS;
use crate::consensus::errors::MemberError;
use crate::consensus::rules::state::Event;

/// How long a server that gave up its vote does not get it back. By then it has told its peers that it is gone.
const RESIGNED_FOR: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The other voter, if the group has exactly two and `node` is one of them.
fn other_voter(group: &Group, node: NodeId) -> Option<NodeId> {
    let mut voters: BTreeSet<NodeId> = group.metrics().membership_config.voter_ids().collect();
    if voters.remove(&node) && voters.len() == 1 { voters.pop_first() } else { None }
}

impl Groups {
    /// Whether this node leads `model`, and another voter could.
    pub(crate) fn can_hand_over(&self, model: &ModelName) -> bool {
        let Some(group) = self.group(model).filter(|group| group.leadership.get().is_self) else { return false };
        let facts = self.facts(&group);
        facts.voters().any(|(voter, _)| voter != self.node && facts.may_lead(voter))
    }

    /// Gives up this node's vote for `model` if the only other voter leads. The caller bounds the time.
    pub(crate) async fn resign(&self, model: &ModelName) {
        if let Some(group) = self.group(model).filter(|group| group.is_quiet()) {
            // Waking hundreds of groups would take longer than a stop may.
            let has_quorum = self.facts(&group).has_majority(|voter| voter.is_live);
            if other_voter(&group, self.node).is_none() || !has_quorum || !self.has_recent_job(&group) {
                return;
            }
            self.wake_and_await_leader(&group).await;
            while self.can_hand_over(model) {
                sleep(RETRY_PAUSE).await;
            }
        }
        let mut last_led = Instant::now();
        while let Some(group) = self.group(model)
            && let Some(other) = other_voter(&group, self.node).filter(|other| self.membership.is_live(*other))
            && !group.leadership.get().is_self
            && last_led.elapsed() < self.config.patience()
        {
            if group.leadership.get().leader == Some(other) {
                match self.ask_member(&group, other, Ask::Resign).await {
                    Ok(LeaderReply::Done) => {
                        return tracing::info!(%model, "this node has given up its vote until it returns");
                    }
                    Err(why @ MemberError::Refused { .. }) => {
                        return tracing::info!(%model, %why, "this node keeps its vote");
                    }
                    Ok(_) | Err(_) => last_led = Instant::now(),
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether the group is among the few whose jobs were submitted last.
    fn has_recent_job(&self, group: &Group) -> bool {
        let recency = |group: &Group| (group.state.get().jobs.last().map(|job| job.at), group.model.clone());
        let own = recency(group);
        self.groups.lock().values().filter(|other| recency(other) > own).nth(FEW_GROUPS - 1).is_none()
    }

    /// Answers [`Ask::Resign`]. [`LeaderReply::NotLeader`] means that the caller should ask again.
    pub async fn on_resign(self: &Arc<Self>, from: NodeId, model: &ModelName) -> LeaderReply {
        let Some(group) = self.group(model) else { return LeaderReply::NotLeader(None) };
        // The caller's timeout must interrupt neither the transfer nor the two entries of the change.
        let demoted = self.scope.spawn(self.clone().demote(group, from));
        demoted.await.unwrap_or(LeaderReply::NotLeader(None))
    }

    async fn demote(self: Arc<Self>, group: Arc<Group>, node: NodeId) -> LeaderReply {
        if !self.voters(&group.model).contains(&node) {
            return LeaderReply::Done;
        }
        let state = group.state.get();
        let reference = state.reference.iter().map(|reference| &reference.weights);
        let needed: Vec<_> =
            state.served_manifests().chain(state.files.values()).chain(state.task_sets()).chain(reference).collect();
        for manifest in needed {
            if let Err(error) = Box::pin(self.blobs.hold(manifest, &[node])).await {
                return LeaderReply::Refused(format!("the other voter could not fetch what training needs: {error}"));
            }
        }
        if self.is_draining() {
            return LeaderReply::Refused("the other voter is stopping too".into());
        }
        if other_voter(&group, node) != Some(self.node) {
            return LeaderReply::Refused("only one of two voters gives up its vote".into());
        }
        group.tell(Event::Resigned(Some(node))).await;
        match group.raft.change_membership(ChangeMembers::RemoveVoters(BTreeSet::from([node])), true).await {
            Ok(_) => LeaderReply::Done,
            Err(_not_now) => LeaderReply::NotLeader(None),
        }
    }

    /// The server that has given up its vote and has not stopped yet.
    pub(super) fn resigning(&self, group: &Group) -> Option<NodeId> {
        let (node, at) = group.read(|state| state.resigned)?;
        if at.elapsed() > RESIGNED_FOR || !self.membership.is_live(node) {
            group.notify(Event::Resigned(None));
            return None;
        }
        Some(node)
    }
}
