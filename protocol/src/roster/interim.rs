//! The roster of a mesh that has no model, and therefore no log: before its first job, and after its last model was
//! dropped. Every node keeps its own, nodes exchange the signed decisions, and the next model begins with it.

use super::{Change, Credential, Decision, Level, Member, Roster, RosterError, SignedDecision, Whom};
use crate::ids::{Hash, NodeId};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Decisions that are kept, of some 200 bytes each. Older ones stay in force, and are no longer passed on.
const DECISIONS_MAX: usize = 256;

/// See the module's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterimRoster {
    roster: Roster,
    /// Ordered by time. Without a log to number them, the later one of two decisions about a node wins.
    decisions: Vec<SignedDecision>,
    /// Members that this node's ticket named. They came before this node, whenever it sees their invitations.
    named: BTreeSet<NodeId>,
}

impl InterimRoster {
    /// The members and invitations, with all decisions carried out.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// The decisions that other nodes should learn.
    #[must_use]
    pub fn decisions(&self) -> &[SignedDecision] {
        &self.decisions
    }

    /// A decision for the interim rosters of all nodes, to be signed.
    #[must_use]
    pub fn decision(change: Change, at: Timestamp) -> Decision {
        Decision { roster: Hash::default(), number: 0, at, change }
    }

    /// Adds the nodes that a ticket names, unless they are banned. The mesh's `founder` is its first owner.
    pub fn add(&mut self, founder: Option<NodeId>, named: impl IntoIterator<Item = NodeId>) {
        let roster = &mut self.roster;
        if roster.owners.is_empty() {
            roster.owners.extend(founder);
            roster.members.retain(|node, _| Some(*node) != founder);
        }
        let member = Member { by: founder.unwrap_or_default(), grant: None, since: Timestamp(0) };
        for node in named {
            if !roster.owners.contains(&node)
                && !roster.shut_out.contains_key(&node)
                && !roster.members.contains_key(&node)
            {
                roster.members.insert(node, member);
                self.named.insert(node);
            }
        }
    }

    /// Goes on with the roster of the mesh's last model, which was dropped.
    pub fn succeed(&mut self, dropped: &Roster) {
        self.roster = Roster { id: Hash::default(), ..dropped.clone() };
        self.named.clear();
        // A restarted node replays the model's log, and must not lose what was decided after the drop.
        for decision in std::mem::take(&mut self.decisions) {
            let _outdated = self.decide(&decision);
        }
    }

    /// Whether [`Self::admit`] would change anything, if the credential is authentic.
    #[must_use]
    pub fn would_admit(&self, node: NodeId, credential: &Credential, now: Timestamp) -> bool {
        let (roster, by) = (&self.roster, credential.grant.by());
        match roster.members.get(&node) {
            Some(member) => member.grant.is_none() && self.named.contains(&node) && roster.has(by),
            None => !roster.has(node) && roster.admits(node, &credential.grant.grant, by, now).is_ok(),
        }
    }

    /// Admits `node`, whose credential was verified. A node that a ticket named only uses up its invitation.
    pub fn admit(&mut self, node: NodeId, credential: &Credential, now: Timestamp) {
        if self.roster.admit(node, credential, now) == Ok(false) {
            self.roster.note_invitation(node, credential);
            self.roster.members.entry(node).and_modify(|member| member.since = now);
        }
    }

    /// Carries out a decision whose signature was checked. `false`: it is so already, or a later change overrules it.
    ///
    /// # Errors
    /// [`RosterError`]; then nothing has changed.
    pub fn decide(&mut self, signed: &SignedDecision) -> Result<bool, RosterError> {
        if self.decisions.contains(signed) || self.is_overruled(&signed.decision) {
            return Ok(false);
        }
        let mut next = Roster { decisions: 0, decisions_of_members: 0, ..self.roster.clone() };
        let changed = next.decide(signed)?;
        if let Change::ShutOut { whom: Whom::Grant(grant), .. } = signed.decision.change {
            // This node may have admitted some with the invitation after it was revoked elsewhere.
            let is_late = |member: &Member| member.grant == Some(grant) && member.since > signed.decision.at;
            next.members.retain(|node, member| !is_late(member) || self.named.contains(node));
        }
        // Other nodes may need an owner's decision that changes nothing here.
        if changed || self.roster.level(signed.by()) == Level::Owner {
            let place = self.decisions.partition_point(|kept| kept.decision.at <= signed.decision.at);
            self.decisions.insert(place, signed.clone());
        }
        if self.decisions.len() > DECISIONS_MAX {
            // An invited node cannot push the owners' decisions out with its own.
            let of_member = self.decisions.iter().position(|kept| next.level(kept.by()) != Level::Owner);
            self.decisions.remove(of_member.unwrap_or(0));
        }
        self.roster = next;
        Ok(changed)
    }

    fn is_overruled(&self, decision: &Decision) -> bool {
        match &decision.change {
            Change::Own { node } | Change::Invite { node } => {
                self.roster.shut_out.get(node).is_some_and(|banned| *banned > decision.at)
            }
            Change::ShutOut { whom: Whom::Node(node), .. } => {
                let lifts = |later: &SignedDecision| {
                    later.decision.at > decision.at
                        && matches!(later.decision.change, Change::Own { node: n } | Change::Invite { node: n } if n == *node)
                };
                let is_named_later = |member: &Member| member.grant.is_none() && member.since > decision.at;
                self.decisions.iter().any(lifts) || self.roster.members.get(node).is_some_and(is_named_later)
            }
            Change::ShutOut { .. } | Change::Newer => false,
        }
    }
}
