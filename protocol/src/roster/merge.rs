//! The roster of two branches that meet: whatever either side has banned or revoked stays so.

use super::{MEMBERS_MAX, Roster};
use crate::ids::NodeId;

/// A peer's count of decisions is believed up to here, so that counting on from it cannot overflow.
const DECISIONS_MAX: u64 = u32::MAX as u64;

impl Roster {
    /// Whether `other` has banned `node`, and this roster neither has that ban nor a later invitation by an owner.
    pub(crate) fn lacks_ban(&self, other: &Self, node: NodeId) -> bool {
        let Some(banned_at) = other.shut_out.get(&node) else { return false };
        let is_lifted =
            self.members.get(&node).is_some_and(|member| member.grant.is_none() && member.since > *banned_at);
        let is_last_owner = self.owners.iter().eq([&node]);
        !(self.shut_out.contains_key(&node) || is_lifted || is_last_owner)
    }

    /// Takes over the bans, revocations and invited nodes of another branch, and returns whether that changed anything.
    /// Nobody becomes an owner in this way, because `other` is only one node's word.
    pub fn merge(&mut self, other: &Self) -> bool {
        if self.id != other.id {
            return false;
        }
        let before = self.clone();
        for (node, banned_at) in &other.shut_out {
            if self.lacks_ban(other, *node) {
                self.shut_out_with_guests(*node, Some(*banned_at), *banned_at);
            }
        }
        for (node, member) in &other.members {
            let is_revoked = member.grant.is_some_and(|id| self.grants.get(&id).is_some_and(|grant| grant.ended));
            let is_new = !self.has(*node) && !self.shut_out.contains_key(node);
            if is_new && !is_revoked && self.has(member.by) && self.members.len() < MEMBERS_MAX {
                self.members.insert(*node, *member);
            }
        }
        for (id, theirs) in &other.grants {
            let ours = self.grants.entry(*id).or_insert(*theirs);
            ours.ended |= theirs.ended;
            ours.uses = ours.uses.max(theirs.uses);
        }
        // Nodes accept no roster with fewer decisions than the one that they know.
        self.decisions = self.decisions.max(other.decisions.min(DECISIONS_MAX));
        self.forget_oldest();
        if *self == before {
            return false;
        }
        self.decisions += 1;
        self.decisions_of_members = 0;
        self.revision += 1;
        true
    }
}
