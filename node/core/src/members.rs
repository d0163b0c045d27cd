//! This node among a model's people: what it may do, what it shows to come in, and what it decides.

use crate::NodeCore;
use crate::authorization::Authorization;
use crate::models::LeaderError;
use starling_protocol::control::ControlEntry;
use starling_protocol::roster::{Change, Credential, Decision, GrantUse, Level, Roster, RosterError, SignedDecision};
use starling_protocol::signed::Signer;
use starling_protocol::{ModelName, NodeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Attempts at a decision before which others came.
const TRIES: usize = 8;
/// A node hears of a changed roster within this time: one announcement of the model's leader, and one more.
const HEARS_WITHIN: Duration = Duration::from_secs(4);
/// An invitation is shown for so long after its end: clocks of a mesh are less than a day apart.
const SHOWN_AFTER: Duration = Duration::from_secs(86_400);

/// Why nothing was decided.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecideError {
    /// The model is new to this node.
    #[error("who may do what for {0} is not known here yet: try again in a few seconds")]
    NotHeard(ModelName),
    /// It may not be decided.
    #[error(transparent)]
    Roster(#[from] RosterError),
    /// The model's leader did not log it.
    #[error(transparent)]
    Leader(#[from] LeaderError),
}

impl NodeCore {
    /// Decides `change` for `model` in the name of `signer`: this node, or a spare key. Returns whether anything
    /// changed, and then knows the new roster.
    ///
    /// # Errors
    /// [`DecideError`]; nothing has changed, unless the model's leader fell silent.
    pub async fn decide(&self, model: &ModelName, change: Change, signer: &dyn Signer) -> Result<bool, DecideError> {
        let authorization = self.authorization();
        let mut tries = 0;
        loop {
            let roster = heard(authorization, model, None).await.ok_or_else(|| DecideError::NotHeard(model.clone()))?;
            let at = (self.clock())();
            let decision = Decision { roster: roster.id, number: roster.decisions, at, change: change.clone() };
            let signed = SignedDecision::seal(decision, signer);
            // The leader would say the same, and here it costs no call.
            if !Roster::clone(&roster).decide(&signed)? {
                return Ok(false);
            }
            let proposed = self.models().propose(model, ControlEntry::Decided(Box::new(signed))).await;
            if let Err(error @ (LeaderError::UnknownModel(_) | LeaderError::NoLeader { .. })) = proposed {
                return Err(error.into());
            }
            let is_newer = heard(authorization, model, Some(&roster)).await.is_some();
            tries += 1;
            match proposed {
                Ok(()) => return Ok(true),
                // Another decision came first: this one is made again, on what that one left.
                Err(_refused) if is_newer && tries < TRIES => {}
                Err(refused) => return Err(refused.into()),
            }
        }
    }

    /// Why this node has no say for `model`, and what helps; `None` if it has one, or is about to.
    #[must_use]
    pub fn why_unauthorized(&self, model: &ModelName) -> Option<String> {
        let roster = self.authorization().roster(model)?;
        // While clocks are days apart, this one cannot tell whether the invitation has ended.
        let now = if self.membership().clocks_apart().is_some() { Timestamp(0) } else { (self.clock())() };
        why_stranger(&roster, self.node(), self.invitation(), now)
    }

    /// The invitation that this node's record shows: none once every model's roster has the node.
    pub(crate) fn shown_invitation(&self) -> Option<Credential> {
        let now = (self.clock())();
        let credential = self.invitation().filter(|c| now < c.grant.grant.expires + SHOWN_AFTER)?;
        let rosters = self.authorization().rosters();
        let is_of_use = rosters.is_empty() || rosters.values().any(|r| r.level(self.node()) == Level::Stranger);
        is_of_use.then(|| credential.clone())
    }
}

/// Notes in a new model's roster by which invitations its people came while there was no log for that, so that those can
/// be revoked. `shown` is what a node's record shows.
pub(crate) fn note_invitations(roster: &mut Roster, shown: impl Fn(NodeId) -> Option<Credential>) {
    for (node, member) in roster.members.iter_mut().filter(|(_, member)| member.grant.is_none()) {
        let Some(credential) = shown(*node) else { continue };
        let (by, id, expires) = (credential.grant.by(), credential.grant.grant.id(), credential.grant.grant.expires);
        (member.by, member.grant) = (by, Some(id));
        roster.grants.entry(id).or_insert(GrantUse { by, uses: 0, expires, ended: false }).uses += 1;
    }
}

/// The roster of `model`, or one with further decisions than `than`; waits until this node hears of it.
async fn heard(authorization: &Authorization, model: &ModelName, than: Option<&Roster>) -> Option<Arc<Roster>> {
    let mut changes = authorization.watch();
    let heard = async {
        loop {
            drop(changes.borrow_and_update());
            let known = authorization.roster(model);
            if let Some(roster) = known.filter(|known| than.is_none_or(|than| known.decisions != than.decisions)) {
                return Some(roster);
            }
            changes.changed().await.ok()?;
        }
    };
    timeout(HEARS_WITHIN, heard).await.ok().flatten()
}

fn why_stranger(roster: &Roster, node: NodeId, shows: Option<&Credential>, now: Timestamp) -> Option<String> {
    match (roster.level(node), shows) {
        (Level::Owner | Level::Invited, _) => None,
        (Level::ShutOut, _) => Some(RosterError::ShutOut(node).to_string()),
        (Level::Stranger, None) => {
            Some("it came without an invitation: join with a `starling ticket` of a member".into())
        }
        (Level::Stranger, Some(credential)) => {
            let (grant, by) = (&credential.grant.grant, credential.grant.by());
            roster.admits(node, grant, by, now).err().map(|why| why.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_fixtures::TestKey;
    use starling_protocol::roster::{Grant, SignedGrant, Whom};
    use std::collections::BTreeSet;

    fn id(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    fn shows(by: u8) -> Credential {
        let grant = Grant { key: id(9), uses: 1, expires: Timestamp(100) };
        Credential::new(SignedGrant::seal(grant, &TestKey(id(by))), &TestKey(id(9)), id(5))
    }

    #[test]
    fn who_came_before_the_first_model_is_still_shut_out_with_the_ticket() {
        let model = ModelName::new("m").unwrap();
        let mut roster = Roster::founded(&model, Timestamp(7), BTreeSet::from([id(1)]), [id(2), id(5)]);
        note_invitations(&mut roster, |node| (node == id(5)).then(|| shows(1)));
        let grant = shows(1).grant.grant.id();
        assert_eq!((roster.members[&id(5)].grant, roster.members[&id(2)].grant), (Some(grant), None));
        assert_eq!(roster.grants[&grant].uses, 1);
        let change = Change::ShutOut { whom: Whom::Grant(grant), given_by: id(1), since: Some(Timestamp(3)) };
        let decision = Decision { roster: roster.id, number: 0, at: Timestamp(9), change };
        assert!(roster.decide(&SignedDecision::seal(decision, &TestKey(id(1)))).unwrap());
        assert_eq!([2, 5].map(|n| roster.level(id(n))), [Level::Invited, Level::ShutOut]);
    }

    #[test]
    fn a_node_without_a_say_is_told_why_and_what_helps() {
        let model = ModelName::new("m").unwrap();
        let roster = Roster::founded(&model, Timestamp(1), BTreeSet::from([id(1)]), [id(2)]);
        let why = |roster: &Roster, by: u8, now| why_stranger(roster, id(5), Some(&shows(by)), Timestamp(now));
        assert_eq!(why(&roster, 2, 100), None, "it is about to be taken in");
        let grant = shows(2).grant.grant.id();
        let used = |ended| GrantUse { by: id(2), uses: 1, expires: Timestamp(100), ended };
        let with = |used| Roster { grants: [(grant, used)].into(), ..roster.clone() };
        for (message, expected) in [
            (why(&roster, 2, 200_000), "the invitation ended 3 min ago"),
            (why(&roster, 3, 1), "was given by"),
            (why(&with(used(false)), 2, 1), "the invitation was for 1 node, and as many came by it"),
            (why(&with(used(true)), 2, 1), "was revoked"),
            (why_stranger(&roster, id(5), None, Timestamp(1)), "without an invitation"),
        ] {
            let message = message.unwrap();
            assert!(message.contains(expected) && message.contains("`starling ticket`"), "{message}");
        }
        assert_eq!([1, 2].map(|n| why_stranger(&roster, id(n), None, Timestamp(1))), [None, None]);
    }
}
