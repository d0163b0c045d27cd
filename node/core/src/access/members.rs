//! This node among a model's people: what it may do, what it shows to come in, and what it decides.

use crate::NodeCore;
use crate::access::authorization::Authorization;
use crate::models::LeaderError;
use futures::future::join_all;
use starling_protocol::control::ControlEntry;
use starling_protocol::record::Role;
use starling_protocol::roster::{
    Change, Credential, Decision, InterimRoster, Level, Roster, RosterError, SignedDecision,
};
use starling_protocol::signed::Signer;

use starling_protocol::wire::ModelsCall;
use starling_protocol::{ModelName, NodeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Attempts at a decision before which others came.
const TRIES: usize = 8;
/// A node hears of a changed roster within this time: one announcement of the model's leader, and one more.
const HEARS_WITHIN: Duration = Duration::from_secs(4);
/// A decision that the leader confirmed and kept back is logged within this time, by the leader that replaces it.
const SHOWN_WITHIN: Duration = Duration::from_secs(15);
/// A leader adds a node with a valid invitation to its roster within this time, an election included.
const ADMITTED_WITHIN: Duration = Duration::from_secs(15);
/// Members that are asked whether the mesh has a model that this node has not heard of yet.
const ASKED_FOR_MODELS: usize = 8;
/// An invitation is shown for so long after its end: clocks of a mesh are less than a day apart.
const SHOWN_AFTER: Duration = Duration::from_secs(86_400);

/// Why nothing was decided.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecideError {
    /// The model is new to this node.
    #[error("who may do what for {0} is not known here yet: try again in a few seconds")]
    NotHeard(ModelName),
    /// The leader reported success, and the roster has not changed.
    #[error(
        "the leader of {0} confirmed the change, but its roster does not show it: check `starling member list`, and repeat it"
    )]
    NotShown(ModelName),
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
            let roster = heard(authorization, model, HEARS_WITHIN, |_| true).await;
            let roster = roster.ok_or_else(|| DecideError::NotHeard(model.clone()))?;
            let at = (self.clock())();
            let decision = Decision { roster: roster.id, number: roster.decisions, at, change: change.clone() };
            let signed = SignedDecision::seal(decision, signer);
            // The leader would say the same, and here it costs no call.
            if !Roster::clone(&roster).decide(&signed)? {
                return Ok(false);
            }
            self.models().await_turn_to_wake(model).await;
            let proposed = self.models().propose(model, ControlEntry::Decided(Box::new(signed))).await;
            if let Err(error @ (LeaderError::UnknownModel(_) | LeaderError::NoLeader { .. })) = proposed {
                return Err(error.into());
            }
            tries += 1;
            let Err(refused) = proposed else {
                let shown = heard(authorization, model, SHOWN_WITHIN, |roster| roster.shows(&change)).await;
                return shown.map(|_| true).ok_or_else(|| DecideError::NotShown(model.clone()));
            };
            // If another decision came first, this one is made again, on what that one left.
            match heard(authorization, model, HEARS_WITHIN, |newer| newer.decisions != roster.decisions).await {
                Some(newer) if newer.shows(&change) => return Ok(true),
                Some(_) if tries < TRIES => {}
                _ => return Err(refused.into()),
            }
        }
    }

    /// [`NodeCore::decide`] while the mesh has no model. Live members are told at once; others ask when they are back.
    ///
    /// # Errors
    /// [`RosterError`]; nothing has changed. [`RosterError::OtherRoster`]: the mesh has a model after all, whose log
    /// would never get the decision.
    pub async fn decide_interim(&self, change: Change, signer: &dyn Signer) -> Result<bool, RosterError> {
        self.welcome();
        let told: Vec<NodeId> = self.membership().live().into_iter().filter(|n| self.authorization().has(*n)).collect();
        let lists =
            join_all(told.iter().take(ASKED_FOR_MODELS).map(|node| self.question(*node, &ModelsCall::List))).await;
        if self.has_models() || lists.iter().flatten().any(|reply| reply.models.iter().any(|a| !a.dropped)) {
            return Err(RosterError::OtherRoster);
        }
        let signed = SignedDecision::seal(InterimRoster::decision(change, (self.clock())()), signer);
        let changed = self.authorization().decide_interim(&signed)?;
        let call = ModelsCall::Decided(Box::new(signed));
        let _replies = join_all(told.into_iter().map(|node| self.question(node, &call))).await;
        Ok(changed)
    }

    /// Why this node has no say for `model`, and what helps; `None` if it has one, or is about to.
    #[must_use]
    pub fn why_unauthorized(&self, model: &ModelName) -> Option<String> {
        let roster = self.authorization().roster(model).filter(|_| !self.is_volunteer(model))?;
        // While clocks are days apart, this one cannot tell whether the invitation has ended.
        let now = if self.membership().clocks_apart().is_some() { Timestamp(0) } else { (self.clock())() };
        why_stranger(&roster, self.node(), self.invitation(), now)
    }

    /// Whether this node is a server that came without an invitation, and has got none for `model` since.
    #[must_use]
    pub fn is_volunteer(&self, model: &ModelName) -> bool {
        self.has(Role::Server)
            && self.invitation().is_none()
            && self.authorization().level_for(model, self.node()) == Level::Stranger
    }

    /// Whether this node is a server without an invitation for any model.
    #[must_use]
    pub fn is_uninvited_server(&self) -> bool {
        self.has(Role::Server) && self.invitation().is_none() && !self.invited().has(self.node())
    }

    /// The invitation that this node's record shows: none once every model's roster has the node, and another node has
    /// admitted it to one of them. A node is an owner of the model that it created, whether or not others know of it.
    pub(crate) fn shown_invitation(&self) -> Option<Credential> {
        let now = (self.clock())();
        let credential = self.invitation().filter(|c| now < c.grant.grant.expires + SHOWN_AFTER)?;
        let rosters = self.authorization().rosters();
        let has_level = |level| rosters.values().any(|roster| roster.level(self.node()) == level);
        let is_of_use = has_level(Level::Stranger) || !(has_level(Level::Invited) || has_level(Level::ShutOut));
        is_of_use.then(|| credential.clone())
    }

    /// This node's level. A node that has just joined can know a roster before the leader has added it, so it waits for
    /// that while it shows an invitation.
    pub(crate) async fn level_once_admitted(&self) -> Level {
        let level = || self.authorization().level(self.node());
        let mut changes = self.authorization().watch();
        let admitted = async {
            while level() == Level::Stranger && self.shown_invitation().is_some() && changes.changed().await.is_ok() {}
        };
        let _ = timeout(ADMITTED_WITHIN, admitted).await;
        level()
    }
}

/// The roster of `model`, as soon as this node knows one that is `wanted`.
async fn heard(
    authorization: &Authorization,
    model: &ModelName,
    limit: Duration,
    wanted: impl Fn(&Roster) -> bool,
) -> Option<Arc<Roster>> {
    let mut changes = authorization.watch();
    let heard = async {
        loop {
            drop(changes.borrow_and_update());
            if let Some(roster) = authorization.roster(model).filter(|known| wanted(known)) {
                return Some(roster);
            }
            changes.changed().await.ok()?;
        }
    };
    timeout(limit, heard).await.ok().flatten()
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
    use starling_protocol::roster::{Grant, GrantUse, SignedGrant};
    use std::collections::BTreeSet;

    fn id(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    fn shows(by: u8) -> Credential {
        let grant = Grant { key: id(9), uses: 1, expires: Timestamp(100) };
        Credential::new(SignedGrant::seal(grant, &TestKey(id(by))), &TestKey(id(9)), id(5))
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
