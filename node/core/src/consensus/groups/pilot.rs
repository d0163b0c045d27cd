//! Carries out what the autopilot plans, while this node leads.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::ChangeMembers;
use starling_protocol::ModelName;
use tokio::time::{Instant, timeout};

use super::Groups;
use super::group::Group;
use crate::consensus::errors::{ChangeError, MemberError};
use crate::consensus::rules::autopilot::{Change, Situation, plan};
use crate::consensus::rules::facts::Member;
use crate::consensus::rules::situation::{known_nodes, why_vote_is_needed};
use crate::consensus::rules::state::Event;

impl Groups {
    /// Brings the roster up to date, and makes the next change of members. Returns whether that promoted the second of
    /// two voters.
    pub(super) async fn change_members(&self, group: &Group) -> bool {
        let (model, limit) = (&group.model, self.config.create_timeout);
        self.tend_roster(group).await;
        if let Err(reason) = finish_change(group, limit).await {
            tracing::warn!(%model, reason = reason.to_string(), "a change that a former leader began is not finished");
            return false;
        }
        let facts = self.facts_of_all(group);
        group.tell(Event::Sighted { known: known_nodes(&facts), live: facts.nodes(Member::answers) }).await;
        let resigned = self.resigning(group);
        let situation = group.read(|state| Situation::while_leading(&facts, state, resigned));
        let Some(change) = situation.and_then(|situation| plan(&situation)) else { return false };
        let done = timeout(limit, self.carry_out(group, change)).await;
        if let (Change::AddLearner(node), Ok(Err(ChangeError::Member(MemberError::OtherModel)))) = (change, &done) {
            group.tell(Event::HasOtherModel(node)).await;
        }
        match &done {
            Ok(Ok(())) => tracing::info!(%model, ?change, "membership changed"),
            Ok(Err(error)) => tracing::warn!(%model, ?change, reason = error.to_string(), "membership not changed"),
            Err(_elapsed) => tracing::warn!(%model, ?change, "membership change takes long"),
        }
        matches!((change, done), (Change::Promote(_), Ok(Ok(())))) && self.voters(model).len() == 2
    }

    /// The reason why this node, which leaves, must keep its vote in `model`'s group for now.
    pub(crate) fn why_seated(&self, model: &ModelName) -> Option<String> {
        let group = self.group(model)?;
        let leader = group.leadership.get().leader.filter(|leader| *leader != self.node);
        why_vote_is_needed(&self.facts_of_all(&group), leader)
    }

    async fn carry_out(&self, group: &Group, change: Change) -> Result<(), ChangeError> {
        let (members, retain) = match change {
            Change::AddLearner(node) => {
                if !self.may_add(group, node).await? {
                    return Err(ChangeError::OtherBranch);
                }
                let seat = self.ask_to_join(group, node, Instant::now()).await?;
                group.acknowledged.forget(node);
                let added = group.raft.add_learner(node, seat, false).await;
                return added.map(drop).map_err(|e| ChangeError::Raft(Box::new(e)));
            }
            Change::Promote(node) => (ChangeMembers::AddVoterIds(BTreeSet::from([node])), true),
            Change::Demote(node) => (ChangeMembers::RemoveVoters(BTreeSet::from([node])), true),
            Change::Remove(node) if group.metrics().membership_config.voter_ids().any(|v| v == node) => {
                (ChangeMembers::RemoveVoters(BTreeSet::from([node])), false)
            }
            Change::Remove(node) => (ChangeMembers::RemoveNodes(BTreeSet::from([node])), false),
        };
        group.raft.change_membership(members, retain).await.map(drop).map_err(|e| ChangeError::Raft(Box::new(e)))
    }
}

/// Completes a change of voters, which has two steps: a leader that was lost or timed out between them left the second
/// one undone.
async fn finish_change(group: &Group, limit: Duration) -> Result<(), ChangeError> {
    let m = group.metrics();
    let [_, goal] = m.membership_config.membership().get_joint_config().as_slice() else { return Ok(()) };
    if m.membership_config != m.committed_membership_config {
        return Ok(()); // the first step is under way
    }
    let second = group.raft.change_membership(ChangeMembers::ReplaceAllVoters(goal.clone()), true);
    let changed = timeout(limit, second).await.map_err(|_elapsed| ChangeError::Timeout(limit))?;
    changed.map(drop).map_err(|e| ChangeError::Raft(Box::new(e)))
}
